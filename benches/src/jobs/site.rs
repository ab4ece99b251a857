//! A registry of one node that wants logins.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::fixture::add;
use registry_client::{Client, plain_http};

use super::link::Links;
use super::timing::time_one;

/// The robot that runs the jobs. It is an administrator.
pub(super) const ROBOT: &str = "mover";

/// How long a request may take that prepares or checks a job.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// A running registry. Dropping it ends it, and deletes its folder.
pub(super) struct Site {
    cluster: Cluster,
    /// The token of [`ROBOT`].
    pub(super) token: String,
}

impl Site {
    pub(super) async fn start() -> Result<Self> {
        let cluster = Cluster::start(Options { nodes: 1, auth: true, ..Options::default() }).await?;
        let token = add(&cluster, &["robot", "add", ROBOT, "--group", "admins"]).await?;
        Ok(Self { cluster, token })
    }

    pub(super) fn url(&self) -> &str {
        &self.cluster.node(0).url
    }

    /// A folder for the files of a job.
    pub(super) fn folder(&self) -> &Path {
        self.cluster.folder()
    }

    pub(super) fn pid(&self) -> Result<i32> {
        Ok(self.cluster.node(0).pid().context("the node has ended")? as i32)
    }

    /// A client that is not far away.
    pub(super) fn client(&self) -> Client {
        let client = Client::over(plain_http(REQUEST_TIMEOUT), vec![self.url().to_owned()]);
        client.with_timeout(REQUEST_TIMEOUT).logged_in(ROBOT, &self.token)
    }

    /// A command of the CLI that reaches this registry at `host`.
    pub(super) fn command(&self, host: &str, arguments: &[&str]) -> Result<Command> {
        let mut command = flotilla(arguments)?;
        command.args(["--url", &format!("http://{host}"), "--user", &format!("{ROBOT}:{}", self.token)]);
        Ok(command)
    }

    /// Runs a command of the CLI that only prepares a job.
    pub(super) async fn prepare(&self, arguments: &[&str]) -> Result<()> {
        let command = self.command(self.url().trim_start_matches("http://"), arguments)?;
        time_one(command, self.folder(), &[], &Links::default()).await.map(drop)
    }
}

/// A command of the CLI that needs no registry.
pub(super) fn flotilla(arguments: &[&str]) -> Result<Command> {
    let mut command = Command::new(std::path::absolute(binary()?)?);
    command.args(arguments);
    Ok(command)
}
