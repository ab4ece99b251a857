//! The changes that the cluster can agree on.
//!
//! Encoded by position (bincode): variants and fields are appended, never inserted (`testdata/` pins the bytes).

mod accounts;
mod caching;
mod following;
mod restoring;

use std::fmt;

use bytes::Bytes;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::accounts::{AccountsChange, DocumentBatch, OwnerChange};
pub(crate) use self::caching::SightingId;
pub use self::caching::{CacheNotes, Sighting, UpstreamVisibility};
pub use self::following::{FirstRole, FollowAction, FollowCommand, FollowStart};
pub use self::restoring::{ImportedTag, RestoreAction, RestoreStart, RestoreStep};
use crate::annotations::Annotations;
use crate::clock::ClockAction;
use crate::cursor::Cursor;
use crate::level;
use crate::member::NodeId;
use crate::names::{DocumentName, RepositoryName, Tag};
use crate::other_clusters::ReportChange;
use crate::pull_counts::PullReport;
use crate::referrer::Referrer;
use crate::rules::{Retained, RuleSet, SpaceRules};
use crate::second_site::ReplicasAction;
use crate::secrets::{HeldSecrets, RevocationRecords};

/// The largest body, in bytes, that is part of its command and is stored in rows of the state (docs/adr/0003).
pub const INLINE_BODY_MAX: u64 = 12 * 1024;

/// A command with what the log needs to apply it exactly once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// Stays the same when a change is retried, so that it is applied only once.
    pub request_id: Uuid,
    /// The index that the proposing node had applied when it got the request. The state remembers request ids down to a
    /// floor, and refuses proposals with a lower index.
    pub base_index: u64,
    /// When the leader received the proposal, in milliseconds since the Unix epoch; 0 until then.
    pub time_ms: u64,
    /// Who made the request ([`crate::actor`]). Empty until there are users.
    pub actor: String,
    /// What to change.
    pub command: Command,
}

impl fmt::Display for Proposal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {}", self.request_id, self.command.name())
    }
}

