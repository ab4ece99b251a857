//! `flotilla user` and `flotilla robot`: accounts. They are documents, so `flotilla get`, `history`, `rollback` and
//! `delete` work for them, too.

mod htpasswd;

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, Response, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::api::{self, Node, Query, if_not_admin};
use super::confirm::NoQuestion;
use super::documents::{reviving, tell_warnings, texts};
use super::output::{complain, say_empty, table, time};
use super::password::ask;
use crate::access::passwords::hashed;
use crate::access::token::new_robot_token;
use crate::access::{ADMINS, Login};
use crate::api::account::{AccountChanged, PasswordChange, Profile, Revocation};
use crate::api::audit::AuditRecords;
use crate::api::documents::unconfirmed::follower_warning;
use crate::api::documents::{ChangedDocument, DocumentChanges};
use crate::api::follows::FollowList;
use crate::documents::account::{Robot, RobotToken, TOKENS_MAX, User, is_name};
use crate::documents::source::keeping_source;
use crate::values::timestamp::{now, rfc3339};
use crate::values::{password, text};

/// How far back the audit log is searched for a user of an issuer.
const SEARCHED_DAYS: u32 = 30;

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
    Revoke(Revoke),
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

/// Change a password. This ends the user's personal tokens and sessions.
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

/// End all personal tokens and browser sessions of a user.
///
/// The user can log in again. To prevent that, first disable them at the issuer, or change their password.
///
/// Example: `flotilla user revoke corp/alice@example.com`
#[derive(Debug, clap::Args)]
pub(super) struct Revoke {
    /// NAME, or ISSUER/NAME for a user of single sign-on, exactly as the audit log writes it
    name: String,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

#[derive(Debug, clap::Args)]
struct NewPassword {
    /// Read the password from standard input; default: create one and print it
    #[arg(long)]
    password_stdin: bool,
}

/// Manage robots, their groups and tokens
///
/// A robot is an account for a program. `flotilla delete robot/NAME` deletes one.
#[derive(Debug, clap::Subcommand)]
pub(super) enum RobotCommand {
    Add(AddRobot),
    /// Print the robots, their groups, and when their tokens expire
    ///
    /// Example: `flotilla robot list`
    List(Query),
    Token(Token),
    Groups(RobotGroups),
}

/// Create a robot and print its token.
///
/// Example: `flotilla robot add ci --group builders`
#[derive(Debug, clap::Args)]
pub(super) struct AddRobot {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    /// A group of the robot, for access rules. May be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = name)]
    groups: Vec<String>,

    /// Contact no node. Print the document, for Git, and write the token to standard error, for a secret store
    #[arg(long)]
    print: bool,

    #[command(flatten)]
    lifetime: Lifetime,

    #[command(flatten)]
    query: Query,
}

/// Print or change the groups of a robot.
///
/// Example: `flotilla robot groups ci --add builders`
#[derive(Debug, clap::Args)]
pub(super) struct RobotGroups {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    #[command(flatten)]
    change: GroupChange,

    #[command(flatten)]
    query: Query,
}

/// Print a new token for a robot. Without --revoke, the current token keeps working until you run this command again.
///
/// Example: `flotilla robot token ci --expires 90d`
#[derive(Debug, clap::Args)]
pub(super) struct Token {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    /// End all earlier tokens of the robot at once, for example because one has leaked
    #[arg(long)]
    revoke: bool,

    #[command(flatten)]
    lifetime: Lifetime,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

#[derive(Debug, clap::Args)]
struct Lifetime {
    /// How long the token is valid, such as 90d; default: forever
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<Duration>,
}

fn lifetime(text: &str) -> Result<Duration, &'static str> {
    let years = Duration::from_secs(10 * 365 * 24 * 60 * 60);
    let duration = crate::cli::input::duration(text).ok().filter(|duration| !duration.is_zero() && *duration <= years);
    duration.ok_or("expected a duration such as 90d, at most ten years; without this option, the token never expires")
}

fn name(text: &str) -> Result<String, &'static str> {
    is_name(text).then(|| text.to_owned()).ok_or("expected lower-case letters, digits, '-' and '.'")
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
                    create(&query.node, &User::new(name.clone(), groups, hashed(&password)?)).await?;
                    new.show(&query, &name, &password, format!("created user {name}"))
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
        // Nodes before 0.14 do not know this.
        let profile = node.get::<Profile>("/api/v1/account").await.map(|(profile, _)| profile);
        let own_name = profile.as_ref().ok().and_then(|profile| profile.name.strip_prefix("user:")).map(str::to_owned);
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
            tell_unconfirmed(&changed, "the former password");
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
            replace(&query.node, &user, &text, revision).await?.iter().for_each(tell_warnings);
        }
        show_groups(&query, &name, &user.groups)
    }
}

