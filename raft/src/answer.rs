//! The answers to commands: what an accepted command did, or why a command was refused.
//!
//! Encoded by position (bincode): variants and fields are appended, never inserted (`testdata/` pins the bytes).

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use crate::document_kind::DocumentKind;
use crate::member::NodeId;
use crate::names::{DocumentName, RepositoryName, Tag};

/// The answer to an applied command. Every node computes the same answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The revision: the log index at which the command was applied. If the command was proposed more than once, this
    /// is the index of the first proposal.
    pub revision: u64,
    /// The result.
    pub result: Result<Outcome, Refusal>,
}

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The command is done, and has nothing more to report.
    Done,
    /// The blob was mounted.
    Mounted {
        /// The size of the blob in bytes.
        size: u64,
    },
    /// The result of a garbage collection.
    Collected(Collected),
    /// Only a part of the work is done. Propose the command again to continue.
    Unfinished,
}

/// What a garbage collection deleted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Collected {
    /// Deleted manifests that history no longer needs.
    pub manifests: u64,
    /// Manifests that had been untagged for too long.
    pub untagged: u64,
    /// Blobs removed from their repositories.
    pub links: u64,
    /// Digests whose bytes are deleted on every node.
    pub blobs: u64,
    /// The size of one copy of the deleted `blobs` in bytes. Orphans are not included.
    pub bytes: u64,
    /// Files that the state did not name.
    pub orphans: u64,
    /// Whether there was more to delete than fits into one entry.
    pub more: bool,
}

/// When a quota will have room again, although its allowance for deleted images is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExpectedRoom {
    /// When enough deleted images will have expired, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The size of the images that have to be deleted as well, in bytes.
    pub to_delete_bytes: u64,
}

/// Describes the revision of a document for a message. Revision 0 means that the document does not exist.
fn describe_revision(revision: u64) -> String {
    if revision == 0 { "does not exist yet".to_owned() } else { format!("is at revision {revision}") }
}

