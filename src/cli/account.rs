//! `flotilla user` and `flotilla robot`: accounts. They are documents, so `flotilla get`, `history`, `rollback` and
//! `delete` work for them, too.

mod htpasswd;
mod revoke;
mod robots;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use flotilla_raft::Actor;
use reqwest::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::documents::texts;
use super::options::Query;
use super::preview::{tell_effects, tell_notes};
use crate::access::passwords::hashed;
use crate::access::{ADMINS, Login};
use crate::api::account::{AccountChanged, PasswordChange, Profile};
use crate::api::documents::{ChangedDocument, DocumentChanges};
use crate::client::api::{self, Node, if_not_admin};
use crate::client::documents::{reviving, tell_warnings};
use crate::client::password::ask;
use crate::documents::account::{User, check_name, is_name};
use crate::documents::source::keeping_source;
use crate::terminal::input;
use crate::terminal::output::{complain, say_empty, table};
use crate::values::password;
pub(super) use robots::RobotCommand;

/// Manage users, their passwords, groups and tokens
///
/// `flotilla delete user/NAME` deletes a user.
#[derive(Debug, clap::Subcommand)]
pub(super) enum UserCommand {
    Add(AddUser),
    /// Print the users and their groups
    ///
    /// Example: `flotilla user list`
    List(Query),
    Password(Password),
    Groups(Groups),
    Revoke(revoke::Revoke),
    Import(htpasswd::Import),
}

/// Create a user.
///
/// The first administrator can be created where the cluster secret is, such as on a node.
///
/// Example: `flotilla user add bob --group developers`
#[derive(Debug, clap::Args)]
pub(super) struct AddUser {
    /// The name of the user
    #[arg(value_parser = name)]
    name: String,

    /// Allow the user to do everything
    #[arg(long)]
    admin: bool,

    /// A group of the user, for access rules. May be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = name)]
    groups: Vec<String>,

    #[command(flatten)]
    new: NewPassword,

    #[command(flatten)]
    query: Query,
}

/// Change a password. This revokes the user's personal tokens and sessions.
///
/// Users can change their own password, and administrators that of everyone.
///
/// Example: `flotilla user password bob`
#[derive(Debug, clap::Args)]
pub(super) struct Password {
    /// The name of the user; default: you
    #[arg(value_parser = name)]
    name: Option<String>,

    #[command(flatten)]
    new: NewPassword,

    #[command(flatten)]
    query: Query,
}

/// Print or change the groups of a user.
///
/// Example: `flotilla user groups bob --add payments --remove shop`
#[derive(Debug, clap::Args)]
pub(super) struct Groups {
    /// The name of the user
    #[arg(value_parser = local_user)]
    name: String,

    #[command(flatten)]
    change: GroupChange,

    #[command(flatten)]
    query: Query,
}

#[derive(Debug, clap::Args)]
struct GroupChange {
    /// Groups to add the account to, separated by commas
    #[arg(long, value_name = "GROUP,…", value_delimiter = ',', value_parser = name)]
    add: Vec<String>,

    /// Groups to remove the account from, separated by commas
    #[arg(long, value_name = "GROUP,…", value_delimiter = ',', value_parser = name)]
    remove: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct NewPassword {
    /// Read the password from standard input; default: create one and print it
    #[arg(long)]
    password_stdin: bool,
}

fn name(text: &str) -> Result<String, &'static str> {
    check_name(text).map(|()| text.to_owned())
}

fn local_user(text: &str) -> Result<String, &'static str> {
    if text.contains('/') {
        return Err("the groups of this user come from the issuer: change them there, or in `flotilla get issuer`");
    }
    name(text)
}

