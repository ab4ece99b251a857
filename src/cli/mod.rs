//! The command line, with one file for each subcommand.
//!
//! Exit status: 0 for success, 1 for failure, 2 for invalid arguments or configuration. `cluster status` and `drill`
//! have their own meanings, described in their help texts.

mod access;
mod account;
mod api;
mod archive;
mod audit;
mod check_config;
mod cluster;
mod data_dir;
mod dev;
mod documents;
mod drill;
mod former;
mod fsck;
mod gc;
mod node;
mod node_setup;
mod policy;
mod registry_client;
mod repository;
mod retention;
mod scrub;
mod secret;
mod serve;
#[cfg(test)]
mod surface;
mod tag;
mod test_image;
mod watch;

use std::ffi::OsString;
use std::fmt::Display;
use std::io::{Read as _, Write as _};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::{Parser, Subcommand};
use comfy_table::{Table, presets};
use tokio::io::Interest;
use tokio::net::unix::pipe;

use crate::config::{Flags, Loaded};
use crate::pem;

/// Exit status for invalid arguments or configuration, as in clap.
const EXIT_USAGE: u8 = 2;

/// A highly available OCI registry.
#[derive(Debug, Parser)]
#[command(name = "flotilla", version, propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Serve(serve::Serve),
    #[command(subcommand)]
    Secret(secret::SecretCommand),
    Ca(secret::Ca),
    CheckConfig(check_config::CheckConfig),
    Dev(dev::Dev),
    #[command(flatten)]
    Documents(documents::DocumentsCommand),
    #[command(subcommand)]
    Cluster(cluster::Cluster),
    /// Print the state of the cluster (short for `cluster status`)
    Status(cluster::Status),
    Drill(drill::Drill),
    Export(archive::Export),
    Fsck(fsck::Fsck),
    Import(archive::Import),
    #[command(subcommand)]
    Gc(gc::Gc),
    #[command(subcommand)]
    Node(node::NodeCommand),
    NodeSetup(node_setup::NodeSetup),
    #[command(subcommand)]
    Policy(policy::PolicyCommand),
    #[command(subcommand)]
    Repository(repository::RepositoryCommand),
    #[command(subcommand)]
    Retention(retention::Retention),
    #[command(subcommand)]
    Scrub(scrub::Scrub),
    #[command(subcommand, hide = true)]
    Settings(former::Settings),
    #[command(subcommand)]
    User(account::UserCommand),
    #[command(subcommand)]
    Robot(account::RobotCommand),
    #[command(subcommand)]
    Access(access::AccessCommand),
    Audit(audit::Audit),
    #[command(subcommand)]
    Tag(tag::TagCommand),
    Watch(watch::Watch),
}

/// Runs the subcommand that the arguments name.
pub(crate) fn run() -> ExitCode {
    if let Some(place) = misplaced_secret() {
        complain(format_args!("{place}: expected the path of a file, but this is the content of one"));
        return ExitCode::from(EXIT_USAGE);
    }
    let done = match Cli::parse().command {
        Command::Serve(serve) => serve.run(),
        Command::Secret(secret) => secret.run(),
        Command::Ca(ca) => ca.run(),
        Command::CheckConfig(check_config) => check_config.run(),
        Command::Dev(dev) => dev.run(),
        Command::Documents(documents) => documents.run(),
        Command::Cluster(cluster) => cluster.run(),
        Command::Status(status) => status.run(),
        Command::Drill(drill) => drill.run(),
        Command::Export(export) => export.run(),
        Command::Fsck(fsck) => fsck.run(),
        Command::Import(import) => import.run(),
        Command::Gc(gc) => gc.run(),
        Command::Node(node) => node.run(),
        Command::NodeSetup(node_setup) => node_setup.run(),
        Command::Policy(policy) => policy.run(),
        Command::Repository(repository) => repository.run(),
        Command::Retention(retention) => retention.run(),
        Command::Scrub(scrub) => scrub.run(),
        Command::Settings(settings) => settings.run(),
        Command::User(user) => user.run(),
        Command::Robot(robot) => robot.run(),
        Command::Access(access) => access.run(),
        Command::Audit(audit) => audit.run(),
        Command::Tag(tag) => tag.run(),
        Command::Watch(watch) => watch.run(),
    };
    done.unwrap_or_else(|error| {
        complain(format_args!("{error:#}"));
        ExitCode::FAILURE
    })
}