/// A change to the registry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// The first command of a cluster: gives it its id.
    Found {
        /// The cluster's id.
        cluster_id: Uuid,
    },
    /// Makes an uploaded blob part of a repository.
    LinkBlob {
        /// The repository.
        repository: RepositoryName,
        /// The blob's digest, as the client gave it.
        digest: Digest,
        /// The blob's size in bytes.
        size: u64,
        /// Where the blob's bytes are.
        body: Body,
    },
    /// Makes a blob of another repository part of this one as well.
    MountBlob {
        /// The repository that gets the blob.
        repository: RepositoryName,
        /// The repository that must hold the blob; `None` for any.
        from: Option<RepositoryName>,
        /// The blob's digest.
        digest: Digest,
    },
    /// Stores a manifest and points tags at it: both or neither.
    PutManifest(Box<ManifestPut>),
    /// Removes a tag, but not its manifest.
    DeleteTag {
        /// The repository.
        repository: RepositoryName,
        /// The tag.
        tag: Tag,
        /// Applied only if the tag meets this condition.
        condition: Option<Condition>,
    },
    /// Removes a manifest and the tags that point at it. If there are too many tags for one entry, the answer is
    /// [`crate::Outcome::Unfinished`].
    DeleteManifest {
        /// The repository.
        repository: RepositoryName,
        /// The manifest's digest.
        digest: Digest,
    },
    /// Removes a blob from one repository. Other repositories keep it.
    UnlinkBlob {
        /// The repository.
        repository: RepositoryName,
        /// The blob's digest.
        digest: Digest,
    },
    /// Moves and removes tags in any repositories: all of them or none. Each tag is named once.
    MoveTags(Vec<TagChange>),
    /// Puts and deletes documents: all of them or none. The proposing node has validated them; apply never parses their
    /// text.
    ChangeDocuments {
        /// The documents. Each is named once.
        changes: Vec<DocumentChange>,
        /// Applied only if each document meets this condition.
        condition: Option<DocumentCondition>,
        /// The new rules for apply, if the settings are among the documents.
        rules: Option<Box<RuleSet>>,
    },
    /// Announces that a blob is about to be used: its grace time starts again.
    TouchBlob {
        /// The repository.
        repository: RepositoryName,
        /// The blob's digest.
        digest: Digest,
    },
    /// Deletes what has been unused for longer than the grace time, beginning with what has been unused longest.
    Collect {
        /// Digests of files that a node has, but that the state does not name.
        orphans: Vec<Digest>,
        /// The largest number of candidates to examine.
        limit: u32,
    },
    /// Deletes those of the given manifests that have been untagged for longer than the settings allow, that no index
    /// names, and whose subject does not exist.
    CollectUntagged {
        /// The repository.
        repository: RepositoryName,
        /// The manifests.
        digests: Vec<Digest>,
    },
    /// Sets the zone of a member, from the member's own configuration. The placement of blobs depends on the zones.
    PlaceNode {
        /// The member.
        node: NodeId,
        /// The member's zone, of at most [`crate::member::ZONE_MAX`] bytes.
        zone: String,
    },
    /// Starts or stops draining a member.
    DrainNode {
        /// The member.
        node: NodeId,
        /// True to start, false to stop.
        draining: bool,
    },
    /// Raises the level of the state: every node applies the following entries by the rules of the new level.
    RaiseLevel {
        /// The new level.
        level: u32,
    },
    /// Puts and deletes documents, including the document about retention: all of them or none. From level 2 on.
    ChangeRetention {
        /// The documents. Each is named once.
        changes: Vec<DocumentChange>,
        /// Applied only if each document meets this condition.
        condition: Option<DocumentCondition>,
        /// The new rules for apply, if the settings are among the documents.
        rules: Option<Box<RuleSet>>,
        /// The new rules about space.
        space: Box<SpaceRules>,
    },
    /// Removes a repository with its history. If it holds too much for one entry, the answer is
    /// [`crate::Outcome::Unfinished`]. From level 2 on.
    DeleteRepository {
        /// The repository.
        repository: RepositoryName,
    },
    /// Records when manifests were last pulled. From level 2 on.
    RecordPulls(Vec<Pulled>),
    /// Stores a manifest that came from another registry, and points tags at it. From level 4 on.
    FetchManifest(Box<ManifestPut>),
    /// Removes a manifest that came from another registry, because it can be fetched again: with its tags, without
    /// keeping it for history, and with the blobs that only it needs, without their grace time. If there is too much
    /// for one entry, the answer is [`crate::Outcome::Unfinished`]. From level 4 on.
    EvictManifest {
        /// The repository.
        repository: RepositoryName,
        /// The manifest's digest.
        digest: Digest,
    },
    /// Removes those of the given blobs that no manifest names and no client has used for [`crate::rules::PUSH_MS`],
    /// because a quota is reached. From level 5 on.
    ReleaseBlobs(Vec<(RepositoryName, Digest)>),
    /// Puts and deletes documents, including blocks: all of them or none. From level 5 on.
    ChangeBlocks {
        /// The documents. Each is named once.
        changes: Vec<DocumentChange>,
        /// Applied only if each document meets this condition.
        condition: Option<DocumentCondition>,
        /// The new rules for apply, if the settings are among the documents.
        rules: Option<Box<RuleSet>>,
        /// The new rules about space, if the document about retention is among the documents.
        space: Option<Box<SpaceRules>>,
        /// The manifests that each block stops from now on; none if it is deleted.
        blocks: Vec<(DocumentName, Vec<Digest>)>,
    },
    /// Restores a manifest from a backup whose repository held only a part of what the manifest names, and points tags
    /// at it. The manifest is stored whatever `missing_content` says. From level 6 on.
    RestorePartialManifest {
        /// The manifest.
        put: Box<ManifestPut>,
        /// Whether the manifest came from another registry, as with `FetchManifest`.
        is_fetched: bool,
    },
    /// Records how far a hook has got. A cursor never moves back. From level 7 on.
    MoveCursor {
        /// The document that the cursor belongs to.
        document: DocumentName,
        /// The new cursor. If it has no gap, the gap of the stored cursor is kept.
        cursor: Cursor,
    },
    /// Puts and deletes documents when the rules about space are made from several documents: all of them or none. From
    /// level 7 on.
    ChangeDelegated {
        /// The documents. Each is named once.
        changes: Vec<DocumentChange>,
        /// Applied only if each document meets this condition.
        condition: Option<DocumentCondition>,
        /// The new rules for apply, if the settings are among the documents.
        rules: Option<Box<RuleSet>>,
        /// The new rules about space, from all documents about retention.
        space: Box<SpaceRules>,
        /// The manifests that each block stops from now on; none if it is deleted.
        blocks: Vec<(DocumentName, Vec<Digest>)>,
        /// Applied only if this is still the revision of the last change to any document about retention.
        retention_revision: u64,
    },
    /// Removes a repository, but unlike `DeleteRepository` keeps everything for history. From level 7 on.
    ShelveRepository {
        /// The repository.
        repository: RepositoryName,
    },
    /// Continues the deletion of a repository as it was begun, and never begins one. From level 7 on.
    ResumeDeletion {
        /// The repository.
        repository: RepositoryName,
    },
    /// Takes changes back, in order. A step that is no longer possible is skipped, so repeating one is harmless. If
    /// there is too much for one entry, the answer is [`crate::Outcome::Unfinished`]. From level 7 on.
    Undo(Vec<UndoStep>),
    /// Changes what another Kubernetes cluster is known to run. From level 7 on.
    ChangeReport(Box<ReportChange>),
    /// Asks all reporting Kubernetes clusters for a new report. From level 7 on.
    RequestReports,
    /// Follows another site. From level 7 on.
    Follow(Box<FollowCommand>),
    /// Records the secrets in the documents of earlier levels, and in their history. From level 8 on.
    AdoptAccounts {
        /// A part of the records of revoked secrets.
        revocations: RevocationRecords,
        /// The secrets of all accounts. Only the last command has them.
        held: Option<Vec<HeldSecrets>>,
    },
    /// Puts and deletes documents, including users, robots, issuers or revocations. From level 8 on, no other command
    /// changes documents of these four kinds.
    ChangeAccounts(Box<AccountsChange>),
    /// Brings a deleted image back and points a tag at it: both or neither. From level 8 on.
    RollBackTag(Box<TagRollback>),
    /// Removes a manifest that a retention rule does not keep. It is refused if the manifest has a tag, is in an index
    /// or came from an upstream, or if it or its subject is blocked. From level 8 on.
    DeleteUnneededManifest {
        /// The repository.
        repository: RepositoryName,
        /// The manifest's digest.
        digest: Digest,
        /// Applied only if this is still the revision of the last change to any document about retention.
        retention_revision: u64,
    },
    /// Changes what is known about the sites that follow this one. From level 8 on.
    ChangeReplicas(Box<ReplicasAction>),
    /// Names all members that the cluster is meant to do without, and drains them at once. From level 8 on.
    SetSurplus(Vec<NodeId>),
    /// Records the digest of the declared documents that were applied last. From level 8 on.
    RecordDeclared(Digest),
    /// Records gaps in the time of the state, or resets its clock. From level 9 on.
    ChangeClock(ClockAction),
    /// Puts and deletes documents of teams for one of their owners. From level 9 on.
    ChangeAsOwner(Box<OwnerChange>),
    /// Adds to the counts of pulls. From level 9 on.
    CountPulls(PullReport),
    /// Does the same as `ShelveRepository`, if the repository meets the condition. From level 9 on.
    ShelveIfUnchanged(UnchangedRepository),
    /// Does the same as `Undo`, if a repository meets the condition. From level 9 on.
    UndoIfUnchanged(UnchangedRepository, Vec<UndoStep>),
    /// Does the same as `Undo`, unless the images that would return exceed a quota. From level 9 on.
    UndoAsOwner(Vec<UndoStep>),
    /// Takes back the last deletion of some tags of one repository: all or none. It returns each tag to its earlier
    /// place in the order of pushes. From level 9 on.
    RestoreTags(Vec<TagRollback>),
    /// Restores the cluster from a backup. From level 10 on.
    Restore(Box<RestoreAction>),
    /// Does the same as `MoveTags`, but each tag keeps its place in the order of pushes. From level 10 on.
    ImportTags(Vec<ImportedTag>),
    /// Records that an upstream has a manifest, unless that is known already. From level 10 on.
    RecordSighting {
        /// The repository that caches the upstream.
        repository: RepositoryName,
        /// The manifest's digest.
        digest: Digest,
    },
    /// Records whether the upstream of a repository serves it without credentials. From level 11 on.
    RecordVisibility {
        /// The repository that caches the upstream.
        repository: RepositoryName,
        /// What the upstream has answered.
        visibility: UpstreamVisibility,
    },
    /// Ends one session of a browser. From level 11 on.
    EndSession {
        /// The full name of the session's account, such as `user:alice`.
        account: String,
        /// When the session began, in milliseconds since the Unix epoch.
        issued_ms: u64,
    },
    /// Adds what a cache assumes, or what a backup or another site knows. From level 11 on.
    AddCacheNotes(CacheNotes),
    /// Continues to count what the repositories of new quotas hold. From level 11 on.
    CountQuotas,
    /// Gives the copy of a repository tags of its original, and the past of some manifests. From level 11 on.
    CopyHistory(Box<HistoryCopy>),
}

