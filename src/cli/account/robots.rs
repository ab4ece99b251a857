//! `flotilla robot`: accounts for programs.

use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::DocumentKind;
use serde_json::json;

use super::{AccountExists, GroupChange, create, current, name, replace, show_groups};
use crate::access::robots::new_token;
use crate::api::documents::DocumentVersions;
use crate::cli::options::{NoQuestion, Query};
use crate::cli::preview::{tell_effects, tell_notes};
use crate::cli::teams::TeamOwner;
use crate::client::api::{self, Node, if_not_admin};
use crate::client::documents::{list_with_texts, take_text, tell_warnings, text_at};
use crate::documents::account::{Robot, RobotToken};
use crate::terminal::output::{complain, say_empty, table, time};
use crate::values::timestamp::{self, now, rfc3339};

/// Manage robots, their groups and tokens
///
/// A robot is an account for a program. `flotilla delete robot/NAME` deletes one.
#[derive(Debug, clap::Subcommand)]
pub(in crate::cli) enum RobotCommand {
    Add(AddRobot),
    /// Print the robots, their teams and groups, and when their tokens expire
    ///
    /// Example: `flotilla robot list`
    List(Query),
    Token(Token),
    Groups(RobotGroups),
}

/// Create a robot and print its token.
///
/// Example: `flotilla robot add ci --group builders`, or as an owner `flotilla robot add payments.ci --team payments`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct AddRobot {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    /// A group of the robot, for access rules. May be repeated
    #[arg(long = "group", value_name = "GROUP", value_parser = name)]
    groups: Vec<String>,

    /// The team whose owners look after the robot. It then has no groups. Default: none, or for the owner of one team, that one
    #[arg(long, value_name = "TEAM", value_parser = name, conflicts_with = "groups")]
    team: Option<String>,

    /// Contact no node. Print the document, for Git, and write the token to standard error, for a secret store
    #[arg(long)]
    print: bool,

    /// How long the token is valid, such as 90d; default: forever
    #[arg(long, value_name = "DURATION", value_parser = Lifetime::parse)]
    expires: Option<Lifetime>,

    #[command(flatten)]
    query: Query,
}

/// Print or change the groups of a robot.
///
/// Example: `flotilla robot groups ci --add builders`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct RobotGroups {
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
pub(in crate::cli) struct Token {
    /// The name of the robot
    #[arg(value_parser = name)]
    name: String,

    /// Revoke all earlier tokens of the robot at once, for example because one has leaked
    #[arg(long)]
    revoke: bool,

    /// How long the token is valid, such as 90d, or never; default: as long as the current token was
    #[arg(long, value_name = "DURATION", value_parser = Lifetime::parse)]
    expires: Option<Lifetime>,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

/// For how long a token is valid.
#[derive(Debug, Clone, Copy)]
enum Lifetime {
    Forever,
    For(Duration),
}

impl RobotCommand {
    pub(in crate::cli) fn run(self) -> anyhow::Result<ExitCode> {
        api::run(async {
            match self {
                Self::Add(add) => add.run().await,
                Self::List(query) => list_robots(&query).await,
                Self::Groups(groups) => groups.change().await,
                Self::Token(token) => token.run().await,
            }
        })?;
        Ok(ExitCode::SUCCESS)
    }
}

impl AddRobot {
    async fn run(self) -> anyhow::Result<()> {
        let team = match &self.team {
            None if !self.print => self.own_team().await?,
            team => team.clone(),
        };
        let Self { name, groups, print, expires, query, .. } = self;
        let (token, stored) = expires.unwrap_or(Lifetime::Forever).new_token();
        let mut created = json!({ "name": name, "team": team, "token": token, "expires": stored.expires });
        let robot = match &team {
            Some(team) => Robot::of_team(name.clone(), team.clone(), vec![stored]),
            None => Robot::new(name.clone(), groups, vec![stored]),
        };
        if print {
            let document = serde_saphyr::to_string(&robot)?;
            if !query.json {
                complain(format_args!("token: {token}"));
                // Scripts take all of standard error for the token, and the document has the date.
                if std::io::stderr().is_terminal() {
                    tell_expiry(&query, &robot);
                }
            }
            created["document"] = json!(document);
            return query.show(&created, |_| document.trim_end().to_owned());
        }

        let changes = create(&query.node, &robot).await.map_err(|error| explain_refusal(error, &name))?;
        let of_team = team.as_ref().map_or_else(String::new, |team| format!(" of the team {team}"));
        query.show(&created, |_| format!("created robot {name}{of_team}\ntoken: {token}"))?;
        tell_expiry(&query, &robot);
        changes.iter().for_each(tell_warnings);
        changes.iter().for_each(tell_notes);
        Ok(())
    }

