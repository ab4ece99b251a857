//! The page that shows people who they are and what they may do.

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::addresses::{ACCOUNT, of_login, of_team, public_url, see};
use super::forms::proof_field;
use super::layout::{Page, Section};
use super::revocation::REVOKE;
use super::ui::{self, Heading, Tone};
use super::{claims, personal_token};
use crate::access::{Client, ExplainedLogin};
use crate::api::account::Profile;
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::values::escape;

/// `GET /ui/account`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    if client.is_unrestricted() {
        return Ok(see("/").finish());
    }
    if client.is_anonymous() || client.has_token() {
        return Err(HttpError::unauthorized("log in first"));
    }
    let buttons = html! {
        @if client.has_session() { form method="post" action="/logout" { (proof_field(&request)) button { "Log out" } } }
    };
    let heading = Heading { buttons: Some(buttons), ..Heading::new("Your account") };
    let content = html! {
        (heading)
        (warnings(&client))
        div.columns {
            div.stack {
                (ui::card("Who you are", &html! {}, &profile(&Profile::of(&client), &client)))
                @if let Some(login) = explained_login(&node, &request, &client) { (claims::explained(&login)) }
            }
            div.stack { (credentials(&request, &client)) }
        }
    };
    Ok(Page::new("Your account", Section::Other, &client).show(&content))
}

fn warnings(client: &Client) -> Markup {
    let too_many = "Your identity provider did not send all your groups. Log out and try again. If that does not help, you may be in \
                    too many: ask an administrator to send only the groups that are assigned to this application, or to use app roles.";
    html! {
        @if client.lacks_groups { (ui::note(Tone::Warning, too_many)) }
        @for other in client.other_spellings() {
            (ui::note(Tone::Warning, html! {
                "An access rule names " code { (other) } ", which differs from your name in capitalization. If it means you, an "
                "administrator must write it as below."
            }))
        }
    }
}

fn profile(Profile { name, groups, permissions, teams, .. }: &Profile, client: &Client) -> Markup {
    html! { dl {
        dt { "Name in access rules" }
        dd { code { (name) } }
        dt { "Groups" }
        dd { @if groups.is_empty() { "None" } @else { (groups.join(", ")) } }
        dt { "You may" }
        dd {
            @if permissions.is_empty() { "Nothing yet. An administrator can add your name or a group to the access rules." }
            @for permission in permissions { div { (permission) } }
        }
        @let memberships = client.memberships();
        @if !memberships.is_empty() {
            dt { "Whom to ask" }
            dd { @for team in memberships { (ui::owners(team)) } }
        }
        @if !teams.is_empty() {
            dt { "Teams that you own" }
            dd {
                @for team in teams {
                    div { a href=(of_team(&team.name)) { (team.name) } " " small { "manages " (team.paths.join(", ")) } }
                }
            }
        }
    } }
}

/// The cards about tokens and the password.
fn credentials(request: &HttpRequest, client: &Client) -> Markup {
    let token = html! {
        p { "docker, podman, helm and " code { "flotilla" } " log in with a personal token. It may do what you may." }
        @if client.has_session() {
            (personal_token::form(request, "Create a token"))
        } @else {
            p { a href=(of_login(ACCOUNT)) { "Log in on the login page" } " to create one." }
        }
    };
    let user = client.actor().user().unwrap_or_default();
    let password = html! {
        p { "This command changes it, and revokes your tokens:" }
        (ui::flotilla_command(&public_url(request), &format!("user password --user {}", escape::argument(user))))
    };
    let revocation = html! {
        p {
            "Logging out only ends this browser's session. If a token has leaked or a device is lost, revoke all your tokens and "
            "sessions. This also logs you out here."
        }
        div { a.button.danger href=(REVOKE) { "Revoke all tokens and sessions" } }
    };
    html! {
        @if client.is_user() { (ui::card("Push and pull", &html! {}, &token)) }
        @if client.is_user() && !client.name().contains('/') { (ui::card("Password", &html! {}, &password)) }
        @if client.has_session() && client.can_have_personal_tokens() {
            (ui::card("All tokens and sessions", &html! {}, &revocation))
        }
    }
}

fn explained_login(node: &Node, request: &HttpRequest, client: &Client) -> Option<ExplainedLogin> {
    let url = public_url(request);
    let session = Cookie::session(&url).get(request.headers())?;
    let report = Cookie::claims(&url).get(request.headers())?;
    node.guard.access().explain_login(client, session, report)
}
