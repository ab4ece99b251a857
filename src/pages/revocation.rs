//! Lets people revoke all their personal tokens and sessions.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::addresses::{ACCOUNT, of_login, public_url};
use super::forms::{already_sent, checked_fields, fields, proof_field};
use super::layout::{HTML, Page, Section};
use super::submission::{EarlierChange, Submission};
use super::ui::{self, Heading, Tone};
use crate::api::account::{OwnRevocation, revoke_own_tokens};
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::peers::secret::KeyPurpose;

/// The address of the page that asks for a confirmation, and of its form.
pub(super) const REVOKE: &str = "/ui/account/revoke";

/// `GET /ui/account/revoke`
pub(super) async fn confirm(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    if !client.has_session() {
        return Err(HttpError::unauthorized("log in first"));
    }
    // The form ends its own session, so a second request has nothing else that says whose it is.
    let shown = (node.consensus.applied_index(), client.name().to_string());
    let shown = node.secret.get().seal(KeyPurpose::Forms, node.guard.access().cluster()?, &shown);
    let title = "Revoke all tokens and sessions";
    let facts = html! { p {
        "All personal tokens of " (ui::account(client.name())) " stop working, so docker and other clients need a new one. "
        "You are logged out in every browser, also in this one."
    } };
    let content = html! { div.dialog.stack {
        (Heading::new(title))
        (ui::card("What will happen", &html! {}, &facts))
        (ui::note(Tone::Neutral, "This cannot be undone: a token that has been revoked never works again."))
        form.row method="post" action=(REVOKE) {
            input type="hidden" name="shown" value=(shown);
            (proof_field(&request))
            button.primary.danger { "Revoke" }
            a.button href=(ACCOUNT) { "Cancel" }
        }
    } };
    Ok(Page::new(title, Section::Other, &client).show(&content))
}

/// `POST /ui/account/revoke`
pub(super) async fn revoke(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let has_session = client(&request)?.has_session();
    let mut fields = match has_session {
        true => checked_fields(&node, &request, payload).await?,
        false => fields(&node, &request, payload).await?,
    };
    fields.remove("proof");
    let shown = fields.get("shown").map_or("", String::as_str);
    let shown = node.secret.get().unseal::<(u64, String)>(KeyPurpose::Forms, node.guard.access().cluster()?, shown);
    let Some((seen, account)) = shown else {
        return Err(match has_session {
            true => HttpError::conflict("this form does not say when it was shown"),
            false => HttpError::unauthorized("log in first"),
        });
    };
    let submission = Submission::new(&account, REVOKE, &fields, seen);
    if let EarlierChange::Made { .. } = submission.earlier_change(&node, &request, &[]).await? {
        let note = ui::note(Tone::Info, "You have sent this form before. It was not carried out again.");
        let mut response = result(&request, StatusCode::CONFLICT, &note);
        already_sent().note_in(&mut response);
        return Ok(response);
    }
    if !has_session {
        return Err(HttpError::unauthorized("log in first"));
    }

    let client = client(&request)?;
    let (revocation, _) = submission.run(Box::pin(revoke_own_tokens(&node, &client))).await;
    let OwnRevocation { unconfirmed, warnings, .. } = revocation?;
    let notes = html! {
        @if !unconfirmed.is_empty() { (ui::note(Tone::Warning, "Some nodes accept them until they have caught up.")) }
        @for warning in &warnings { (ui::note(Tone::Warning, format!("{}.", ui::capitalized(warning)))) }
    };
    Ok(result(&request, StatusCode::OK, &notes))
}

fn result(request: &HttpRequest, status: StatusCode, notes: &Markup) -> HttpResponse {
    let title = "Your tokens and sessions have been revoked";
    let content = html! { div.dialog.stack {
        (Heading::new(title))
        (notes)
        p { a href=(of_login(ACCOUNT)) { "Log in again" } " to create a new token." }
    } };
    let url = public_url(request);
    HttpResponse::build(status)
        .append_header(Cookie::session(&url).delete())
        .append_header(Cookie::claims(&url).delete())
        .append_header(Cookie::last_token(&url).delete())
        .content_type(HTML)
        .body(Page::bare(title).text(&content))
}
