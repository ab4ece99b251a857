//! The requests of a replica, and the responses of its primary. The sites may run different releases, so fields are
//! only ever added.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::command::{FollowAction, FollowStart};
use flotilla_raft::second_site::{FollowScope, HistoryMark, Lead, Mirrored, PrimaryPosition};
use flotilla_raft::secrets::RevocationRecords;
use flotilla_raft::{
    ChangeNotes, CopyOrigin, DocumentName, OriginalChange, Place, Provenance, RepositoryName, Tag, TagPush, actor,
};
use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::documents::former_tag::FormerTag;
use crate::documents::scanner::KeyFingerprints;

/// The error of a replica whose primary waits for it in turn.
pub(crate) const NOBODY_LEADS: &str =
    "neither site leads, because each waits for the other: run `flotilla follow take-over` at the one that is to lead";

/// The error of a replica whose primary waits for a person.
pub(super) const PRIMARY_HAS_STOPPED: &str = "the other site has stopped, and takes no pushes: see `flotilla follow status` there. \
    If no site leads, run `flotilla follow take-over` at the one that is to; if a third one does, point `urls` at it";

/// What to do about a site below [`flotilla_raft::level::FLOOR`], after its name.
pub(crate) const TOO_OLD: &str =
    "is too old for replication with the other one: upgrade it, and run `flotilla cluster upgrade` there";

/// What every request of a replica says.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[cfg_attr(test, into_params(parameter_in = Query))]
pub(crate) struct ReplicaQuery {
    /// The id of the replica's cluster
    #[cfg_attr(test, param(value_type = String))]
    #[serde(rename = "follower")]
    pub(crate) replica: Uuid,
    /// The followed repositories, separated by commas
    pub(crate) repositories: String,
    /// Whether it copies the accounts
    pub(crate) accounts: bool,
    /// The id that this cluster must have
    #[cfg_attr(test, param(value_type = Option<String>))]
    #[serde(rename = "source")]
    pub(crate) primary: Option<Uuid>,
    /// From a position, which must be part of this cluster's history
    pub(crate) revision: Option<u64>,
    /// From the same position
    pub(crate) changed_ms: Option<u64>,
    /// The level of the replica's state. Without it, or below that of the previous release, the request is refused
    pub(crate) level: Option<u32>,
    /// From the last `mark` that the replica has seen, which must be part of this cluster's history
    pub(crate) known_revision: Option<u64>,
    /// From the same mark
    pub(crate) known_ms: Option<u64>,
    /// From the same mark
    pub(crate) known_era: Option<u64>,
    /// The replica's lag in seconds. A site that only asks who leads leaves it out
    pub(crate) lag: Option<u64>,
    /// The revision that the replica's tags equal
    pub(crate) reached: Option<u64>,
    /// The `documents` of the last response whose blocks the replica has
    pub(crate) documents: Option<u64>,
    /// The `asked` of the last response that the replica has sent a report for
    pub(crate) reported: Option<u64>,
}

impl ReplicaQuery {
    /// The position that the request names, if any.
    pub(crate) fn position(&self) -> Option<PrimaryPosition> {
        Some(PrimaryPosition { revision: self.revision?, changed_ms: self.changed_ms.unwrap_or_default() })
    }

    /// The history mark that the request names, if any.
    pub(crate) fn known(&self) -> Option<HistoryMark> {
        let position =
            PrimaryPosition { revision: self.known_revision?, changed_ms: self.known_ms.unwrap_or_default() };
        Some(HistoryMark { position, era: self.known_era.unwrap_or_default() })
    }
}

/// A site, and what it is to the one that asks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SiteInfo {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) cluster: Uuid,
    /// Its current `revision`, confirmed by a majority, and the time of its last change, `changed_ms`.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) position: PrimaryPosition,
    /// Whether it follows the asking site for any of the repositories.
    pub(crate) follows_you: bool,
    /// Whether it follows, or has followed, that site for exactly these.
    pub(crate) has_same_repositories: bool,
    /// The revision of that site which its tags equal, or did when it took over.
    pub(crate) reached: Option<u64>,
    /// Its own position when it took over.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) took_over_at: Option<PrimaryPosition>,
    #[serde(default)]
    pub(crate) terms: SiteTerms,
    /// Whether it was restored from a backup, or is being restored.
    #[serde(default)]
    pub(crate) is_restored: bool,
    /// Whether it has no images, and only leads because it started first.
    #[serde(default)]
    pub(crate) leads_unused: bool,
}

