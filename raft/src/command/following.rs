//! The commands of a site that follows another one. Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{AccountsChange, ManifestPut};
use crate::level;
use crate::names::{DocumentName, RepositoryName};
use crate::provenance::CopyOrigin;
use crate::second_site::{
    CopiedChange, FollowLag, FollowScope, HistoryMark, Lead, Mirrored, MissingTags, SavedRole, SourcePosition,
};

/// A change for one `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowCommand {
    /// The document.
    pub name: DocumentName,
    /// Applied only if this is still [`crate::second_site::FollowRecord::since`], so that nothing arrives after a take-over. 0 without a record.
    pub since: u64,
    /// What to do.
    pub action: FollowAction,
}

/// What a [`FollowCommand`] does. From `Define` on, these need [`level::SITES`]; below that, [`FollowAction::for_level_7`] gives the
/// earlier action for the same purpose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowAction {
    /// Puts a version of the document into effect. It never makes a site follow that leads.
    Declare {
        /// The revision of that version.
        document: u64,
        /// Its repositories.
        scope: FollowScope,
        /// For a new document: whether the other site follows this one.
        leads: bool,
    },
    /// Records the id of the source.
    Bind(Uuid),
    /// Waits for a person.
    Stop(String),
    /// Takes pushes from now on.
    Lead,
    /// Takes no more pushes, so that this cluster can take over.
    HandOver(Uuid),
    /// Follows from now on, and may delete what the source lacks.
    Resume {
        /// The id of the source.
        source: Uuid,
        /// Where the tags are known to equal the source's; `None` to compare them.
        position: Option<SourcePosition>,
    },
    /// Stores a manifest without a tag.
    Store {
        /// The manifest.
        put: Box<ManifestPut>,
        /// When the source got it, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Whether the source lacks some of what it names.
        is_partial: bool,
    },
    /// Makes changes of the source, all or none, and moves the position with them.
    Advance {
        /// Applied only if this is still [`crate::second_site::FollowRecord::advanced`].
        base: u64,
        /// The changes, in order. Each tag is named once.
        changes: Vec<(RepositoryName, Mirrored)>,
        /// Whether deleted manifests stay until a `Sweep`, because something may run them.
        postpones: bool,
        /// The position after these changes; `None` if the tags equal the source's at no revision.
        position: Option<SourcePosition>,
    },
    /// Deletes manifests whose deletion was postponed.
    Sweep(Vec<(RepositoryName, Digest)>),
    /// Records the work that is left.
    Note {
        /// How much it is.
        lag: FollowLag,
        /// Hashes of the names of the next images, each with its revision at the source; `None` if they have not changed.
        coming: Option<Vec<(u64, u64)>>,
    },
    /// Records which documents the source has, with the digests of their texts.
    Copied(Vec<(DocumentName, Digest)>),
    /// Puts a version of the document, or new caches, into effect. It never makes a site follow that leads.
    Define {
        /// The revision of that version.
        document: u64,
        /// Its repositories.
        scope: FollowScope,
        /// The paths of this site's upstreams among them.
        caches: FollowScope,
        /// Whether it has `accounts`.
        copies_accounts: bool,
        /// The role of a new document.
        first: FirstRole,
    },
    /// Takes the role from a backup, unless this site knows of a later lead.
    Restore(SavedRole),
    /// Records what the other site says about itself. A site that does not follow only takes `is_other_older`.
    Learn {
        /// Its lead. An earlier one than this site knows is ignored.
        lead: Lead,
        /// The Kubernetes clusters that report to it.
        clusters: Vec<String>,
        /// The paths of its upstreams.
        caches: FollowScope,
        /// Whether it answers by the rules of release 0.14.
        is_other_older: bool,
    },
    /// Takes pushes with a higher number than any that is known.
    TakeOver {
        /// The number that the other site has just named; 0 if it has not answered.
        above: u64,
    },
    /// Accepts a hand-over, unless its number is not higher than the known one.
    Succeed {
        /// The number of the new lead.
        number: u64,
    },
    /// Takes pushes with the same number, because the other site turns out to follow this one.
    KeepLeading,
    /// Takes no more pushes, because another site has led later.
    Yield {
        /// The repositories that this concerns.
        scope: FollowScope,
        /// The lead of that site.
        to: Lead,
    },
    /// Follows from now on.
    Begin {
        /// The id of the source.
        source: Uuid,
        /// Its lead.
        lead: Lead,
        /// The paths of its upstreams.
        caches: FollowScope,
        /// The point in its history at which this was decided.
        known: Option<HistoryMark>,
        /// How the sites become equal.
        start: FollowStart,
    },
    /// Records that the source has images in a repository that is a cache here.
    LeaveOut(RepositoryName),
    /// Like `Store`, with the origin of the change.
    StoreCopy {
        /// The manifest.
        put: Box<ManifestPut>,
        /// When the source got it, in milliseconds since the Unix epoch.
        time_ms: u64,
        /// Whether the source lacks some of what it names.
        is_partial: bool,
        /// Who pushed it, and where.
        origin: CopyOrigin,
    },
    /// Like `Advance`, with the origin of each change.
    Repeat {
        /// Applied only if this is still [`crate::second_site::FollowRecord::advanced`].
        base: u64,
        /// The changes, in order. Each tag is named once.
        changes: Vec<CopiedChange>,
        /// The position after these changes; `None` if the tags equal the source's at no revision.
        position: Option<SourcePosition>,
        /// A point in the history of the source that is no earlier than these changes.
        known: Option<HistoryMark>,
    },
    /// Changes blocks and accounts, and adds what has ended, as the other site has them.
    Documents {
        /// The change.
        change: Box<AccountsChange>,
        /// Who changed the blocks among them, and where.
        origins: Vec<(DocumentName, CopyOrigin)>,
        /// A point in the history of the source that is no earlier than these documents.
        known: Option<HistoryMark>,
    },
    /// Like `Note`, with the names of the tags that are on their way.
    Progress {
        /// How much work is left.
        lag: FollowLag,
        /// As for `Note`.
        coming: Option<Vec<(u64, u64)>>,
        /// The tags.
        missing: MissingTags,
    },
    /// Erases what the source has deleted from a repository. If that is too much for one entry, the answer is
    /// [`crate::Outcome::Unfinished`].
    Erase(RepositoryName),
}

