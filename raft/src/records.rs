//! The contents of the rows in the state. Encoded by position: fields are appended, never inserted (`testdata/` pins
//! the bytes).

use std::collections::BTreeSet;

use bytes::Bytes;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use crate::names::{RepositoryName, Tag};
use crate::provenance::{ChangeNotes, Provenance};
pub use crate::referrer::Referrer;
use crate::rules::{RuleSet, Rules, SpaceRules};
pub use crate::tag_push::TagPush;
use crate::wire;

/// The value of a tag.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagRecord {
    /// The digest of the manifest, as the client gave it.
    pub digest: Digest,
    /// The log index at which the tag last moved.
    pub revision: u64,
    /// When it moved, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Who moved it.
    pub actor: String,
    /// If an undo has put it back: the revision of the push that `time_ms` and `actor` belong to.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub restored_from: Option<u64>,
}

impl TagRecord {
    /// The push that gives it its place among the tags of its repository.
    pub fn push(&self) -> TagPush {
        TagPush { time_ms: self.time_ms, revision: self.pushed_revision(), actor: self.actor.clone() }
    }

    /// The revision of [`TagRecord::push`].
    pub fn pushed_revision(&self) -> u64 {
        self.restored_from.unwrap_or(self.revision)
    }
}

/// A manifest in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRecord {
    /// The media type that it was pushed with.
    pub media_type: String,
    /// Its size in bytes.
    pub size: u64,
    /// Whether its bytes are stored in the state. Otherwise they are a file.
    pub inline: bool,
    /// The log index at which it was added to the repository.
    pub revision: u64,
    /// The config and the layers.
    pub blobs: Vec<Digest>,
    /// Children of an index.
    pub manifests: Vec<Digest>,
    /// Entries of an index that may be blobs or manifests.
    pub either: Vec<Digest>,
    /// The manifest that it refers to.
    pub subject: Option<Digest>,
    /// When it was added to the repository, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Digests that appear in a document of an unknown type.
    pub mentions: Vec<Digest>,
}

impl ManifestRecord {
    /// The blobs that it keeps from being collected in its repository, each digest once. Children of an index are not
    /// included: they are manifests, which are kept by other rules.
    pub(crate) fn named(&self) -> BTreeSet<Digest> {
        [&self.blobs, &self.either, &self.mentions].into_iter().flatten().copied().collect()
    }

    /// The entries of an index that are manifests or may be, each digest once.
    pub(crate) fn children(&self) -> BTreeSet<Digest> {
        self.manifests.iter().chain(&self.either).copied().collect()
    }
}

/// A blob in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// Its size in bytes.
    pub size: u64,
    /// Whether its bytes are stored in the state. Otherwise they are a file.
    pub inline: bool,
    /// The log index at which it was added to the repository.
    pub revision: u64,
    /// How many manifests of the repository name it, including deleted ones that are kept for history.
    pub uses: u64,
    /// If no manifest names it: since when, or when it was last touched, in milliseconds since the Unix epoch.
    pub unused_since_ms: u64,
    /// How many of the uses are by deleted manifests, as far as they were deleted at level 2 or higher.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub former_uses: u64,
}

/// The value of a tag from one revision on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagVersion {
    /// The digest of the manifest; `None` if the tag was removed.
    pub digest: Option<Digest>,
    /// When this version began, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Who made the change.
    pub actor: String,
    /// What an undo needs besides.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub lineage: Lineage,
}

impl TagVersion {
    /// The place that the tag had in this version, which began at `revision`.
    pub fn push(&self, revision: u64) -> TagPush {
        let own = || TagPush { time_ms: self.time_ms, revision, actor: self.actor.clone() };
        self.lineage.push.clone().unwrap_or_else(own)
    }
}

/// How a version of a tag differs from a plain change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The place of the tag, if it was pushed again or put back.
    pub push: Option<TagPush>,
    /// If an undo made it: the revision of the version that it repeats, or 0 if there was none.
    pub repeats: Option<u64>,
    /// How the change came to this site.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub provenance: Provenance,
}

/// The kind of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Changed {
    /// A tag was created, or moved to another manifest.
    TagPut,
    /// A tag was removed.
    TagDelete,
    /// A manifest was added to a repository.
    ManifestPut,
    /// A manifest was removed from a repository.
    ManifestDelete,
    /// A tag was pushed again with the same manifest. Only followers are told.
    TagRenew,
    /// A blob has arrived after a manifest that names it. Only followers are told. From level 8 on.
    LateBlob,
}

/// A change of a tag or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The kind of the change.
    pub what: Changed,
    /// The repository.
    pub repository: RepositoryName,
    /// The tag, if it is a change of a tag.
    pub tag: Option<Tag>,
    /// The manifest, or the one that the tag now points at.
    pub digest: Option<Digest>,
    /// The manifest that the tag pointed at before.
    pub previous: Option<Digest>,
    /// Who made the change.
    pub actor: String,
    /// When it was made, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// What followers, hooks and undos need besides.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub notes: ChangeNotes,
}

/// What the state knows about a digest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlobRecord {
    /// Its size in bytes.
    pub(crate) size: u64,
    /// Its bytes, if they are stored in the state.
    pub(crate) body: Option<Bytes>,
    /// Whether its bytes are a file, on the nodes that placement selects.
    pub(crate) file: bool,
    /// How many repositories hold it as a blob.
    pub(crate) links: u64,
    /// How many repositories hold it as a manifest, or keep it for history.
    pub(crate) manifests: u64,
    /// If no repository holds it: since when, in milliseconds since the Unix epoch.
    pub(crate) unused_since_ms: u64,
    /// Whose size it is part of.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) holders: Holders,
}

