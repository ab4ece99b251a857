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
    /// When the tag was last pushed, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The actor who moved the tag.
    pub actor: String,
    /// The revision of the push that `time_ms` belongs to, if an undo has restored the tag, or if it was pushed again while
    /// the clock stood still.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub restored_from: Option<u64>,
    /// When an import other than a restore set the tag, in milliseconds since the Unix epoch; otherwise 0. It is only set
    /// together with `restored_from`, whose place in the row it would take otherwise.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub imported_ms: u64,
}

impl TagRecord {
    /// The push that determines the place of the tag among the tags of its repository.
    pub fn push(&self) -> TagPush {
        TagPush { time_ms: self.time_ms, revision: self.pushed_revision(), actor: self.actor.clone() }
    }

    /// Whether this tag comes after another one in the order of pushes.
    pub fn is_newer_than(&self, other: &Self) -> bool {
        (self.time_ms, self.pushed_revision()) > (other.time_ms, other.pushed_revision())
    }

    /// Whether this tag only repeats a version of another tag, which began at `revision`, and was not pushed since.
    pub fn is_copy_of(&self, revision: u64, version: &TagVersion) -> bool {
        version.digest == Some(self.digest) && self.time_ms <= version.push(revision).time_ms
    }

    /// The revision of [`TagRecord::push`].
    pub fn pushed_revision(&self) -> u64 {
        self.restored_from.unwrap_or(self.revision)
    }
}

/// A manifest in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestRecord {
    /// The media type that the manifest was pushed with.
    pub media_type: String,
    /// The size of the manifest in bytes.
    pub size: u64,
    /// Whether the bytes of the manifest are stored in the state. Otherwise they are a file.
    pub inline: bool,
    /// The log index at which the manifest was added to the repository.
    pub revision: u64,
    /// The config and the layers.
    pub blobs: Vec<Digest>,
    /// Children of an index.
    pub manifests: Vec<Digest>,
    /// Entries of an index that may be blobs or manifests.
    pub either: Vec<Digest>,
    /// The manifest that this manifest refers to.
    pub subject: Option<Digest>,
    /// When the manifest was added to the repository, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Digests that appear in a document of an unknown type.
    pub mentions: Vec<Digest>,
}

impl ManifestRecord {
    /// The blobs that the manifest keeps from being collected in its repository, each digest once. Children of an index
    /// are not included: they are manifests, which are kept by other rules.
    pub(crate) fn named(&self) -> BTreeSet<Digest> {
        [&self.blobs, &self.either, &self.mentions].into_iter().flatten().copied().collect()
    }

    /// The entries of an index that are or may be manifests, each digest once.
    pub(crate) fn children(&self) -> BTreeSet<Digest> {
        self.manifests.iter().chain(&self.either).copied().collect()
    }
}

/// A blob in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkRecord {
    /// The size of the blob in bytes.
    pub size: u64,
    /// Whether the bytes of the blob are stored in the state. Otherwise they are a file.
    pub inline: bool,
    /// The log index at which the blob was added to the repository.
    pub revision: u64,
    /// How many manifests of the repository name the blob, including deleted manifests that are kept for history.
    pub uses: u64,
    /// If no manifest names the blob: when it became unused or was last touched, in milliseconds since the Unix epoch.
    pub unused_since_ms: u64,
    /// How many of the `uses` are by manifests that were deleted at level 2 or higher.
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
    /// The actor who made the change.
    pub actor: String,
    /// Further facts about this version that an undo needs.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub lineage: Lineage,
}

impl TagVersion {
    /// The push that determined the place of the tag in this version, which began at `revision`.
    pub fn push(&self, revision: u64) -> TagPush {
        match &self.lineage.push {
            Some(push) => push.clone(),
            None => TagPush { time_ms: self.time_ms, revision, actor: self.actor.clone() },
        }
    }
}

/// How a version of a tag differs from a plain change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The place of the tag in the order of pushes, if the tag was pushed again or restored.
    pub push: Option<TagPush>,
    /// If an undo made this version: the revision of the version that it repeats, or 0 if the tag had no version then.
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
    /// A tag was pushed again with the same manifest. This change is only reported to replicas.
    TagRenew,
    /// A blob has arrived after a manifest that names it. This change is only reported to replicas. From level 8 on.
    LateBlob,
}

/// A change of a tag or a manifest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The kind of the change.
    pub what: Changed,
    /// The repository.
    pub repository: RepositoryName,
    /// The tag, if a tag has changed.
    pub tag: Option<Tag>,
    /// The manifest that has changed, or the manifest that the tag points at after the change.
    pub digest: Option<Digest>,
    /// The manifest that the tag pointed at before.
    pub previous: Option<Digest>,
    /// The actor who made the change.
    pub actor: String,
    /// When the change was made, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Further facts about the change that replicas, hooks and undos need.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub notes: ChangeNotes,
}

/// What the state knows about a digest.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlobRecord {
    /// The size of the content in bytes.
    pub(crate) size: u64,
    /// The content, if it is stored in the state.
    pub(crate) body: Option<Bytes>,
    /// Whether the content is a file on the nodes that placement selects.
    pub(crate) file: bool,
    /// How many repositories hold the digest as a blob.
    pub(crate) links: u64,
    /// How many repositories hold the digest as a manifest, or keep that manifest for history.
    pub(crate) manifests: u64,
    /// If no repository holds the digest: when it became unused, in milliseconds since the Unix epoch.
    pub(crate) unused_since_ms: u64,
    /// The repositories whose sizes include the digest.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) holders: Holders,
}

