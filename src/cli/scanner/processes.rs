//! The arguments of `flotilla scanner run` and `trivy`.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use bytesize::ByteSize;

use super::keys::KeyFile;
use crate::client::api::Node;
use crate::tools::scanner::{ScanOptions, Scanner, ServeTrivy};
use crate::values::{duration, path, size};

/// Where the two processes meet.
#[derive(Debug, clap::Args)]
struct SocketPath {
    /// The Unix socket of `flotilla scanner trivy`. Its user and its group may connect
    #[arg(long, value_name = "FILE", default_value = "/run/flotilla-trivy/socket", value_parser = path::option())]
    socket: PathBuf,
}

/// Scan what is pushed, cached or denied, and each day what runs and what is current.
///
/// The key is the login. Trivy itself runs in `flotilla scanner trivy`, as another user or in another container.
///
/// Example: `flotilla scanner run --url https://registry.example.com`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RunScanner {
    #[command(flatten)]
    key: KeyFile,

    #[command(flatten)]
    trivy: SocketPath,

    /// How long a download, and Trivy, may take for one platform of an image
    #[arg(long, value_name = "DURATION", default_value = "15m", value_parser = duration::parse)]
    max_time: Duration,

    /// The scan of a larger image fails, so that it cannot fill Trivy's disk
    #[arg(long, value_name = "SIZE", default_value = "10GiB", value_parser = size::parse)]
    max_size: ByteSize,

    /// Run although Trivy could read the key. Only use this to try the scanner
    #[arg(long)]
    trust_trivy: bool,

    #[command(flatten)]
    node: Node,
}

/// Run Trivy for `flotilla scanner run`, and keep its database and its Java index up to date.
///
/// Run this as another user or in another container, so that Trivy cannot read the scanner's key. Trivy gets some of its
/// variables, such as TRIVY_DB_REPOSITORY. With TRIVY_SKIP_DB_UPDATE=true, you provide the database and the index.
///
/// Example: `flotilla scanner trivy --cache-dir /var/cache/flotilla-trivy`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RunTrivy {
    #[command(flatten)]
    path: SocketPath,

    /// Trivy's directory, with its database in db/ and its Java index in java-db/. It also holds the images while they are scanned
    #[arg(long, value_name = "DIR", default_value = "/var/cache/flotilla-trivy", value_parser = path::option())]
    cache_dir: PathBuf,

    /// The program
    #[arg(long, value_name = "FILE", default_value = "trivy", value_parser = path::option())]
    trivy: PathBuf,

    /// Only copy this program to a file, from which Trivy's container starts it
    #[arg(long, hide = true, value_name = "FILE", value_parser = path::option())]
    copy_to: Option<PathBuf>,
}

impl RunScanner {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let Self { key, trivy, max_time, max_size, trust_trivy, node } = self;
        let options = ScanOptions { socket: trivy.socket, max_time, max_size };
        Scanner { key_file: key.key_file, options, trust_trivy, node }.run().await
    }
}

impl RunTrivy {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        if let Some(file) = &self.copy_to {
            let copied = std::fs::copy(std::env::current_exe()?, file);
            return copied.map(drop).with_context(|| format!("cannot write {}", file.display()));
        }
        ServeTrivy::new(self.path.socket, self.cache_dir, self.trivy).run().await
    }
}
