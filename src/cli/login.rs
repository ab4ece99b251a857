//! `flotilla login`, `logout`, `whoami` and `registry`: which registry commands use, and as whom.

use std::io::IsTerminal as _;
use std::path::PathBuf;

use anyhow::{Context as _, bail, ensure};
use reqwest::{Method, Response, StatusCode, Url};
use serde::{Deserialize, Serialize};

use super::options::{Format, Query};
use crate::api::account::Profile;
use crate::client::api::{self, Node};
use crate::client::password::{UserOption, ask};
use crate::client::remembered::{Address, Credentials, DockerStore, KnownRegistry, Registries, is_token};
use crate::terminal::input;
use crate::terminal::output::{complain, prompt, say, table};
use crate::values::{password, path, pem, text};

/// The name that goes with a token. Nodes ignore it, but docker needs one.
const TOKEN_NAME: &str = "token";

/// Log in to a registry: store the credentials for authentication, and use it from now on.
///
/// The command remembers the URL and the certificate authority. The password or token goes to docker's store, so docker,
/// crane and helm are logged in, too. If that store has a valid login already, the command asks for nothing.
///
/// Example: `flotilla login registry.example.com:5000 --node-ca ca.crt`
#[derive(Debug, clap::Args)]
pub(super) struct LoginCommand {
    /// The registry, or several of its nodes, separated by commas. Without a scheme, it is https://. Default: the
    /// registry in use
    #[arg(value_name = "URL", value_parser = |text: &str| text.parse::<Address>().map(|_| text.to_owned()))]
    url: Option<String>,

    /// The user to log in as. A token needs no name
    // With the id `user`, the password would be asked for before this command runs.
    #[arg(short = 'u', long = "user", alias = "username", value_name = "NAME[:PASSWORD]")]
    #[arg(env = "FLOTILLA_USER", hide_env_values = true)]
    account: Option<UserOption>,

    /// Read the password or token from standard input; default: ask for it
    #[arg(long)]
    password_stdin: bool,

    /// Certificate authority of the nodes (PEM), to trust for this registry only; default: that of the last login
    #[arg(long, env = "FLOTILLA_CA", value_name = "FILE", value_parser = path::option())]
    node_ca: Option<PathBuf>,
}

/// Forget a registry, and delete its password or token from docker's store.
///
/// A token stays valid until it expires or is revoked.
///
/// Example: `flotilla logout registry.example.com:5000`
#[derive(Debug, clap::Args)]
pub(super) struct Logout {
    /// The registry; default: the one in use
    #[arg(value_name = "URL")]
    registry: Option<Address>,
}

/// Print which registry commands use, who you are there, which teams you own, and what you may do.
///
/// Example: `flotilla whoami`
#[derive(Debug, clap::Args)]
pub(super) struct Whoami {
    #[command(flatten)]
    query: Query,
}

/// List the registries that you have logged in to, and choose among them
#[derive(Debug, clap::Subcommand)]
pub(super) enum RegistryCommand {
    /// Print the remembered registries. A star marks the one in use
    ///
    /// Example: `flotilla registry list`
    List(Format),
    /// Use another remembered registry from now on. For a single command, use --url
    ///
    /// Example: `flotilla registry use registry.example.com:5000`
    Use {
        /// The registry, as `flotilla registry list` prints it
        registry: Address,
    },
}

