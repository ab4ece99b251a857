//! Adds the robots of a team, gives them new tokens, and deletes them.

use actix_web::ResponseError as _;
use actix_web::http::StatusCode;
use flotilla_raft::pull_counts::DAY_MS;
use flotilla_raft::{Actor, DocumentKind, DocumentName};
use maud::{Markup, html};

use super::dialogs::{ActionPlan, choice, choice_from, text_field};
use super::kinds::PageAction;
use super::members::{PERMISSIONS, RulesChange, patterns_field, rights_table, rules_of};
use super::mistakes::invalid_field;
use super::results::{ActionResult, NewToken};
use super::step::{ActionStep, invalid};
use super::team::{TeamDocuments, warnings_about};
use crate::access::robots::TokenLifetime;
use crate::api::documents::robots::{self, IssuedRobotToken, NewRobot, TokenRenewal, TokenRequest};
use crate::api::documents::{DocumentChanges, Terms};
use crate::documents::account::{Robot, check_name};
use crate::http::error::{Code, HttpError};
use crate::pages::ui;
use crate::values::duration::since_epoch;

/// For how many days a token can be valid, with the words.
const LIFETIMES: [(&str, &str); 4] =
    [("90", "In 90 days"), ("30", "In 30 days"), ("365", "In a year"), ("never", "Never")];

/// What can become of the earlier tokens of a robot that gets a new one.
const EARLIER_TOKENS: [(&str, &str); 2] =
    [("keep", "Keep the current token working"), ("end", "Revoke all of them at once")];

/// What a person does with a robot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RobotAction {
    Add,
    RenewToken,
    /// Revokes all tokens but the newest.
    RevokeToken,
    Delete,
}

/// A change of a robot, and of the rules that name it.
struct RobotChange {
    name: DocumentName,
    changes: DocumentChanges,
    /// Its new token. That of a plan is thrown away.
    token: Option<NewToken>,
    /// How many of its tokens work before.
    earlier_tokens: usize,
    /// How many of those still work afterwards.
    kept_tokens: usize,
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
        (step.with_mistake(text_field("Name", "name", name, &hint)))
        (choice(step, "The token expires", "days", &LIFETIMES))
        @if documents.check_changeable(&documents.access).is_ok() {
            (choice(step, "Permission", "may", &permissions))
            (patterns_field(step, &team.paths.patterns()))
        } @else {
            p { "The rules of this team come from Git or from another site, so give the robot its permissions there." }
        }
    })
}

