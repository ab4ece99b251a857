//! The page after a change: what was done, and the form that takes it back.
//!
//! A result travels in the address of that page, so that any node can show it and a reload sends no form. It is signed,
//! because otherwise a link could claim anything, and put any action behind "Undo".

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};
use serde::{Deserialize, Serialize};

use super::dialogs::{undo_form, warnings};
use super::kinds::ActionForm;
use super::offers::check_enabled;
use super::step::ActionStep;
use crate::http::error::{Code, HttpError};
use crate::http::request::client;
use crate::http::{FLOTILLA_REVISION, decimal};
use crate::node::Node;
use crate::pages::addresses::{public_url, see};
use crate::pages::layout::{Page, Section};
use crate::pages::ui::{self, Heading, Tone};
use crate::peers::secret::KeyPurpose;
use crate::values::escape;

/// The longest result in an address, in bytes. With its defaults, nginx answers 502 if all headers exceed 4 KiB.
const SEALED_MAX: usize = 2500;

/// How long a result waits for this node to apply its change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// What an action has done.
#[derive(Serialize, Deserialize)]
pub(super) struct ActionResult {
    /// The account that has done it. Nobody else is shown the result.
    account: String,
    title: String,
    sentence: String,
    pub(super) warnings: Vec<String>,
    /// The revision of the change. Its undo is refused if the same things have changed again since.
    revision: u64,
    pub(super) undo: Option<ActionForm>,
    /// The page that shows the effect.
    next: String,
    /// Never part of an address.
    #[serde(skip)]
    pub(super) token: Option<NewToken>,
}

/// A token of a robot, of which the registry only keeps the hash.
pub(super) struct NewToken {
    pub(super) robot: String,
    pub(super) token: String,
    /// Since the Unix epoch.
    pub(super) expires: Option<Duration>,
}

impl ActionResult {
    /// A result without warnings that cannot be undone. `next` is the address of one of our pages.
    pub(super) fn new(title: &str, sentence: String, revision: u64, next: String) -> Self {
        let title = title.to_owned();
        Self { account: String::new(), title, sentence, warnings: Vec::new(), revision, undo: None, next, token: None }
    }
}

/// The response to the form of an action that was carried out.
pub(super) async fn respond(step: &ActionStep<'_>, mut result: ActionResult) -> Result<HttpResponse, HttpError> {
    result.account = client(step.request)?.name().to_string();
    if let Some(undo) = result.undo.take() {
        // The change may have begun a new era. If this node cannot tell in time, "Undo" only leads to another review.
        step.node.consensus.wait_applied(result.revision, APPLY_TIMEOUT).await;
        result.undo = Some(undo.with_history(step.history_mark(result.revision)?));
    }
    let sealed = step.node.secret.get().seal(KeyPurpose::Forms, step.node.guard.access().cluster()?, &result);
    // A reload of such a page sends the form again, and the answer says that it has made its change.
    let mut response = if result.token.is_some() || sealed.len() > SEALED_MAX {
        page(step.request, &result)?
    } else {
        see(&format!("/ui/actions/result?{sealed}")).finish()
    };
    response.headers_mut().insert(FLOTILLA_REVISION, decimal(result.revision));
    Ok(response)
}

/// `GET /ui/actions/result`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    check_enabled(&request).await?;
    let account = client(&request)?.name().to_string();
    let cluster = node.guard.access().cluster()?;
    match node.secret.get().unseal::<ActionResult>(KeyPurpose::Forms, cluster, request.query_string()) {
        Some(result) if result.account == account => page(&request, &result),
        _ => Err(HttpError::not_found(Code::Unsupported, "this is not the result of one of your changes")),
    }
}

fn page(request: &HttpRequest, result: &ActionResult) -> Result<HttpResponse, HttpError> {
    let content = html! { div.dialog.stack {
        (Heading::new(result.title.as_str()))
        (ui::note(Tone::Good, html! { bdi { (result.sentence) } }))
        (warnings(&result.warnings))
        @if let Some(token) = &result.token { (instructions(request, token)) }
        div.row {
            a.button.primary href=(result.next) { "Continue" }
            @if let Some(undo) = &result.undo { (undo_form(request, undo, result.revision)) }
        }
    } };
    let client = client(request)?;
    Ok(Page::new(&result.title, Section::Other, &client).show(&content))
}

fn instructions(request: &HttpRequest, NewToken { robot, token, expires }: &NewToken) -> Markup {
    let url = public_url(request);
    let host = escape::argument(url.split_once("://").map_or("", |(_, host)| host));
    let content = html! {
        p { "Copy it now, because it is only shown this once. Keep it secret, like a password." }
        pre.command #token { code { (token) } }
        p { @if let Some(end) = expires { "It expires on " (ui::moment(*end)) "." } @else { "It never expires." } }
        p { "To log in with it:" }
        (ui::command(format!("echo {token} | docker login {host} -u {robot} --password-stdin")))
    };
    ui::card("Token", &html! {}, &content)
}
