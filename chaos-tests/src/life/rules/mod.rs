//! What must hold after each step. The rules say what the manual promises, and no more.

pub(super) mod admitted;
pub(super) mod blocked;
mod deleted;
mod paused;
mod protected;
pub(super) mod restored;
#[cfg(test)]
mod tests;
pub(super) mod undone;

use std::fmt;

use anyhow::{Context as _, Result};

use super::model::Model;
use super::operation::Operation;

/// The context of the error when a rule is broken. Shrinking keeps to sequences that break the same one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rule {
    Protected,
    Deleted,
    Restored,
    Blocked,
    Forecast,
    Admitted,
    Served,
    Promoted,
    Undone,
    Withheld,
    Paused,
    Followed,
    Dated,
    Audited,
}

impl fmt::Display for Rule {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Protected => "what is protected must keep all its parts",
            Self::Deleted => "what is due must be deleted",
            Self::Restored => "a backup must restore everything",
            Self::Blocked => "what is blocked must be refused",
            Self::Forecast => "plans and explanations must come true",
            Self::Admitted => "pods must be admitted as the policy says",
            Self::Served => "images must be served and cached",
            Self::Promoted => "a promotion must bring everything, or move no tag",
            Self::Undone => "an undo must take back the changes of one account, and no others",
            Self::Withheld => "a deleted repository must not be served",
            Self::Followed => "a second site must have what the first has",
            Self::Dated => "a jump of the clocks must be noticed, and a reset must correct its dates",
            Self::Audited => "the audit log must have every change of a tag",
            Self::Paused => "retention must wait for a silent cluster",
        })
    }
}

/// Applies the rules that only compare the states before and after a step.
pub(super) fn check(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    blocked::check_blocks(before, operation, after).context(Rule::Blocked)?;
    // It has replaced the registry, and compared the two.
    if *operation == Operation::Restore {
        return Ok(());
    }
    paused::check(before, operation, after).context(Rule::Paused)?;
    protected::check(before, operation, after).context(Rule::Protected)?;
    deleted::check(before, operation, after).context(Rule::Deleted)
}
