//! Changes the members of a team, which are the rules of its access document. The groups of accounts never change here.

use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::{Actor, DocumentKind};
use maud::{Markup, html};

use super::dialogs::{ActionPlan, choice, choice_from, text_field};
use super::kinds::ActionKind;
use super::member_names;
use super::member_names::NewMember;
use super::mistakes::invalid_field;
use super::results::ActionResult;
use super::step::{ActionStep, invalid};
use super::team::{TeamDocuments, warnings_about};
use crate::api::documents::{DocumentChanges, Terms, editing};
use crate::documents::access::Permission;
use crate::documents::members::{self, TeamMember};
use crate::documents::rights::RightChange;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::pages::ui::{self, Tone};

/// The permissions that a team can give, with their words.
pub(super) const PERMISSIONS: [(&str, &str); 3] =
    [("pull", "Pull"), ("push", "Pull and push"), ("manage", "Pull, push, delete and roll back")];

/// The kinds of members, as access rules begin their names.
const KINDS: [(&str, &str); 5] = [
    ("user", "User"),
    ("group", "Group"),
    ("robot", "Robot"),
    ("serviceaccount", "ServiceAccount in Kubernetes"),
    (ANONYMOUS, "Everyone, without a login"),
];

/// A change of a team's access document. A text is `None` while there is no document.
pub(super) struct RulesChange {
    pub(super) before: Option<String>,
    pub(super) after: Option<String>,
}

/// The fields for a new member.
pub(super) async fn inputs(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    documents.check_changeable(&documents.access)?;
    let team = &documents.team;
    let kinds = Vec::from_iter(KINDS.into_iter().filter(|(kind, _)| *kind != ANONYMOUS || team.may_publish));
    let hint = &member_names::hint(step)?;
    Ok(html! {
        p { "Give somebody access to repositories of the team " strong { (team.name) } "." }
        (choice(step, "Kind", "kind", &kinds))
        (step.with_mistake(text_field("Name", "name", step.field("name"), hint)))
        (choice(step, "Permission", "may", &PERMISSIONS))
        (patterns_field(step, &team.paths.patterns()))
    })
}

/// The fields for one of the rules of a member.
pub(super) async fn inputs_to_change(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    documents.check_changeable(&documents.access)?;
    let text = documents.read(&documents.access).await?.map(|(_, text)| text);
    let rules = rules_of(text, step.field("who")).await?;
    let rule = rules.iter().find(|rule| rule.permission() == step.field("rule")).ok_or_else(no_such_rule)?;
    let may = if step.field("may").is_empty() { rule.may.to_string() } else { step.field("may").to_owned() };
    Ok(html! {
        p { "Change what " (spoken(&rule.who)) " may do in the team " strong { (documents.team.name) } "." }
        input type="hidden" name="who" value=(rule.who);
        input type="hidden" name="rule" value=(rule.permission());
        (choice_from(&may, "Permission", "may", &PERMISSIONS))
        (patterns_field(step, &rule.repositories))
    })
}

/// The field for the repositories of a permission, which begins with `initial`.
pub(super) fn patterns_field(step: &ActionStep<'_>, initial: &[String]) -> Markup {
    let initial = initial.join(" ");
    let value = if step.field("review").is_empty() && step.field("patterns").is_empty() {
        &initial
    } else {
        step.field("patterns")
    };
    let hint = "Names or patterns, separated by spaces or commas. ** stands for everything below a path.";
    html! { (step.with_mistake(text_field("Repositories", "patterns", value, hint))) }
}

/// What the change of members would do.
pub(super) async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let (change, changes) = carry_out(step, &documents, true).await?;
    let facts = html! {
        p {
            "This changes the access rules of the team " strong { (documents.team.name) } ", from the next request on."
            @if matches!(step.kind, ActionKind::ChangeMember | ActionKind::RemoveMember) { " Rights that come from other rules, or from owning a team, stay." }
        }
        (rights_table(&changes))
    };
    Ok(ActionPlan {
        warnings: warnings(step, &change, &changes).await?,
        ..ActionPlan::new(facts, "You can undo this.")
    })
}

