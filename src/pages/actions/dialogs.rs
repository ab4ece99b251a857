//! The pages before a change: input fields, the plan with its button, and refusals.
//!
//! Headings and buttons have fixed words. Names only appear above the buttons, as text.

use actix_web::http::StatusCode;
use actix_web::{HttpResponse, ResponseError as _};
use flotilla_raft::second_site::HistoryMark;
use maud::{Markup, html};

use super::kinds::ActionForm;
use super::step::ActionStep;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::pages::forms::proof_field;
use crate::pages::layout::{Page, Section};
use crate::pages::ui::{self, Heading, Tone};

/// The most warnings on a page.
const WARNINGS_MAX: usize = 20;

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
}

/// The page that asks for the input of an action. Its form only leads to the plan.
pub(super) fn questions(
    step: &ActionStep<'_>,
    inputs: &Markup,
    mistake: Option<&HttpError>,
) -> Result<HttpResponse, HttpError> {
    let content = html! {
        @if let Some(mistake) = mistake { (ui::note(Tone::Bad, reason(mistake))) }
        form.fields method="get" action=(step.request.path()) {
            (inputs)
            input type="hidden" name="review" value="1";
            div.row {
                button.primary { "Review" }
                a.button href=(step.origin()) { "Cancel" }
            }
        }
    };
    page(step, step.kind.title(), mistake.map_or(StatusCode::OK, HttpError::status_code), &content)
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
        form.row method="post" action=(form.path) {
            (hidden_fields(&form, step.seen))
            (proof_field(step.request))
            button.primary.danger[step.kind.is_destructive()] { (step.kind.verb()) }
            @if step.kind.has_inputs() { a.button href=(edit) { "Back" } }
            a.button href=(step.origin()) { "Cancel" }
        }
    };
    page(step, step.kind.title(), StatusCode::OK, &content)
}

/// Whether an error says why nothing was changed. After others, the client has to log in or to try again.
pub(super) fn can_explain(error: &HttpError) -> bool {
    matches!(error.status_code().as_u16(), 400 | 403 | 404 | 405 | 409 | 410 | 412)
}

/// The page that says why an action is not carried out.
pub(super) fn refusal(step: &ActionStep<'_>, error: HttpError) -> Result<HttpResponse, HttpError> {
    if !can_explain(&error) {
        return Err(error);
    }
    let status = error.status_code();
    if status != StatusCode::PRECONDITION_FAILED {
        let content = html! {
            (ui::note(Tone::Bad, reason(&error)))
            p { "Nothing was changed." }
            div.row { a.button href=(step.origin()) { "Go back" } }
        };
        let mut response = page(step, step.kind.title(), status, &content)?;
        error.note_in(&mut response);
        return Ok(response);
    }
    let again = if step.kind.has_inputs() { step.form().with("review", 1) } else { step.form() };
    let content = html! {
        (ui::note(Tone::Warning, "What you confirmed is no longer up to date, so nothing was changed."))
        p { "Somebody else has made a change in the meantime, or this form has already been sent." }
        div.row {
            a.button.primary href=(again.address()) { "Review again" }
            a.button href=(step.origin()) { "Cancel" }
        }
    };
    page(step, "Things have changed", status, &content)
}

/// The fields of a form, and the revision that it is based on.
pub(super) fn hidden_fields(form: &ActionForm, seen: u64) -> Markup {
    html! {
        @for (name, value) in &form.fields { input type="hidden" name=(name) value=(value); }
        input type="hidden" name="seen" value=(seen);
    }
}

/// The warnings of the API; nothing if there are none.
pub(super) fn warnings(warnings: &[String]) -> Markup {
    let sentences = html! {
        @for warning in warnings.iter().take(WARNINGS_MAX) { p { bdi { (sentence(warning)) } } }
        @if warnings.len() > WARNINGS_MAX { p { "There are " (warnings.len() - WARNINGS_MAX) " more warnings." } }
    };
    html! { @if !warnings.is_empty() { (ui::notice(Tone::Warning, &sentences)) } }
}

/// A labelled field for a name or a pattern, with a hint below it.
pub(super) fn text_field(label: &str, name: &str, value: &str, hint: &str) -> Markup {
    html! { label {
        (label)
        input name=(name) value=(value) autocomplete="off" autocapitalize="none" spellcheck="false";
        small { (hint) }
    } }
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

fn reason(error: &HttpError) -> Markup {
    let message = error.message();
    // The number of a change in a transaction means nothing to somebody who has clicked a button.
    let without_number = message.strip_prefix("changes[").and_then(|rest| rest.split_once("]: "));
    html! { bdi { (sentence(without_number.map_or(message.as_str(), |(_, rest)| rest))) } }
}

fn sentence(message: &str) -> String {
    format!("{}.", ui::capitalized(&ui::with_readable_times(message.trim_end_matches('.'))))
}

fn page(step: &ActionStep<'_>, title: &str, status: StatusCode, content: &Markup) -> Result<HttpResponse, HttpError> {
    let client = client(step.request)?;
    let section = if step.team_name().is_empty() { Section::Repositories } else { Section::Teams };
    let content = html! { div.dialog.stack { (Heading::new(title)) (content) } };
    Ok(Page::new(title, section, &client).show_with(status, &content))
}