/// The parameters of a [`Command::CopyHistory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryCopy {
    /// The original repository.
    pub from: RepositoryName,
    /// The copy, which holds the manifests already.
    pub to: RepositoryName,
    /// The tags that are copied, with their pushers and their places in the order of pushes.
    pub tags: Vec<Tag>,
    /// The manifests that get the ages and last pulls of their originals.
    pub manifests: Vec<Digest>,
    /// The manifests that only get their last pulls.
    pub pulled: Vec<Digest>,
}

/// The condition that no tag or manifest of a repository has changed after a revision. It also fails if that cannot be
/// told, because the changes since then are forgotten or too many to read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnchangedRepository {
    /// The repository.
    pub repository: RepositoryName,
    /// The revision.
    pub since: u64,
}

/// The parameters of a [`Command::RollBackTag`], or one tag of a [`Command::RestoreTags`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagRollback {
    /// The repository.
    pub repository: RepositoryName,
    /// The tag.
    pub tag: Tag,
    /// The manifest to point at.
    pub digest: Digest,
    /// Applied only if the tag meets this condition.
    pub condition: Option<Condition>,
    /// The deleted manifests of the image, each before the indexes that list it.
    pub deleted: Vec<Digest>,
    /// The entries in lists of referrers for the manifests that were deleted before [`level::UNDO`]. The state does not
    /// have these entries.
    pub referrers: Vec<(Digest, Referrer)>,
}

