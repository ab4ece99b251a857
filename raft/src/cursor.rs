//! The position of something that passes the changes of the registry on, such as a hook. It is part of the state, so the next
//! leader continues there, and every node can show it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The position of a change in the order of all changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    /// The log index at which it was made.
    pub revision: u64,
    /// Its number among the changes of that revision, from 0.
    pub number: u32,
}

impl Place {
    /// The position after all changes of a revision.
    pub fn after(revision: u64) -> Self {
        Self { revision, number: u32::MAX }
    }
}

/// `REVISION.NUMBER`. The revision alone means after all its changes.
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
    /// All changes up to here are done.
    pub place: Place,
    /// When the next change to pass on was made; `None` if none is waiting.
    pub waiting_since_ms: Option<u64>,
    /// Why the next change has not been passed on.
    pub stall: Option<Stall>,
    /// The last changes that were forgotten before they were passed on.
    pub gap: Option<RevisionGap>,
}

/// A change that cannot be passed on for now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stall {
    /// The place of the change.
    pub place: Place,
    /// When the first attempt failed.
    pub since_ms: u64,
    /// Why the last attempt failed, in at most a few hundred characters.
    pub reason: String,
}

/// Revisions whose changes were forgotten too early.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevisionGap {
    /// The first of them.
    pub first: u64,
    /// The last of them.
    pub last: u64,
    /// When this was noticed.
    pub time_ms: u64,
}

impl Cursor {
    /// A cursor with nothing to report.
    pub fn at(place: Place) -> Self {
        Self { place, waiting_since_ms: None, stall: None, gap: None }
    }
}