/// The argument or variable that contains a secret instead of the path of its file. Messages would repeat it.
fn misplaced_secret() -> Option<String> {
    let is_secret = |value: &OsString| pem::is_secret(&value.to_string_lossy());
    let argument = std::env::args_os().position(|argument| is_secret(&argument));
    let mut variables = std::env::vars_os().map(|(name, value)| (name.to_string_lossy().into_owned(), value));
    let variable = variables.find(|(name, value)| name.starts_with("FLOTILLA_") && is_secret(value));
    argument.map(|number| format!("argument {number}")).or(variable.map(|(name, _)| name))
}

/// Loads the configuration, or prints the error and returns the exit status.
fn load(flags: &Flags) -> Result<Loaded, ExitCode> {
    Loaded::load(flags, std::env::vars_os()).map_err(|refused| {
        complain(format_args!("invalid configuration: {refused}"));
        ExitCode::from(EXIT_USAGE)
    })
}

/// Reads a text file, or standard input for `-`.
fn read_document(file: &Path) -> anyhow::Result<String> {
    let text = match file.as_os_str() == "-" {
        true => {
            let mut text = String::new();
            std::io::stdin().read_to_string(&mut text).map(|_| text)
        }
        false => std::fs::read_to_string(file),
    };
    text.with_context(|| format!("cannot read {}", file.display()))
}

/// Parses a duration.
fn duration(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "expected a duration with a unit, such as 1h")
}

/// Parses a revision.
fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a revision, such as 12")
}

/// Returns `1 manifest` or `2 manifests`.
fn counted<N: Display + PartialEq + From<u8>>(count: N, what: &str) -> String {
    format!("{count} {what}{}", if count == N::from(1) { "" } else { "s" })
}

/// A table without lines between its cells.
fn table<const N: usize>(heads: [&str; N]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(heads);
    table
}

/// Prints a line to standard output. A closed pipe is ignored, and the command continues. If the line cannot be written
/// for another reason, such as a full disk, the process exits, because incomplete output must not look complete.
fn say(line: impl Display) {
    if let Err(error) = writeln!(std::io::stdout(), "{line}").and_then(|()| std::io::stdout().flush())
        && error.kind() != std::io::ErrorKind::BrokenPipe
    {
        complain(format_args!("cannot write the output: {error}"));
        std::process::exit(1);
    }
}

/// Waits until the reader of standard output has closed it, as after `| head -1`. Waits forever if it is a file or a
/// terminal.
async fn output_closed() {
    // The checked variant would make standard output non-blocking, also for `say`.
    match std::io::stdout().as_fd().try_clone_to_owned().and_then(pipe::Sender::from_owned_fd_unchecked) {
        // epoll reports an error for a pipe without a reader, even if nothing is written.
        Ok(output) => while output.ready(Interest::ERROR).await.is_ok_and(|ready| !ready.is_error()) {},
        Err(_) => std::future::pending().await,
    }
}

/// The name under which this program was started, for commands that it suggests.
fn program() -> String {
    std::env::args().next().unwrap_or_else(|| "flotilla".to_owned())
}

/// Prints an error or a warning to standard error.
fn complain(line: impl Display) {
    let _ = writeln!(std::io::stderr(), "flotilla: {line}");
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    /// clap only checks a subcommand when it is used.
    #[test]
    fn the_arguments_of_all_commands_are_consistent() {
        super::Cli::command().debug_assert();
    }
}
