//! Cursors: how far a hook has got in passing on the changes of the registry. A cursor is part of the state, so the
//! next leader continues from it, and every node can show it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The position of a change in the order of all changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// The log index at which the change was made.
    pub revision: u64,
    /// The number of the change within its revision, from 0.
    pub number: u32,
}

impl Place {
    /// The position after all changes of a revision.
    pub fn after(revision: u64) -> Self {
        Self { revision, number: u32::MAX }
    }
}

/// Writes `REVISION.NUMBER`, or only the revision for the position after all its changes.
impl fmt::Display for Place {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number {
            u32::MAX => write!(out, "{}", self.revision),
            number => write!(out, "{}.{number}", self.revision),
        }
    }
}

/// How far the changes have been passed on. Times are milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The position up to which all changes have been passed on.
    pub place: Place,
    /// When the next change to pass on was made; `None` if no change is waiting.
    pub waiting_since_ms: Option<u64>,
    /// Why the next change has not been passed on: [`Cursor::failure`]. Until the next attempt, it holds a change that was
    /// given up instead: [`Cursor::dropped`]. Earlier releases could not decode a further field.
    pub stall: Option<Stall>,
    /// The most recent range with changes that were forgotten or given up before they were passed on.
    pub gap: Option<RevisionGap>,
}

/// A change that cannot be passed on for now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// The place of the change. If the change was given up: the place after its revision, which no change can have.
    pub place: Place,
    /// When the first attempt failed, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Why the last attempt failed, in at most a few hundred characters.
    pub reason: String,
}

/// A range of revisions with changes that were forgotten or given up before they were passed on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionGap {
    /// The first revision of the gap.
    pub first: u64,
    /// The last revision of the gap.
    pub last: u64,
    /// When the gap was noticed, in milliseconds since the Unix epoch.
    pub time_ms: u64,
}

impl Cursor {
    /// A cursor at this place, with no waiting change, no stall and no gap.
    pub fn at(place: Place) -> Self {
        Self { place, waiting_since_ms: None, stall: None, gap: None }
    }

    /// The change that cannot be passed on for now, if any.
    pub fn failure(&self) -> Option<&Stall> {
        self.stall.as_ref().filter(|stall| !stall.is_dropped())
    }

    /// The change that was given up, unless another change has been attempted since.
    pub fn dropped(&self) -> Option<&Stall> {
        self.stall.as_ref().filter(|stall| stall.is_dropped())
    }
}

impl Stall {
    /// Records that a change of this revision was given up at `time_ms`, in milliseconds since the Unix epoch.
    pub fn dropped(revision: u64, time_ms: u64, reason: String) -> Self {
        Self { place: Place::after(revision), since_ms: time_ms, reason }
    }

    fn is_dropped(&self) -> bool {
        self.place == Place::after(self.place.revision)
    }
}
