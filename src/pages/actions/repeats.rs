//! The page for a form that is sent again after it has made its change, as by a reload.

use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use maud::{Markup, html};

use super::dialogs::{self, undo_form};
use super::images::restoration_form;
use super::kinds::{ActionForm, ActionKind, PageAction};
use super::step::ActionStep;
use crate::http::error::HttpError;
use crate::http::guard::checked_repository;
use crate::pages::forms::already_sent;
use crate::pages::ui::{self, Icon, Tone};

/// Says that the form has made its change at the revisions from `first` to `last`, and offers what its result has offered.
pub(super) fn page(step: &ActionStep<'_>, first: u64, last: u64) -> Result<HttpResponse, HttpError> {
    let undo = match undo(step, first) {
        Some(form) => Some(form.with_history(step.history_mark(last)?)),
        None => None,
    };
    let content = html! {
        (ui::note(Tone::Info, "You have sent this form before, and it made its change then. It was not carried out again."))
        @match step.kind {
            ActionKind::AddRobot => { (lost_token(step, step.field("name"))) }
            ActionKind::RenewToken => { (lost_token(step, step.field("robot"))) }
            _ => {}
        }
        div.row {
            a.button.primary href=(step.origin()) { "Continue" }
            @if let Some(undo) = &undo { (undo_form(step.request, undo, last)) }
        }
    };
    let mut response = dialogs::page(step, "Already sent", StatusCode::CONFLICT, &content)?;
    already_sent().note_in(&mut response);
    Ok(response)
}

fn lost_token(step: &ActionStep<'_>, robot: &str) -> Markup {
    let renew = PageAction::RenewToken { team: step.team_name().to_owned(), robot: robot.to_owned() };
    let content = html! {
        p {
            "A token was created for the robot " strong { (robot) } ". "
            @if step.field("earlier") == "end" { "Its earlier tokens were revoked. " }
            "Tokens are not stored, so it cannot be shown again. If you have not copied it, create another one."
        }
        div.row { a.button href=(renew.form().address()) { (Icon::Key) "Create another token" } }
    };
    ui::card("Token", &html! {}, &content)
}

/// The form that takes back a change that began at a revision; `None` if that takes more than the fields to tell.
fn undo(step: &ActionStep<'_>, first: u64) -> Option<ActionForm> {
    let repository = checked_repository(step.request);
    match step.kind {
        ActionKind::DeleteTags if step.node.fetcher.check_push(repository.as_ref()?).is_ok() => {
            Some(ActionKind::RestoreTags.of(repository?).with("tags", step.field("tags")))
        }
        ActionKind::DeleteImages => Some(restoration_form(&repository?, step.field("images"), first)),
        ActionKind::DeleteRepository => Some(ActionKind::RestoreRepository.of(repository?)),
        ActionKind::AddMember | ActionKind::ChangeMember | ActionKind::RemoveMember => {
            Some(ActionKind::RevertMembers.of(step.team_name()))
        }
        _ => None,
    }
}
