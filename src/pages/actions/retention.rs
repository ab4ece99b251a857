//! Adds, changes and removes the retention rules of a team.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::rules::{GlobMatcher, glob};
use flotilla_raft::{DocumentKind, DocumentName, RepositoryName};
use maud::{Markup, html};

use super::condemned;
use super::dialogs::{ActionPlan, choice_from, text_field};
use super::kinds::ActionKind;
use super::mistakes::invalid_field;
use super::results::ActionResult;
use super::step::{ActionStep, invalid};
use super::team::{TeamDocuments, warnings_about};
use crate::api::retention::expired_after;
use crate::documents::retention::form::{self, FormRule, RuleFields};
use crate::documents::retention::{LIST_MAX, RetentionRules};
use crate::documents::teams::Paths;
use crate::documents::{parse_stored, retention_copy};
use crate::http::error::{HttpError, blocking_http};
use crate::pages::ui::{self, Tone};
use crate::registry::view::View;
use crate::values::duration;

/// The most tags, and the most images without one, on all pages of a plan.
const LISTED_MAX: usize = 100_000;

/// For how many repositories a plan says what several rules keep together.
const SHARED_MAX: usize = 3;

/// The shortest time for which the form keeps tags.
const TIME_MIN: Duration = Duration::from_secs(60 * 60);

/// The fields of a rule.
pub(super) async fn inputs(step: &ActionStep<'_>) -> Result<Markup, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let (_, FormRule { mut patterns, fields, .. }) = current(step, &documents).await?;
    if patterns.is_empty() {
        patterns = documents.team.paths.patterns();
    }
    // The choice has a value whenever the form has been filled in.
    let value =
        |name: &str, stored: &str| if step.field("count").is_empty() { stored } else { step.field(name) }.to_owned();
    let field = |label: &str, name: &str, stored: &str, hint: &str| {
        let value = value(name, stored);
        html! { (step.with_mistake(text_field(label, name, &value, hint))) }
    };
    let newest = if fields.keep_newest == 0 { String::new() } else { fields.keep_newest.to_string() };
    let tags = fields.tags.unwrap_or_default().join(" ");
    let units = [("tags", "Tags"), ("images", "Images, each with all its tags")];
    Ok(html! {
        p {
            "A rule deletes the tags that it selects, unless it or another rule keeps them. "
            strong { "It also deletes images without a tag," } " which may still be pulled by digest. You will see the result first."
        }
        input type="hidden" name="rule" value=(step.field("rule"));
        (field("Repositories", "patterns", &patterns.join(" "), "Names or patterns, separated by spaces or commas."))
        (field("Only these tags", "tags", &tags, "Patterns such as pr-*, separated by spaces. Leave this empty for all tags."))
        (field("Keep the newest", "keep_newest", &newest, "How many in each repository, such as 10."))
        (choice_from(&value("count", &fields.count), "This number counts", "count", &units))
        (field("Keep what was pushed in the last", "keep_for", &fields.keep_for, "Such as 30d."))
        (field("Keep what was pulled in the last", "keep_pulled", &fields.keep_pulled, "Such as 90d."))
        (field("Always keep these tags", "keep_tags", &fields.keep_tags.join(" "), "Such as latest v*, separated by spaces."))
    })
}

/// What the rules would delete after the change.
pub(super) async fn plan(step: &ActionStep<'_>) -> Result<ActionPlan, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let (text, old) = changed(step, &documents).await?;
    let changes = documents.apply(vec![text.clone()], Vec::new(), true).await?;
    let read =
        move || Ok::<_, HttpError>((parse_stored(&text).map_err(invalid)?, FormRule::all_in(&text).map_err(invalid)?));
    let (put, rules) = blocking_http(read).await?;
    let paths = &documents.team.paths;
    let listed = step.field("listed").parse::<RepositoryName>().ok().filter(|name| paths.contains(name));
    let within = listed.as_ref().map_or_else(|| paths.clone(), |name| Paths::from_iter([name.as_str()]));
    let (in_force, expired) = expired_after(step.node, put, &within, LISTED_MAX).await?;
    let patterns = step.words("patterns").into_iter().chain(old.patterns.clone());
    let patterns = Vec::from_iter(patterns.filter_map(|pattern| glob(&pattern).ok()));
    let shared = match step.kind {
        ActionKind::SetRetention => shared_repositories(step, in_force, within, patterns.clone()).await?,
        _ => Vec::new(),
    };

    let line = |rule: &FormRule| html! { p { code { bdi { (rule.patterns.join(" ")) } } br; bdi { (rule.words) } } };
    let facts = html! {
        dl {
            @if !old.patterns.is_empty() { dt { "Rule that ends" } dd { (line(&old)) } }
            dt { "Rules afterwards" }
            dd { @for rule in &rules { (line(rule)) } @if rules.is_empty() { "None of the team's own" } }
        }
        @if !shared.is_empty() { (ui::notice(Tone::Info, &html! {
            p { "Other rules apply as well, of the team or of an administrator. A tag stays if any of them keeps it. Together:" }
            @for (repository, words) in &shared { p { code { (repository.as_str()) } " " bdi { (words) } } }
        })) }
        (condemned::list(step, &expired, &patterns, listed.as_ref()))
    };
    let undo = "Deletion begins an hour after this change, so you can still correct it. Deleted tags can be restored for a while.";
    Ok(ActionPlan { warnings: warnings_about(&changes, ""), ..ActionPlan::new(facts, undo) })
}