impl SiteInfo {
    /// Whether a site that has no images, and only leads because it started first, must follow the described one.
    pub(super) fn takes_over_from_unused(&self) -> bool {
        self.is_restored && self.claims().iter().any(|claim| claim.role == ClaimedRole::Leads)
    }

    /// Whether the described site follows the asking cluster `own`, or is that cluster itself. Following it would form
    /// a circle.
    pub(super) fn follows_or_is(&self, own: Uuid) -> bool {
        self.follows_you || self.cluster == own
    }

    /// Whether the described site takes pushes for any of some repositories, independently of the asking cluster `own`.
    pub(super) fn takes_pushes(&self, own: Uuid, scope: &FollowScope) -> bool {
        !self.follows_or_is(own) && !self.refuses_pushes(scope)
    }

    /// Whether the described site refuses pushes for all of some repositories.
    pub(super) fn refuses_pushes(&self, scope: &FollowScope) -> bool {
        let stopped =
            self.claims().iter().filter(|claim| !matches!(claim.role, ClaimedRole::Leads | ClaimedRole::Joins));
        let stopped = stopped.fold(FollowScope::default(), |all, claim| all.union(&claim.scope));
        stopped.includes(scope)
    }

    /// Whether a `follow` document of the described site leads for any of the repositories.
    pub(crate) fn claims_lead(&self) -> bool {
        self.claims().iter().any(|claim| matches!(claim.role, ClaimedRole::Leads))
    }

    /// The site's own `follow` documents for the repositories.
    pub(super) fn claims(&self) -> &[Claim] {
        &self.terms.claims
    }

    /// The latest lead that the site knows.
    pub(super) fn lead(&self) -> Lead {
        self.terms.lead()
    }

    /// The paths of the site's upstreams among the repositories.
    pub(super) fn caches(&self) -> FollowScope {
        self.terms.caches.clone()
    }

    /// The action that makes this site follow the described one.
    pub(super) fn begin(&self, start: FollowStart) -> FollowAction {
        let known = Some(self.terms.mark);
        FollowAction::Begin { primary: self.cluster, lead: self.lead(), caches: self.caches(), known, start }
    }
}

/// What a site says about itself.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SiteTerms {
    /// Its own `follow` documents for any of the repositories.
    pub(crate) claims: Vec<Claim>,
    /// The current point in its history: a `position`, and an `era`.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) mark: HistoryMark,
    /// Whether it has proof that the position or the mark in the request is part of its history.
    pub(crate) has_your_history: bool,
    /// The paths of its upstreams among the repositories. It does not offer what is below them.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) caches: FollowScope,
    /// The names of the Kubernetes clusters that report to it.
    pub(crate) clusters: Vec<String>,
    /// Whether it copies the accounts of the site that asks.
    pub(crate) copies_your_accounts: bool,
    /// The revision at which a copied document last changed.
    pub(crate) documents: u64,
    /// The revision at which it last asked its replicas for a report.
    pub(crate) asked: u64,
    /// Revisions at which it has only followed another site itself.
    pub(crate) bookkeeping: Vec<u64>,
    /// The level of its state, or that of the asking site if it is lower.
    #[serde(default)]
    pub(crate) level: u32,
}

impl SiteTerms {
    /// The latest lead that the site knows.
    pub(super) fn lead(&self) -> Lead {
        self.claims.iter().map(|claim| claim.lead.clone()).reduce(Lead::later).unwrap_or_default()
    }

    /// Whether the site waits for a person, and meanwhile neither takes pushes for these repositories nor copies them.
    pub(super) fn has_stopped(&self, scope: &FollowScope) -> bool {
        self.claims.iter().any(|claim| match claim.role {
            ClaimedRole::Superseded => true,
            ClaimedRole::Stopped => claim.scope.includes(scope),
            _ => false,
        })
    }

