//! `flotilla robot`: accounts for programs.

use std::io::IsTerminal;
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use flotilla_raft::DocumentKind;
use reqwest::Method;
use serde::Serialize;
use serde_json::json;

use super::{GroupChange, current, name, replace, show_groups, tell_if_unprotected};
use crate::access::robots::TokenLifetime;
use crate::api::documents::DocumentVersions;
use crate::api::documents::robots::{IssuedRobotToken, NewRobot, TokenRenewal};
use crate::cli::options::{NoQuestion, Query};
use crate::cli::preview::{tell_effects, tell_notes};
use crate::cli::teams::TeamOwner;
use crate::client::api::{self, Node, if_not_admin};
use crate::client::documents::{list_with_texts, take_text, tell_warnings};
use crate::documents::account::Robot;
use crate::terminal::input;
use crate::terminal::output::{complain, say_empty, table, time};
use crate::values::duration::since_epoch;
use crate::values::timestamp::{now, rfc3339};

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
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<String>,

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
    #[arg(long, value_name = "DURATION", value_parser = lifetime)]
    expires: Option<String>,

    #[command(flatten)]
    _yes: NoQuestion,

    #[command(flatten)]
    query: Query,
}

fn lifetime(text: &str) -> Result<String, &'static str> {
    // This warns of a duration that is easily misread.
    input::duration(text).ok();
    TokenLifetime::parse(text).map(|_| text.to_owned())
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
        if self.print {
            return self.print_document();
        }
        let team = match &self.team {
            None => self.own_team().await?,
            team => team.clone(),
        };
        let Self { name, groups, expires, query, .. } = self;
        let wanted = NewRobot { team: team.clone(), groups, expires };
        let IssuedRobotToken { token, expires, result, .. } = request_token(&query.node, &name, "", &wanted).await?;
        let created = json!({ "name": name, "team": team, "token": token, "expires": expires });
        let of_team = team.map_or_else(String::new, |team| format!(" of the team {team}"));
        query.show(&created, |_| format!("created robot {name}{of_team}\ntoken: {token}"))?;
        tell_expiry(&query, expires.as_deref());
        result.changes.iter().for_each(tell_warnings);
        result.changes.iter().for_each(tell_notes);
        Ok(())
    }

    fn print_document(self) -> anyhow::Result<()> {
        let Self { name, team, groups, expires, query, .. } = self;
        let lifetime = TokenLifetime::parse(expires.as_deref().unwrap_or("never")).map_err(anyhow::Error::msg)?;
        let (token, stored) = lifetime.new_token(now());
        let expires = stored.expires.clone();
        let document = serde_saphyr::to_string(&Robot::new(name.clone(), team.clone(), groups, vec![stored]))?;
        if !query.json {
            complain(format_args!("token: {token}"));
        }
        // Scripts take all of standard error for the token, and the document has the date.
        if std::io::stderr().is_terminal() {
            tell_expiry(&query, expires.as_deref());
        }
        let created = json!({ "name": name, "team": team, "token": token, "expires": expires, "document": document });
        query.show(&created, |_| document.trim_end().to_owned())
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

impl Token {
    async fn run(self) -> anyhow::Result<()> {
        let Self { name, revoke, expires, query, .. } = self;
        let IssuedRobotToken { token, expires, kept_tokens, result } =
            request_token(&query.node, &name, "/tokens", &TokenRenewal { expires, revoke }).await?;
        let created = json!({ "name": name, "token": token, "expires": expires });
        let revoked = if revoke { format!("revoked all earlier tokens of {name}\n") } else { String::new() };
        query.show(&created, |_| format!("{revoked}token: {token}"))?;
        tell_expiry(&query, expires.as_deref());
        if kept_tokens > 0 {
            complain("note: the previous token stays valid. To revoke it, run this command with --revoke");
        }
        result.changes.iter().for_each(tell_warnings);
        Ok(())
    }
}

/// Sends a request to a path below that of a robot.
async fn request_token(
    node: &Node,
    name: &str,
    below: &str,
    body: &impl Serialize,
) -> anyhow::Result<IssuedRobotToken> {
    let response =
        node.open(Method::POST, &format!("/api/v1/robots/{name}{below}"), |request| request.json(body)).await?;
    let issued = api::accepted(response).await?.json().await.with_context(|| {
        format!(
            "the token is stored, but the response was lost: get another with `flotilla robot token {name} --revoke`"
        )
    })?;
    tell_if_unprotected(node);
    Ok(issued)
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
        let expiries = tokens.iter().rev().map(|token| expiry(token.expires.as_deref()));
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

/// Says when a new token expires. The JSON output has that already.
fn tell_expiry(query: &Query, expires: Option<&str>) {
    if !query.json {
        complain(format_args!("note: this token {}", expiry(expires)));
    }
}

fn expiry(expires: Option<&str>) -> String {
    let Some(end) = expires.and_then(|time| since_epoch(time).ok()) else { return "never expires".to_owned() };
    let verb = if end <= now() { "expired" } else { "expires" };
    format!("{verb} {}", time(&rfc3339(end.as_millis() as u64)))
}
