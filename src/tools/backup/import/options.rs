//! The options of `flotilla import`.

use std::path::PathBuf;

use flotilla_raft::RepositoryName;
use flotilla_raft::rules::GlobMatcher;

use crate::client::api::Node;

/// What to import, and how. The help of `flotilla import` explains each field.
pub(crate) struct Import {
    pub(crate) archive: String,
    pub(crate) repository: String,
    pub(crate) credentials: Option<PathBuf>,
    pub(crate) revision: Option<u64>,
    pub(crate) branch: Option<String>,
    pub(crate) into: Option<RepositoryName>,
    pub(crate) overwrite: bool,
    pub(crate) keep_tags: bool,
    pub(crate) skip_deleted: bool,
    pub(crate) repair: bool,
    pub(crate) everything: bool,
    pub(crate) restore: bool,
    pub(crate) unless_in_use: bool,
    pub(crate) rehearsal: bool,
    pub(crate) if_awaited: bool,
    pub(crate) first: Vec<GlobMatcher>,
    pub(crate) revive_secrets: bool,
    pub(crate) dry_run: bool,
    pub(crate) is_confirmed: bool,
    pub(crate) json: bool,
    pub(crate) node: Node,
}

impl Import {
    /// Whether an ordinary import would not be what was asked for.
    pub(super) fn must_restore(&self) -> bool {
        self.restore || self.rehearsal || self.if_awaited
    }
}
