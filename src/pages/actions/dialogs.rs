//! The pages before a change: input fields, the plan with its button, and refusals.
//!
//! Headings and buttons have fixed words. Names only appear above the buttons, as text.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _};
use flotilla_raft::second_site::HistoryMark;
use maud::{Markup, html};

use super::kinds::{ActionForm, ActionKind, PageAction};
use super::mistakes::Mistake;
use super::step::ActionStep;
use crate::api::deletions::DeletionPreview;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::pages::addresses::returnable;
use crate::pages::forms::proof_field;
use crate::pages::layout::{Page, Section};
use crate::pages::ui::{self, Heading, Icon, TextField, Tone};
use crate::registry::view::Repository;

/// The most warnings that are shown without a click, and the most on a page.
const WARNINGS_OPEN: usize = 20;
const WARNINGS_MAX: usize = 1000;

/// What an action would do.
pub(super) struct ActionPlan {
    /// Everything that would change, in blocks such as `dl` and `p`.
    pub(super) facts: Markup,
    /// A sentence about whether it can be undone, and until when.
    pub(super) undo: String,
    pub(super) warnings: Vec<String>,
    /// Further hidden fields, with what must still be true.
    pub(super) conditions: Vec<(&'static str, String)>,
}

impl ActionPlan {
    pub(super) fn new(facts: Markup, undo: impl Into<String>) -> Self {
        Self { facts, undo: undo.into(), warnings: Vec::new(), conditions: Vec::new() }
    }

    /// The plan of a deletion, with what that frees and what speaks against it.
    pub(super) fn of_deletion(facts: &Markup, undo: String, preview: DeletionPreview) -> Self {
        let facts = html! { (facts) @if let Some(frees) = preview.frees { p { (sentence(&frees.to_string())) } } };
        Self { warnings: preview.warnings, ..Self::new(facts, undo) }
    }
}

/// The page that asks for the input of an action. Its form only leads to the plan.
pub(super) fn questions(step: &ActionStep<'_>, inputs: &Markup, status: StatusCode) -> Result<HttpResponse, HttpError> {
    let content = html! {
        @if let Some(Mistake { field: None, reason }) = &step.mistake { (ui::note(Tone::Bad, sentence(reason))) }
        form.fields method="get" action=(step.request.path()) {
            (inputs)
            input type="hidden" name="review" value="1";
            div.row {
                button.primary { "Review" }
                a.button href=(step.origin()) { "Cancel" }
            }
        }
    };
    page(step, step.kind.title(), status, &content)
}

/// The page with the plan of an action. It has no input fields, so what it shows is what its button does.
pub(super) fn confirmation(
    step: &ActionStep<'_>,
    plan: ActionPlan,
    history: HistoryMark,
) -> Result<HttpResponse, HttpError> {
    let mut form = step.form();
    let edit = form.address();
    for (name, value) in plan.conditions {
        form = form.with(name, value);
    }
    let form = form.with_history(history);
    let content = html! {
        (ui::card("What will happen", &html! {}, &plan.facts))
        (warnings(&plan.warnings))
        (ui::note(Tone::Neutral, &plan.undo))
        // If the session has expired, the login leads back to this address.
        form.row method="post" action=(returnable(&step.plan_form().address())) {
            (hidden_fields(&form, step.seen))
            (proof_field(step.request))
            button.primary.danger[step.kind.is_destructive()] { (step.kind.verb()) }
            @if step.kind.has_inputs() { a.button href=(edit) { "Back" } }
            a.button href=(step.origin()) { "Cancel" }
        }
    };
    page(step, step.kind.title(), StatusCode::OK, &content)
}

/// Whether an error says why an action is refused. After others, the client has to log in or to try again.
pub(super) fn can_explain(error: &HttpError) -> bool {
    matches!(error.status_code().as_u16(), 400 | 403 | 404 | 405 | 409 | 410 | 412)
}

/// What is known about the changes that a refused action has made.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RefusedAt {
    /// Only its plan was asked for, perhaps after it was carried out.
    Plan,
    /// Its form has changed nothing, now or earlier.
    Start,
    /// Its form has changed nothing now, and is too old to tell whether it did earlier.
    OldForm,
    /// It has made a part of its changes.
    Halfway,
}