    /// Whether the site follows the asking one, or has stopped doing so, or has given way to it.
    pub(crate) fn waits_for_you(&self) -> bool {
        self.claims.iter().any(|claim| {
            claim.is_about_you
                && matches!(claim.role, ClaimedRole::Follows | ClaimedRole::Stopped | ClaimedRole::Superseded)
        })
    }
}

/// What a site does with some repositories.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Claim {
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) scope: FollowScope,
    pub(crate) role: ClaimedRole,
    /// The latest lead that it has had or has followed: `number`, `is_take_over`, `time_ms`, `site` and `by`.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) lead: Lead,
    /// Whether the other site of this document is the one that asks.
    pub(crate) is_about_you: bool,
}

/// The role in a claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ClaimedRole {
    Leads,
    /// It takes pushes, and has never followed.
    Joins,
    Follows,
    HandsOver,
    Superseded,
    /// This also stands for the roles of later releases.
    #[serde(other)]
    Stopped,
}

/// The changes after a position.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceChanges))]
pub(crate) struct OfferedChanges {
    /// Whole revisions, in order.
    pub(crate) revisions: Vec<OfferedRevision>,
    /// Up to where they are complete.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) position: PrimaryPosition,
    /// The revision at which a copied document last changed.
    pub(crate) documents: u64,
    /// The time at the primary, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// Whether these are the last, and the replica is to take over.
    pub(crate) hands_over: bool,
    #[serde(default)]
    pub(crate) terms: SiteTerms,
}

impl OfferedChanges {
    /// Whether nothing has happened after a position, except that the primary has stored how far it has followed another
    /// site.
    pub(super) fn is_only_bookkeeping(&self, after: PrimaryPosition) -> bool {
        let mut revisions = after.revision.saturating_add(1)..=self.position.revision;
        self.revisions.is_empty()
            && !self.hands_over
            && self.position.changed_ms == after.changed_ms
            && revisions.all(|revision| self.terms.bookkeeping.contains(&revision))
    }
}

/// Changes that were made together.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceRevision))]
pub(crate) struct OfferedRevision {
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) position: PrimaryPosition,
    pub(crate) entries: Vec<OfferedEntry>,
}

/// A page of all manifests and tags.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceInventory))]
pub(crate) struct OfferedInventory {
    /// By repository, and then manifests before tags. Empty after the last.
    pub(crate) entries: Vec<OfferedEntry>,
}

/// A manifest or a tag.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceEntry))]
pub(crate) struct OfferedEntry {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    /// Null for a manifest.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) tag: Option<Tag>,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    pub(crate) is_deleted: bool,
    /// The revision at which it became this.
    pub(crate) revision: u64,
    /// For a tag: `time_ms`, `revision` and `actor` of its last push.
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) push: Option<TagPush>,
    /// For a manifest: its size, and its share of the size of its blobs.
    pub(crate) bytes: u64,
    /// Whether it is no manifest, but a blob that has arrived after the manifest that names it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_blob: bool,
    /// Where the change was first made; missing in an inventory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) origin: Option<OfferedOrigin>,
    /// If it is part of the deletion of its repository: a number that all parts share.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) deletion: Option<u64>,
}

/// Where a change was first made.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceOrigin))]
pub(crate) struct OfferedOrigin {
    /// The id of that cluster.
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) site: Uuid,
    /// The `revision` of the change there, and its `number` within that.
    #[cfg_attr(test, schema(value_type = Object))]
    pub(crate) place: Place,
    /// The account; empty without a login.
    pub(crate) actor: String,
    /// Its time, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    /// Whether the primary has made it when it began to follow another site itself.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_first_comparison: bool,
}

impl OfferedOrigin {
    /// The origin of a change in the history of the cluster `site`. A change that was itself copied keeps its first
    /// origin.
    pub(super) fn new(site: Uuid, place: Place, actor: &str, time_ms: u64, provenance: Provenance) -> Self {
        let original = match provenance {
            Provenance::Copied(original) => original,
            Provenance::Own | Provenance::Compared | Provenance::FirstComparison => {
                OriginalChange { site, place, time_ms }
            }
        };
        Self {
            site: original.site,
            place: original.place,
            actor: actor::original(actor).to_owned(),
            time_ms: original.time_ms,
            is_first_comparison: provenance == Provenance::FirstComparison,
        }
    }

