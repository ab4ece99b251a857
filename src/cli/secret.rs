//! `flotilla secret` and `flotilla ca`: the file that all nodes of a cluster share.

use std::path::PathBuf;

use anyhow::Context as _;
use rustix::fs::{FileType, Mode};

use crate::client::api::{ConfiguredNode, SECRET_FILE};
use crate::peers::secret;
use crate::terminal::output::say_lines;

/// Create a cluster secret, which the nodes use to trust each other.
#[derive(Debug, clap::Subcommand)]
pub(super) enum SecretCommand {
    New(New),
}

/// Print a new cluster secret. If the output goes to a file, only its owner can read that file afterwards.
///
/// Example: `flotilla secret new > cluster.secret`
///
/// Use the same file on every node (`secret_file`). Anyone who has it can read and change everything. It contains a
/// secret line and a certificate authority. A rotation needs a new secret line: `flotilla secret new | head -n 1`.
#[derive(Debug, clap::Args)]
pub(super) struct New {
    /// DNS name that clients use for the registry. The CA can issue certificates for it and all names below it.
    /// `localhost`, `svc` and IP addresses are always included. May be repeated
    #[arg(long = "name", value_name = "NAME", value_parser = crate::values::name::dns)]
    names: Vec<String>,
}

/// Print the CA certificate of the cluster (PEM), for clients to trust.
///
/// Example: `flotilla ca --secret-file cluster.secret > ca.crt`
#[derive(Debug, clap::Args)]
pub(super) struct Ca {
    /// File with the cluster secret
    #[arg(long, value_name = "FILE", env = "FLOTILLA_SECRET_FILE", default_value = SECRET_FILE)]
    #[arg(value_parser = crate::values::path::option())]
    secret_file: PathBuf,
}

impl SecretCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let Self::New(New { names }) = self;
        make_output_private().context("cannot make the file private")?;
        say_lines(secret::generate(&names)?.trim_end());
        Ok(())
    }
}

/// A shell creates the file of `> FILE` with the user's umask, which usually lets everybody read it.
fn make_output_private() -> rustix::io::Result<()> {
    let output = std::io::stdout();
    if FileType::from_raw_mode(rustix::fs::fstat(&output)?.st_mode) == FileType::RegularFile {
        rustix::fs::fchmod(&output, Mode::RUSR | Mode::WUSR)?;
    }
    Ok(())
}

impl Ca {
    pub(super) fn run(mut self) -> anyhow::Result<()> {
        if self.secret_file.as_os_str() == SECRET_FILE
            && !self.secret_file.exists()
            && let Some(local) = ConfiguredNode::configured()
        {
            self.secret_file.clone_from(&local.secret_file);
        }
        anyhow::ensure!(
            self.secret_file.try_exists().unwrap_or(true),
            "there is no cluster secret at {}. On a node, use --secret-file with the file of its setting `secret_file`. \
             Elsewhere, download the certificate from the registry's page /ui/ca.crt, or ask an administrator for it",
            self.secret_file.display()
        );
        say_lines(secret::read(&self.secret_file)?.authority);
        Ok(())
    }
}
