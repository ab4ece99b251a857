//! Where a change was first made (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cursor::Place;

/// How a change came to this site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    /// The change was made at this site.
    #[default]
    Own,
    /// The change repeats a change of another site.
    Copied(OriginalChange),
    /// A replica made the change after comparing itself with its source, which has not reported the original change.
    Compared,
    /// A replica made the change in its first comparison with the source, when it began to copy these repositories, or
    /// a restore made it. So the change does not stand for a recent push.
    FirstComparison,
}

impl Provenance {
    /// When the change was first made, in milliseconds since the Unix epoch. `here_ms` is when it was made here.
    pub fn time_ms(&self, here_ms: u64) -> u64 {
        match self {
            Self::Copied(original) => original.time_ms,
            Self::Own | Self::Compared | Self::FirstComparison => here_ms,
        }
    }
}

/// A change at the site where it was first made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginalChange {
    /// The id of the cluster that made the change.
    pub site: Uuid,
    /// The place of the change among the changes of that site.
    pub place: Place,
    /// When the change was made at that site, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// What is known about a change from [`crate::level::SITES`] on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeNotes {
    /// How the change came to this site.
    pub provenance: Provenance,
    /// If the change is part of the deletion of its repository: a number that all parts of the deletion share. The
    /// number is 0 if the repository is erased.
    pub deletion: Option<u64>,
}

/// The actor and the origin of a change that a replica repeats.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOrigin {
    /// The account at the source, which is empty for a client without a login; `None` if the account is not known.
    pub actor: Option<String>,
    /// The notes to record with the change at this site.
    pub notes: ChangeNotes,
}
