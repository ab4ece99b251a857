//! Following another site, as commands and rows have it (docs/adr/0027 and 0030). Encoded by position.

mod followers;
mod lead;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::followers::{FollowerIdentity, FollowerRecord, FollowersAction};
pub use self::lead::Lead;
use crate::document_kind::DocumentKind;
use crate::names::{DocumentName, RepositoryName, Tag};
use crate::provenance::CopyOrigin;
use crate::tag_push::TagPush;

/// How many eras are remembered.
pub(crate) const ERAS_MAX: usize = 1000;

/// Whether a document is among those that a follower copies with `accounts`, and that it then cannot change.
pub fn is_account_document(name: &DocumentName) -> bool {
    matches!(name.kind(), DocumentKind::User | DocumentKind::Robot | DocumentKind::Issuer | DocumentKind::Access)
}

/// Some repositories: names, `PATH/**`, or `**`. Unlike arbitrary patterns, these can be compared with each other.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowScope(pub Vec<String>);

impl FollowScope {
    /// Whether it has a repository, or all of a pattern.
    pub fn covers(&self, wanted: &str) -> bool {
        self.0.iter().any(|own| own.strip_suffix("**").map_or(own == wanted, |path| wanted.starts_with(path)))
    }

    /// Whether it has all of another one.
    pub fn includes(&self, other: &Self) -> bool {
        other.0.iter().all(|pattern| self.covers(pattern))
    }

    /// Whether a repository can be in both.
    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|pattern| self.covers(pattern)) || self.0.iter().any(|pattern| other.covers(pattern))
    }

    /// The repositories that are in both.
    pub fn intersection(&self, other: &Self) -> Self {
        let own = self.0.iter().filter(|pattern| other.covers(pattern));
        Self::of(own.chain(other.0.iter().filter(|pattern| self.covers(pattern))))
    }

    /// The repositories that are in either.
    pub fn union(&self, other: &Self) -> Self {
        Self::of(self.0.iter().chain(&other.0))
    }

    fn of<'a>(patterns: impl Iterator<Item = &'a String>) -> Self {
        let mut patterns = Vec::from_iter(patterns.cloned());
        patterns.sort();
        patterns.dedup();
        Self(patterns)
    }
}

/// A revision of the source, with the last change up to it. A source whose disks were restored has other changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcePosition {
    /// The revision.
    pub revision: u64,
    /// The time of that change, in milliseconds since the Unix epoch; 0 if the source knew none.
    pub changed_ms: u64,
}

/// The entries of one leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Era {
    /// The revision of its first proposal.
    pub(crate) began: u64,
    /// A random number other than 0.
    pub(crate) id: u64,
    /// The clock of the state before that proposal, in milliseconds since the Unix epoch.
    pub(crate) previous_ms: u64,
}

/// A point in the history of the source. Unlike a position, the source can recognize it after `history` has passed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryMark {
    /// The position.
    pub position: SourcePosition,
    /// A random number that the source keeps for the leader of that time; 0 if it has none.
    pub era: u64,
}

/// What a site does with the repositories of a `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowRole {
    /// It copies them.
    Following,
    /// It waits for a person, for this reason.
    Stopped(String),
    /// It has led, and waits until the other site does.
    HandingOver,
    /// It takes pushes.
    Leading,
    /// It has images of its own, and takes pushes until a comparison is accepted. The text says why a person has to do that. From
    /// level 8 on, as are the next two.
    Joining(Option<String>),
    /// Another site has led later. It deletes nothing, and waits for a person.
    Superseded {
        /// The repositories that the other site has taken, and that are read-only here.
        scope: FollowScope,
        /// How that site came to lead.
        by: Lead,
    },
    /// It has followed, but its document was deleted. It takes pushes.
    Released,
}

impl FollowRole {
    /// Whether the repositories are copies, which the source has or had.
    pub fn copies(&self) -> bool {
        matches!(self, Self::Following | Self::Stopped(_))
    }

    /// Whether clients can change the repositories.
    pub fn takes_pushes(&self) -> bool {
        matches!(self, Self::Leading | Self::Joining(_) | Self::Released)
    }
}

/// The state of a `follow` document. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowRecord {
    /// The document.
    pub name: DocumentName,
    /// The revision of its version that is in effect.
    pub document: u64,
    /// Its repositories.
    pub scope: FollowScope,
    /// What this site does with them.
    pub role: FollowRole,
    /// The revision at which the role or the scope last changed.
    pub since: u64,
    /// The time of that revision.
    pub since_ms: u64,
    /// The id of the other cluster, once it has answered.
    pub source: Option<Uuid>,
    /// Where the tags last equalled the source's.
    pub position: Option<SourcePosition>,
    /// Whether they still do.
    pub is_exact: bool,
    /// Whether everything here came from the source, or a person has agreed to lose the rest.
    pub may_delete: bool,
    /// The revision of the last `Advance` or `Lead`.
    pub advanced: u64,
    /// When `position` was reached.
    pub reached_ms: u64,
    /// What level 8 adds. The row has it after all records.
    #[serde(skip)]
    pub standing: Standing,
}

