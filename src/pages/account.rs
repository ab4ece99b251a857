//! The page that shows people who they are and what they may do, gives them a personal token, and ends all of them.

use std::time::Duration;

use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::addresses::{self, is_plain, of_login, of_team, public_url, see};
use super::claims;
use super::forms::{check_form, proof_field};
use super::layout::{HTML, Page, Section};
use super::ui::{self, Heading, Tone};
use crate::access::{Client, ExplainedLogin, LoginError};
use crate::api::account::{OwnRevocation, Profile, revoke_own_tokens};
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::values::escape;
use crate::values::registry_host::host_of;

/// The address of the account page.
const ACCOUNT: &str = "/ui/account";

/// `GET /ui/account`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    if client.is_unrestricted() {
        return Ok(see("/").finish());
    }
    if client.is_anonymous() || client.has_token() {
        return Err(HttpError::unauthorized("log in first"));
    }
    let buttons = html! { @if client.has_session() { (button(&request, "/logout", "Log out", None)) } };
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
    Ok(page("Your account", &client, &content))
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
            (button(request, "/ui/account/token", "Create a token", Some("primary")))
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
        (button(request, "/ui/account/revoke", "Revoke all tokens and sessions", Some("danger")))
    };
    html! {
        @if client.is_user() { (ui::card("Push and pull", &html! {}, &token)) }
        @if client.is_user() && !client.name().contains('/') { (ui::card("Password", &html! {}, &password)) }
        @if client.has_session() && client.can_have_personal_tokens() {
            (ui::card("All tokens and sessions", &html! {}, &revocation))
        }
    }
}

/// A form that consists of one button.
fn button(request: &HttpRequest, action: &str, label: &str, class: Option<&str>) -> Markup {
    html! { form method="post" action=(action) { (proof_field(request)) button class=[class] { (label) } } }
}

/// `POST /ui/account/token`
pub(super) async fn make_token(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    if !client(&request)?.has_session() {
        return Err(LoginError::NoSession.into());
    }
    check_form(&node, &request, payload).await?;
    // Again, because the person may have been revoked while the form arrived.
    let client = client(&request)?;
    let (token, expires) = node.guard.access().make_personal_token(&client).await?;
    let url = public_url(&request);
    let host = url.split_once("://").map_or("", |(_, host)| host);
    let instructions = Instructions {
        host,
        url: &url,
        token: &token,
        expires,
        needs_authority: uses_own_authority(&node, &request, host),
        is_plain: is_plain(&request),
        repository: client.pushable_example(),
        image_host: &addresses::host(&request).await?,
    };
    Ok(page("Your token", &client, &instructions.markup()))
}

/// `POST /ui/account/revoke`
pub(super) async fn revoke(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    if !client(&request)?.has_session() {
        return Err(HttpError::unauthorized("log in first"));
    }
    check_form(&node, &request, payload).await?;
    let client = client(&request)?;
    let OwnRevocation { unconfirmed, warnings, .. } = revoke_own_tokens(&node, &client).await?;
    let title = "Your tokens and sessions have been revoked";
    let content = html! { div.dialog.stack {
        (Heading::new(title))
        @if !unconfirmed.is_empty() { (ui::note(Tone::Warning, "Some nodes accept them until they have caught up.")) }
        @for warning in &warnings { (ui::note(Tone::Warning, format!("{}.", ui::capitalized(warning)))) }
        p { a href=(of_login(ACCOUNT)) { "Log in again" } " to create a new token." }
    } };
    let url = public_url(&request);
    Ok(HttpResponse::Ok()
        .append_header(Cookie::session(&url).delete())
        .append_header(Cookie::claims(&url).delete())
        .content_type(HTML)
        .body(Page::bare(title).text(&content)))
}

/// `GET /ui/ca.crt`
pub(super) async fn authority(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    if node.certificates.clients.is_none() || node.config.tls.files().is_some() {
        return Err(HttpError::no_such_endpoint());
    }
    // With the type of a certificate, some browsers would offer to trust it for all sites.
    Ok(HttpResponse::Ok()
        .content_type("application/octet-stream")
        .insert_header((CONTENT_DISPOSITION, "attachment; filename=\"ca.crt\""))
        .body(format!("{}\n", node.secret.get().authority)))
}

fn explained_login(node: &Node, request: &HttpRequest, client: &Client) -> Option<ExplainedLogin> {
    let url = public_url(request);
    let session = Cookie::session(&url).get(request.headers())?;
    let report = Cookie::claims(&url).get(request.headers())?;
    node.guard.access().explain_login(client, session, report)
}

fn page(title: &str, client: &Client, content: &Markup) -> HttpResponse {
    Page::new(title, Section::Other, client).show(content)
}