impl TagRollback {
    fn bulk_bytes(&self) -> usize {
        let annotation_bytes: usize =
            self.referrers.iter().map(|(_, referrer)| referrer.annotations.encoded_bytes()).sum();
        self.deleted.len() * DIGEST_BYTES + annotation_bytes
    }
}

/// One step of a [`Command::Undo`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoStep {
    /// The repository.
    pub repository: RepositoryName,
    /// What to do in the repository.
    pub action: UndoAction,
}

/// What an [`UndoStep`] does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UndoAction {
    /// Brings a deleted manifest back, with its blobs. The manifests that it lists must be back already.
    Revive(Digest),
    /// Returns a tag to an earlier version.
    Revert {
        /// The tag.
        tag: Tag,
        /// The revision of the tag's newest version.
        from: u64,
        /// The revision of the earlier version; 0 removes the tag.
        to: u64,
    },
    /// Deletes a manifest that no tag and no index names.
    Withdraw(Digest),
    /// Forgets the deletion of the repository that began at this revision.
    ForgetDeletion(u64),
}

/// When a manifest was last pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pulled {
    /// The repository.
    pub repository: RepositoryName,
    /// The manifest's digest.
    pub digest: Digest,
    /// The time of the pull, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// The largest size of an encoded [`Pulled`], in bytes.
const PULLED_BYTES: usize = 360;

/// The largest size of an encoded digest, in bytes.
const DIGEST_BYTES: usize = 80;

/// The largest size of an encoded tag change, in bytes: the names and two digests.
const TAG_CHANGE_BYTES: usize = 600;

/// The largest size of an encoded tag change that was copied from another site, with its origin, in bytes.
const COPIED_CHANGE_BYTES: usize = TAG_CHANGE_BYTES + 200;

/// The approximate size of an encoded [`Retained`] without its pattern of repositories, in bytes.
const RETAINED_BYTES: usize = 24;

/// The approximate size of changed documents and of the rules that are made from them, in bytes.
fn documents_bytes(changes: &[DocumentChange], retained: &[Retained]) -> usize {
    let text_bytes: usize = changes.iter().filter_map(|change| change.text.as_ref()).map(String::len).sum();
    let retained_bytes: usize = retained.iter().map(|rule| rule.repositories.len() + RETAINED_BYTES).sum();
    // The texts count twice, because the rules repeat what some of them contain.
    2 * text_bytes + retained_bytes
}

