//! Adds, changes and removes the retention rules of a team.

use std::time::Duration;

use bytesize::ByteSize;
use flotilla_raft::{DocumentKind, DocumentName};
use maud::{Markup, html};

use super::dialogs::{ActionPlan, choice_from, text_field};
use super::kinds::ActionKind;
use super::results::ActionResult;
use super::step::{ActionStep, invalid};
use super::team::{TeamDocuments, warnings_about};
use crate::api::retention::{RetentionPlan, plan_after};
use crate::documents::retention::LIST_MAX;
use crate::documents::retention::form::{self, FormRule, RuleFields};
use crate::documents::{parse_stored, retention_copy};
use crate::http::error::{HttpError, blocking_http};
use crate::pages::{addresses, ui};
use crate::values::duration;

/// The most tags, and the most images without one, that a plan lists.
const LISTED_MAX: usize = 200;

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
    let field = |label: &str, name: &str, stored: &str, hint: &str| text_field(label, name, &value(name, stored), hint);
    let newest = if fields.keep_newest == 0 { String::new() } else { fields.keep_newest.to_string() };
    let tags = fields.tags.unwrap_or_default().join(" ");
    let units = [("tags", "Tags"), ("images", "Images, each with all its tags")];
    Ok(html! {
        p { "A rule deletes the tags that it selects, unless it or another rule keeps them. You will see the result first." }
        input type="hidden" name="rule" value=(step.field("rule"));
        (field("Repositories", "patterns", &patterns.join(" "), "Names or patterns, separated by spaces."))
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
    let found = plan_after(step.node, put, Vec::new(), Some(&documents.team.paths)).await?;

    let line = |rule: &FormRule| html! { p { code { bdi { (rule.patterns.join(" ")) } } br; bdi { (rule.words) } } };
    let facts = html! {
        dl {
            @if !old.patterns.is_empty() { dt { "Rule that ends" } dd { (line(&old)) } }
            dt { "Rules afterwards" }
            dd { @for rule in &rules { (line(rule)) } @if rules.is_empty() { "None of the team's own" } }
        }
        (deletions(&found))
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
    Ok(ActionResult::new(title, sentence, changes.revision(), format!("{}?tab=retention", addresses::of_team(team))))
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
    let words = |name: &str| {
        Vec::from_iter(step.field(name).split_whitespace().map(|word| word.trim_end_matches(',').to_owned()))
    };
    let time = |name: &str| {
        let text = step.field(name);
        // Whoever writes 6m here probably means months, and would get minutes.
        let parsed = duration::check(text).and_then(|()| duration::parse(text));
        if text.is_empty() || parsed.is_ok_and(|time| time >= TIME_MIN) {
            return Ok(text.to_owned());
        }
        Err(invalid(format!("instead of {text}, enter a time of at least an hour, such as 12h or 30d")))
    };
    let keep_newest = match step.field("keep_newest") {
        "" => 0,
        text => text.parse().map_err(|_| invalid("enter how many to keep as a number, such as 10"))?,
    };
    let mut fields = RuleFields {
        keep_newest,
        keep_for: time("keep_for")?,
        keep_pulled: time("keep_pulled")?,
        keep_tags: words("keep_tags"),
        ..RuleFields::default()
    };
    if fields == RuleFields::default() {
        return Err(invalid("this rule would keep nothing: fill in at least one of the fields about what to keep"));
    }
    if keep_newest > 0 && step.field("count") == "images" {
        "images".clone_into(&mut fields.count);
    }
    if !step.field("tags").is_empty() {
        fields.tags = Some(words("tags"));
    }
    let patterns = words("patterns");
    if !(1..=LIST_MAX).contains(&patterns.len()) {
        return Err(invalid(format!("name 1 to {LIST_MAX} repositories or patterns")));
    }
    Ok(FormRule { patterns, fields, words: String::new() })
}

fn deletions(found: &RetentionPlan) -> Markup {
    if found.total + found.untagged_total == 0 {
        return html! { p { "At the moment, the rules would delete no tag and no image of this team." } };
    }
    let head = html! { th { "Image" } th { "Reason" } };
    let rows = html! {
        @for one in found.tags.iter().take(LISTED_MAX) {
            tr { td.name { code { (one.repository) ":" (one.tag) } } td.wrap { bdi { (ui::capitalized(&one.reason)) } } }
        }
        @for one in found.untagged.iter().take(LISTED_MAX) {
            tr { td.name { code { (one.repository) } " " (ui::short(&one.digest)) } td.wrap { "It has no tag" } }
        }
    };
    html! {
        p {
            strong {
                "The rules would delete " (ui::counted(found.total, "tag", "tags"))
                @if found.untagged_total > 0 { " and " (ui::counted(found.untagged_total, "image", "images")) " without a tag" }
                "."
            }
            @if found.frees_bytes > 0 { " That frees about " (ByteSize(found.frees_bytes)) " once the images are collected." }
            @if found.total.max(found.untagged_total) > LISTED_MAX as u64 { " Only the first ones are listed." }
        }
        (ui::flowing_table("What would be deleted", &head, &rows))
    }
}
