//! The page that shows people who they are and what they may do, gives them a personal token, and ends all of them.

use std::time::Duration;

use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::login::{check_form, proof_field, see};
use super::{HTML, Live, Page, capitalized, claims, host, is_plain, layout, public_url};
use crate::access::{Client, ExplainedLogin, LoginError};
use crate::api::account::{OwnRevocation, Profile, end_own_tokens};
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::client;
use crate::node::Node;
use crate::values::escape;
use crate::values::registry_host::host_of;
use crate::values::timestamp::expiry;

/// `GET /ui/account`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    if client.is_unrestricted() {
        return Ok(see("/").finish());
    }
    if client.is_anonymous() || client.has_token() {
        return Err(HttpError::unauthorized("log in first"));
    }
    let Profile { name, groups, permissions, teams, .. } = Profile::of(&client);
    let content = html! {
        h1 { "Your account" }
        @if client.lacks_groups {
            p.notice {
                "Your identity provider did not send all your groups. Log out and try again. If that does not help, you may be in too "
                "many: ask an administrator to send only the groups that are assigned to this application, or to use app roles."
            }
        }
        @for other in client.other_spellings() {
            p.notice {
                "An access rule names " code { (other) } ", which differs from your name in capitals. If it means you, an administrator "
                "must write it as below."
            }
        }
        dl {
            dt { "Name" } dd { (name) }
            dt { "Groups" } dd { @if groups.is_empty() { "None" } @else { (groups.join(", ")) } }
            dt { "You may" } dd {
                @if permissions.is_empty() { "Nothing yet. An administrator can add your name or a group to the access rules." }
                @for permission in &permissions { div { (permission) } }
            }
            @if !teams.is_empty() {
                dt { "You own" } dd { @for team in &teams { div { (team.phrase()) } } }
            }
        }
        @if client.is_user() {
            h2 { "Push and pull" }
            p { "docker, podman, helm and " code { "flotilla" } " log in with a personal token. It may do what you may." }
            @if client.has_session() {
                form method="post" action="/ui/account/token" { (proof_field(&request)) button.primary { "Create a token" } }
            } @else {
                p { a href="/login?next=/ui/account" { "Log in on the login page" } " to create one." }
            }
        }
        @if client.is_user() && !client.name().contains('/') {
            h2 { "Password" }
            p { code { "flotilla user password" } " changes it, and ends your tokens." }
        }
        @if client.has_session() {
            h2 { "This browser" }
            p { "Logging out ends this browser's session. Your tokens keep working." }
            form method="post" action="/logout" { (proof_field(&request)) button { "Log out" } }
        }
        @if client.has_session() && client.can_have_personal_tokens() {
            h2 { "All tokens and sessions" }
            p { "If a token has leaked or a device is lost, end all your tokens and sessions. This also logs you out here." }
            form method="post" action="/ui/account/revoke" { (proof_field(&request)) button { "End all tokens and sessions" } }
        }
        @if let Some(login) = explained_login(&node, &request, &client) { (claims::explained(&login)) }
    };
    Ok(page("Your account", &client, &content))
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
        image_host: &self::host(&request).await?,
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
    let OwnRevocation { unconfirmed, warnings, .. } = end_own_tokens(&node, &client).await?;
    let title = "Your tokens and sessions have ended";
    let content = html! {
        h1 { (title) }
        @if !unconfirmed.is_empty() { p.notice { "Some nodes accept them until they have caught up." } }
        @for warning in &warnings { p.notice { (capitalized(warning)) "." } }
        p { a href="/login?next=/ui/account" { "Log in again" } " to create a new token." }
    };
    let url = public_url(&request);
    Ok(HttpResponse::Ok()
        .append_header(Cookie::session(&url).delete())
        .append_header(Cookie::claims(&url).delete())
        .content_type(HTML)
        .body(layout(title, Live::No, None, &content)))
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
    Page { title, client, freshness: Freshness::Current, live: Live::No }.show(content)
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
        let host = escape::argument(self.host);
        let token = self.token;
        let log_in = |command: &str, option: &str| {
            html! { pre { code { "echo " (token) " | " (command) " " (host) (option) " -u token --password-stdin" } } }
        };
        let if_needed = |with_authority: &'static str, plain: &'static str| match (self.needs_authority, self.is_plain)
        {
            (true, _) => with_authority,
            (_, true) => plain,
            _ => "",
        };
        let for_helm = if_needed(" --ca-file ca.crt", " --plain-http");
        html! {
            h1 { "Your token" }
            p { "It " (expiry(self.expires)) ", and is only shown this once. Keep it secret, like a password." }
            pre #token { code { (token) } }
            @if self.needs_authority { (self.trust()) }
            h2 { "Log in" }
            (log_in("docker login", ""))
            p { "With podman:" }
            (log_in("podman login", if_needed("", " --tls-verify=false")))
            p { "With helm:" }
            (log_in("helm registry login", for_helm))
            p { "With " code { "flotilla" } ":" }
            pre { code {
                "echo " (token) " | flotilla login " (escape::argument(self.url)) (if_needed(" --node-ca ca.crt", ""))
                " --user token --password-stdin"
            } }
            @if let Some(repository) = &self.repository {
                @let image = format!("{}/{repository}:v1", self.host);
                h2 { "Push an image" }
                pre { code { "docker tag IMAGE " (escape::argument(&image)) "\ndocker push " (escape::argument(&image)) } }
                @if self.image_host != self.host { p { "Pods call it " code { (self.image_host) "/" (repository) ":v1" } "." } }
                @if let Some((path, _)) = repository.rsplit_once('/') {
                    p { "Or a chart:" }
                    pre { code { "helm push CHART.tgz " (escape::argument(&format!("oci://{}/{path}", self.host))) (for_helm) } }
                }
            }
            p.count { "If a token leaks, end all your tokens on " a href="/ui/account" { "your account page" } "." }
        }
    }

    fn trust(&self) -> Markup {
        let folder = format!("certs.d/{}", self.host);
        let folder = escape::argument(&folder);
        html! {
            h2 { "Trust the certificate" }
            p {
                a href="/ui/ca.crt" { "Download ca.crt" } ", and install it for this registry only. "
                strong { "Do not add it to your system's trust store" } ", because it can also vouch for other servers."
            }
            p { "For docker on Linux:" }
            pre { code { "sudo install -D -m 644 ca.crt /etc/docker/" (folder) "/ca.crt" } }
            p { "For podman and skopeo:" }
            pre { code { "install -D -m 644 ca.crt ~/.config/containers/" (folder) "/ca.crt" } }
            p { "For Docker Desktop, which you then have to restart:" }
            pre { code { "mkdir -p ~/.docker/" (folder) " && cp ca.crt ~/.docker/" (folder) "/" } }
        }
    }
}