    /// The team of an owner who has named none; `None` for other clients.
    async fn own_team(&self) -> anyhow::Result<Option<String>> {
        let Some(owner) = TeamOwner::of(&self.query.node).await? else { return Ok(None) };
        ensure!(
            self.groups.is_empty(),
            "the robot of a team has no groups: leave out --group, and name robot:{} in `flotilla edit access/{}`",
            self.name,
            owner.example()
        );
        if let [only] = owner.teams.as_slice() {
            return Ok(Some(only.name.clone()));
        }
        let choices = Vec::from_iter(owner.teams.iter().map(|team| format!("--team {}", team.name)));
        bail!("you own several teams: add {}", choices.join(" or "))
    }
}

/// Explains that the name of a new robot is taken.
fn explain_refusal(error: anyhow::Error, name: &str) -> anyhow::Error {
    if error.is::<AccountExists>() {
        return anyhow::anyhow!(
            "the robot {name} already exists: choose another name, or give it a new token with `flotilla robot token {name}`"
        );
    }
    error
}

impl Token {
    async fn run(self) -> anyhow::Result<()> {
        let Self { name, revoke, expires, query, .. } = self;
        let (text, revision) = current(&query.node, "robot", &name).await?;
        let mut robot = Robot::parse(&text)?;
        let lifetime = match expires {
            Some(lifetime) => lifetime,
            None => Lifetime::of_newest_token(&query.node, &robot).await?,
        };
        let (token, stored) = lifetime.new_token();
        let created = json!({ "name": name, "token": token, "expires": stored.expires });
        robot.add_token(stored, revoke);
        let keeps_previous = robot.tokens.iter().rev().skip(1).any(|it| it.expires_at().is_none_or(|end| end > now()));
        let changes = replace(&query.node, &robot, &text, revision).await?;
        let revoked = if revoke { format!("revoked all earlier tokens of {name}\n") } else { String::new() };
        query.show(&created, |_| format!("{revoked}token: {token}"))?;
        tell_expiry(&query, &robot);
        if keeps_previous {
            complain("note: the previous token stays valid. To revoke it, run this command with --revoke");
        }
        changes.iter().for_each(tell_warnings);
        Ok(())
    }
}

impl Lifetime {
    fn parse(text: &str) -> Result<Self, &'static str> {
        let years = Duration::from_secs(10 * 365 * 24 * 60 * 60);
        match crate::terminal::input::duration(text) {
            Ok(duration) if !duration.is_zero() && duration <= years => Ok(Self::For(duration)),
            _ if text == "never" => Ok(Self::Forever),
            _ => Err("expected a duration such as 90d, at most ten years, or never"),
        }
    }

    /// The document only says when a token expires. Its history says when the token was added.
    async fn of_newest_token(node: &Node, robot: &Robot) -> anyhow::Result<Self> {
        let Some(token) = robot.tokens.last().filter(|token| token.expires.is_some()) else { return Ok(Self::Forever) };
        let (history, _): (DocumentVersions, _) =
            node.get(&format!("/api/v1/documents/robot/{}/history", robot.name)).await?;
        let mut stored_at = None;
        for version in history.versions {
            if version.deleted || !token.is_in(&text_at(node, &version.document, version.revision).await?) {
                break;
            }
            stored_at = timestamp::parse(&version.time);
        }
        let lifetime = stored_at.and_then(|stored_at| token.lifetime(stored_at));
        lifetime
            .map(Self::For)
            .context("the current token has expired, and its lifetime is not known: choose one with --expires")
    }

    fn new_token(self) -> (String, RobotToken) {
        match self {
            Self::For(lifetime) => new_token(Some(lifetime), now()),
            Self::Forever => new_token(None, now()),
        }
    }
}

impl RobotGroups {
    async fn change(self) -> anyhow::Result<()> {
        let Self { name, change, query } = self;
        let (text, revision) = current(&query.node, "robot", &name).await?;
        let mut robot = Robot::parse(&text)?;
        if let Some(team) = &robot.team {
            ensure!(
                change.add.is_empty(),
                "the robot of a team has no groups: name robot:{name} in `flotilla edit access/{team}`"
            );
        }
        if change.apply(&name, &mut robot.groups) {
            tell_effects(replace(&query.node, &robot, &text, revision).await?);
        }
        show_groups(&query, &name, &robot.groups)
    }
}

async fn list_robots(query: &Query) -> anyhow::Result<()> {
    let mut table = table(["robot", "team", "groups", "newest token", "previous token"]);
    let mut robots = Vec::new();
    for Robot { name, team, groups, tokens, .. } in readable_robots(&query.node).await.map_err(if_not_admin)? {
        let expiries = tokens.iter().rev().map(expiry);
        table.add_row([name.clone(), team.clone().unwrap_or_default(), groups.join(", ")].into_iter().chain(expiries));
        let tokens: Vec<_> = tokens.iter().map(|token| json!({ "expires": token.expires })).collect();
        robots.push(json!({ "name": name, "team": team, "groups": groups, "tokens": tokens }));
    }
    let answer = json!({ "robots": robots });
    if table.is_empty() {
        let reason = match TeamOwner::of(&query.node).await? {
            Some(owner) => owner.absence(Some(DocumentKind::Robot))?,
            None => "there are no robots. `flotilla robot add NAME` creates one".to_owned(),
        };
        return say_empty(&answer, query.json, reason);
    }
    query.show(&answer, |_| table.trim_fmt())
}

/// All robots, or for an owner those of their teams.
async fn readable_robots(node: &Node) -> anyhow::Result<Vec<Robot>> {
    let DocumentVersions { revision, mut versions } =
        list_with_texts(node, [DocumentKind::Robot.as_str()], None).await?;
    // An owner with the permission `audit` gets the names of all robots, but only the texts of their own.
    if versions.iter().any(|version| version.withheld) && TeamOwner::of(node).await?.is_some() {
        versions.retain(|version| !version.withheld);
    }
    let mut robots = Vec::new();
    for version in &mut versions {
        robots.push(Robot::parse(&take_text(node, version, revision).await?)?);
    }
    Ok(robots)
}

/// Says when the newest token of a robot expires. The JSON output has that already.
fn tell_expiry(query: &Query, robot: &Robot) {
    if !query.json
        && let Some(token) = robot.tokens.last()
    {
        complain(format_args!("note: this token {}", expiry(token)));
    }
}

fn expiry(token: &RobotToken) -> String {
    let Some(end) = token.expires_at() else { return "never expires".to_owned() };
    let verb = if end <= now() { "expired" } else { "expires" };
    format!("{verb} {}", time(&rfc3339(end.as_millis() as u64)))
}