/// The page that says why an action is not carried out.
pub(super) fn refusal(step: &ActionStep<'_>, error: HttpError, at: RefusedAt) -> Result<HttpResponse, HttpError> {
    if !can_explain(&error) && at != RefusedAt::Halfway {
        return Err(error);
    }
    let status = error.status_code();
    let effect = match at {
        RefusedAt::Plan => None,
        RefusedAt::Start => Some("Nothing was changed."),
        RefusedAt::OldForm => {
            Some("The form was not carried out now. It is too old to tell whether you have sent it before.")
        }
        RefusedAt::Halfway => Some("Only a part of the change was made. Go back to see how things are now."),
    };
    if status == StatusCode::PRECONDITION_FAILED {
        let content = html! {
            (ui::note(Tone::Warning, "The plan is no longer up to date, because of a change in the meantime."))
            @if let Some(effect) = effect { p { (effect) } }
            div.row {
                a.button.primary href=(step.plan_form().address()) { "Review again" }
                a.button href=(step.origin()) { "Cancel" }
            }
        };
        return page(step, "Things have changed", status, &content);
    }
    let reason = match can_explain(&error) {
        true => Mistake::of(step.kind, &error).reason,
        // The message is only about the last step, and may say that this has changed nothing.
        false => "the registry could not finish this".to_owned(),
    };
    let content = html! {
        (ui::note(Tone::Bad, sentence(&reason)))
        @if let Some(effect) = effect { p { (effect) } }
        div.row {
            @if let Some(address) = deleted_repository(step, status) {
                a.button.primary href=(address) { (Icon::Undo) "Restore repository" }
            }
            a.button href=(step.origin()) { "Go back" }
        }
    };
    let mut response = page(step, step.kind.title(), status, &content)?;
    error.note_in(&mut response);
    Ok(response)
}

/// The page that restores the repository, if what was not found may have been deleted with it.
fn deleted_repository(step: &ActionStep<'_>, status: StatusCode) -> Option<String> {
    let brings_back =
        matches!(step.kind, ActionKind::RestoreTags | ActionKind::RollBackTag | ActionKind::RestoreImages);
    if !brings_back || status != StatusCode::NOT_FOUND {
        return None;
    }
    let repository = Repository::of(step.request).ok()?;
    repository.deletion().ok()??;
    Some(PageAction::RestoreRepository { repository: repository.name().clone() }.form().address())
}

/// The button that takes back the change at a revision.
pub(super) fn undo_form(request: &HttpRequest, undo: &ActionForm, revision: u64) -> Markup {
    html! { form method="post" action=(returnable(&undo.address())) {
        (hidden_fields(undo, revision))
        (proof_field(request))
        button { (Icon::Undo) "Undo" }
    } }
}

/// The fields of a form, and the revision that it is based on.
fn hidden_fields(form: &ActionForm, seen: u64) -> Markup {
    html! {
        @for (name, value) in &form.fields { input type="hidden" name=(name) value=(value); }
        input type="hidden" name="seen" value=(seen);
    }
}

/// The warnings of the API; nothing if there are none.
pub(super) fn warnings(warnings: &[String]) -> Markup {
    let (open, folded) = warnings.split_at(warnings.len().min(WARNINGS_OPEN));
    let sentences = |warnings: &[String]| html! { @for warning in warnings.iter().take(WARNINGS_MAX) { p { (sentence(warning)) } } };
    html! {
        @if !open.is_empty() { (ui::notice(Tone::Warning, &sentences(open))) }
        @if !folded.is_empty() { details {
            summary { (ui::counted(folded.len() as u64, "more warning", "more warnings")) }
            div.stack {
                (sentences(folded))
                @if folded.len() > WARNINGS_MAX { p { "These are the first " (ui::number(WARNINGS_MAX as u64)) "." } }
            }
        } }
    }
}

/// A labelled field for a name or a pattern, with a hint below it. Pass it through [`ActionStep::with_mistake`].
pub(super) fn text_field<'a>(label: &'a str, name: &'a str, value: &'a str, hint: &'a str) -> TextField<'a> {
    TextField { hint: Some(hint), ..TextField::new(label, name, Some(value)) }
}

/// A labelled choice among values, each with its words. The first is the default.
pub(super) fn choice(step: &ActionStep<'_>, label: &str, name: &str, options: &[(&str, &str)]) -> Markup {
    choice_from(step.field(name), label, name, options)
}

/// A [`choice`] that begins with the value `chosen`.
pub(super) fn choice_from(chosen: &str, label: &str, name: &str, options: &[(&str, &str)]) -> Markup {
    html! { label {
        (label)
        select name=(name) {
            @for (value, words) in options { option value=(value) selected[*value == chosen] { (words) } }
        }
    } }
}

fn sentence(message: &str) -> Markup {
    html! { bdi { (ui::capitalized(&ui::with_readable_times(message.trim_end_matches('.')))) "." } }
}

/// The response with a page of an action.
pub(super) fn page(
    step: &ActionStep<'_>,
    title: &str,
    status: StatusCode,
    content: &Markup,
) -> Result<HttpResponse, HttpError> {
    let client = client(step.request)?;
    let section = if step.team_name().is_empty() { Section::Repositories } else { Section::Teams };
    let content = html! { div.dialog.stack { (Heading::new(title)) (content) } };
    Ok(Page::new(title, section, &client).show_with(status, &content))
}
