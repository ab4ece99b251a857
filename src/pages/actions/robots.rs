//! Adds the robots of a team, gives them new tokens, and deletes them.

use std::time::Duration;

use actix_web::ResponseError as _;
use actix_web::http::StatusCode;
use flotilla_raft::pull_counts::DAY_MS;
use flotilla_raft::{Actor, DocumentKind, DocumentName};
use maud::{Markup, html};

use super::dialogs::{ActionPlan, choice, choice_from, text_field};
use super::kinds::PageAction;
use super::members::{PERMISSIONS, RulesChange, patterns_field, rights_table};
use super::results::{ActionResult, NewToken};
use super::step::{ActionStep, invalid};
use super::team::{TeamDocuments, warnings_about};
use crate::access::robots;
use crate::api::documents::DocumentChanges;
use crate::documents::account::{Robot, RobotToken, check_name};
use crate::documents::members;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::pages::{addresses, ui};
use crate::registry::view::View;

/// For how many days a token can be valid, with the words.
const LIFETIMES: [(&str, &str); 4] =
    [("90", "In 90 days"), ("30", "In 30 days"), ("365", "In a year"), ("never", "Never")];

/// The longest time for which a token can be valid, unless it never expires.
const DAYS_MAX: u64 = 3650;

/// What can become of the earlier tokens of a robot that gets a new one.
const EARLIER_TOKENS: [(&str, &str); 2] =
    [("keep", "Keep the current token working"), ("end", "Revoke all of them at once")];

/// What a person does with a robot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RobotAction {
    Add,
    RenewToken,
    Delete,
}

/// A change of a robot, and of the rules that name it.
struct RobotChange {
    name: DocumentName,
    /// The robot afterwards; `None` if it is deleted.
    robot: Option<Robot>,
    /// Its new token. That of a plan is thrown away.
    token: Option<String>,
    /// How many of its tokens work before.
    earlier_tokens: usize,
    /// How many of those still work afterwards.
    kept_tokens: usize,
    rules: Option<RulesChange>,
    /// For a new robot: whether the rules of the team name it already.
    has_other_rules: bool,
}

/// The fields for a new robot.
pub(super) async fn inputs_to_add(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let team = &documents.team;
    let prefix = format!("{}.", team.name);
    let name = if step.field("name").is_empty() { prefix.as_str() } else { step.field("name") };
    let hint = format!("Such as {prefix}ci. All teams share one set of names, so begin it with that of yours.");
    let permissions = Vec::from_iter(PERMISSIONS.into_iter().chain([("none", "None for now")]));
    Ok(html! {
        p { "A robot is an account for a program, such as a CI job. This one belongs to the team " strong { (team.name) } "." }
        (text_field("Name", "name", name, &hint))
        (choice(step, "The token expires", "days", &LIFETIMES))
        @if documents.check_changeable(&documents.access).is_ok() {
            (choice(step, "Permission", "may", &permissions))
            (patterns_field(step, team))
        } @else {
            p { "The rules of this team come from Git or from another site, so give the robot its permissions there." }
        }
    })
}

/// The fields for a new token.
pub(super) async fn inputs_to_renew(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let (name, robot) = existing(step, &TeamDocuments::of(step).await?).await?;
    let days = current_lifetime(step, &name, robot).await?;
    let words = format!("In {days} days");
    let mut lifetimes = LIFETIMES.to_vec();
    if !days.is_empty() && lifetimes.iter().all(|(known, _)| *known != days) {
        lifetimes.insert(0, (&days, if days == "1" { "In a day" } else { &words }));
    }
    let chosen = if step.field("days").is_empty() { &days } else { step.field("days") };
    Ok(html! {
        p { "The robot " strong { (name.name()) } " gets a new token. If an earlier one has leaked, revoke all of them." }
        input type="hidden" name="robot" value=(name.name());
        (choice_from(chosen, "The new token expires", "days", &lifetimes))
        (choice(step, "Earlier tokens", "earlier", &EARLIER_TOKENS))
    })
}

/// The value of the field `days` that gives a new token the lifetime of the newest one; empty if that is not known.
async fn current_lifetime(step: &ActionStep<'_>, name: &DocumentName, mut robot: Robot) -> Result<String, HttpError> {
    let Some(token) = robot.tokens.pop() else { return Ok(String::new()) };
    if token.expires.is_none() {
        return Ok("never".to_owned());
    }
    let view = View::of(step.request)?;
    let name = name.clone();
    let lifetime = blocking_http(move || view.token_lifetime(&name, &token)).await?;
    Ok(lifetime
        .map(|lifetime| (lifetime.as_millis() as u64).div_ceil(DAY_MS).min(DAYS_MAX).to_string())
        .unwrap_or_default())
}