/// Changes the members.
pub(super) async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let (change, changes) = carry_out(step, &documents, false).await?;
    let team = &documents.team.name;
    let (title, sentence) = match step.kind {
        ActionKind::AddMember => {
            ("Member added", format!("You added {} to the team {team}.", spoken(&NewMember::of(step)?.who)))
        }
        ActionKind::ChangeMember => {
            ("Access changed", format!("You changed what {} may do in the team {team}.", spoken(step.field("who"))))
        }
        ActionKind::RemoveMember => {
            ("Member removed", format!("You removed {} from the team {team}.", spoken(step.field("who"))))
        }
        _ => ("Change undone", format!("The members of the team {team} are as they were before the last change.")),
    };
    let mut result = ActionResult::new(title, sentence, changes.revision(), step.origin());
    result.warnings = warnings(step, &change, &changes).await?;
    if change.after.is_some() {
        result.undo = Some(ActionKind::RevertMembers.of(team));
    }
    Ok(result)
}

async fn warnings(
    step: &ActionStep<'_>,
    change: &RulesChange,
    changes: &DocumentChanges,
) -> Result<Vec<String>, HttpError> {
    let NewMember { who, doubt } = match step.kind {
        ActionKind::AddMember => NewMember::of(step)?,
        ActionKind::ChangeMember => NewMember { who: step.field("who").to_owned(), doubt: None },
        _ => return Ok(warnings_about(changes, "")),
    };
    let mut warnings = Vec::from_iter(doubt);
    let entered = entered(step, who.clone())?;
    for kept in rules_of(change.after.clone(), &who).await?.iter().filter(|rule| !entered.may.includes(rule.may)) {
        warnings.push(format!(
            "{} keeps the permission {} for {}: to lower it, click Edit in the list of members",
            spoken(&who),
            kept.may,
            kept.repositories.join(", ")
        ));
    }
    warnings.extend(warnings_about(changes, &who));
    Ok(warnings)
}

/// The permission in the fields `may` and `patterns`.
fn entered(step: &ActionStep<'_>, who: String) -> Result<TeamMember, HttpError> {
    let may = match step.field("may") {
        "pull" => Permission::Pull,
        "push" => Permission::Push,
        "manage" => Permission::Manage,
        _ => return Err(invalid("choose a permission")),
    };
    let repositories = step.words("patterns");
    if repositories.is_empty() {
        return Err(invalid_field("patterns", "enter at least one repository or pattern"));
    }
    Ok(TeamMember { who, may, repositories })
}

/// The rules that name a client in the text of an access document, if there is one.
pub(super) async fn rules_of(text: Option<String>, who: &str) -> Result<Vec<TeamMember>, HttpError> {
    let Some(text) = text else { return Ok(Vec::new()) };
    let mut rules = blocking_http(move || members::of(&text).map_err(invalid)).await?;
    rules.retain(|rule| rule.who == who);
    Ok(rules)
}

fn no_such_rule() -> HttpError {
    HttpError::not_found(Code::Unsupported, "this permission has been changed or removed in the meantime")
}

async fn carry_out(
    step: &ActionStep<'_>,
    documents: &TeamDocuments<'_>,
    is_dry_run: bool,
) -> Result<(RulesChange, DocumentChanges), HttpError> {
    documents.check_changeable(&documents.access)?;
    if step.kind == ActionKind::RevertMembers {
        return revert(step, documents, is_dry_run).await;
    }
    let change = match step.kind {
        ActionKind::AddMember => RulesChange::adding(step, documents, NewMember::of(step)?.who).await?,
        ActionKind::ChangeMember => RulesChange::replacing(step, documents).await?,
        _ => RulesChange::removing(documents, step.field("who").to_owned()).await?,
    };
    if change.before == change.after {
        return Err(match step.kind {
            ActionKind::AddMember | ActionKind::ChangeMember => {
                HttpError::conflict("the team already has this member, with this permission")
            }
            _ => HttpError::not_found(Code::Unsupported, "the team has no such member"),
        });
    }
    let changes = documents.apply(Vec::from_iter(change.after.clone()), Vec::new(), is_dry_run).await?;
    Ok((change, changes))
}

