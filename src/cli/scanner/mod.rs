//! `flotilla scanner`: scans images with Trivy, and signs the results (ADR 0038).
//!
//! [`run`] has the key and talks to the registry. [`trivy`] is another process, which has neither, and reads the images.
//! They only share a [`socket`].

mod backlog;
mod connection;
mod keys;
mod results;
mod run;
mod scan;
mod socket;
mod trivy;

pub(super) use keys::registered;

use std::process::ExitCode;

use super::api::{self, Query};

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
    Run(run::RunScanner),
    Trivy(trivy::ServeTrivy),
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
