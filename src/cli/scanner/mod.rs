//! `flotilla scanner`: starts the scanner, manages its key, and asks for its results.

mod keys;
mod processes;
mod results;

pub(super) use keys::registered;

use std::process::ExitCode;

use super::options::Query;
use crate::client::api;

/// Scan images for vulnerabilities with Trivy
#[derive(Debug, clap::Subcommand)]
pub(super) enum ScannerCommand {
    /// Print whether the scanner works, and which images in use lack a complete scan. The exit status is 1 if it does not work
    ///
    /// Example: `flotilla scanner status`
    Status(Query),
    Wait(results::WaitForScan),
    Init(keys::InitScanner),
    RetireKey(keys::RetireKey),
    Run(processes::RunScanner),
    Trivy(processes::RunTrivy),
}

impl ScannerCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Status(query) => return results::status(&query).await,
                Self::Wait(wait) => return wait.run().await,
                Self::Init(init) => init.run().await?,
                Self::RetireKey(retire) => retire.run().await?,
                Self::Run(scanner) => scanner.run().await?,
                Self::Trivy(trivy) => trivy.run().await?,
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}