/// One change of a [`Command::ChangeDocuments`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DocumentChange {
    /// The document.
    pub name: DocumentName,
    /// The document's new text; `None` deletes it.
    pub text: Option<String>,
}

/// A condition for changes of documents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DocumentCondition {
    /// Each document has this revision; 0 if it does not exist.
    At(u64),
    /// No document of the same kind as one of the changed documents has ever existed. Otherwise nothing is changed, but
    /// the command is not refused.
    FirstOfKind,
    /// None of the documents was put or deleted after this revision.
    UnchangedSince(u64),
}

/// A condition for a change of a tag (RFC 9110, §13.1).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The tag does not exist: `If-None-Match: *`.
    Absent,
    /// The tag exists: `If-Match: *`.
    Present,
    /// The tag points at this manifest: `If-Match: "<digest>"`.
    At(Digest),
}

impl Condition {
    /// Whether a tag meets this condition. `current` is the manifest that the tag points at, if it exists.
    pub fn is_met_by(self, current: Option<Digest>) -> bool {
        match self {
            Self::Absent => current.is_none(),
            Self::Present => current.is_some(),
            Self::At(digest) => current == Some(digest),
        }
    }
}

/// One change of a [`Command::MoveTags`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TagChange {
    /// The repository.
    pub repository: RepositoryName,
    /// The tag.
    pub tag: Tag,
    /// The manifest to point at, which must be in the repository; `None` removes the tag.
    pub digest: Option<Digest>,
    /// Applied only if the tag meets this condition.
    pub condition: Option<Condition>,
}