/// Rolls the access document back to its previous version, or deletes it if it has none.
async fn revert(
    step: &ActionStep<'_>,
    documents: &TeamDocuments<'_>,
    is_dry_run: bool,
) -> Result<(RulesChange, DocumentChanges), HttpError> {
    let name = &documents.access;
    let Some((revision, text)) = documents.read(name).await? else {
        return Err(HttpError::not_found(Code::Unsupported, "the team has no members"));
    };
    let earlier = revision.saturating_sub(1);
    let previous = editing::read(step.node, step.request, name, earlier).await?;
    if previous.is_none() && editing::existed(step.node, name, earlier).await? {
        return Err(HttpError::conflict(
            "the earlier rules name repositories outside the team's paths: ask an administrator to bring them back",
        ));
    }
    if previous.is_none() && earlier < step.node.oci.oldest_revision()? {
        return Err(HttpError::conflict("the last change is too old to be undone: add or remove members instead"));
    }
    let changes = match &previous {
        Some((began, _)) => {
            editing::roll_back(step.node, step.request, name, *began, Terms::since(step.seen, is_dry_run)).await?
        }
        None => documents.apply(Vec::new(), vec![name.clone()], is_dry_run).await?,
    };
    Ok((RulesChange { before: Some(text), after: previous.map(|(_, text)| text) }, changes))
}

impl RulesChange {
    /// Gives a client the permission in the fields `may` and `patterns`.
    pub(super) async fn adding(
        step: &ActionStep<'_>,
        documents: &TeamDocuments<'_>,
        who: String,
    ) -> Result<Self, HttpError> {
        let member = entered(step, who)?;
        let team = documents.team.name.clone();
        let before = documents.read(&documents.access).await?.map(|(_, text)| text);
        blocking_http(move || {
            let after = members::with(&team, before.as_deref(), &member).map_err(invalid)?;
            Ok::<_, HttpError>(Self { before, after: Some(after) })
        })
        .await
    }

    /// Gives the client in the field `who` the permission in the fields, instead of the one in the field `rule`.
    async fn replacing(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<Self, HttpError> {
        let who = step.field("who").to_owned();
        let before = documents.read(&documents.access).await?.map(|(_, text)| text);
        let mut rules = rules_of(before.clone(), &who).await?;
        let rule = rules.iter_mut().find(|rule| rule.permission() == step.field("rule")).ok_or_else(no_such_rule)?;
        let wanted = entered(step, who.clone())?;
        if *rule == wanted {
            return Ok(Self { after: before.clone(), before });
        }
        *rule = wanted;
        let team = documents.team.name.clone();
        blocking_http(move || {
            let mut after = members::without(before.as_deref().unwrap_or_default(), &who).map_err(invalid)?;
            for rule in &rules {
                after = members::with(&team, Some(&after), rule).map_err(invalid)?;
            }
            Ok::<_, HttpError>(Self { before, after: Some(after) })
        })
        .await
    }

    /// Takes a client out of all rules.
    pub(super) async fn removing(documents: &TeamDocuments<'_>, who: String) -> Result<Self, HttpError> {
        let before = documents.read(&documents.access).await?.map(|(_, text)| text);
        blocking_http(move || {
            let after = before.as_deref().map(|text| members::without(text, &who)).transpose().map_err(invalid)?;
            Ok::<_, HttpError>(Self { before, after })
        })
        .await
    }
}

/// Every permission that some changes give or take.
pub(super) fn rights_table(changes: &DocumentChanges) -> Markup {
    let of_rules = changes.changes.iter().filter(|change| change.document.kind() == DocumentKind::Access);
    let rights = Vec::from_iter(of_rules.flat_map(|change| &change.rights));
    if rights.is_empty() {
        return html! { p { "Nobody gets or loses a permission." } };
    }
    let head = html! { th { "Member" } th { "Change" } th { "Repositories" } };
    let rows = html! { @for right in rights {
        @if right.gained { (row(right, Tone::Good, "Gets")) } @else { (row(right, Tone::Bad, "Loses")) }
    } };
    ui::flowing_table("Permissions that change", &head, &rows)
}

fn row(right: &RightChange, tone: Tone, change: &str) -> Markup {
    html! { tr {
        td.wrap { @if right.who == ANONYMOUS { strong { "Everyone, without a login" } } @else { (ui::account(&right.who)) } }
        td { (ui::badge(tone, None, format!("{change} {}", right.right))) }
        td.wrap { code { (right.target) } }
    } }
}

/// A client in a sentence, as in `the group support`.
fn spoken(subject: &str) -> String {
    match Actor::parse(subject) {
        Actor::Anonymous => "anonymous clients".to_owned(),
        Actor::User(name) => format!("the user {name}"),
        Actor::Robot(name) => format!("the robot {name}"),
        Actor::Group(name) => format!("the group {name}"),
        Actor::ServiceAccount(name) => format!("the ServiceAccount {name}"),
        other => other.to_string(),
    }
}