impl RobotGroups {
    async fn change(self) -> anyhow::Result<()> {
        let Self { name, change, query } = self;
        let (text, revision) = current(&query.node, "robot", &name).await?;
        let mut robot = Robot::parse(&text)?;
        if change.apply(&name, &mut robot.groups) {
            replace(&query.node, &robot, &text, revision).await?.iter().for_each(tell_warnings);
        }
        show_groups(&query, &name, &robot.groups)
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

impl Revoke {
    async fn run(self) -> anyhow::Result<()> {
        let Self { name, query, .. } = self;
        let revocation = Revocation { user: name.clone() };
        let response = query.node.send(Method::POST, "/api/v1/revocations", |request| request.json(&revocation)).await;
        let changed: AccountChanged = match response {
            Ok(response) => response.json().await?,
            Err(error) => return Err(if_robot(&query.node, &name, error).await),
        };
        // The node refuses an unknown local user, but has no list of the users of an issuer.
        let is_known = if name.contains('/') { is_in_audit_log(&query.node, &name).await } else { Ok(true) };
        match is_known {
            Ok(true) => query.show(&changed, |_| format!("ended all tokens and sessions of {name}"))?,
            Ok(false) => {
                query.show(&changed, |_| format!("revoked the name {name}, which may belong to nobody"))?;
                complain(format_args!(
                    "warning: no request of {name} was found in the audit log of the last {SEARCHED_DAYS} days. If the name is \
                     misspelled, no token has ended: look it up with `flotilla audit --since {SEARCHED_DAYS}d`"
                ));
            }
            Err(error) => {
                query.show(&changed, |_| format!("revoked the name {name}"))?;
                complain(format_args!("warning: could not look up this name in the audit log: {error:#}"));
            }
        }
        tell_unconfirmed(&changed, "them");
        if let Ok((list, _)) = query.node.get::<FollowList>("/api/v1/follows").await {
            for warning in list.followers.iter().filter_map(follower_warning) {
                complain(format_args!("warning: {warning}"));
            }
        }
        Ok(())
    }
}

fn tell_unconfirmed(changed: &AccountChanged, what: &str) {
    if !changed.unconfirmed.is_empty() {
        let nodes = changed.unconfirmed.join(", ");
        complain(format_args!("warning: these nodes accept {what} until they have caught up: {nodes}"));
    }
}

/// Names the right command if a revocation was refused because the account is a robot.
async fn if_robot(node: &Node, account: &str, error: anyhow::Error) -> anyhow::Error {
    let name = account.trim_start_matches("robot:");
    let may_be_robot = name != account || error.to_string().starts_with("there is no user/");
    if may_be_robot && is_name(name) && current(node, "robot", name).await.is_ok() {
        return anyhow::anyhow!(
            "{name} is a robot: `flotilla robot token {name} --revoke` ends its tokens, and prints a new one"
        );
    }
    error
}

/// Whether a user has made a request recently.
async fn is_in_audit_log(node: &Node, user: &str) -> anyhow::Result<bool> {
    let who = format!("user:{}", user.trim_start_matches("user:"));
    let who: String = form_urlencoded::byte_serialize(who.as_bytes()).collect();
    let (found, _) = node.get::<AuditRecords>(&format!("/api/v1/audit?who={who}&since={SEARCHED_DAYS}d")).await?;
    Ok(!found.records.is_empty())
}

impl NewPassword {
    fn read(&self) -> anyhow::Result<String> {
        let typed = match self.password_stdin {
            true if std::io::stdin().is_terminal() => {
                let typed = ask("New password")?;
                ensure!(ask("Repeat it")? == typed, "the passwords differ, so nothing was changed");
                typed
            }
            true => text::read_stdin()?,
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

impl RobotCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Add(AddRobot { name, groups, print, lifetime, query }) => {
                    let (token, stored) = lifetime.new_token();
                    let mut created = json!({ "name": name, "token": token, "expires": stored.expires });
                    let robot = Robot::new(name.clone(), groups, vec![stored]);
                    if print {
                        let document = serde_saphyr::to_string(&robot)?;
                        if !query.json {
                            complain(format_args!("token: {token}"));
                        }
                        created["document"] = json!(document);
                        return query.show(&created, |_| document.trim_end().to_owned());
                    }
                    create(&query.node, &robot).await?;
                    query.show(&created, |_| format!("created robot {name}\ntoken: {token}"))
                }
                Self::List(query) => list_robots(&query).await,
                Self::Groups(groups) => groups.change().await,
                Self::Token(Token { name, revoke, lifetime, query, .. }) => {
                    let (text, revision) = current(&query.node, "robot", &name).await?;
                    let mut robot = Robot::parse(&text)?;
                    let (token, stored) = lifetime.new_token();
                    let created = json!({ "name": name, "token": token, "expires": stored.expires });
                    if revoke {
                        robot.tokens.clear();
                    }
                    robot.tokens.push(stored);
                    let excess = robot.tokens.len().saturating_sub(TOKENS_MAX);
                    robot.tokens.drain(..excess);
                    let changes = replace(&query.node, &robot, &text, revision).await?;
                    let ended = if revoke { format!("ended all earlier tokens of {name}\n") } else { String::new() };
                    query.show(&created, |_| format!("{ended}token: {token}"))?;
                    changes.iter().for_each(tell_warnings);
                    Ok(())
                }
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl Lifetime {
    fn new_token(&self) -> (String, RobotToken) {
        let (token, sha256) = new_robot_token();
        let expires = self.expires.map(|lifetime| rfc3339((now() + lifetime).as_millis() as u64));
        (token, RobotToken { sha256, expires })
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

async fn list_robots(query: &Query) -> anyhow::Result<()> {
    let mut table = table(["robot", "groups", "newest token", "previous token"]);
    let mut robots = Vec::new();
    for text in texts(&query.node, Some("robot"), None).await.map_err(if_not_admin)? {
        let Robot { name, groups, tokens, .. } = Robot::parse(&text)?;
        let expiries = tokens.iter().rev().map(expiry);
        table.add_row([name.clone(), groups.join(", ")].into_iter().chain(expiries));
        let tokens: Vec<_> = tokens.iter().map(|token| json!({ "expires": token.expires })).collect();
        robots.push(json!({ "name": name, "groups": groups, "tokens": tokens }));
    }
    let answer = json!({ "robots": robots });
    if table.is_empty() {
        return say_empty(&answer, query.json, "there are no robots. `flotilla robot add NAME` creates one");
    }
    query.show(&answer, |_| table.trim_fmt())
}

fn expiry(token: &RobotToken) -> String {
    let Some(end) = token.expires_at() else { return "never expires".to_owned() };
    let verb = if end <= now() { "expired" } else { "expires" };
    format!("{verb} {}", time(&rfc3339(end.as_millis() as u64)))
}

/// The text and the revision of an account.
async fn current(node: &Node, kind: &str, name: &str) -> anyhow::Result<(String, String)> {
    let answer = node.send(Method::GET, &format!("/api/v1/documents/{kind}/{name}"), |request| request).await;
    let answer = answer.map_err(if_not_admin)?;
    let revision = answer.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).context("no ETag")?.to_owned();
    Ok((answer.text().await?, revision))
}

async fn create(node: &Node, account: &impl Serialize) -> anyhow::Result<()> {
    put_text(node, serde_saphyr::to_string(account)?, None).await.map(drop)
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
    // The new password or token must be printed, even if the response cannot be read.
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
    ensure!(
        !is_new || answer.status() != StatusCode::PRECONDITION_FAILED,
        "this account already exists: choose another name, or create a new password or token for it"
    );
    let response = api::accepted(answer).await?;
    if !node.has_login() {
        complain("note: this cluster did not ask for a login; with auth = off, accounts have no effect");
    }
    Ok(response)
}