impl Command {
    /// A short name for logs.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Found { .. } => "found",
            Self::LinkBlob { .. } => "link-blob",
            Self::MountBlob { .. } => "mount-blob",
            Self::PutManifest(_) => "put-manifest",
            Self::DeleteTag { .. } => "delete-tag",
            Self::DeleteManifest { .. } => "delete-manifest",
            Self::UnlinkBlob { .. } => "unlink-blob",
            Self::MoveTags(_) => "move-tags",
            Self::ChangeDocuments { .. } => "change-documents",
            Self::TouchBlob { .. } => "touch-blob",
            Self::Collect { .. } => "collect",
            Self::CollectUntagged { .. } => "collect-untagged",
            Self::PlaceNode { .. } => "place-node",
            Self::DrainNode { .. } => "drain-node",
            Self::RaiseLevel { .. } => "raise-level",
            Self::ChangeRetention { .. } => "change-retention",
            Self::DeleteRepository { .. } => "delete-repository",
            Self::RecordPulls(_) => "record-pulls",
            Self::FetchManifest(_) => "fetch-manifest",
            Self::EvictManifest { .. } => "evict-manifest",
            Self::ReleaseBlobs(_) => "release-blobs",
            Self::ChangeBlocks { .. } => "change-blocks",
            Self::RestorePartialManifest { .. } => "restore-partial-manifest",
            Self::MoveCursor { .. } => "move-cursor",
            Self::ChangeDelegated { .. } => "change-delegated",
            Self::ShelveRepository { .. } => "shelve-repository",
            Self::ResumeDeletion { .. } => "resume-deletion",
            Self::Undo(_) => "undo",
            Self::ChangeReport(_) => "change-report",
            Self::RequestReports => "request-reports",
            Self::Follow(_) => "follow",
            Self::AdoptAccounts { .. } => "adopt-accounts",
            Self::ChangeAccounts(_) => "change-accounts",
            Self::RollBackTag(_) => "roll-back-tag",
            Self::DeleteUnneededManifest { .. } => "delete-unneeded-manifest",
            Self::ChangeReplicas(_) => "change-followers",
            Self::SetSurplus(_) => "set-surplus",
            Self::RecordDeclared(_) => "record-declared",
            Self::ChangeClock(_) => "change-clock",
            Self::ChangeAsOwner(_) => "change-as-owner",
            Self::CountPulls(_) => "count-pulls",
            Self::ShelveIfUnchanged(_) => "shelve-if-unchanged",
            Self::UndoIfUnchanged(..) => "undo-if-unchanged",
            Self::UndoAsOwner(_) => "undo-as-owner",
            Self::RestoreTags(_) => "restore-tags",
            Self::Restore(_) => "restore",
            Self::ImportTags(_) => "import-tags",
            Self::RecordSighting { .. } => "record-sighting",
            Self::RecordVisibility { .. } => "record-visibility",
            Self::EndSession { .. } => "end-session",
            Self::AddCacheNotes(_) => "add-cache-notes",
            Self::CountQuotas => "count-quotas",
            Self::CopyHistory(_) => "copy-history",
        }
    }

    /// The lowest level at which this release proposes the command.
    pub fn level(&self) -> u32 {
        match self {
            // Raft needs these to change its members, and to reach the floor.
            Self::RaiseLevel { .. } | Self::PlaceNode { .. } | Self::DrainNode { .. } => level::FIRST,
            Self::RecordVisibility { .. } | Self::AddCacheNotes(_) => level::PRIVATE_CACHES,
            Self::EndSession { .. } => level::LOGOUTS,
            Self::CountQuotas => level::DISTINCT_QUOTAS,
            Self::CopyHistory(_) => level::COPIED_HISTORY,
            Self::Found { .. }
            | Self::LinkBlob { .. }
            | Self::MountBlob { .. }
            | Self::PutManifest { .. }
            | Self::DeleteTag { .. }
            | Self::DeleteManifest { .. }
            | Self::UnlinkBlob { .. }
            | Self::MoveTags { .. }
            | Self::ChangeDocuments { .. }
            | Self::TouchBlob { .. }
            | Self::Collect { .. }
            | Self::CollectUntagged { .. }
            | Self::ChangeRetention { .. }
            | Self::DeleteRepository { .. }
            | Self::RecordPulls { .. }
            | Self::FetchManifest { .. }
            | Self::EvictManifest { .. }
            | Self::ReleaseBlobs { .. }
            | Self::ChangeBlocks { .. }
            | Self::RestorePartialManifest { .. }
            | Self::MoveCursor { .. }
            | Self::ChangeDelegated { .. }
            | Self::ShelveRepository { .. }
            | Self::ResumeDeletion { .. }
            | Self::Undo { .. }
            | Self::ChangeReport { .. }
            | Self::RequestReports { .. }
            | Self::Follow { .. }
            | Self::ChangeReplicas { .. }
            | Self::SetSurplus { .. }
            | Self::RecordDeclared { .. }
            | Self::ChangeClock { .. }
            | Self::RecordSighting { .. }
            | Self::Restore { .. }
            | Self::ImportTags { .. }
            | Self::ChangeAsOwner { .. }
            | Self::UndoAsOwner { .. }
            | Self::CountPulls { .. }
            | Self::ShelveIfUnchanged { .. }
            | Self::UndoIfUnchanged { .. }
            | Self::RestoreTags { .. }
            | Self::AdoptAccounts { .. }
            | Self::ChangeAccounts { .. }
            | Self::RollBackTag { .. }
            | Self::DeleteUnneededManifest { .. } => level::FLOOR,
        }
    }

    /// The approximate size of those parts of the command that can be large, in bytes.
    pub(crate) fn bulk_bytes(&self) -> usize {
        match self {
            Self::LinkBlob { body, .. } => body.inline_bytes(),
            Self::PutManifest(put) | Self::FetchManifest(put) | Self::RestorePartialManifest { put, .. } => {
                put.bulk_bytes()
            }
            Self::Follow(command) => match &command.action {
                FollowAction::Store { put, .. } | FollowAction::StoreCopy { put, .. } => put.bulk_bytes(),
                FollowAction::Repeat { changes, .. } => changes.len() * COPIED_CHANGE_BYTES,
                FollowAction::Documents { change, .. } => change.bulk_bytes(),
                FollowAction::Advance { changes, .. } => changes.len() * TAG_CHANGE_BYTES,
                FollowAction::Sweep(manifests) => manifests.len() * PULLED_BYTES,
                FollowAction::Copied(documents) => documents.len() * PULLED_BYTES,
                FollowAction::Note { coming, .. } | FollowAction::Progress { coming, .. } => {
                    coming.as_deref().map_or(0, size_of_val)
                }
                _ => 0,
            },
            Self::ChangeReplicas(action) => match &**action {
                ReplicasAction::Report { added, removed, .. } => (added.len() + removed.len()) * TAG_CHANGE_BYTES,
                ReplicasAction::Forget(_) | ReplicasAction::Ask | ReplicasAction::SetUnsure { .. } => 0,
            },
            Self::MoveTags(changes) => changes.len() * TAG_CHANGE_BYTES,
            Self::ImportTags(tags) => tags.len() * TAG_CHANGE_BYTES,
            Self::Restore(action) => action.bulk_bytes(),
            Self::RollBackTag(rollback) => rollback.bulk_bytes(),
            Self::RestoreTags(tags) => tags.iter().map(|rollback| TAG_CHANGE_BYTES + rollback.bulk_bytes()).sum(),
            Self::ChangeDocuments { changes, .. }
            | Self::ChangeRetention { changes, .. }
            | Self::ChangeBlocks { changes, .. } => documents_bytes(changes, &[]),
            Self::ChangeDelegated { changes, space, .. } => documents_bytes(changes, &space.retained),
            Self::AdoptAccounts { revocations, held } => {
                accounts::secrets_bytes(held.as_deref().unwrap_or_default(), revocations)
            }
            Self::ChangeAccounts(change) => change.bulk_bytes(),
            Self::ChangeAsOwner(owners) => owners.change.bulk_bytes(),
            Self::RecordPulls(pulls) => pulls.len() * PULLED_BYTES,
            Self::CountPulls(report) => report.entries() * PULLED_BYTES,
            Self::Collect { orphans: digests, .. } | Self::CollectUntagged { digests, .. } => {
                digests.len() * DIGEST_BYTES
            }
            Self::Found { .. }
            | Self::MountBlob { .. }
            | Self::DeleteTag { .. }
            | Self::DeleteManifest { .. }
            | Self::DeleteUnneededManifest { .. }
            | Self::UnlinkBlob { .. }
            | Self::TouchBlob { .. }
            | Self::PlaceNode { .. }
            | Self::DrainNode { .. }
            | Self::RaiseLevel { .. }
            | Self::DeleteRepository { .. }
            | Self::MoveCursor { .. }
            | Self::ShelveRepository { .. }
            | Self::ShelveIfUnchanged(_)
            | Self::ResumeDeletion { .. }
            | Self::RequestReports
            | Self::SetSurplus(_)
            | Self::RecordDeclared(_)
            | Self::RecordSighting { .. }
            | Self::RecordVisibility { .. }
            | Self::EndSession { .. }
            | Self::ChangeClock(_)
            | Self::CountQuotas
            | Self::EvictManifest { .. } => 0,
            Self::Undo(steps) | Self::UndoIfUnchanged(_, steps) | Self::UndoAsOwner(steps) => {
                steps.len() * TAG_CHANGE_BYTES
            }
            // A namespace is shorter than a digest.
            Self::ChangeReport(change) => {
                change.added.iter().chain(&change.removed).map(|entry| entry.image.len() + 2 * DIGEST_BYTES).sum()
            }
            Self::ReleaseBlobs(blobs) => blobs.len() * PULLED_BYTES,
            Self::AddCacheNotes(notes) => notes.count() * PULLED_BYTES,
            Self::CopyHistory(copy) => (copy.tags.len() + copy.manifests.len() + copy.pulled.len()) * PULLED_BYTES,
        }
    }

    /// The content that the command adds to a repository, if it names where the bytes are.
    pub(crate) fn content(&self) -> Option<Content<'_>> {
        match self {
            Self::LinkBlob { repository, digest, size, body } => {
                Some(Content { repository, digest: *digest, size: *size, body })
            }
            Self::PutManifest(put) | Self::FetchManifest(put) | Self::RestorePartialManifest { put, .. } => {
                Some(Content { repository: &put.repository, digest: put.digest, size: put.size, body: &put.body })
            }
            Self::Restore(action) => {
                let RestoreAction::Manifest { put, .. } = &**action else { return None };
                Some(Content { repository: &put.repository, digest: put.digest, size: put.size, body: &put.body })
            }
            Self::Follow(command) => {
                let put = command.action.manifest()?;
                Some(Content { repository: &put.repository, digest: put.digest, size: put.size, body: &put.body })
            }
            Self::Found { .. }
            | Self::MountBlob { .. }
            | Self::DeleteTag { .. }
            | Self::DeleteManifest { .. }
            | Self::UnlinkBlob { .. }
            | Self::MoveTags(_)
            | Self::ChangeDocuments { .. }
            | Self::TouchBlob { .. }
            | Self::Collect { .. }
            | Self::CollectUntagged { .. }
            | Self::PlaceNode { .. }
            | Self::DrainNode { .. }
            | Self::RaiseLevel { .. }
            | Self::ChangeRetention { .. }
            | Self::DeleteRepository { .. }
            | Self::RecordPulls(_)
            | Self::CountPulls(_)
            | Self::ReleaseBlobs(_)
            | Self::ChangeBlocks { .. }
            | Self::ChangeDelegated { .. }
            | Self::AdoptAccounts { .. }
            | Self::ChangeAccounts(_)
            | Self::ChangeAsOwner(_)
            | Self::MoveCursor { .. }
            | Self::ShelveRepository { .. }
            | Self::ShelveIfUnchanged(_)
            | Self::ResumeDeletion { .. }
            | Self::RollBackTag(_)
            | Self::RestoreTags(_)
            | Self::ImportTags(_)
            | Self::DeleteUnneededManifest { .. }
            | Self::Undo(_)
            | Self::UndoIfUnchanged(..)
            | Self::UndoAsOwner(_)
            | Self::ChangeReport(_)
            | Self::ChangeReplicas(_)
            | Self::SetSurplus(_)
            | Self::RecordDeclared(_)
            | Self::RecordSighting { .. }
            | Self::RecordVisibility { .. }
            | Self::EndSession { .. }
            | Self::AddCacheNotes(_)
            | Self::ChangeClock(_)
            | Self::RequestReports
            | Self::CountQuotas
            | Self::CopyHistory(_)
            | Self::EvictManifest { .. } => None,
        }
    }
}

