//! Options that most commands have: how to reach a node, JSON, and consent.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Arg, ArgMatches, Args, Command, FromArgMatches};
use reqwest::{Method, Url};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::client::api::Node;
use crate::client::password::UserOption;
use crate::terminal::output::{say_answer, say_json};
use crate::values::{path, url};

/// The heading of the options that all clients of a cluster have.
pub(super) const CONNECTION: &str = "Connection options";

/// The nodes to send requests to.
#[derive(Args)]
struct ConnectionOptions {
    /// Nodes to try, in this order. Default: the registry of `flotilla login`, or the node on this machine
    // Not a default value of clap, which would show the option as required in its errors.
    #[arg(long = "url", env = "FLOTILLA_URL", value_name = "URL,…", value_delimiter = ',', value_parser = listed_url)]
    #[arg(help_heading = CONNECTION, hide_env_values = true)]
    urls: Vec<Url>,

    /// The user to log in as. Default: the stored login
    #[arg(long, env = "FLOTILLA_USER", hide_env_values = true, value_name = "NAME[:PASSWORD]")]
    #[arg(help_heading = CONNECTION)]
    user: Option<UserOption>,

    /// The cluster secret, to act as an administrator. Default: data/cluster.secret
    #[arg(long, env = "FLOTILLA_SECRET_FILE", value_name = "FILE")]
    #[arg(help_heading = CONNECTION, hide_env_values = true, value_parser = path::option())]
    secret_file: Option<PathBuf>,

    /// Another certificate authority to trust (PEM)
    #[arg(long, env = "FLOTILLA_CA", value_name = "FILE")]
    #[arg(help_heading = CONNECTION, hide_env_values = true, value_parser = path::option())]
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

/// Whether this is one of the connection options.
pub(super) fn is_connection(option: &Arg) -> bool {
    option.get_help_heading() == Some(CONNECTION)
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
