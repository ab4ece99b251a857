//! The types that commands and rows use to follow another site (docs/adr/0027 and 0030). Encoded by position.
//!
//! A *replica* is a site that copies repositories from another site, its *primary*. Neither word refers to a Raft role
//! here. Each `follow` document has a [`FollowRecord`], which holds its [`FollowRole`] and its progress.

mod lead;
mod replicas;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::lead::Lead;
pub use self::replicas::{ReplicaIdentity, ReplicaRecord, ReplicasAction};
use crate::names::{DocumentName, RepositoryName, SITE_SCANS, Tag};
use crate::provenance::CopyOrigin;
use crate::tag_push::TagPush;

/// How many eras the state keeps. The oldest are dropped first.
pub(crate) const ERAS_MAX: usize = 1000;

/// A set of repositories, as names, `PATH/**` or `**`. Unlike arbitrary patterns, two such sets can be compared.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowScope(pub Vec<String>);

impl FollowScope {
    /// Whether the scope contains a repository, or every repository that a pattern matches.
    pub fn covers(&self, wanted: &str) -> bool {
        if wanted == SITE_SCANS {
            return false;
        }
        self.0.iter().any(|pattern| match pattern.strip_suffix("**") {
            Some(prefix) => wanted.starts_with(prefix),
            None => pattern == wanted,
        })
    }

    /// Whether this scope contains every repository of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|pattern| self.covers(pattern))
    }

    /// Whether a repository can be in both scopes.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|pattern| self.covers(pattern)) || self.0.iter().any(|pattern| other.covers(pattern))
    }

    /// The repositories that are in both scopes.
    pub fn intersection(&self, other: &Self) -> Self {
        let own_within_other = self.0.iter().filter(|pattern| other.covers(pattern));
        let other_within_own = other.0.iter().filter(|pattern| self.covers(pattern));
        Self::of(own_within_other.chain(other_within_own))
    }

    /// The repositories that are in either scope.
    pub fn union(&self, other: &Self) -> Self {
        Self::of(self.0.iter().chain(&other.0))
    }

    /// Builds a scope from patterns, sorted and without duplicates.
    fn of<'a>(patterns: impl Iterator<Item = &'a String>) -> Self {
        let mut patterns = Vec::from_iter(patterns.cloned());
        patterns.sort();
        patterns.dedup();
        Self(patterns)
    }
}

/// A revision of the primary, with the time of the last change up to that revision.
///
/// The time exposes a primary whose disks were restored: such a primary reaches the same revision with other changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryPosition {
    /// The revision at the primary.
    pub revision: u64,
    /// The time of the last change up to `revision`, in milliseconds since the Unix epoch; 0 if the primary knew of
    /// none.
    pub changed_ms: u64,
}

/// The run of log entries that one Raft leader has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Era {
    /// The revision of the era's first proposal.
    pub(crate) began: u64,
    /// A random number other than 0 that identifies the era.
    pub(crate) id: u64,
    /// The latest time that the clock of the state had before the era's first proposal, in milliseconds since the Unix
    /// epoch.
    pub(crate) previous_ms: u64,
}

/// A point in the history of the primary. Unlike a bare position, the primary can still recognize a mark after it has
/// forgotten the changes of that time, which it only keeps for `history`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryMark {
    /// The position of the primary at that point.
    pub position: PrimaryPosition,
    /// The id of the era that contains the position; 0 if the primary has no era for it.
    pub era: u64,
}

/// What a site does with the repositories of a `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowRole {
    /// The site copies the repositories from its primary. Clients cannot change them.
    Following,
    /// The site has stopped copying, and waits for a person. The text says why.
    Stopped(String),
    /// The site has paused pushes, and waits for the other site to accept the lead.
    HandingOver,
    /// The site takes pushes.
    Leading,
    /// The site has images of its own, and takes pushes until a comparison with the primary is accepted. If a person has
    /// to accept the comparison, the text says why. Needs level 8.
    Joining(Option<String>),
    /// Another site has a later lead. This site deletes nothing, and waits for a person. Needs level 8.
    Superseded {
        /// The repositories that the other site has taken, and that are read-only here.
        scope: FollowScope,
        /// The lead of the other site.
        by: Lead,
    },
    /// The site has followed, but its document was deleted, so it takes pushes. Needs level 8.
    Released,
}

impl FollowRole {
    /// Whether the repositories here are copies of what the primary has or had.
    pub fn copies(&self) -> bool {
        matches!(self, Self::Following | Self::Stopped(_))
    }