/// Changes the rule.
pub(super) async fn run(step: &ActionStep<'_>) -> Result<ActionResult, HttpError> {
    let documents = TeamDocuments::of(step).await?;
    let (text, _) = changed(step, &documents).await?;
    let changes = documents.apply(vec![text], Vec::new(), false).await?;
    let team = &documents.team.name;
    let title = if step.kind == ActionKind::SetRetention { "Rule saved" } else { "Rule removed" };
    let sentence = format!("You changed the retention rules of the team {team}. They delete nothing for an hour.");
    Ok(ActionResult::new(title, sentence, changes.revision(), step.origin()))
}

/// Some of the matching repositories that several rules cover, each with another outcome in words.
async fn shared_repositories(
    step: &ActionStep<'_>,
    rules: Arc<RetentionRules>,
    paths: Paths,
    patterns: Vec<GlobMatcher>,
) -> Result<Vec<(RepositoryName, String)>, HttpError> {
    let view = View::of(step.request)?;
    blocking_http(move || {
        let mut shared = Vec::<(RepositoryName, String)>::new();
        for repository in view.repositories_in("")? {
            let name = repository.name();
            if shared.len() < SHARED_MAX
                && paths.contains(name)
                && patterns.iter().any(|pattern| pattern.is_match(name.as_str()))
                && let Some(policy) = rules.kept(name).filter(|policy| policy.rules.len() > 1)
                && let words = policy.in_words()
                && shared.iter().all(|(_, known)| *known != words)
            {
                shared.push((name.clone(), words));
            }
        }
        Ok::<_, HttpError>(shared)
    })
    .await
}

/// The text of the team's document, and the rule in the field `rule`. That is empty if a new one is added.
async fn current(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<(String, FormRule), HttpError> {
    let name = DocumentName::new(DocumentKind::Retention, &documents.team.name)?;
    documents.check_changeable(&name)?;
    let text = match documents.read(&name).await? {
        Some((_, text)) => retention_copy::bare(&text),
        None => form::empty_document(name.name()),
    };
    let id = step.field("rule").to_owned();
    if id.is_empty() && step.kind == ActionKind::SetRetention {
        return Ok((text, FormRule::default()));
    }
    blocking_http(move || match FormRule::all_in(&text).map_err(invalid)?.into_iter().find(|rule| rule.id() == id) {
        Some(rule) => Ok((text, rule)),
        None => Err(HttpError::conflict("this rule has been changed or removed in the meantime")),
    })
    .await
}

/// The text of the document after the change, and the rule that it no longer has.
async fn changed(step: &ActionStep<'_>, documents: &TeamDocuments<'_>) -> Result<(String, FormRule), HttpError> {
    let (text, old) = current(step, documents).await?;
    let mut new = if step.kind == ActionKind::SetRetention { entered(step)? } else { FormRule::default() };
    new.fields.history.clone_from(&old.fields.history);
    blocking_http(move || Ok::<_, HttpError>((form::replaced(&text, &old, &new).map_err(invalid)?, old))).await
}

/// The rule in the fields of the form.
fn entered(step: &ActionStep<'_>) -> Result<FormRule, HttpError> {
    let time = |name: &str| {
        let text = step.field(name);
        // Whoever writes 6m here probably means months, and would get minutes.
        let parsed = duration::check(text).and_then(|()| duration::parse(text));
        if text.is_empty() || parsed.is_ok_and(|time| time >= TIME_MIN) {
            return Ok(text.to_owned());
        }
        Err(invalid_field(name, format!("instead of {text}, enter a time of at least an hour, such as 12h or 30d")))
    };
    let keep_newest = match step.field("keep_newest") {
        "" => 0,
        text => {
            text.parse().map_err(|_| invalid_field("keep_newest", "enter how many to keep as a number, such as 10"))?
        }
    };
    let mut fields = RuleFields {
        keep_newest,
        keep_for: time("keep_for")?,
        keep_pulled: time("keep_pulled")?,
        keep_tags: step.words("keep_tags"),
        ..RuleFields::default()
    };
    if fields == RuleFields::default() {
        return Err(invalid("this rule would keep nothing: fill in at least one of the fields about what to keep"));
    }
    if keep_newest > 0 && step.field("count") == "images" {
        "images".clone_into(&mut fields.count);
    }
    if !step.field("tags").is_empty() {
        fields.tags = Some(step.words("tags"));
    }
    let patterns = step.words("patterns");
    if !(1..=LIST_MAX).contains(&patterns.len()) {
        return Err(invalid_field("patterns", format!("enter 1 to {LIST_MAX} repositories or patterns")));
    }
    Ok(FormRule { patterns, fields, words: String::new() })
}
