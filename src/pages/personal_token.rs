//! Gives people a personal token, with the commands that lead from it to the first push.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::addresses::{self, ACCOUNT, is_plain, public_url};
use super::forms::{already_sent, checked_fields, proof_field};
use super::layout::{Page, Section};
use super::ui::{self, Heading, Tone};
use crate::access::{LoginError, SESSION_LIFETIME};
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::values::escape;
use crate::values::registry_host::host_of;

/// The button that creates a token.
///
/// A token is signed and not stored, so the cluster cannot tell whether a form has made one. Instead, each token changes a
/// cookie, and the form only works with the value that the cookie had when it was shown.
pub(super) fn form(request: &HttpRequest, label: &str) -> Markup {
    html! { form method="post" action="/ui/account/token" {
        input type="hidden" name="last" value=(last_token(request).unwrap_or_default());
        (proof_field(request))
        button.primary { (label) }
    } }
}

/// `GET /ui/account/token`
pub(super) async fn offer(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    check_session(&request)?;
    let lead = html! { p { "A personal token is shown once, when you create it. It may do what you may." } };
    dialog(&request, "Create a token", StatusCode::OK, &lead, "Create a token")
}

/// `POST /ui/account/token`
pub(super) async fn make(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    check_session(&request)?;
    let fields = checked_fields(&node, &request, payload).await?;
    if let (Some(shown), Some(current)) = (fields.get("last"), last_token(&request))
        && shown != current
    {
        let lead = "A token has already been created since this form was shown. Tokens are not stored, so it cannot be shown again.";
        let mut response = dialog(
            &request,
            "Already sent",
            StatusCode::CONFLICT,
            &ui::note(Tone::Info, lead),
            "Create another token",
        )?;
        already_sent().note_in(&mut response);
        return Ok(response);
    }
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
    let mut response = Page::new("Your token", Section::Other, &client).show(&instructions.markup());
    let (name, value) = Cookie::last_token(&url).set(&rand::random::<u64>().to_string(), SESSION_LIFETIME);
    response.headers_mut().append(name, value.try_into().expect("the cookie is ASCII"));
    Ok(response)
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

fn check_session(request: &HttpRequest) -> Result<(), HttpError> {
    let client = client(request)?;
    if client.is_anonymous() {
        return Err(HttpError::unauthorized("log in first"));
    }
    if !client.has_session() {
        return Err(LoginError::NoSession.into());
    }
    Ok(())
}

fn last_token(request: &HttpRequest) -> Option<&str> {
    Cookie::last_token(&public_url(request)).get(request.headers())
}

fn dialog(
    request: &HttpRequest,
    title: &str,
    status: StatusCode,
    lead: &Markup,
    label: &str,
) -> Result<HttpResponse, HttpError> {
    let content = html! { div.dialog.stack {
        (Heading::new(title))
        (lead)
        div.row { (form(request, label)) a.button href=(ACCOUNT) { "Your account" } }
    } };
    let client = client(request)?;
    Ok(Page::new(title, Section::Other, &client).show_with(status, &content))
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