/// Whether clients get a certificate from the cluster's authority. Under other names, a proxy has its own.
fn uses_own_authority(node: &Node, request: &HttpRequest, host: &str) -> bool {
    if node.config.tls.files().is_some() || is_plain(request) {
        return false;
    }
    node.certificates.clients.as_ref().is_some_and(|issued| issued.is_valid_for(host_of(host)))
}

/// The way from a new token to the first push.
struct Instructions<'a> {
    /// The host and port that the browser uses. Clients on the same machine reach it, too.
    host: &'a str,
    url: &'a str,
    token: &'a str,
    expires: Duration,
    needs_authority: bool,
    is_plain: bool,
    /// A repository that the person may push to.
    repository: Option<String>,
    /// The name of this registry in the images of pods.
    image_host: &'a str,
}

impl Instructions<'_> {
    fn markup(&self) -> Markup {
        let heading = Heading {
            crumbs: vec![("Your account".to_owned(), ACCOUNT.to_owned())],
            lead: Some(html! {
                "It expires on " (ui::moment(self.expires)) ", and is only shown this once. Keep it secret, like a password."
            }),
            ..Heading::new("Your token")
        };
        html! {
            (heading)
            div #token { (ui::command(self.token)) }
            @if self.needs_authority { (ui::card("Trust the certificate", &html! {}, &self.trust())) }
            (ui::card("Log in", &html! {}, &self.logins()))
            @if let Some(repository) = &self.repository { (ui::card("Push an image", &html! {}, &self.push(repository))) }
            p.muted { "If a token leaks, revoke all your tokens on " a href=(ACCOUNT) { "your account page" } "." }
        }
    }

    /// The option that a command needs for the cluster's own authority or for plain HTTP, if any.
    fn option(&self, with_authority: &'static str, plain: &'static str) -> &'static str {
        match (self.needs_authority, self.is_plain) {
            (true, _) => with_authority,
            (_, true) => plain,
            _ => "",
        }
    }

    fn helm_option(&self) -> &'static str {
        self.option(" --ca-file ca.crt", " --plain-http")
    }

    fn logins(&self) -> Markup {
        let host = escape::argument(self.host);
        let url = escape::argument(self.url);
        let token = self.token;
        let log_in = |command: &str, option: &str| {
            ui::command(format!("echo {token} | {command} {host}{option} -u token --password-stdin"))
        };
        let authority = self.option(" --node-ca ca.crt", "");
        html! {
            p { "With docker, whose login cosign, crane and syft also use:" }
            (log_in("docker login", ""))
            p { "With podman:" }
            (log_in("podman login", self.option("", " --tls-verify=false")))
            p { "With helm:" }
            (log_in("helm registry login", self.helm_option()))
            p { "With " code { "flotilla" } ":" }
            (ui::command(format!("echo {token} | flotilla login {url}{authority} --user token --password-stdin")))
        }
    }

    fn push(&self, repository: &str) -> Markup {
        let image = format!("{}/{repository}:v1", self.host);
        let image = escape::argument(&image);
        html! {
            (ui::command(format!("docker tag IMAGE {image}\ndocker push {image}")))
            @if self.image_host != self.host { p { "Pods call it " code { (self.image_host) "/" (repository) ":v1" } "." } }
            @if let Some((path, _)) = repository.rsplit_once('/') {
                @let target = format!("oci://{}/{path}", self.host);
                p { "Or a chart:" }
                (ui::command(format!("helm push CHART.tgz {}{}", escape::argument(&target), self.helm_option())))
            }
        }
    }

    fn trust(&self) -> Markup {
        let folder = format!("certs.d/{}", self.host);
        let folder = escape::argument(&folder);
        html! {
            p {
                a href="/ui/ca.crt" { "Download ca.crt" } ", and install it for this registry only. "
                strong { "Do not add it to your system's trust store" } ", because it can also vouch for other servers."
            }
            p { "For docker on Linux:" }
            (ui::command(format!("sudo install -D -m 644 ca.crt /etc/docker/{folder}/ca.crt")))
            p { "For podman and skopeo:" }
            (ui::command(format!("install -D -m 644 ca.crt ~/.config/containers/{folder}/ca.crt")))
            p { "For Docker Desktop, which you then have to restart:" }
            (ui::command(format!("mkdir -p ~/.docker/{folder} && cp ca.crt ~/.docker/{folder}/")))
            p { "For cosign, crane and syft on Linux, name the file before each command:" }
            (ui::command(format!("SSL_CERT_FILE=ca.crt crane catalog {}", escape::argument(self.host))))
        }
    }
}
