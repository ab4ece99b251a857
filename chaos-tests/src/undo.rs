//! What `flotilla undo --json` and `flotilla repository restore --json` print.

use std::collections::BTreeSet;

use serde::Deserialize;

#[derive(Debug, Deserialize)]
pub(crate) struct UndoOutput {
    pub(crate) applied: bool,
    pub(crate) tags: BTreeSet<UndoneTag>,
    /// Manifests, as `REPOSITORY@DIGEST`.
    pub(crate) restored: BTreeSet<String>,
    pub(crate) removed: BTreeSet<String>,
    pub(crate) repositories: Vec<String>,
    pub(crate) conflicts: Vec<UndoConflict>,
    pub(crate) pushed: Vec<SuspectManifest>,
    pub(crate) refusal: Option<String>,
    pub(crate) reversal: Option<Reversal>,
}

#[derive(Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UndoneTag {
    pub(crate) repository: String,
    pub(crate) tag: String,
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

#[derive(Debug, Deserialize)]
pub(crate) struct UndoConflict {
    /// `REPOSITORY:TAG` or `REPOSITORY@DIGEST`.
    pub(crate) name: String,
}

#[derive(Debug, Deserialize)]
pub(crate) struct SuspectManifest {
    pub(crate) repository: String,
    pub(crate) digest: String,
}

/// The options that undo an undo.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct Reversal {
    pub(crate) by: String,
    pub(crate) since: String,
    pub(crate) until: String,
}

impl UndoOutput {
    pub(crate) fn changes_nothing(&self) -> bool {
        self.tags.is_empty() && self.restored.is_empty() && self.removed.is_empty()
    }
}