/// What the change of the robot would do.
pub(super) async fn plan(step: &ActionStep<'_>, action: RobotAction) -> Result<ActionPlan, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let change = RobotChange::of(step, action, &documents).await?;
    let changes = change.apply(&documents, true).await?;
    let (summary, undo) = match action {
        RobotAction::Add if change.has_other_rules => (
            "This creates a robot, and shows its token once.",
            "You can delete the robot later. That also takes it out of those rules, unless they come from Git or from another site.",
        ),
        RobotAction::Add if change.rules.is_none() => (
            "This creates a robot, and shows its token once. No rule is added, so it only gets what existing rules give it.",
            "You can undo this by deleting the robot.",
        ),
        RobotAction::Add => {
            ("This creates a robot, and shows its token once.", "You can undo this by deleting the robot.")
        }
        RobotAction::RenewToken => (
            "This creates a token, and shows it once.",
            "This cannot be undone: a token that has been revoked never works again.",
        ),
        RobotAction::Delete => (
            "This deletes a robot. Programs that use its tokens can no longer log in.",
            "This cannot be undone: a token that has been revoked never works again.",
        ),
    };
    let facts = html! {
        p { (summary) }
        (change.details(&documents.team.name))
        @if changes.changes.iter().any(|change| change.document.kind() == DocumentKind::Access) { (rights_table(&changes)) }
    };
    Ok(ActionPlan { warnings: warnings_about(&changes, ""), ..ActionPlan::new(facts, undo) })
}

/// Changes the robot and its rules together.
pub(super) async fn run(step: &ActionStep<'_>, action: RobotAction) -> Result<ActionResult, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let change = RobotChange::of(step, action, &documents).await?;
    let changes = change.apply(&documents, false).await?;
    let team = documents.team.name.clone();
    let robot = change.name.name().to_owned();
    let (title, sentence) = match action {
        RobotAction::Add => ("Robot added", format!("You added the robot {robot} to the team {team}.")),
        RobotAction::RenewToken => ("Token created", format!("You created a new token for the robot {robot}.")),
        RobotAction::Delete => {
            ("Robot deleted", format!("You deleted the robot {robot}, and its tokens have been revoked."))
        }
    };
    let mut result = ActionResult::new(title, sentence, changes.revision(), addresses::of_team(&team));
    result.warnings = warnings_about(&changes, "");
    // A deletion would also remove the rules that were there before.
    if action == RobotAction::Add && !change.has_other_rules {
        result.undo = Some(PageAction::DeleteRobot { team, robot: robot.clone() }.form());
    }
    let expires = change.robot.and_then(|robot| robot.tokens.last()?.expires_at());
    result.token = change.token.map(|token| NewToken { robot, token, expires });
    Ok(result)
}

impl RobotChange {
    async fn of(step: &ActionStep<'_>, action: RobotAction, documents: &TeamDocuments<'_>) -> Result<Self, HttpError> {
        match action {
            RobotAction::Add => Self::addition(step, documents).await,
            RobotAction::RenewToken => Self::renewal(step, documents).await,
            RobotAction::Delete => Self::deletion(step, documents).await,
        }
    }

