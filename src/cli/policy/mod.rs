//! `flotilla policy`: which images may run, and why.

mod explain;
mod list;
mod test;
mod webhooks;

use std::process::ExitCode;

use super::options::Query;
use crate::client::api;

/// Explain and test image policies. Use `flotilla apply` to apply them.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PolicyCommand {
    /// List the policies and their modes
    ///
    /// Example: `flotilla policy list`
    List(Query),
    Explain(explain::Explain),
    Test(test::Test),
    Webhooks(webhooks::Webhooks),
}

impl PolicyCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Test(test) => return test.run(),
            Self::Explain(explain) => api::run(explain.run())?,
            Self::Webhooks(webhooks) => api::run(webhooks.run())?,
            Self::List(query) => api::run(list::print(&query))?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