impl UserCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Add(AddUser { name, admin, mut groups, new, query }) => {
                    if admin {
                        groups.push(ADMINS.to_owned());
                    }
                    let password = new.read()?;
                    let user = User::new(name.clone(), groups, hashed(&password)?);
                    let changes = put_text(&query.node, serde_saphyr::to_string(&user)?, None).await?;
                    new.show(&query, &name, &password, format!("created user {name}"))?;
                    changes.iter().for_each(tell_warnings);
                    changes.iter().for_each(tell_notes);
                    Ok(())
                }
                Self::List(query) => list_users(&query).await,
                Self::Password(password) => password.change().await,
                Self::Groups(groups) => groups.change().await,
                Self::Revoke(revoke) => revoke.run().await,
                Self::Import(import) => import.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Password {
    async fn change(self) -> anyhow::Result<()> {
        let Self { name, new, query } = self;
        let node = &query.node;
        let profile = node.get::<Profile>("/api/v1/account").await.map(|(profile, _)| profile);
        let own_name = profile.as_ref().ok().and_then(|profile| Actor::parse(&profile.name).user()).map(str::to_owned);
        // People expect to choose their own password.
        let is_typed = name.is_none() && std::io::stdin().is_terminal();
        let new = NewPassword { password_stdin: new.password_stdin || is_typed };
        let name = match (name, &own_name) {
            (Some(name), _) => name,
            (None, Some(own)) => own.clone(),
            (None, None) => bail!("{} has no password: name the user whose password you want to change", profile?.name),
        };
        let is_own = own_name.as_ref() == Some(&name);
        let has_sent_it = is_own && profile.is_ok_and(|profile| profile.login.as_deref() == Login::Password.name());
        ensure!(is_name(&name), "{name} logs in through single sign-on: change the password there");
        let done = format!("changed the password of {name}");
        if !is_own {
            let (text, revision) = current(node, "user", &name).await?;
            let password = new.read()?;
            let changes = put_text(node, User::with_password(&text, hashed(&password)?)?, Some(revision)).await?;
            new.show(&query, &name, &password, done)?;
            changes.iter().for_each(tell_warnings);
            return Ok(());
        }

        let current = match node.own_login() {
            Some((_, password)) if has_sent_it => password,
            _ => ask("Current password")?,
        };
        let change = PasswordChange { current, new: new.read()? };
        let response = node.send(Method::PUT, "/api/v1/account/password", |request| request.json(&change)).await?;
        new.show(&query, &name, &change.new, done)?;
        if let Ok(changed) = response.json::<AccountChanged>().await {
            tell_unconfirmed(&changed.unconfirmed, "the former password");
        }
        node.remember_password(&change.new)
    }
}

impl Groups {
    async fn change(self) -> anyhow::Result<()> {
        let Self { name, change, query } = self;
        let (text, revision) = current(&query.node, "user", &name).await?;
        let mut user = User::parse(&text)?;
        if change.apply(&name, &mut user.groups) {
            tell_effects(replace(&query.node, &user, &text, revision).await?);
        }
        show_groups(&query, &name, &user.groups)
    }
}

impl GroupChange {
    /// Returns whether the groups of the account with this name have changed.
    fn apply(self, name: &str, groups: &mut Vec<String>) -> bool {
        let before = groups.clone();
        for group in self.remove.iter().filter(|group| !before.contains(group)) {
            complain(format_args!("warning: {name} is not in the group {group}"));
        }
        groups.retain(|group| !self.remove.contains(group));
        for group in self.add {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        *groups != before
    }
}

fn show_groups(query: &Query, name: &str, groups: &[String]) -> anyhow::Result<()> {
    query.show(&json!({ "name": name, "groups": groups }), |_| match groups {
        [] => format!("{name} is in no group"),
        groups => format!("{name} is in {}", groups.join(", ")),
    })
}

fn tell_unconfirmed(nodes: &[String], what: &str) {
    if !nodes.is_empty() {
        let nodes = nodes.join(", ");
        complain(format_args!("warning: these nodes accept {what} until they have caught up: {nodes}"));
    }
}

impl NewPassword {
    fn read(&self) -> anyhow::Result<String> {
        let typed = match self.password_stdin {
            true if std::io::stdin().is_terminal() => {
                let typed = ask("New password")?;
                ensure!(ask("Repeat it")? == typed, "the passwords differ, so nothing was changed");
                typed
            }
            true => input::read_stdin()?,
            false => return Ok(URL_SAFE_NO_PAD.encode(rand::random::<[u8; 15]>())),
        };
        password::parse(&typed).and_then(password::long_enough).map_err(anyhow::Error::msg)
    }

