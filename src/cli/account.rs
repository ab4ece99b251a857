//! `flotilla user` and `flotilla robot`: accounts. They are documents, so `flotilla get`, `history`, `rollback` and
//! `delete` work for them, too.

use std::io::IsTerminal as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::header::{ETAG, IF_MATCH, IF_NONE_MATCH};
use reqwest::{Method, RequestBuilder, StatusCode};
use serde::Serialize;
use serde_json::json;

use super::api::{self, Node, Query};
use super::documents::texts;
use super::output::{Table, complain, say, table};
use super::password::ask;
use crate::access::ADMINS;
use crate::access::passwords::hashed;
use crate::access::token::new_robot_token;
use crate::documents::account::{Robot, RobotToken, TOKENS_MAX, User, is_name};
use crate::timestamp::{now, rfc3339};
use crate::values::{password, text};

/// The shortest password that can be set, in bytes (NIST SP 800-63B).
const PASSWORD_MIN: usize = 8;

/// Create and list users, and change their passwords
///
/// `flotilla delete user/NAME` deletes a user.
#[derive(Debug, clap::Subcommand)]
pub(super) enum UserCommand {
    Add(AddUser),
    /// Print the users and their groups
    List(Query),
    Password(Password),
}

/// Create a user.
///
/// The first administrator can be created where the cluster secret is, such as on a node.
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
    node: Node,
}

/// Change the password of a user.
#[derive(Debug, clap::Args)]
pub(super) struct Password {
    /// The name of the user
    #[arg(value_parser = name)]
    name: String,

    #[command(flatten)]
    new: NewPassword,

    #[command(flatten)]
    node: Node,
}

#[derive(Debug, clap::Args)]
struct NewPassword {
    /// Read the password from standard input; default: create one and print it
    #[arg(long)]
    password_stdin: bool,
}

/// Create and list robots, and renew their tokens
///
/// A robot is an account for a program. `flotilla delete robot/NAME` deletes one.
#[derive(Debug, clap::Subcommand)]
pub(super) enum RobotCommand {
    Add(AddRobot),
    /// Print the robots, their groups, and when their tokens expire
    List(Query),
    Token(Token),
}

/// Create a robot and print its token.
#[derive(Debug, clap::Args)]
pub(super) struct AddRobot {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    /// A group of the robot, for access rules. May be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = name)]
    groups: Vec<String>,

    #[command(flatten)]
    lifetime: Lifetime,

    #[command(flatten)]
    node: Node,
}

/// Print a new token for a robot. The current token keeps working until you run this command again.
#[derive(Debug, clap::Args)]
pub(super) struct Token {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    #[command(flatten)]
    lifetime: Lifetime,

    #[command(flatten)]
    node: Node,
}

#[derive(Debug, clap::Args)]
struct Lifetime {
    /// How long the token is valid, such as 90d; default: forever
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<Duration>,
}

fn lifetime(text: &str) -> Result<Duration, &'static str> {
    let years = Duration::from_secs(10 * 365 * 24 * 60 * 60);
    let duration = crate::cli::input::duration(text).ok().filter(|duration| *duration <= years);
    duration.ok_or("expected a duration such as 90d, at most ten years")
}

fn name(text: &str) -> Result<String, &'static str> {
    is_name(text).then(|| text.to_owned()).ok_or("expected lower-case letters, digits, '-' and '.'")
}

impl UserCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Add(AddUser { name, admin, mut groups, new, node }) => {
                    groups.extend(admin.then(|| ADMINS.to_owned()));
                    let (password, hash) = new.read()?;
                    put(&node, &User::new(name.clone(), groups, hash), None).await?;
                    say(format_args!("created user {name}"));
                    new.print(&password);
                }
                Self::List(query) => list_users(&query).await?,
                Self::Password(Password { name, new, node }) => {
                    let (text, revision) = current(&node, "user", &name).await?;
                    let (password, hash) = new.read()?;
                    let mut user = User::parse(&text)?;
                    user.password = hash;
                    put(&node, &user, Some(revision)).await?;
                    say(format_args!("changed the password of {name}"));
                    new.print(&password);
                }
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl NewPassword {
    /// A password and its hash.
    fn read(&self) -> anyhow::Result<(String, String)> {
        let password = match self.password_stdin {
            true if std::io::stdin().is_terminal() => {
                password::parse(&ask("New password")?).map_err(anyhow::Error::msg)?
            }
            true => password::parse(&text::read_stdin()?).map_err(anyhow::Error::msg)?,
            false => URL_SAFE_NO_PAD.encode(rand::random::<[u8; 15]>()),
        };
        ensure!(password.len() >= PASSWORD_MIN, "the password must have at least {PASSWORD_MIN} characters");
        let hash = hashed(&password)?;
        Ok((password, hash))
    }

    fn print(&self, password: &str) {
        if !self.password_stdin {
            say(format_args!("password: {password}"));
        }
    }
}