    /// Whether clients can change the repositories.
    pub fn takes_pushes(&self) -> bool {
        matches!(self, Self::Leading | Self::Joining(_) | Self::Released)
    }
}

/// The stored state of a `follow` document. Revisions are those of this site, except in `position` and [`Standing::known`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowRecord {
    /// The name of the document.
    pub name: DocumentName,
    /// The revision of the version of the document that is in effect.
    pub document: u64,
    /// The repositories that the document names.
    pub scope: FollowScope,
    /// What this site does with the repositories.
    pub role: FollowRole,
    /// The revision at which the role or the scope last changed, or following began again. Every command for the
    /// document repeats this value, so apply can refuse a command that was made for an earlier role.
    pub since: u64,
    /// The time of the revision `since`, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The id of the other cluster; `None` until it is known.
    pub primary: Option<Uuid>,
    /// The last position of the primary at which the tags here equalled the primary's; `None` if there is none, as
    /// during a comparison or after a hand-over.
    pub position: Option<PrimaryPosition>,
    /// Whether the tags here still equal those of the primary at `position`. If not, a replica has to compare
    /// everything.
    pub is_exact: bool,
    /// Whether a comparison may delete what the primary lacks: either everything here came from the primary, or a person
    /// has agreed to lose the rest.
    pub may_delete: bool,
    /// The revision at which changes of the primary were last applied, or `Lead`, `TakeOver` or `Succeed` was.
    /// `Advance` and `Repeat` name it as their `base`, so neither is applied twice. `Define` also raises it when
    /// it forces a comparison.
    pub advanced: u64,
    /// When `position` was reached, or following began, in milliseconds since the Unix epoch.
    pub reached_ms: u64,
    /// The fields that level 8 adds. The row stores them separately, after all records.
    #[serde(skip)]
    pub standing: Standing,
}

impl FollowRecord {
    /// Whether this site's accounts are copies of those of the primary.
    pub fn receives_accounts(&self) -> bool {
        self.role.copies() && self.standing.copies_accounts
    }

    /// Whether this site follows, and has been equal to its primary. A restore leaves these repositories to the replica.
    pub fn has_copy(&self) -> bool {
        self.role == FollowRole::Following && self.position.is_some()
    }

    /// Whether another site has taken over, and this one will get its accounts from there once it follows.
    pub fn awaits_accounts(&self) -> bool {
        matches!(self.role, FollowRole::Superseded { .. }) && self.standing.copies_accounts
    }

    /// The record of a document that has not taken effect yet.
    pub fn new(name: DocumentName, scope: FollowScope, role: FollowRole) -> Self {
        Self {
            name,
            document: 0,
            scope,
            role,
            since: 0,
            since_ms: 0,
            primary: None,
            position: None,
            is_exact: false,
            may_delete: false,
            advanced: 0,
            reached_ms: 0,
            standing: Standing::default(),
        }
    }

    /// Whether the record lists the caches of this site, and so decides alone which repositories are followed.
    ///
    /// This is true once the document has been put into effect at level 8, so it also tells which level's rules apply.
    pub fn knows_caches(&self) -> bool {
        self.standing.caches.is_some()
    }

    /// Whether a repository is in the record's scope, and is not a cache here.
    pub fn covers(&self, repository: &RepositoryName) -> bool {
        let is_cache = self.standing.caches.as_ref().is_some_and(|caches| caches.covers(repository.as_str()));
        self.scope.covers(repository.as_str()) && !is_cache
    }

    /// Whether the record keeps clients from changing a repository.
    pub fn is_read_only(&self, repository: &RepositoryName) -> bool {
        match &self.role {
            FollowRole::Superseded { scope, .. } => self.covers(repository) && scope.covers(repository.as_str()),
            role => self.covers(repository) && !role.takes_pushes(),
        }
    }

    /// The latest lead that the record knows of, at this site or another one.
    pub fn lead(&self) -> Lead {
        match &self.role {
            FollowRole::Superseded { by, .. } => self.standing.lead.clone().later(by.clone()),
            _ => self.standing.lead.clone(),
        }
    }

    /// Whether this site has given way because a replica said that it had taken over, and has no document for that site.
    pub fn is_from_notice(&self) -> bool {
        self.document == 0 && matches!(self.role, FollowRole::Superseded { .. })
    }

    /// Whether a person has agreed to lose whatever the current comparison finds.
    pub fn has_consent(&self) -> bool {
        self.may_delete && self.position.is_none()
    }

