//! The options of `flotilla import`.

use std::path::PathBuf;

use flotilla_raft::RepositoryName;
use flotilla_raft::rules::GlobMatcher;
use futures::future::LocalBoxFuture;

use crate::client::api::Node;
use crate::tools::backup::console::Console;

type Confirm = fn() -> LocalBoxFuture<'static, anyhow::Result<()>>;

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
    /// Asks whether to import in spite of the warnings, and fails otherwise. `None` with `--yes`.
    pub(crate) confirm: Option<Confirm>,
    pub(crate) node: Node,
    pub(crate) console: &'static dyn Console,
}

impl Import {
    /// Whether an ordinary import would not be what was asked for.
    pub(super) fn must_restore(&self) -> bool {
        self.restore || self.rehearsal || self.if_awaited
    }
}