/// Why a command was refused and changed nothing. A refusal is an answer, not an error.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The repository does not exist: it holds nothing.
    #[error("repository not found")]
    RepositoryUnknown,
    /// The repository has no such manifest.
    #[error("manifest not found in the repository")]
    ManifestUnknown,
    /// The repository has no such tag.
    #[error("tag not found in the repository")]
    TagUnknown,
    /// The repository has no such blob. For a mount, the source repository lacks the blob.
    #[error("blob not found in the repository")]
    BlobUnknown,
    /// The manifest names content that the repository does not hold. The list has all missing digests.
    #[error("the manifest names content that the repository does not hold")]
    ContentMissing(Vec<Digest>),
    /// Fewer than `min_copies` of the holders are members that are not draining: copy the blob again, then retry.
    #[error("too few copies of the content are on members that are not being drained")]
    HoldersGone,
    /// The bytes may have been collected after the holders promised them: ask the holders again, then retry.
    #[error("the bytes may have been deleted by garbage collection in the meantime")]
    PromiseExpired,
    /// The proposal is older than the remembered request ids, so it may have been applied before.
    #[error("the request is too old to tell whether it was applied before")]
    RequestExpired,
    /// The tag does not meet the condition of the change.
    #[error("the condition is not met: {repository}:{tag} {}", match current {
        Some(digest) => format!("points at {digest}"),
        None => "does not exist".to_owned(),
    })]
    ConditionFailed {
        /// The repository.
        repository: RepositoryName,
        /// The tag.
        tag: Tag,
        /// The manifest that the tag points at; `None` if the tag does not exist.
        current: Option<Digest>,
    },
    /// A rule makes the tag immutable.
    #[error("tag {tag} of {repository} is immutable (rule '{rule}')")]
    TagImmutable {
        /// The repository.
        repository: RepositoryName,
        /// The tag.
        tag: Tag,
        /// The rule's name.
        rule: String,
    },
    /// The document does not exist.
    #[error("there is no document {name}")]
    DocumentUnknown {
        /// The name of the document.
        name: DocumentName,
    },
    /// The document does not have the revision that the condition requires.
    #[error("you expected another revision of {name}, which {}: get the current version and try again", describe_revision(*.current))]
    DocumentChanged {
        /// The name of the document.
        name: DocumentName,
        /// The current revision of the document; 0 if it does not exist.
        current: u64,
    },
    /// The limit on the number of documents is reached.
    #[error("there are {limit} documents, which is the limit: delete some first")]
    DocumentsFull {
        /// The limit.
        limit: u32,
    },
    /// One of several changes was refused, so none was made.
    #[error("changes[{number}]: {refusal}")]
    InChange {
        /// The position of the refused change, from 0.
        number: u32,
        /// Why the change was refused.
        refusal: Box<Refusal>,
    },
    /// The repository holds the manifest under another media type.
    #[error("the repository holds this manifest as {media_type}; to change the type, delete it first")]
    MediaTypeDiffers {
        /// The media type of the stored manifest.
        media_type: String,
    },
    /// No member has this id.
    #[error("there is no such member")]
    NodeUnknown,
    /// Another member is being drained.
    #[error("another node is being drained; only one can be drained at a time")]
    OtherDraining {
        /// The member that is being drained.
        node: NodeId,
    },
    /// Draining this member would leave no other member to take its blobs.
    #[error("there is no other member to take its blobs")]
    NobodyRemains,
    /// The repository is being deleted.
    #[error("the repository is being deleted: push again when it is gone")]
    RepositoryDeleting,
    /// A manifest names the blob, and would be incomplete without it.
    #[error("a manifest in the repository names this blob: delete the manifest first")]
    BlobInUse,
    /// An index names the manifest, and would be incomplete without it.
    #[error("an index in the repository names this manifest: delete the index first")]
    ManifestInIndex,
    /// The repositories would become larger than a quota allows.
    #[error(
        "the quota for {repositories} is {limit_bytes} bytes; {used_bytes} are in use, {needed_bytes} more are needed"
    )]
    QuotaExceeded {
        /// The repositories of the quota.
        repositories: String,
        /// The largest size that the quota allows, in bytes.
        limit_bytes: u64,
        /// The current size of the repositories, in bytes.
        used_bytes: u64,
        /// The size of the refused content, in bytes.
        needed_bytes: u64,
        /// Set if no deletion can make the room now. That takes a search, so apply leaves it to the node that reports the
        /// refusal.
        #[serde(skip)]
        expected_room: Option<ExpectedRoom>,
    },
    /// A blocked manifest is kept as evidence.
    #[error("{block} keeps a manifest in the repository as evidence: an administrator must lift it first")]
    Blocked {
        /// The document that blocks the manifest.
        block: DocumentName,
    },
    /// The limit on the number of blocks is reached. From level 6 on.
    #[error(
        "there are {limit} blocks, which is the limit: lift one with `flotilla unblock`, or add the digests to one"
    )]
    BlocksFull {
        /// The limit.
        limit: u32,
    },
    /// The repository follows another site. From level 7 on.
    #[error("{repository} is read-only here, because it follows another site ({follow}): change it there")]
    Followed {
        /// The repository.
        repository: RepositoryName,
        /// The `follow` document that covers the repository.
        follow: DocumentName,
    },
    /// The repository is being handed over to another site. From level 7 on.
    #[error("the repository is being handed over to another site: try again in a moment")]
    HandingOver,
    /// The command conflicts with the state of a `follow` document. From level 7 on.
    #[error("{0}")]
    FollowConflict(String),
    /// The change would bring back a password or token that has been revoked, would give a token to a second robot, or does
    /// not say which secrets its accounts have. The proposing node prevents this, unless another change or an upgrade
    /// comes in between. From level 8 on.
    #[error("passwords or tokens have changed in the meantime: try again")]
    SecretsChanged,
    /// A manifest does not meet the conditions for its deletion. From level 8 on.
    #[error("the manifest is still needed, or the retention rules have changed")]
    ManifestNeeded,
    /// A deleted referrer cannot be revived, because its entry in the list of referrers was not kept. From level 8 on.
    #[error("this attachment was deleted before the upgrade to 0.14: push it again")]
    ReferrerNotKept,
    /// The document is a copy of a document at another site. From level 8 on.
    #[error(
        "{name} is a copy, because this site follows another one ({follow}): change it there{}",
        if matches!(name.kind(), DocumentKind::User | DocumentKind::Robot) { ". To revoke its password or tokens here, delete it" } else { "" }
    )]
    DocumentCopied {
        /// The copied document.
        name: DocumentName,
        /// The `follow` document that makes the copy.
        follow: DocumentName,
    },
    /// The repository does not meet a [`crate::UnchangedRepository`] condition. From level 9 on.
    #[error("the repository may have changed in the meantime: review it, and try again")]
    RepositoryChanged,
    /// The change has to wait for a restore. From level 10 on.
    #[error("{0} is being restored from a backup: try again later")]
    Restoring(String),
    /// The command does not fit the state of the restore. From level 10 on.
    #[error("{0}")]
    RestoreConflict(String),
    /// Only a new cluster is restored without being asked to. From level 10 on.
    #[error("the registry is not new")]
    NotNew,
}