impl LoginCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut registries = Registries::load()?;
        let registry = self.registry(&registries)?;
        let address = &registry.address;
        let name = registry.address.name();
        if api::run(needs_login(&registry))? {
            let mut store = DockerStore::open()?;
            if let Some(url) = address.urls().iter().find(|url| !api::is_private(url)) {
                complain(format_args!("warning: with {url}, anyone on the network can read the password"));
            }
            let (credentials, who) = self.log_in(&registry, &store)?;
            let mut file = None;
            for url in address.urls() {
                if store.get(url)?.as_ref() != Some(&credentials) {
                    file = store.put(url, &credentials)?.or(file);
                }
            }
            if let Some(file) = file {
                complain(format_args!("note: {} has the login unencrypted, as it names no helper", file.display()));
            }
            say(format_args!("Logged in to {name} as {who}."));
        } else {
            say(format_args!("{name} needs no login."));
        }
        registries.choose(registry);
        choose(&registries)
    }

    fn registry(&self, registries: &Registries) -> anyhow::Result<KnownRegistry> {
        let address = match &self.url {
            Some(text) => {
                let address: Address = text.parse().map_err(anyhow::Error::msg)?;
                // A name from `registry list` stands for all remembered URLs.
                let is_name = !text.contains("://") && address.urls().len() == 1;
                match registries.named(&address) {
                    Some(known) if is_name => known.address.clone(),
                    _ => address,
                }
            }
            None => registries.current().context("name the registry: `flotilla login URL`")?.address.clone(),
        };
        let ca = match &self.node_ca {
            Some(file) => Some(pem::write(&pem::certificates(file)?)),
            None => address.urls().iter().find_map(|url| registries.at(url)?.ca.clone()),
        };
        Ok(KnownRegistry { address, ca })
    }

    /// Credentials that the registry accepts, and whose they are.
    fn log_in(&self, registry: &KnownRegistry, store: &DockerStore) -> anyhow::Result<(Credentials, String)> {
        if self.account.is_none()
            && !self.password_stdin
            && let Some(stored) = stored_for_all(store, registry.address.urls())?
        {
            match api::run(verify(registry, &stored))? {
                Ok(who) => return Ok((stored, who)),
                Err(refusal) => complain(format_args!("the stored login is not accepted: {refusal}")),
            }
        }
        let credentials = self.credentials(&registry.address)?;
        match api::run(verify(registry, &credentials))? {
            Ok(who) => Ok((credentials, who)),
            Err(refusal) => {
                let is_from_environment = self.account.as_ref().is_some_and(UserOption::is_from_environment);
                let source = if is_from_environment { " with FLOTILLA_USER" } else { "" };
                bail!("cannot log in to {}{source}: {refusal}", registry.address.name())
            }
        }
    }

    /// From the options, standard input or the terminal.
    fn credentials(&self, address: &Address) -> anyhow::Result<Credentials> {
        let mut name = self.account.as_ref().map(|account| account.name().to_owned()).unwrap_or_default();
        let given = self.account.as_ref().and_then(UserOption::password);
        let is_typed = std::io::stdin().is_terminal();
        let password = if self.password_stdin && !is_typed {
            input::read_stdin()?
        } else if let Some(given) = given {
            given.to_owned()
        } else {
            let page = format!("{}/ui/account", address.origin());
            ensure!(
                is_typed && std::io::stderr().is_terminal(),
                "there is no terminal to ask for a password: use --password-stdin, with --user NAME or a token from {page}"
            );
            if name.is_empty() {
                let question = format!("User name, or Enter for a token from {page}:");
                name = prompt(question, std::io::stdin().lock())?;
            }
            match name.as_str() {
                "" => ask("Token")?,
                // It was pasted one question too early.
                token if is_token(token) => std::mem::take(&mut name),
                _ => ask("Password")?,
            }
        };
        let password = if is_token(text::bare(&password)) { text::bare(&password) } else { &password };
        let password = password::parse(password).map_err(anyhow::Error::msg)?;
        ensure!(!password.is_empty(), "the password is empty");
        ensure!(!name.contains(':'), "a name cannot contain a colon");
        ensure!(!name.is_empty() || is_token(&password), "this is no token, so it needs a name: add --user NAME");
        Ok(Credentials { name: if name.is_empty() { TOKEN_NAME.to_owned() } else { name }, password })
    }
}

/// The stored login, if all these hosts have the same one. No host may get that of another, and none is sent unencrypted.
fn stored_for_all(store: &DockerStore, urls: &[Url]) -> anyhow::Result<Option<Credentials>> {
    let stored = |url| if api::is_private(url) { store.get(url) } else { Ok(None) };
    let mut logins = urls.iter().map(stored).collect::<anyhow::Result<Vec<_>>>()?;
    logins.dedup();
    if logins.len() == 1 { Ok(logins.remove(0)) } else { Ok(None) }
}

/// Asks `/v2/`, as docker does. Nodes of all releases verify a login there.
async fn probe(node: &Node) -> anyhow::Result<Response> {
    let response = node.open(Method::GET, "/v2/", |request| request).await?;
    if response.status() == StatusCode::UNAUTHORIZED { Ok(response) } else { api::accepted(response).await }
}

async fn needs_login(registry: &KnownRegistry) -> anyhow::Result<bool> {
    let response = probe(&Node::for_login(registry, None)).await?;
    ensure!(
        response.headers().contains_key("docker-distribution-api-version"),
        "{} answers, but not as a registry: check the host and the port",
        registry.address.origin()
    );
    Ok(response.status() == StatusCode::UNAUTHORIZED)
}

/// Whose credentials these are, or why the registry refuses them.
async fn verify(registry: &KnownRegistry, credentials: &Credentials) -> anyhow::Result<Result<String, String>> {
    let node = Node::for_login(registry, Some(credentials));
    let response = probe(&node).await?;
    if !response.status().is_success() {
        return Ok(Err(api::refusal(response.status(), &response.text().await?)));
    }
    Ok(Ok(match node.get::<Profile>("/api/v1/account").await {
        Ok((Profile { name, expires: Some(expires), .. }, _)) => format!("{name}, until {expires}"),
        Ok((Profile { name, .. }, _)) => name,
        Err(_) => credentials.name.clone(),
    }))
}

