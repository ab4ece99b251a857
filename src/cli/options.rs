//! Options that most commands have: how to reach a node, JSON, and consent.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{ArgMatches, Args, Command, FromArgMatches};
use reqwest::{Method, Url};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::api::Node;
use crate::client::password::UserOption;
use crate::terminal::output::{say_answer, say_json};
use crate::values::{path, url};

const HEADING: &str = "Connection options";

/// The nodes to send requests to.
#[derive(Args)]
struct ConnectionOptions {
    /// URLs of one or more nodes, separated by commas; the first one that answers is used. Default: the registry of
    /// `flotilla login`; with a cluster secret or without a login, the node on this machine
    // Not a default value of clap, which would show the option as required in its errors.
    #[arg(long = "url", env = "FLOTILLA_URL", value_name = "URL,…", value_delimiter = ',', value_parser = listed_url)]
    #[arg(help_heading = HEADING, hide_env_values = true)]
    urls: Vec<Url>,

    /// The user to log in as. Without a password, the command asks for it. Default: the cluster secret, if this
    /// machine has it, or else the stored login for the host
    #[arg(long, env = "FLOTILLA_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    #[arg(help_heading = HEADING)]
    user: Option<UserOption>,

    /// File with the cluster secret, to act as an administrator; default: data/cluster.secret in the current directory,
    /// or, without --url and a login, the one that /etc/flotilla/flotilla.toml names
    #[arg(long, env = "FLOTILLA_SECRET_FILE", value_name = "FILE")]
    #[arg(help_heading = HEADING, value_parser = path::option())]
    secret_file: Option<PathBuf>,

    /// Certificate authority of the nodes (PEM), in addition to those of this machine; default: the one in the cluster
    /// secret, if this machine has it, or else that of `flotilla login`
    #[arg(long, env = "FLOTILLA_CA", value_name = "FILE")]
    #[arg(help_heading = HEADING, value_parser = path::option())]
    node_ca: Option<PathBuf>,
}

impl Args for Node {
    fn augment_args(command: Command) -> Command {
        ConnectionOptions::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ConnectionOptions::augment_args_for_update(command)
    }
}

impl FromArgMatches for Node {
    fn from_arg_matches(arguments: &ArgMatches) -> Result<Self, clap::Error> {
        let ConnectionOptions { urls, user, secret_file, node_ca } = ConnectionOptions::from_arg_matches(arguments)?;
        Ok(Self::new(urls, user, secret_file, node_ca))
    }

    fn update_from_arg_matches(&mut self, arguments: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(arguments)?;
        Ok(())
    }
}

/// Quotes around the whole list stay on its first and last element when clap splits it.
fn listed_url(text: &str) -> Result<Url, String> {
    url::parse(&text.replace(['"', '\''], ""))
}

/// Asks for the password if `--user` has none: after all arguments were checked, and before any time limit begins.
pub(super) fn complete_login(arguments: &ArgMatches) -> anyhow::Result<()> {
    if let Some((_, inner)) = arguments.subcommand() {
        return complete_login(inner);
    }
    if let Ok(Some(user)) = arguments.try_get_one::<UserOption>("user") {
        user.complete()?;
    }
    Ok(())
}

/// The nodes to send a request to, and the output format.
#[derive(Debug, clap::Args)]
pub(super) struct Query {
    #[command(flatten)]
    pub(super) node: Node,

    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
}

impl Query {
    /// Sends a request and prints the response.
    ///
    /// # Errors
    /// The request fails or is refused, or the response is not a `T`.
    pub(super) async fn print<T: Serialize + DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<T> {
        let answer = self.node.send(method, path, |request| request).await?;
        let answer = answer
            .json()
            .await
            .context("cannot parse the response: is the node running a different version of Flotilla?")?;
        self.show(&answer, text)?;
        Ok(answer)
    }

    /// Prints a response.
    pub(super) fn show<T: Serialize + DeserializeOwned>(
        &self,
        answer: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        say_answer(answer, self.json, text)
    }
}

/// The output format of a command.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(super) struct Format {
    /// Print JSON
    #[arg(long)]
    json: bool,
}

impl Format {
    pub(super) fn is_json(self) -> bool {
        self.json
    }

    /// Prints a result as [`say_answer`] does.
    pub(super) fn show<T: Serialize + DeserializeOwned>(
        self,
        result: &T,
        text: impl FnOnce(&T) -> String,
    ) -> anyhow::Result<()> {
        say_answer(result, self.json, text)
    }

    /// With `--json`, prints the result of a command that tells people about it while it works.
    pub(super) fn report(self, result: &impl Serialize) -> anyhow::Result<()> {
        if self.json { say_json(result) } else { Ok(()) }
    }
}

/// The option of a command that asks.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(super) struct Consent {
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(super) yes: bool,
}

/// The same option, hidden and without effect, for a destructive command that does not ask. Nobody has to know which ones do.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(super) struct NoQuestion {
    /// Has no effect, because this command does not ask
    #[arg(id = "yes", short = 'y', long = "yes", hide = true)]
    _yes: bool,
}
