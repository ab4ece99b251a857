//! Flotilla, a highly available OCI registry: the node and its command line. `main.rs` is the only binary. Apart from
//! it, only fuzz targets use this crate.

mod access;
mod admission;
mod api;
mod blobs;
mod cache;
mod cli;
mod client;
mod documents;
mod events;
mod http;
mod kubernetes;
mod node;
mod pages;
mod peers;
mod process;
#[cfg(any(fuzzing, test))]
pub mod properties;
mod registry;
mod second_site;
mod server;
mod terminal;
mod tools;
mod trust;
mod values;

use std::process::ExitCode;

use crate::peers::secret;
use crate::process::{name_service, signals};

/// Runs the command line. Returns the exit code of the process.
pub fn run() -> ExitCode {
    signals::end_first_process();
    name_service::use_built_in_sources();
    // The whole process uses one cryptography provider, which must be chosen before any connection is opened.
    if secret::crypto_provider().install_default().is_err() {
        eprintln!("flotilla: another cryptography provider is already installed");
        return ExitCode::FAILURE;
    }
    cli::run()
}
