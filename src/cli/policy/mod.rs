//! `flotilla policy`: which images may run, and why.

mod explain;
mod test;
mod webhooks;

use std::process::ExitCode;

use crate::cli::{api, legacy};

/// Explain and test image policies. Use `flotilla apply` to apply them.
#[derive(Debug, clap::Subcommand)]
pub(super) enum PolicyCommand {
    Explain(explain::Explain),
    Test(test::Test),
    Webhooks(webhooks::Webhooks),
    #[command(flatten)]
    Former(legacy::Policy),
}

impl PolicyCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        match self {
            Self::Test(test) => return test.run(),
            Self::Explain(explain) => api::run(explain.run())?,
            Self::Webhooks(webhooks) => api::run(webhooks.run())?,
            Self::Former(former) => api::run(former.run())?,
        }
        Ok(ExitCode::SUCCESS)
    }
}