/// The repositories whose size a digest is part of. A repository that holds it both as a blob and as a manifest counts
/// twice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holders {
    /// Their number.
    pub(crate) count: u64,
    /// Their names, combined with XOR. So when all but one have left, this is the name of the last one.
    pub(crate) names: Vec<u8>,
    /// How many other repositories have it on their shelf. It is not part of their size.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) shelved: u64,
}

impl BlobRecord {
    pub(crate) fn is_unused(&self) -> bool {
        self.links == 0 && self.manifests == 0 && self.holders.shelved == 0
    }
}

/// A deleted manifest that is kept for history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerManifest {
    /// The manifest's record.
    pub record: ManifestRecord,
    /// When it was deleted, by the leader's clock, in milliseconds since the Unix epoch.
    pub deleted_ms: u64,
    /// The log index at which it was deleted.
    pub deleted_at: u64,
    /// Its time in the queue for collection, in milliseconds since the Unix epoch. It is earlier than `deleted_ms` where
    /// a rule keeps history for less time. 0 if it was deleted at level 1: then both are the same.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub queued_ms: u64,
    /// `None` if it was deleted before [`crate::level::UNDO`].
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub remains: Option<Remains>,
}

/// What other rows said about a manifest when it was deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// Its entry among the referrers of its subject.
    pub referrer: Option<Referrer>,
    /// When it was last pulled, in milliseconds since the Unix epoch.
    pub pulled_ms: Option<u64>,
    /// Whether it came from another registry.
    pub is_fetched: bool,
    /// Whether the repository lacked some of what it names.
    pub is_partial: bool,
    /// Whether an undo has deleted it. A later one may overrule that.
    pub is_withdrawn: bool,
}

/// A blob that is no longer served, but that deleted manifests of its repository name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShelvedBlob {
    /// Whether its bytes are stored in the state.
    pub(crate) inline: bool,
    /// The number of these manifests.
    pub(crate) uses: u64,
}

/// The last deletion of a repository, for as long as it can be taken back.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryDeletion {
    /// The revision at which it began.
    pub began: u64,
    /// The revision at which it ended; `u64::MAX` until then.
    pub ended: u64,
    /// When it began, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Who deleted the repository.
    pub actor: String,
    /// If a follower has copied it: the number of the deletion at the source ([`ChangeNotes::deletion`]).
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub at_source: Option<u64>,
}

impl RepositoryDeletion {
    /// Until when the repository can be restored, in milliseconds since the Unix epoch.
    pub fn kept_until_ms(&self, repository: &RepositoryName, rules: &Rules) -> u64 {
        self.time_ms.saturating_add(rules.history_in_ms(repository))
    }
}

impl FormerManifest {
    /// Whether enough was kept to list it as a referrer again. Before level 7, that entry was deleted with the manifest.
    pub fn can_be_listed(&self) -> bool {
        self.record.subject.is_none() || self.remains.as_ref().is_some_and(|remains| remains.referrer.is_some())
    }

    /// Its time in the queue for collection, in milliseconds since the Unix epoch.
    pub fn in_queue_ms(&self) -> u64 {
        if self.queued_ms > 0 { self.queued_ms } else { self.deleted_ms }
    }
}

/// How many indexes of a repository have a manifest as their child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parents {
    /// Those that exist.
    pub(crate) present: u64,
    /// Deleted ones that are kept for history.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) former: u64,
}

/// Something unused that waits in a queue for its deletion.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Candidate {
    /// A deleted manifest that is kept for history.
    Former(RepositoryName, Digest),
    /// A blob of a repository that no manifest names.
    Link(RepositoryName, Digest),
    /// Bytes that no repository holds.
    Bytes(Digest),
}

/// How much a repository holds. The row is deleted when this is nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RepositoryRecord {
    /// The number of blobs.
    pub(crate) blobs: u64,
    /// The number of manifests.
    pub(crate) manifests: u64,
    /// Their size.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) size: RepositorySize,
}

/// The size of everything that repositories hold. What several of them hold counts once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TotalSize {
    /// All of it, in bytes.
    pub bytes: u64,
    /// What more than one repository holds, in bytes.
    pub shared_bytes: u64,
}

/// The size of a repository's blobs and manifests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySize {
    /// All of them, in bytes.
    pub bytes: u64,
    /// Those that other repositories hold as well, in bytes.
    pub shared_bytes: u64,
    /// The last day on which the size changed, in days since the Unix epoch.
    pub day: u64,
    /// By how many bytes it grew on that day. Negative if it shrank.
    pub growth_bytes: i64,
    /// By how many bytes it grew on the day before that.
    pub earlier_growth_bytes: i64,
    /// When an image was last pushed, in milliseconds since the Unix epoch. 0 if that was at level 2 or lower.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub pushed_ms: u64,
}

/// The contents of a document from one revision on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentVersion {
    /// The text as it was put; `None` if the document was deleted.
    pub text: Option<String>,
    /// When this version began, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Who made the change.
    pub actor: String,
    /// How the change came to this site.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub provenance: Provenance,
}

/// The rules about space.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SpaceRecord {
    /// The rules.
    pub(crate) rules: SpaceRules,
    /// When they were set, by the leader's clock, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}

/// The rules by which commands are applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RulesRecord {
    /// The rules.
    pub(crate) rules: RuleSet,
    /// The log index at which they were set.
    pub(crate) revision: u64,
    /// When they were set, by the leader's clock, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}
