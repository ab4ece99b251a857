//! Flotilla, a highly available OCI registry: the node and its command line. `main.rs` is the only binary. Apart from
//! it, only fuzz targets and benchmarks use this crate.

mod access;
mod admission;
mod api;
mod audit;
mod blobs;
mod blocking;
mod cli;
mod cluster;
mod config;
mod contacts;
mod documents;
mod escape;
mod feed;
mod follow;
mod health;
mod hooks;
mod http;
mod image;
mod incompatible;
mod inspection;
mod kubernetes;
mod lifecycle;
mod log;
mod name_service;
mod node;
mod node_id;
mod oci;
mod outgoing;
mod pace;
mod pages;
mod peer_api;
mod peer_client;
mod ports;
mod problems;
#[cfg(any(fuzzing, test))]
pub mod properties;
mod remote;
mod reporters;
mod reports;
mod request_id;
mod running;
mod secret;
mod shares;
mod signals;
mod signatures;
mod supervisor;
mod timestamp;
mod undo;
mod upkeep;
mod uploads;
mod upstream;
mod values;

use std::path::Path;
use std::process::ExitCode;

use flotilla_raft::network::Dialer;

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

/// Connects to the peer ports of the cluster with this secret file, as its nodes do. For benchmarks.
///
/// # Errors
/// The file cannot be read, or is invalid.
pub fn dialer(secret_file: &Path) -> anyhow::Result<Dialer> {
    secret::ClusterSecret::read(secret_file)?.dialer()
}