    /// Whether this site leads because of a take-over or a hand-over. That is false for a site that has led from the
    /// start, for example because the URL in its document points at the site itself by mistake.
    pub fn has_taken_over(&self) -> bool {
        self.role == FollowRole::Leading && (self.advanced > 0 || self.standing.lead.is_after(&Lead::default()))
    }
}

/// The part of a [`FollowRecord`] that level 7 does not have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The latest lead of this site, or of the site that it follows.
    pub lead: Lead,
    /// The paths of this site's upstreams within the scope, which are not followed; `None` until the first `Define`.
    pub caches: Option<FollowScope>,
    /// Whether the document sets `accounts`.
    pub copies_accounts: bool,
    /// All paths that have been caches at the primary since this site began to follow. The repositories below these
    /// paths have not been compared.
    pub primary_caches: FollowScope,
    /// The latest point in the history of the primary from which anything here may have been copied.
    pub known: Option<HistoryMark>,
    /// The names of the Kubernetes clusters that report to the primary.
    pub clusters: Vec<String>,
    /// Whether the other site last answered by the rules of release 0.14.
    pub is_other_older: bool,
    /// Whether this site took pushes until its first comparison was accepted without a person.
    pub has_own_images: bool,
    /// A repository of the primary that is not copied, because it is a cache here.
    pub left_out: Option<RepositoryName>,
}

/// What a backup keeps of a [`FollowRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRole {
    /// The repositories that the document named.
    pub scope: FollowScope,
    /// What the site did with the repositories.
    pub role: FollowRole,
    /// The latest lead that the site knew of.
    pub lead: Lead,
    /// The id of the other cluster.
    pub primary: Option<Uuid>,
    /// The names of the Kubernetes clusters that reported to the primary.
    pub clusters: Vec<String>,
}

/// The tags that are known to be on their way from the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingTags {
    /// The first few tags, as `REPOSITORY:TAG`.
    pub names: Vec<String>,
    /// How many tags are on their way, including those that `names` leaves out.
    pub total: u64,
}

/// How far a replica is behind its primary, as the replica's Raft leader last stored it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowLag {
    /// When the primary last answered, in milliseconds since the Unix epoch; 0 if it never has.
    pub contact_ms: u64,
    /// The primary's revision of the last change that waits to be applied; 0 if none waits.
    pub waiting_until: u64,
    /// When the first waiting change was made, in milliseconds since the Unix epoch; 0 if none waits.
    pub waiting_since_ms: u64,
    /// Roughly how many bytes still have to be transferred.
    pub bytes: u64,
    /// Why the last attempt failed; `None` if it did not.
    pub error: Option<String>,
    /// Whether the error lasts until a person acts, for example because the primary refuses this site's account.
    pub is_denied: bool,
}

/// The state of one manifest or tag at the primary, which the replica adopts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mirrored {
    /// The digest of a manifest, and whether the primary has it (`true`) or has deleted it (`false`).
    Manifest(Digest, bool),
    /// A tag, with the manifest that it points at and its last push; `None` if the primary has deleted the tag.
    Tag(Tag, Option<(Digest, TagPush)>),
}

impl Mirrored {
    /// The manifest that has to be here before this change is made.
    pub fn needs(&self) -> Option<Digest> {
        match self {
            Self::Manifest(digest, true) | Self::Tag(_, Some((digest, _))) => Some(*digest),
            Self::Manifest(_, false) | Self::Tag(_, None) => None,
        }
    }
}

/// A change that a replica repeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedChange {
    /// The repository that changes.
    pub repository: RepositoryName,
    /// The state of the manifest or tag after the change.
    pub change: Mirrored,
    /// Who made the change, and where.
    pub origin: CopyOrigin,
    /// Whether the change deletes a manifest that still runs here. Such a manifest stays until a `Sweep`.
    pub is_running: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scopes_end_at_the_segments_of_a_name() {
        let scope = |pattern: &str| FollowScope(vec![pattern.to_owned()]);
        for (one, other, includes, overlaps) in [
            ("**", "a/**", true, true),
            ("a/**", "a/b/c", true, true),
            ("a/b/**", "a/**", false, true),
            ("a/**", "a", false, false),
            ("a/**", "ab/**", false, false),
            ("a", "a", true, true),
        ] {
            assert_eq!(
                (scope(one).includes(&scope(other)), scope(one).overlaps(&scope(other))),
                (includes, overlaps),
                "{one} {other}"
            );
            assert_eq!(scope(one).intersection(&scope(other)).0.len(), usize::from(overlaps), "{one} {other}");
        }
    }
}