/// The role of a new document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FirstRole {
    /// The other site follows this one.
    Leading,
    /// This site has images that were pushed to it.
    Joining,
    /// It has nothing to lose.
    Following,
}

/// How a site that begins to follow becomes equal to its source.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FollowStart {
    /// It is, at this position.
    At(SourcePosition),
    /// It compares everything, and stops if it would lose something.
    Comparing,
    /// It compares everything, and a person has agreed to lose what the source lacks.
    Discarding,
}

impl FollowAction {
    /// The lowest level at which it may be proposed.
    pub fn level(&self) -> u32 {
        match self {
            Self::Declare { .. }
            | Self::Bind(_)
            | Self::Stop(_)
            | Self::Lead
            | Self::HandOver(_)
            | Self::Resume { .. }
            | Self::Store { .. }
            | Self::Advance { .. }
            | Self::Sweep(_)
            | Self::Note { .. }
            | Self::Copied(_) => level::FOLLOWS,
            _ => level::SITES,
        }
    }

    /// The action that release 0.14 has for the same purpose; the action itself if there is none.
    pub fn for_level_7(self) -> Self {
        match self {
            Self::Define { document, scope, first, .. } => {
                Self::Declare { document, scope, leads: first == FirstRole::Leading }
            }
            Self::TakeOver { .. } | Self::Succeed { .. } | Self::KeepLeading => Self::Lead,
            Self::Begin { source, start: FollowStart::At(position), .. } => {
                Self::Resume { source, position: Some(position) }
            }
            Self::Begin { source, .. } => Self::Resume { source, position: None },
            Self::StoreCopy { put, time_ms, is_partial, .. } => Self::Store { put, time_ms, is_partial },
            Self::Repeat { base, changes, position, .. } => {
                let postpones = changes.iter().any(|change| change.is_running);
                let changes = changes.into_iter().map(|copied| (copied.repository, copied.change)).collect();
                Self::Advance { base, changes, postpones, position }
            }
            Self::Progress { lag, coming, .. } => Self::Note { lag, coming },
            other => other,
        }
    }

    /// The manifest that it stores, if any.
    pub(super) fn manifest(&self) -> Option<&ManifestPut> {
        match self {
            Self::Store { put, .. } | Self::StoreCopy { put, .. } => Some(put),
            _ => None,
        }
    }
}