/// The repositories whose sizes include a digest. A repository that holds the digest both as a blob and as a manifest
/// counts twice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Holders {
    /// The number of holders.
    pub(crate) count: u64,
    /// The names of the holders, combined with XOR. So when only one holder is left, this is its name.
    pub(crate) names: Vec<u8>,
    /// How many other repositories have the digest on their shelf. Their sizes do not include it.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) shelved: u64,
}

impl BlobRecord {
    /// How many times repositories hold the digest, or keep it for history.
    pub(crate) fn holdings(&self) -> u64 {
        self.links + self.manifests + self.holders.shelved
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.links == 0 && self.manifests == 0 && self.holders.shelved == 0
    }
}

/// A deleted manifest that is kept for history.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerManifest {
    /// The manifest's record.
    pub record: ManifestRecord,
    /// When the manifest was deleted, by the leader's clock, in milliseconds since the Unix epoch.
    pub deleted_ms: u64,
    /// The log index at which the manifest was deleted.
    pub deleted_at: u64,
    /// The manifest's time in the queue for collection, in milliseconds since the Unix epoch. It is earlier than
    /// `deleted_ms` where a rule keeps history for less time. It is 0 if the manifest was deleted at level 1: then the
    /// queue uses `deleted_ms`.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub queued_ms: u64,
    /// What an undo needs besides the record; `None` if the manifest was deleted before [`crate::level::UNDO`].
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub remains: Option<Remains>,
}

/// What other rows said about a manifest when it was deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Remains {
    /// The manifest's entry among the referrers of its subject.
    pub referrer: Option<Referrer>,
    /// When the manifest was last pulled, in milliseconds since the Unix epoch.
    pub pulled_ms: Option<u64>,
    /// Whether the manifest came from another registry.
    pub is_fetched: bool,
    /// Whether the repository lacked some of the content that the manifest names.
    pub is_partial: bool,
    /// Whether an undo has deleted the manifest. A later undo may overrule that.
    pub is_withdrawn: bool,
}

/// A blob that is no longer served, but that deleted manifests of its repository name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ShelvedBlob {
    /// Whether the bytes of the blob are stored in the state.
    pub(crate) inline: bool,
    /// How many deleted manifests name the blob.
    pub(crate) uses: u64,
}

/// The last deletion of a repository, for as long as it can be undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositoryDeletion {
    /// The revision at which the deletion began.
    pub began: u64,
    /// The revision at which the deletion ended; `u64::MAX` while it is in progress.
    pub ended: u64,
    /// When the deletion began, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The actor who deleted the repository.
    pub actor: String,
    /// If a replica has copied the deletion: its number at the source ([`ChangeNotes::deletion`]).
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
    /// Whether enough was kept to list the manifest as a referrer again. Below level 7, the entry among the referrers
    /// is deleted with the manifest.
    pub fn can_be_listed(&self) -> bool {
        self.record.subject.is_none() || self.remains.as_ref().is_some_and(|remains| remains.referrer.is_some())
    }

    /// The manifest's time in the queue for collection, in milliseconds since the Unix epoch.
    pub fn in_queue_ms(&self) -> u64 {
        if self.queued_ms > 0 { self.queued_ms } else { self.deleted_ms }
    }
}

/// How many indexes of a repository have a manifest as their child.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parents {
    /// The number of present indexes that list the manifest.
    pub(crate) present: u64,
    /// The number of deleted indexes that list the manifest and are kept for history.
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

/// How much a repository holds. The row is deleted when the repository holds nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RepositoryRecord {
    /// The number of blobs.
    pub(crate) blobs: u64,
    /// The number of manifests.
    pub(crate) manifests: u64,
    /// The size of the blobs and manifests.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub(crate) size: RepositorySize,
}

/// The size of everything that repositories hold. Content that several repositories hold counts once.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TotalSize {
    /// The size of all content, in bytes.
    pub bytes: u64,
    /// The size of the content that more than one repository holds, in bytes.
    pub shared_bytes: u64,
}

/// The size of a repository's blobs and manifests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepositorySize {
    /// The size of all blobs and manifests, in bytes.
    pub bytes: u64,
    /// The size of the blobs and manifests that other repositories hold as well, in bytes.
    pub shared_bytes: u64,
    /// The last day on which the size changed, in days since the Unix epoch.
    pub day: u64,
    /// By how many bytes the repository grew on `day`. Negative if it shrank.
    pub growth_bytes: i64,
    /// By how many bytes the repository grew on the day before `day`.
    pub earlier_growth_bytes: i64,
    /// When an image was last pushed, in milliseconds since the Unix epoch. 0 if that was at level 2 or lower.
    #[serde(deserialize_with = "wire::added", skip_serializing_if = "wire::is_default")]
    pub pushed_ms: u64,
    /// The part of `bytes` that only deleted images need. It has a row of its own, which only lists of sizes read.
    #[serde(skip)]
    pub deleted_bytes: u64,
}

/// The contents of a document from one revision on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentVersion {
    /// The text as it was put; `None` if the document was deleted.
    pub text: Option<String>,
    /// When this version began, by the leader's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The actor who made the change.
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
    /// When the rules were set, by the leader's clock, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}

/// The rules by which commands are applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RulesRecord {
    /// The rules.
    pub(crate) rules: RuleSet,
    /// The log index at which the rules were set.
    pub(crate) revision: u64,
    /// When the rules were set, by the leader's clock, in milliseconds since the Unix epoch.
    pub(crate) time_ms: u64,
}