/// The blob or manifest that a command adds to a repository.
pub(crate) struct Content<'a> {
    pub(crate) repository: &'a RepositoryName,
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    pub(crate) body: &'a Body,
}

/// Where the bytes of a blob or manifest are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// The bytes are in the command itself: at most [`INLINE_BODY_MAX`] bytes.
    Inline(Bytes),
    /// The bytes are in a file named by their digest. The file is durable on these nodes before the command is
    /// proposed.
    File {
        /// The nodes that promised to keep the bytes.
        holders: Vec<NodeId>,
        /// How many of the holders must still be members, and not draining, when the command is applied.
        min_copies: u32,
        /// The lowest index that any of the holders had applied when it made its promise.
        promised: u64,
    },
}

impl Body {
    fn inline_bytes(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::File { .. } => 0,
        }
    }
}

/// A manifest with the parameters of its push. Everything that apply needs was parsed from the body beforehand.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManifestPut {
    /// The repository.
    pub repository: RepositoryName,
    /// The manifest's digest, with the algorithm that the client used (sha256 if it pushed by tag).
    pub digest: Digest,
    /// The manifest's media type: the `Content-Type` of the push, without parameters.
    pub media_type: String,
    /// The manifest's size in bytes.
    pub size: u64,
    /// Where the manifest's bytes are, exactly as pushed.
    pub body: Body,
    /// The tags to point at the manifest. May be empty.
    pub tags: Vec<Tag>,
    /// Blobs (config, layers) that must be in the repository.
    pub blobs: Vec<Digest>,
    /// Manifests (children of an index) that must be in the repository.
    pub manifests: Vec<Digest>,
    /// Content that must be in the repository either as a manifest or as a blob: index entries whose type is not that
    /// of a manifest, as in BuildKit's caches.
    pub either: Vec<Digest>,
    /// The manifest that this one refers to. It need not exist.
    pub subject: Option<Digest>,
    /// `artifactType`, or the media type of the config if there is none. Lists of referrers show it.
    pub artifact_type: Option<String>,
    /// The manifest's annotations, if it has a subject, for its [`Referrer`].
    pub annotations: Annotations,
    /// Applied only if each of the tags meets this condition.
    pub condition: Option<Condition>,
    /// Digests that appear in a document of an unknown type. They need not exist, but are kept if they do.
    pub mentions: Vec<Digest>,
}

impl ManifestPut {
    fn bulk_bytes(&self) -> usize {
        let digests: usize =
            [&self.blobs, &self.manifests, &self.either, &self.mentions].into_iter().map(Vec::len).sum();
        self.body.inline_bytes() + self.annotations.encoded_bytes() + digests * DIGEST_BYTES
    }
}