    /// The origin that the replica records for its copy. `deletion` is [`OfferedEntry::deletion`].
    pub(super) fn to_copy_origin(&self, deletion: Option<u64>) -> CopyOrigin {
        let original = OriginalChange { site: self.site, place: self.place, time_ms: self.time_ms };
        let provenance =
            if self.is_first_comparison { Provenance::FirstComparison } else { Provenance::Copied(original) };
        // The primary is trusted with its images, but must not fill the rows here with long names.
        let actor = self.actor.chars().take(ACTOR_MAX).collect();
        CopyOrigin { actor: Some(actor), notes: ChangeNotes { provenance, deletion } }
    }
}

/// The longest name of an account that is copied with a change, in characters.
const ACTOR_MAX: usize = 400;

/// Identifies the tag or manifest that an entry is about.
///
/// Keys sort in the order of an inventory: by repository, with its manifests before its tags. That depends on the order
/// of the fields.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct EntryKey {
    pub(super) repository: RepositoryName,
    /// Only set in the key of a tag.
    pub(super) tag: Option<Tag>,
    /// Only set in the key of a manifest.
    pub(super) digest: Option<Digest>,
}

impl EntryKey {
    /// The key that sorts before all manifests and tags of a repository.
    pub(super) fn start_of(repository: RepositoryName) -> Self {
        Self { repository, tag: None, digest: None }
    }

    pub(crate) fn of_manifest(repository: RepositoryName, digest: Digest) -> Self {
        Self { repository, tag: None, digest: Some(digest) }
    }

    pub(crate) fn of_tag(repository: RepositoryName, tag: Tag) -> Self {
        Self { repository, tag: Some(tag), digest: None }
    }
}

impl OfferedEntry {
    /// The entry of a manifest that exists since a revision.
    pub(super) fn new(repository: RepositoryName, digest: Digest, revision: u64) -> Self {
        Self {
            repository,
            tag: None,
            digest,
            is_deleted: false,
            revision,
            push: None,
            bytes: 0,
            is_blob: false,
            origin: None,
            deletion: None,
        }
    }

    /// Whether the entry is the deletion of a manifest, and not of a tag.
    pub(super) fn deletes_manifest(&self) -> bool {
        self.is_deleted && self.tag.is_none()
    }

    /// The key of the entry's manifest. For a tag, that is the manifest that it points at.
    pub(super) fn manifest_key(&self) -> EntryKey {
        EntryKey::of_manifest(self.repository.clone(), self.digest)
    }

    /// The origin that the replica records for its copy; `None` if the primary has not said where the change was made.
    pub(super) fn origin(&self) -> Option<CopyOrigin> {
        self.origin.as_ref().map(|origin| origin.to_copy_origin(self.deletion))
    }

    /// The key of the tag or manifest that the entry is about.
    pub(crate) fn key(&self) -> EntryKey {
        match &self.tag {
            Some(tag) => EntryKey::of_tag(self.repository.clone(), tag.clone()),
            None => self.manifest_key(),
        }
    }

    /// The name of the entry: `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(super) fn name(&self) -> String {
        match &self.tag {
            Some(tag) => format!("{}:{tag}", self.repository),
            None => format!("{}@{}", self.repository, self.digest),
        }
    }

    /// The entry in the form that the state machine applies.
    pub(super) fn change(&self) -> Mirrored {
        match &self.tag {
            None => Mirrored::Manifest(self.digest, !self.is_deleted),
            Some(tag) if self.is_deleted => Mirrored::Tag(tag.clone(), None),
            Some(tag) => {
                let unknown_push = TagPush { time_ms: 0, revision: self.revision, actor: String::new() };
                let push = self.push.clone().unwrap_or(unknown_push);
                Mirrored::Tag(tag.clone(), Some((self.digest, push)))
            }
        }
    }
}

/// A hash of [`OfferedEntry::name`] that is the same on all nodes.
pub(super) fn name_hash(name: &str) -> u64 {
    let digest = Digest::of(Algorithm::Sha256, name.as_bytes());
    digest.as_bytes().first_chunk().map_or(0, |first| u64::from_be_bytes(*first))
}

