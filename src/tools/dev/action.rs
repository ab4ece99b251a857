//! What `flotilla dev node` can do to a node.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::terminal::output::{path_argument, program};

/// The actions on a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeAction {
    /// Stop it gracefully (SIGTERM)
    Stop,
    /// Kill it (SIGKILL), like a crash
    Kill,
    /// Freeze it (SIGSTOP), like a machine that hangs
    Pause,
    /// Resume a paused node (SIGCONT)
    Resume,
    /// Start a stopped node
    Start,
    /// Delete the data of a stopped node, like a lost disk. When it is started again, it joins as a new node
    Wipe,
}

/// The command line for an action on a node.
pub(super) fn command(dir: &Path, action: NodeAction, name: &str) -> String {
    let action = format!("{action:?}").to_lowercase();
    format!("{} dev node {action} {name} --data-dir {}", program(), path_argument(dir))
}
