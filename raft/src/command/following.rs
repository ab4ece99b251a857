//! The commands of a site that follows another one. Encoded by position.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ManifestPut;
use crate::follow::{FollowLag, FollowScope, Mirrored, SourcePosition};
use crate::names::{DocumentName, RepositoryName};

/// A change for one `follow` document.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FollowCommand {
    /// The document.
    pub name: DocumentName,
    /// Applied only if this is still [`crate::follow::FollowRecord::since`], so that nothing arrives after a take-over. 0 without a record.
    pub since: u64,
    /// What to do.
    pub action: FollowAction,
}

/// What a [`FollowCommand`] does.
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
        /// Applied only if this is still [`crate::follow::FollowRecord::advanced`].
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
}
