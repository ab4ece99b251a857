//! The commands of a site that follows another one. Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AccountsChange, ManifestPut};
use crate::names::{DocumentName, RepositoryName};
use crate::provenance::CopyOrigin;
use crate::second_site::{
    CopiedChange, FollowLag, FollowScope, HistoryMark, Lead, Mirrored, MissingTags, PrimaryPosition, SavedRole,
};

/// A change for one `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowCommand {
    /// The name of the document.
    pub name: DocumentName,
    /// The command is only applied if this still equals [`crate::second_site::FollowRecord::since`], so no copied
    /// change arrives after a take-over. It is 0 if the document has no record yet.
    pub since: u64,
    /// What to do.
    pub action: FollowAction,
}

/// What a [`FollowCommand`] does.
///
/// The variants before `Define` have the rules of level 7. Old logs contain them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowAction {
    /// Puts a version of the document into effect, by the rules of level 7. It never turns a leading site into a
    /// replica.
    Declare {
        /// The revision of the version of the document.
        document: u64,
        /// The repositories that the document names.
        scope: FollowScope,
        /// For a new document: whether this site leads, because the other site follows it.
        leads: bool,
    },
    /// Records the cluster id of the primary, unless one is already known.
    Bind(Uuid),
    /// Stops copying or comparing, and waits for a person. The text says why.
    Stop(String),
    /// Makes this site take pushes, by the rules of level 7.
    Lead,
    /// Pauses pushes, so that the cluster with this id can accept the lead.
    HandOver(Uuid),
    /// Makes this site follow, by the rules of level 7. It may then delete what the primary lacks.
    Resume {
        /// The cluster id of the primary.
        primary: Uuid,
        /// The position at which the tags here are known to equal the primary's; `None` to compare them.
        position: Option<PrimaryPosition>,
    },
    /// Stores a manifest of the primary without a tag, by the rules of level 7.
    Store {
        /// The manifest.
        put: Box<ManifestPut>,
        /// When the primary got the manifest, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Whether the primary lacks some of the blobs or manifests that the manifest names.
        is_partial: bool,
    },
    /// Applies changes of the primary, all or none, and moves the position with them, by the rules of level 7.
    Advance {
        /// The action is only applied if this still equals [`crate::second_site::FollowRecord::advanced`].
        base: u64,
        /// The changes, in order. Each tag is named once.
        changes: Vec<(RepositoryName, Mirrored)>,
        /// Whether deleted manifests stay until a `Sweep`, because something may run them.
        postpones: bool,
        /// The position after the changes; `None` if the tags then match no revision of the primary.
        position: Option<PrimaryPosition>,
    },
    /// Deletes manifests whose deletion was postponed.
    Sweep(Vec<(RepositoryName, Digest)>),
    /// Records how far this site is behind its primary, and the last error.
    Note {
        /// The lag to store.
        lag: FollowLag,
        /// The images that are on their way, each as the hash of its name and its revision at the primary; `None` keeps
        /// the stored list.
        coming: Option<Vec<(u64, u64)>>,
    },
    /// Records which documents the primary has, with the digests of their texts.
    Copied(Vec<(DocumentName, Digest)>),
    /// Puts a version of the document, or new caches, into effect. It never turns a leading site into a replica.
    Define {
        /// The revision of the version of the document.
        document: u64,
        /// The repositories that the document names.
        scope: FollowScope,
        /// The paths of this site's upstreams within `scope`.
        caches: FollowScope,
        /// Whether the document sets `accounts`.
        copies_accounts: bool,
        /// The role to begin with if the document is new.
        first: FirstRole,
    },
    /// Takes the role from a backup, unless this site knows of a later lead.
    Restore(SavedRole),
    /// Records what the other site says about itself. A site that does not follow only takes `is_other_older`.
    Learn {
        /// The lead of the other site. It is ignored if this site knows of a later one.
        lead: Lead,
        /// The Kubernetes clusters that report to the other site.
        clusters: Vec<String>,
        /// The paths of the other site's upstreams.
        caches: FollowScope,
        /// Whether the other site answers by the rules of release 0.14.
        is_other_older: bool,
    },
    /// Makes this site take pushes, with a lead whose number is higher than any known one.
    TakeOver {
        /// The lead number that the other site has just reported; 0 if it has not answered.
        above: u64,
    },
    /// Accepts a hand-over. It is refused unless `number` is higher than that of the known lead.
    Succeed {
        /// The number of the new lead.
        number: u64,
    },
    /// Makes this site take pushes without a new lead, because the other site turns out to follow it.
    KeepLeading,
    /// Stops taking pushes, because another site has a later lead.
    Yield {
        /// The repositories that become read-only.
        scope: FollowScope,
        /// The lead of the other site.
        to: Lead,
    },
    /// Makes this site follow.
    Begin {
        /// The cluster id of the primary.
        primary: Uuid,
        /// The lead of the primary.
        lead: Lead,
        /// The paths of the primary's upstreams.
        caches: FollowScope,
        /// The point in the history of the primary at which this site decided to follow.
        known: Option<HistoryMark>,
        /// How the sites become equal.
        start: FollowStart,
    },
    /// Records that the primary has images in a repository that is a cache here.
    LeaveOut(RepositoryName),
    /// Stores a manifest of the primary without a tag, and records where it came from.
    StoreCopy {
        /// The manifest.
        put: Box<ManifestPut>,
        /// When the primary got the manifest, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Whether the primary lacks some of the blobs or manifests that the manifest names.
        is_partial: bool,
        /// Who pushed the manifest, and where.
        origin: CopyOrigin,
    },
    /// Applies changes of the primary, all or none, and moves the position with them. Each change keeps its origin.
    Repeat {
        /// The action is only applied if this still equals [`crate::second_site::FollowRecord::advanced`].
        base: u64,
        /// The changes, in order. Each tag is named once.
        changes: Vec<CopiedChange>,
        /// The position after the changes; `None` if the tags then match no revision of the primary.
        position: Option<PrimaryPosition>,
        /// A point in the history of the primary that is no earlier than the changes.
        known: Option<HistoryMark>,
    },
    /// Copies blocks, accounts and the records of revoked secrets from the other site.
    Documents {
        /// The documents and records to write.
        change: Box<AccountsChange>,
        /// Who changed each document, and where. Only the origins of blocks are known.
        origins: Vec<(DocumentName, CopyOrigin)>,
        /// A point in the history of the primary that is no earlier than the documents.
        known: Option<HistoryMark>,
    },
    /// Records how far this site is behind its primary, with the names of the tags that are on their way.
    Progress {
        /// The lag to store.
        lag: FollowLag,
        /// The images that are on their way, each as the hash of its name and its revision at the primary; `None` keeps
        /// the stored list.
        coming: Option<Vec<(u64, u64)>>,
        /// The tags that are on their way.
        missing: MissingTags,
    },
    /// Erases what the primary has deleted from a repository. If that is too much for one entry, the answer is
    /// [`crate::Outcome::Unfinished`].
    Erase(RepositoryName),
    /// Creates a record without a document, which stops pushes because a replica says that it has taken over. From level
    /// 11 on.
    GiveWay {
        /// The repositories that the replica has followed.
        scope: FollowScope,
        /// The paths of this site's upstreams within the scope, which keep working.
        caches: FollowScope,
        /// The lead of the replica.
        to: Lead,
    },
}

/// The role of a new document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstRole {
    /// This site leads, because the other site follows it.
    Leading,
    /// This site has images that were pushed to it, so it compares before it follows.
    Joining,
    /// This site follows at once, because it has nothing to lose.
    Following,
}

/// How a site that begins to follow becomes equal to its primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowStart {
    /// The site already equals its primary at this position.
    At(PrimaryPosition),
    /// The site compares everything, and stops if it would lose something.
    Comparing,
    /// The site compares everything, and a person has agreed to lose what the primary lacks.
    Discarding,
}

impl FollowAction {
    /// The manifest that the action stores, if any.
    pub(super) fn manifest(&self) -> Option<&ManifestPut> {
        match self {
            Self::Store { put, .. } | Self::StoreCopy { put, .. } => Some(put),
            _ => None,
        }
    }
}