impl FollowRecord {
    /// The record of a document that has not taken effect yet.
    pub fn new(name: DocumentName, scope: FollowScope, role: FollowRole) -> Self {
        Self {
            name,
            document: 0,
            scope,
            role,
            since: 0,
            since_ms: 0,
            source: None,
            position: None,
            is_exact: false,
            may_delete: false,
            advanced: 0,
            reached_ms: 0,
            standing: Standing::default(),
        }
    }

    /// Whether it names the caches of this site, and so decides alone which repositories are followed.
    pub fn knows_caches(&self) -> bool {
        self.standing.caches.is_some()
    }

    /// Whether a repository is among its own, and is no cache here.
    pub fn covers(&self, repository: &RepositoryName) -> bool {
        let is_cache = self.standing.caches.as_ref().is_some_and(|caches| caches.covers(repository.as_str()));
        self.scope.covers(repository.as_str()) && !is_cache
    }

    /// Whether it keeps clients from changing a repository.
    pub fn is_read_only(&self, repository: &RepositoryName) -> bool {
        match &self.role {
            FollowRole::Superseded { scope, .. } => self.covers(repository) && scope.covers(repository.as_str()),
            role => self.covers(repository) && !role.takes_pushes(),
        }
    }

    /// The latest lead that it knows of, at this site or another one.
    pub fn lead(&self) -> Lead {
        match &self.role {
            FollowRole::Superseded { by, .. } => self.standing.lead.clone().later(by.clone()),
            _ => self.standing.lead.clone(),
        }
    }

    /// Whether a person has agreed to lose whatever the current comparison finds.
    pub fn has_consent(&self) -> bool {
        self.may_delete && self.position.is_none()
    }

    /// Not so if it has led from the start, as a document does whose URL is a mistake and names this site.
    pub fn has_taken_over(&self) -> bool {
        self.role == FollowRole::Leading && (self.advanced > 0 || self.standing.lead.is_after(&Lead::default()))
    }
}

/// The part of a [`FollowRecord`] that level 7 does not have.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// The latest lead of this site, or of the one that it follows.
    pub lead: Lead,
    /// The paths of this site's upstreams within the scope, which are not followed; `None` until the first `Define`.
    pub caches: Option<FollowScope>,
    /// Whether its document has `accounts`.
    pub copies_accounts: bool,
    /// All paths that have been caches at the source since this site began to follow. It was not compared below them.
    pub source_caches: FollowScope,
    /// The latest point in the history of the source from which anything here may stem.
    pub known: Option<HistoryMark>,
    /// The names of the Kubernetes clusters that report to the source.
    pub clusters: Vec<String>,
    /// Whether the other site has answered by the rules of release 0.14.
    pub is_other_older: bool,
    /// Whether it took pushes until its first comparison was accepted without a person.
    pub has_own_images: bool,
    /// A repository of the source that is not copied, because it is a cache here.
    pub left_out: Option<RepositoryName>,
}

/// What a backup keeps of a [`FollowRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedRole {
    /// Its repositories.
    pub scope: FollowScope,
    /// What the site did with them.
    pub role: FollowRole,
    /// See [`Standing::lead`].
    pub lead: Lead,
    /// The id of the other cluster.
    pub source: Option<Uuid>,
    /// See [`Standing::clusters`].
    pub clusters: Vec<String>,
}

/// The tags that are known to be on their way from the source.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingTags {
    /// The first ones, as `REPOSITORY:TAG`.
    pub names: Vec<String>,
    /// The number of all of them.
    pub total: u64,
}

/// What the leader last knew about the work that is left. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowLag {
    /// When the source last answered; 0 if never.
    pub contact_ms: u64,
    /// The source's revision of the last change that waits; 0 if none does.
    pub waiting_until: u64,
    /// When the first of them was made.
    pub waiting_since_ms: u64,
    /// About how many bytes they need.
    pub bytes: u64,
    /// Why the last attempt has failed.
    pub error: Option<String>,
    /// Whether the source refuses this site's account.
    pub is_denied: bool,
}

/// What the source has under one name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Mirrored {
    /// Whether it has a manifest.
    Manifest(Digest, bool),
    /// The manifest and the place of a tag; `None` if there is no such tag.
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

/// A change that a follower repeats.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedChange {
    /// The repository.
    pub repository: RepositoryName,
    /// What the source has now.
    pub change: Mirrored,
    /// Who made it, and where.
    pub origin: CopyOrigin,
    /// For a deleted manifest: whether it stays until a `Sweep`, because it runs here.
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