/// Stores the choice of a registry, and warns of what overrides it.
fn choose(registries: &Registries) -> anyhow::Result<()> {
    registries.save()?;
    say(format_args!("Commands now use {}.", registries.current().map_or("", |known| known.address.name())));
    let variables = ["FLOTILLA_URL", "FLOTILLA_USER", "FLOTILLA_SECRET_FILE"];
    for variable in variables.into_iter().filter(|variable| std::env::var_os(variable).is_some()) {
        complain(format_args!("warning: {variable} is set, and takes precedence"));
    }
    if std::path::Path::new(api::SECRET_FILE).exists() {
        complain(format_args!("warning: in this directory, {} takes precedence", api::SECRET_FILE));
    }
    Ok(())
}

impl Logout {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut registries = Registries::load()?;
        let known = match &self.registry {
            Some(address) => registries.named(address),
            None => registries.current(),
        };
        let is_known = known.is_some();
        let address = known.map(|known| known.address.clone()).or(self.registry);
        let address =
            address.context("no registry is in use; `flotilla registry list` prints those that you can name")?;
        let mut store = DockerStore::open()?;
        let mut had_login = false;
        for url in address.urls() {
            had_login |= store.erase(url)?;
        }
        if is_known {
            registries.forget(&address);
            registries.save()?;
        }
        let result = if is_known || had_login { "Logged out of" } else { "You were not logged in to" };
        say(format_args!("{result} {}.", address.name()));
        Ok(())
    }
}

/// What `whoami` prints.
#[derive(Serialize, Deserialize)]
struct ProfileAt {
    url: String,
    #[serde(flatten)]
    profile: Profile,
}

impl Whoami {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let node = &self.query.node;
        let found = api::run(async {
            let response = node.open(Method::GET, "/api/v1/account", |request| request).await?;
            let url = node.url().map(Url::origin).map(|origin| origin.ascii_serialization()).unwrap_or_default();
            Ok(ProfileAt { url, profile: api::accepted(response).await?.json().await? })
        })?;
        self.query.show(&found, described)
    }
}

fn described(ProfileAt { url, profile }: &ProfileAt) -> String {
    let Profile { name, groups, login, expires, permissions, teams, .. } = profile;
    let mut lines = vec![format!("{name} at {url}")];
    lines.extend(login.iter().map(|login| format!("  login    {login}")));
    lines.extend(expires.iter().map(|expires| format!("  expires  {expires}")));
    if !groups.is_empty() {
        lines.push(format!("  groups   {}", groups.join(", ")));
    }
    lines.extend(teams.iter().map(|team| format!("  owns     {}", team.phrase())));
    lines.extend(permissions.iter().map(|permission| format!("  may      {permission}")));
    if permissions.is_empty() {
        lines.push("  may      nothing yet: ask an administrator".to_owned());
    }
    lines.join("\n")
}

/// What `registry list` prints.
#[derive(Serialize, Deserialize)]
struct ListedRegistries {
    registries: Vec<ListedRegistry>,
}

#[derive(Serialize, Deserialize)]
struct ListedRegistry {
    name: String,
    /// As `--url` takes it.
    url: String,
    current: bool,
    has_ca: bool,
}

impl RegistryCommand {
    pub(super) fn run(self) -> anyhow::Result<()> {
        let mut registries = Registries::load()?;
        match self {
            Self::Use { registry } => {
                registries.choose(registries.require(&registry)?.clone());
                choose(&registries)
            }
            Self::List(format) => {
                let listed = registries.all().iter().map(|known| ListedRegistry {
                    name: known.address.name().to_owned(),
                    url: known.address.clone().into(),
                    current: registries.current() == Some(known),
                    has_ca: known.ca.is_some(),
                });
                format.show(&ListedRegistries { registries: listed.collect() }, listed_text)
            }
        }
    }
}

fn listed_text(ListedRegistries { registries }: &ListedRegistries) -> String {
    if registries.is_empty() {
        return "No registry is remembered. `flotilla login URL` adds one.".to_owned();
    }
    let mut table = table(["", "registry", "url", "certificate authority"]);
    for ListedRegistry { name, url, current, has_ca } in registries {
        table.add_row([if *current { "*" } else { "" }, name, url, if *has_ca { "its own" } else { "" }]);
    }
    table.trim_fmt()
}
