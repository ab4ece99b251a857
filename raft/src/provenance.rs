//! Where a change was first made (docs/adr/0030). Encoded by position.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::cursor::Place;

/// How a change came to this site.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Provenance {
    /// It was made here.
    #[default]
    Own,
    /// It repeats this change of another site.
    Copied(OriginalChange),
    /// A follower made it to become like its source, which has not said how it got there.
    Compared,
    /// As `Compared`, when the follower began to copy these repositories. Nobody has just pushed anything.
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
    /// The id of that cluster.
    pub site: Uuid,
    /// Its place among the changes there.
    pub place: Place,
    /// Its time there, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// What is known about a change from [`crate::level::SITES`] on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeNotes {
    /// How it came to this site.
    pub provenance: Provenance,
    /// If it is part of the deletion of its repository: a number that all parts share. It is 0 if the repository is erased.
    pub deletion: Option<u64>,
}

/// Who made a change that a follower repeats, and where.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyOrigin {
    /// The account at the source, which is empty without a login; `None` if it is not known.
    pub actor: Option<String>,
    /// The notes for the change here.
    pub notes: ChangeNotes,
}