    /// Prints what was done, and the password if it was created.
    fn show(&self, query: &Query, name: &str, password: &str, done: String) -> anyhow::Result<()> {
        if self.password_stdin {
            return query.show(&json!({ "name": name }), |_| done);
        }
        query.show(&json!({ "name": name, "password": password }), |_| format!("{done}\npassword: {password}"))
    }
}

async fn list_users(query: &Query) -> anyhow::Result<()> {
    let mut table = table(["user", "groups"]);
    let mut users = Vec::new();
    for text in texts(&query.node, Some("user"), None).await.map_err(if_not_admin)? {
        let User { name, groups, .. } = User::parse(&text)?;
        table.add_row([&name, &groups.join(", ")]);
        users.push(json!({ "name": name, "groups": groups }));
    }
    let answer = json!({ "users": users });
    if table.is_empty() {
        let reason = "there are no users; those of single sign-on are not listed. `flotilla user add NAME` creates one";
        return say_empty(&answer, query.json, reason);
    }
    query.show(&answer, |_| table.trim_fmt())
}

/// The text and the revision of an account.
async fn current(node: &Node, kind: &str, name: &str) -> anyhow::Result<(String, String)> {
    let answer = node.send(Method::GET, &format!("/api/v1/documents/{kind}/{name}"), |request| request).await;
    let answer = answer.map_err(if_not_admin)?;
    let revision = answer.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).context("no ETag")?.to_owned();
    Ok((answer.text().await?, revision))
}

/// Stores the next version of an account. It keeps its source, so that removing it there still deletes it.
async fn replace(
    node: &Node,
    account: &impl Serialize,
    former: &str,
    revision: String,
) -> anyhow::Result<Vec<ChangedDocument>> {
    put_text(node, keeping_source(&serde_saphyr::to_string(account)?, former), Some(revision)).await
}

/// Stores the next version of this revision of an account, or a new one. The result has the warnings for the user.
async fn put_text(node: &Node, text: String, revision: Option<String>) -> anyhow::Result<Vec<ChangedDocument>> {
    let response = send_accounts(node, text, revision, false).await?;
    // The new password must be printed, even if the response cannot be read.
    let Ok(done) = response.json::<DocumentChanges>().await else {
        complain("warning: the change is stored, but the response with its warnings was lost: check `flotilla status`");
        return Ok(Vec::new());
    };
    Ok(done.changes)
}

/// Sends the next version of this revision of an account, or one or more new ones.
async fn send_accounts(
    node: &Node,
    text: String,
    revision: Option<String>,
    revive_secrets: bool,
) -> anyhow::Result<Response> {
    let fill = |request: RequestBuilder| match &revision {
        Some(revision) => reviving(request, revive_secrets).body(text).header(IF_MATCH, revision),
        None => reviving(request, revive_secrets).body(text).header(IF_NONE_MATCH, "*"),
    };
    let is_new = revision.is_none();
    let answer = node.open(Method::PUT, "/api/v1/documents", fill).await?;
    if is_new && answer.status() == StatusCode::PRECONDITION_FAILED {
        bail!("this account already exists: choose another name, or create a new password or token for it");
    }
    let response = api::accepted(answer).await?;
    tell_if_unprotected(node);
    Ok(response)
}

fn tell_if_unprotected(node: &Node) {
    if !node.has_login() {
        complain("note: this cluster did not ask for a login; with auth = off, accounts have no effect");
    }
}