impl RobotCommand {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Add(AddRobot { name, groups, lifetime, node }) => {
                    let (token, stored) = lifetime.new_token();
                    put(&node, &Robot::new(name.clone(), groups, vec![stored]), None).await?;
                    say(format_args!("created robot {name}"));
                    say(format_args!("token: {token}"));
                }
                Self::List(query) => list_robots(&query).await?,
                Self::Token(Token { name, lifetime, node }) => {
                    let (text, revision) = current(&node, "robot", &name).await?;
                    let mut robot = Robot::parse(&text)?;
                    let (token, stored) = lifetime.new_token();
                    robot.tokens.push(stored);
                    let excess = robot.tokens.len().saturating_sub(TOKENS_MAX);
                    robot.tokens.drain(..excess);
                    put(&node, &robot, Some(revision)).await?;
                    say(format_args!("token: {token}"));
                }
            }
            Ok(ExitCode::SUCCESS)
        })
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
    let (mut table, mut users) = (table(["user", "groups"]), Vec::new());
    for text in texts(&query.node, Some("user"), None).await? {
        let User { name, groups, .. } = User::parse(&text)?;
        table.add_row([&name, &groups.join(", ")]);
        users.push(json!({ "name": name, "groups": groups }));
    }
    query.show(&json!({ "users": users }), |_| listed(&table, "user"))
}

async fn list_robots(query: &Query) -> anyhow::Result<()> {
    let (mut table, mut robots) = (table(["robot", "groups", "newest token", "previous token"]), Vec::new());
    for text in texts(&query.node, Some("robot"), None).await? {
        let Robot { name, groups, tokens, .. } = Robot::parse(&text)?;
        let expiries = tokens.iter().rev().map(|token| token.expiry(now()));
        table.add_row([name.clone(), groups.join(", ")].into_iter().chain(expiries));
        let tokens: Vec<_> = tokens.iter().map(|token| json!({ "expires": token.expires })).collect();
        robots.push(json!({ "name": name, "groups": groups, "tokens": tokens }));
    }
    query.show(&json!({ "robots": robots }), |_| listed(&table, "robot"))
}

fn listed(accounts: &Table, kind: &str) -> String {
    match accounts.is_empty() {
        true => format!("There are no {kind}s. `flotilla {kind} add NAME` creates one."),
        false => accounts.trim_fmt(),
    }
}

/// The text and the revision of an account.
async fn current(node: &Node, kind: &str, name: &str) -> anyhow::Result<(String, String)> {
    let answer = node.send(Method::GET, &format!("/api/v1/documents/{kind}/{name}"), |request| request).await?;
    let revision = answer.headers().get(ETAG).and_then(|etag| etag.to_str().ok()).context("no ETag")?.to_owned();
    Ok((answer.text().await?, revision))
}

/// Stores an account: a new one, or the next version of this revision.
async fn put(node: &Node, account: &impl Serialize, revision: Option<String>) -> anyhow::Result<()> {
    let text = serde_saphyr::to_string(account)?;
    let fill = |request: RequestBuilder| match &revision {
        Some(revision) => request.body(text).header(IF_MATCH, revision),
        None => request.body(text).header(IF_NONE_MATCH, "*"),
    };
    let is_new = revision.is_none();
    let answer = node.open(Method::PUT, "/api/v1/documents", fill).await?;
    ensure!(
        !is_new || answer.status() != StatusCode::PRECONDITION_FAILED,
        "this account already exists: choose another name, or create a new password or token for it"
    );
    api::accepted(answer).await?;
    if !node.has_login() {
        complain("note: this cluster did not ask for a login; with auth = off, accounts have no effect");
    }
    Ok(())
}