/// The fields for a new token.
pub(super) async fn inputs_to_renew(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let (name, robot) = existing(step, &TeamDocuments::of(step).await?).await?;
    let days = match robots::current_lifetime(step.request, &robot).await? {
        Some(TokenLifetime::For(lifetime)) => {
            (lifetime.min(TokenLifetime::MAX).as_millis() as u64).div_ceil(DAY_MS).to_string()
        }
        Some(TokenLifetime::Forever) if !robot.tokens.is_empty() => "never".to_owned(),
        _ => String::new(),
    };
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

/// What the change of the robot would do.
pub(super) async fn plan(step: &ActionStep<'_>, action: RobotAction) -> Result<ActionPlan, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let change = RobotChange::make(step, action, &documents, true).await?;
    let changes = &change.changes;
    let (summary, undo) = match action {
        RobotAction::Add if change.has_other_rules => (
            "This creates a robot, and shows its token once.",
            "You can delete the robot later. That also takes it out of those rules, unless they come from Git or from another site.",
        ),
        RobotAction::Add if !adds_rule(step) => (
            "This creates a robot, and shows its token once. No rule is added, so it only gets what existing rules give it.",
            "You can undo this by deleting the robot.",
        ),
        RobotAction::Add => {
            ("This creates a robot, and shows its token once.", "You can undo this by deleting the robot.")
        }
        RobotAction::RenewToken => (
            "This creates a token, and shows it once.",
            "You can revoke the new token later. A token that has been revoked never works again.",
        ),
        RobotAction::RevokeToken => (
            "This revokes the older token of a robot. Programs that still use it can no longer log in. The newest token keeps working.",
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
        @if changes.changes.iter().any(|change| change.document.kind() == DocumentKind::Access) { (rights_table(changes)) }
    };
    let mut warnings = warnings_about(changes, "");
    let team = &documents.team.name;
    let has_prefix = change.name.name().strip_prefix(team.as_str()).is_some_and(|rest| rest.starts_with(['.', '-']));
    if action == RobotAction::Add && !has_prefix {
        warnings
            .push(format!("the name does not begin with “{team}.”, so the robot may be taken for one of another team"));
    }
    Ok(ActionPlan { warnings, ..ActionPlan::new(facts, undo) })
}

/// Changes the robot and its rules together.
pub(super) async fn run(step: &ActionStep<'_>, action: RobotAction) -> Result<ActionResult, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let change = RobotChange::make(step, action, &documents, false).await?;
    let changes = &change.changes;
    let team = documents.team.name.clone();
    let robot = change.name.name().to_owned();
    let (title, sentence) = match action {
        RobotAction::Add => ("Robot added", format!("You added the robot {robot} to the team {team}.")),
        RobotAction::RenewToken => ("Token created", format!("You created a new token for the robot {robot}.")),
        RobotAction::RevokeToken => ("Token revoked", format!("You revoked the older token of the robot {robot}.")),
        RobotAction::Delete => {
            ("Robot deleted", format!("You deleted the robot {robot}, and its tokens have been revoked."))
        }
    };
    let mut result = ActionResult::new(title, sentence, changes.revision(), step.origin());
    result.warnings = warnings_about(changes, "");
    // A deletion would also remove the rules that were there before.
    if action == RobotAction::Add && !change.has_other_rules {
        result.undo = Some(PageAction::DeleteRobot { team, robot }.form());
    }
    result.token = change.token;
    Ok(result)
}

impl RobotChange {
    async fn make(
        step: &ActionStep<'_>,
        action: RobotAction,
        documents: &TeamDocuments<'_>,
        is_dry_run: bool,
    ) -> Result<Self, HttpError> {
        if action == RobotAction::Add {
            return Self::add(step, documents, is_dry_run).await;
        }
        let (name, robot) = existing(step, documents).await?;
        if action == RobotAction::RevokeToken {
            return Self::without_older_token(step, documents, name, robot, is_dry_run).await;
        }
        let earlier_tokens = robots::working_tokens(step.node, step.request, robot).await?;
        if action == RobotAction::Delete {
            let changes = documents.apply(Vec::new(), vec![name.clone()], is_dry_run).await?;
            return Ok(Self { name, changes, token: None, earlier_tokens, kept_tokens: 0, has_other_rules: false });
        }
        let renewal = TokenRenewal { expires: Some(lifetime(step)?), revoke: step.field("earlier") == "end" };
        Ok(Self { earlier_tokens, ..Self::with_token(step, name, TokenRequest::Renewal(renewal), is_dry_run).await? })
    }

    async fn without_older_token(
        step: &ActionStep<'_>,
        documents: &TeamDocuments<'_>,
        name: DocumentName,
        mut robot: Robot,
        is_dry_run: bool,
    ) -> Result<Self, HttpError> {
        if robot.tokens.len() < 2 {
            return Err(HttpError::conflict(format!("the robot {} has no older token", name.name())));
        }
        robot.tokens = Vec::from_iter(robot.tokens.pop());
        let text = serde_saphyr::to_string(&robot).map_err(|_| HttpError::internal())?;
        if robots::working_tokens(step.node, step.request, robot).await? == 0 {
            return Err(HttpError::conflict(
                "the newest token no longer works: create a new one, and revoke the others with it",
            ));
        }
        let changes = documents.apply(vec![text], Vec::new(), is_dry_run).await?;
        Ok(Self { name, changes, token: None, earlier_tokens: 0, kept_tokens: 0, has_other_rules: false })
    }

    async fn add(step: &ActionStep<'_>, documents: &TeamDocuments<'_>, is_dry_run: bool) -> Result<Self, HttpError> {
        let name = robot_name(step.field("name"))?;
        if read(documents, &name).await?.is_some() {
            return Err(HttpError::conflict("name: there is already a robot with this name"));
        }
        let mut rules = Vec::new();
        if adds_rule(step) {
            rules.extend(RulesChange::adding(step, documents, Actor::Robot(name.name()).to_string()).await?.after);
        }
        let rules = documents.parse_changeable(rules).await?;
        let robot =
            NewRobot { team: Some(documents.team.name.clone()), groups: Vec::new(), expires: Some(lifetime(step)?) };
        let has_other_rules = is_member(documents, &name).await?;
        Ok(Self {
            has_other_rules,
            ..Self::with_token(step, name, TokenRequest::NewRobot(robot, rules), is_dry_run).await?
        })
    }

    async fn with_token(
        step: &ActionStep<'_>,
        name: DocumentName,
        wanted: TokenRequest,
        is_dry_run: bool,
    ) -> Result<Self, HttpError> {
        let terms = Terms::since(step.seen, is_dry_run);
        let IssuedRobotToken { token, expires, kept_tokens, result } =
            Box::pin(robots::issue_token(step.node, step.request, &name, wanted, Some(terms))).await?;
        let expires = expires.and_then(|time| since_epoch(&time).ok());
        let token = Some(NewToken { robot: name.name().to_owned(), token, expires });
        Ok(Self { name, changes: result, token, earlier_tokens: 0, kept_tokens, has_other_rules: false })
    }

    fn details(&self, team: &str) -> Markup {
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
            @if let Some(token) = &self.token {
                dt { "The token expires" }
                dd { @if let Some(end) = token.expires { (ui::moment(end)) } @else { "Never" } }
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
    let text = documents.read(&documents.access).await?.map(|(_, text)| text);
    Ok(!rules_of(text, &Actor::Robot(robot.name()).to_string()).await?.is_empty())
}

fn robot_name(text: &str) -> Result<DocumentName, HttpError> {
    check_name(text)
        .map_err(|reason| invalid_field("name", format!("this is not a valid name for a robot: {reason}")))?;
    Ok(DocumentName::new(DocumentKind::Robot, text)?)
}

fn adds_rule(step: &ActionStep<'_>) -> bool {
    !matches!(step.field("may"), "" | "none")
}

/// The field `days`, as the API takes it.
fn lifetime(step: &ActionStep<'_>) -> Result<String, HttpError> {
    let text =
        step.field("days").parse::<u64>().map_or_else(|_| step.field("days").to_owned(), |days| format!("{days}d"));
    TokenLifetime::parse(&text).map_err(|_| invalid("choose when the token expires"))?;
    Ok(text)
}