    async fn addition(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<Self, HttpError> {
        let name = robot_name(step.field("name"))?;
        if read(documents, &name).await?.is_some() {
            return Err(HttpError::conflict(format!(
                "there is a robot named {} already: choose another name",
                name.name()
            )));
        }
        let rules = match step.field("may") {
            "" | "none" => None,
            _ => Some(RulesChange::adding(step, documents, Actor::Robot(name.name()).to_string()).await?),
        };
        let (token, stored) = new_token(step)?;
        let robot = Robot::of_team(name.name().to_owned(), documents.team.name.clone(), vec![stored]);
        let has_other_rules = is_member(documents, &name).await?;
        Ok(Self {
            name,
            robot: Some(robot),
            token: Some(token),
            earlier_tokens: 0,
            kept_tokens: 0,
            rules,
            has_other_rules,
        })
    }

    async fn renewal(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<Self, HttpError> {
        let (name, mut robot) = existing(step, documents).await?;
        let earlier_tokens = working_tokens(step, &robot).await?;
        let (token, stored) = new_token(step)?;
        robot.add_token(stored, step.field("earlier") == "end");
        let kept_tokens = working_tokens(step, &robot).await?.saturating_sub(1);
        Ok(Self {
            name,
            robot: Some(robot),
            token: Some(token),
            earlier_tokens,
            kept_tokens,
            rules: None,
            has_other_rules: false,
        })
    }

    async fn deletion(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<Self, HttpError> {
        let (name, robot) = existing(step, documents).await?;
        let earlier_tokens = working_tokens(step, &robot).await?;
        Ok(Self { name, robot: None, token: None, earlier_tokens, kept_tokens: 0, rules: None, has_other_rules: false })
    }

    async fn apply(&self, documents: &TeamDocuments<'_>, is_dry_run: bool) -> Result<DocumentChanges, HttpError> {
        let mut texts = Vec::new();
        let mut deleted = Vec::new();
        match &self.robot {
            Some(robot) => texts.push(serde_saphyr::to_string(robot).map_err(|_| HttpError::internal())?),
            None => deleted.push(self.name.clone()),
        }
        texts.extend(self.rules.as_ref().and_then(|rules| rules.after.clone()));
        documents.apply(texts, deleted, is_dry_run).await
    }

    fn details(&self, team: &str) -> Markup {
        let tokens = self.robot.as_ref().map(|robot| robot.tokens.as_slice()).unwrap_or_default();
        let earlier = match self.kept_tokens {
            0 => "All of them are revoked at once",
            kept if kept < self.earlier_tokens => "The current one keeps working, and the one before it is revoked",
            _ => "The current one keeps working",
        };
        html! { dl {
            dt { "Robot" }
            dd { code { (self.name.name()) } }
            dt { "Team" }
            dd { (team) }
            @if let Some(newest) = tokens.last() {
                dt { "The token expires" }
                dd { @if let Some(end) = newest.expires_at() { (ui::moment(end)) } @else { "Never" } }
            }
            @if self.earlier_tokens > 0 {
                dt { "Earlier tokens" }
                dd { (earlier) }
            }
        } }
    }
}

/// The robot in the field `robot`, if it belongs to the team and can be changed here.
async fn existing(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<(DocumentName, Robot), HttpError> {
    let name = robot_name(step.field("robot"))?;
    let text = read(documents, &name).await?;
    let robot = text.as_deref().map(Robot::parse).transpose().map_err(|error| {
        HttpError::conflict(format!("this release cannot read {name} ({error}): change it with the CLI"))
    })?;
    let Some(robot) = robot.filter(|robot| robot.team.as_ref() == Some(&documents.team.name)) else {
        return Err(HttpError::not_found(Code::Unsupported, format!("the team has no robot named {}", name.name())));
    };
    documents.check_changeable(&name)?;
    Ok((name, robot))
}

/// The text of a robot; `None` if it does not exist, or if the client may not know whether it does.
async fn read(documents: &TeamDocuments<'_>, name: &DocumentName) -> Result<Option<String>, HttpError> {
    match documents.read(name).await {
        Ok(found) => Ok(found.map(|(_, text)| text)),
        Err(error) if error.status_code() == StatusCode::NOT_FOUND => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the team's rules name a robot, which need not exist.
async fn is_member(documents: &TeamDocuments<'_>, robot: &DocumentName) -> Result<bool, HttpError> {
    let Some((_, text)) = documents.read(&documents.access).await? else { return Ok(false) };
    let who = Actor::Robot(robot.name()).to_string();
    blocking_http(move || {
        let all = members::of(&text).map_err(invalid)?;
        Ok::<_, HttpError>(all.iter().any(|member| member.who == who))
    })
    .await
}

async fn working_tokens(step: &ActionStep<'_>, robot: &Robot) -> Result<usize, HttpError> {
    let view = View::of(step.request)?;
    let robot = robot.clone();
    let now_ms = step.node.consensus.now_ms();
    blocking_http(move || view.working_tokens(&robot, now_ms)).await
}

fn robot_name(text: &str) -> Result<DocumentName, HttpError> {
    check_name(text).map_err(|reason| invalid(format!("the name of a robot is not valid: {reason}")))?;
    Ok(DocumentName::new(DocumentKind::Robot, text)?)
}

/// A token that expires as the field `days` says, and what is stored of it.
fn new_token(step: &ActionStep<'_>) -> Result<(String, RobotToken), HttpError> {
    let lifetime = match step.field("days").parse::<u64>() {
        Ok(days @ 1..=DAYS_MAX) => Some(Duration::from_millis(days * DAY_MS)),
        _ if step.field("days") == "never" => None,
        _ => return Err(invalid("choose when the token expires")),
    };
    Ok(robots::new_token(lifetime, Duration::from_millis(step.node.consensus.now_ms())))
}