/// A manifest, and the parts of it that the primary has.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceManifest))]
pub(crate) struct OfferedManifest {
    pub(crate) media_type: String,
    /// Its bytes in Base64.
    pub(crate) content: String,
    /// When it was pushed, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
    /// Its blobs, with their sizes in bytes.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, u64>))]
    pub(crate) blobs: BTreeMap<Digest, u64>,
    /// The manifests that it lists.
    #[cfg_attr(test, schema(value_type = Vec<String>))]
    pub(crate) children: Vec<Digest>,
    /// Whether it names more than these.
    pub(crate) is_partial: bool,
    /// Whether its repository was a cache of private images, which anonymous clients do not get.
    #[serde(default)]
    pub(crate) is_private: bool,
}

/// The documents that a replica copies.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceDocuments))]
pub(crate) struct OfferedDocuments {
    /// The digest of each one's content. If texts were asked for, only of those.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, String>))]
    pub(crate) digests: BTreeMap<DocumentName, Digest>,
    /// The texts that were asked for, as far as they exist.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, String>))]
    pub(crate) texts: BTreeMap<DocumentName, String>,
    /// For the blocks among the texts: the tags that have named their images, and no longer do.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(test, schema(value_type = BTreeMap<String, Vec<String>>))]
    pub(crate) former_tags: BTreeMap<DocumentName, Vec<FormerTag>>,
    /// Where in Git each account is declared.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(test, schema(value_type = BTreeMap<String, String>))]
    pub(crate) sources: BTreeMap<DocumentName, String>,
    /// The last change of each block, including the lifted ones.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[cfg_attr(test, schema(value_type = BTreeMap<String, OfferedOrigin>))]
    pub(crate) origins: BTreeMap<DocumentName, OfferedOrigin>,
    /// The digests of the teams' retention documents again. Sites of the previous release only have them here.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<BTreeMap<String, String>>))]
    pub(crate) retention: Option<BTreeMap<DocumentName, Digest>>,
    /// The fingerprints of the scanner's keys, for sites of the previous release.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scanner_keys: Option<KeyFingerprints>,
    /// The document `scanner`, if the accounts are followed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) scanner: Option<String>,
    /// The revision at which a secret was last revoked.
    #[serde(default)]
    #[serde(rename = "ended")]
    pub(crate) revocations: u64,
    /// A point in the history of the primary that is no earlier than these documents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<Object>))]
    pub(crate) known: Option<HistoryMark>,
}

/// The maximum number of document texts in one response.
pub(crate) const TEXTS_MAX: usize = 20;

/// What has been revoked for some accounts.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = SourceEnded))]
pub(crate) struct OfferedRevocations {
    /// By name, each with `revoked_ms` and `fingerprints`. A page without any is the last.
    #[cfg_attr(test, schema(value_type = BTreeMap<String, Object>))]
    pub(crate) accounts: RevocationRecords,
    #[serde(default)]
    pub(crate) by_owners: RevokedByOwners,
}

/// The robots in a page of revoked secrets whose tokens the owners of a team may have chosen.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = EndedByOwners))]
pub(crate) struct RevokedByOwners {
    /// The team of each robot that has one, by `robot/NAME`.
    pub(crate) teams: BTreeMap<String, String>,
    /// The robots whose documents are no longer kept.
    pub(crate) unknown: BTreeSet<String>,
}

/// Things that a replica has, and that its primary may once have had.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FormerItems {
    pub(crate) images: Vec<FormerImage>,
    /// Each as its name, and the digest of its content.
    #[cfg_attr(test, schema(value_type = Vec<Vec<String>>))]
    pub(crate) documents: Vec<(DocumentName, Digest)>,
}

/// A manifest or a tag of a replica.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FormerImage {
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) repository: RepositoryName,
    /// Null for a manifest.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) tag: Option<Tag>,
    #[cfg_attr(test, schema(value_type = String))]
    pub(crate) digest: Digest,
    /// When the replica got the manifest, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}

/// Whether the primary has had each of these things, in their order. For an image, it must have had it first.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FormerAnswers {
    pub(crate) images: Vec<bool>,
    pub(crate) documents: Vec<bool>,
}
