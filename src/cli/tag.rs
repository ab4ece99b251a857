//! `flotilla tag`: lists tags, shows their history and changes them.

mod change;
mod delete;
mod dry_run;
mod history;
mod name;

use std::process::ExitCode;

use super::tag_list::List;
use crate::client::api;
use change::Move;
use delete::DeleteTags;
use history::{History, Rollback};

pub(super) use delete::tags_in;
pub(super) use dry_run::{check_changeable, check_deletion};

/// List tags, show their history, and change them
#[derive(Debug, clap::Subcommand)]
pub(super) enum TagCommand {
    List(List),
    History(History),
    Rollback(Rollback),
    Move(Move),
    Delete(DeleteTags),
}

impl TagCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::List(list) => list.run().await,
                Self::History(history) => history.run().await,
                Self::Rollback(rollback) => rollback.run().await,
                Self::Move(change) => change.run().await,
                Self::Delete(delete) => delete.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}
