//! Web pages that show the images and the state of the cluster, and let people log in and manage their own tokens.
//!
//! They **never** change an image or a rule: for that, they show the command.

mod account;
mod audit;
mod claims;
mod cluster;
mod compare;
mod container;
mod image;
mod login;
mod repositories;
mod rules;
mod running;
mod tags;
mod trust;

use std::fmt::Display;
use std::sync::LazyLock;
use std::time::Duration;

use actix_web::body::{BoxBody, EitherBody, MessageBody, to_bytes};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    REFERRER_POLICY,
};
use actix_web::http::{Method, StatusCode};
use actix_web::middleware::{Compress, Next};
use actix_web::{Error, HttpMessage as _, HttpRequest, HttpResponse, web};
use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest};
use maud::{DOCTYPE, Markup, html};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde_json::Value;

use crate::access::Client;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::guard::Guard;
use crate::http::request::{client, header, query};
use crate::http::route::{Route, is_page};
use crate::node::Node;
use crate::process::blocking::blocking;
use crate::registry::image::ImageName;
use crate::registry::view::{Repository, View};
use crate::values::escape;
use crate::values::timestamp::{self, passed, rfc3339};

/// The `Content-Security-Policy` of all pages: only our own stylesheet and script may be used.
const SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; \
                               form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

/// Selects the version of a document that is in force.
const NOW: u64 = u64::MAX - 1;

const HTML: &str = "text/html; charset=utf-8";

/// The characters of a name that are encoded in a query.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC.remove(b':');

/// How many characters of a label, a command or an annotation are shown.
const TEXT_MAX: usize = 300;

/// How often the page about the cluster is updated, and how often the others, for the times on them.
const REFRESH_SECONDS: [u64; 2] = [15, 60];

/// A file that the pages load. Its path contains a hash, so that browsers can keep it until it changes.
struct Static {
    path: String,
    content_type: &'static str,
    text: &'static str,
}

impl Static {
    fn new(text: &'static str, extension: &str, content_type: &'static str) -> Self {
        let digest = Digest::of(Algorithm::Sha256, text.as_bytes()).hex();
        let path = format!("/ui/static/{}.{extension}", digest.get(..12).unwrap_or_default());
        Self { path, content_type, text }
    }
}

static STYLE: LazyLock<Static> =
    LazyLock::new(|| Static::new(include_str!("style.css"), "css", "text/css; charset=utf-8"));
static SCRIPT: LazyLock<Static> =
    LazyLock::new(|| Static::new(include_str!("live_update.js"), "js", "text/javascript; charset=utf-8"));

/// Registers the routes.
pub(crate) fn configure(routes: &mut web::ServiceConfig) {
    let others = web::scope("/ui")
        .wrap(Compress::default())
        .route("/account", web::get().to(account::show))
        .route("/account/revoke", web::post().to(account::revoke))
        .route("/account/token", web::post().to(account::make_token))
        .route("/ca.crt", web::get().to(account::authority))
        .route("/cluster", web::get().to(cluster::show))
        .route("/rules", web::get().to(rules::show))
        .route("/running", web::get().to(running::show))
        .route("/audit", web::get().to(audit::show))
        .route("/static/{file}", web::get().to(file))
        .route("/attachments/{repository:.+}", web::get().to(trust::download))
        .route("/repositories/{repository:.+}", web::get().to(repository));
    routes
        .service(web::resource("/").wrap(Compress::default()).get(repositories::list))
        .service(web::resource("/login").get(login::show).post(login::with_password))
        .route("/login/with/{issuer}", web::get().to(login::with_issuer))
        .route("/login/callback/{issuer}", web::get().to(login::callback))
        .route("/logout", web::post().to(login::log_out))
        .service(others);
}

/// A repository, one of its images if the query has `image`, two of them if it also has `with`, or its deleted tags with
/// `deleted`.
async fn repository(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    if query(&request, "deleted").is_some() {
        return tags::deleted(&node, &request, repository).await;
    }
    match (query(&request, "image"), query(&request, "with").filter(|other| !other.is_empty())) {
        (Some(one), Some(other)) => compare::show(&node, &request, repository, [one.trim(), other.trim()]).await,
        (Some(reference), None) => image::show(&node, &node.admission, &request, repository, &reference).await,
        (None, _) => tags::show(&node, &node.guard, &request, repository).await,
    }
}

/// The address of the page about an image.
fn address(repository: impl Display, reference: impl Display) -> String {
    format!("/ui/repositories/{repository}?image={reference}")
}

async fn file(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let file = [&*STYLE, &*SCRIPT].into_iter().find(|file| file.path == request.path());
    let file = file.ok_or_else(HttpError::no_such_endpoint)?;
    let forever = (CACHE_CONTROL, "public, max-age=31536000, immutable");
    Ok(HttpResponse::Ok().content_type(file.content_type).insert_header(forever).body(file.text))
}

/// When a page is updated while it is open.
#[derive(Clone, Copy)]
enum Live<'a> {
    No,
    /// When an image of the matching repositories changes after a revision.
    Images {
        pattern: &'a str,
        since: u64,
    },
    /// Every few seconds.
    Always,
}

impl<'a> Live<'a> {
    /// When an image of the matching repositories changes from now on. Call this before the images are read.
    fn images(node: &Node, pattern: &'a str) -> Self {
        Self::Images { pattern, since: node.consensus.applied_index() }
    }
}

/// A page without its content.
struct Page<'a> {
    title: &'a str,
    client: &'a Client,
    freshness: Freshness,
    live: Live<'a>,
}

impl Page<'_> {
    fn show(&self, content: &Markup) -> HttpResponse {
        let content = html! {
            @if self.freshness == Freshness::Stale {
                p.notice { "There is no quorum, so this page may be out of date." }
            }
            (content)
        };
        HttpResponse::Ok().content_type(HTML).body(layout(self.title, self.live, Some(self.client), &content))
    }
}

/// Links to the pages that this client may see.
fn navigation(client: &Client, title: &str) -> Markup {
    let pages = [
        ("/", "Repositories"),
        ("/ui/cluster", "Cluster"),
        ("/ui/running", "Running"),
        ("/ui/rules", "Rules"),
        ("/ui/audit", "Audit log"),
    ];
    let is_shown = |path: &str| {
        path == "/" || client.may(Permission::Audit, None) || (path == "/ui/audit" && !client.teams().is_empty())
    };
    html! {
        nav {
            @for (path, name) in pages.iter().filter(|(path, _)| is_shown(path)) {
                a href=(path) aria-current=[(*name == title).then_some("page")] { (name) }
            }
            @if client.has_session() {
                a.user href="/ui/account" title="Your tokens and permissions" { (client.name()) }
            } @else if !client.is_anonymous() && !client.name().is_empty() {
                a.user href={ "/login?not=" (utf8_percent_encode(client.name(), IN_QUERY)) } title="Log in as somebody else" { (client.name()) }
            } @else if !client.may(Permission::Admin, None) {
                a.user href="/login" { "Log in" }
            }
        }
    }
}

fn layout(title: &str, live: Live<'_>, client: Option<&Client>, content: &Markup) -> String {
    // Anonymous clients may not watch.
    let may_watch = client.is_some_and(|client| !client.is_anonymous() || client.may(Permission::Admin, None));
    let (watch, since) = match live {
        Live::Images { pattern, since } if may_watch => (Some(pattern), Some(since)),
        _ => (None, None),
    };
    let [often, rarely] = REFRESH_SECONDS;
    let refresh = match live {
        Live::Always => Some(often),
        Live::Images { .. } => Some(rarely),
        Live::No => None,
    };
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                title { (title) " · Flotilla" }
                link rel="stylesheet" href=(STYLE.path);
                script src=(SCRIPT.path) defer {}
            }
            body data-watch=[watch] data-since=[since] data-refresh=[refresh] {
                header { div { a.brand href="/" { "Flotilla" } @if let Some(client) = client { (navigation(client, title)) } } }
                main { (content) }
            }
        }
    };
    escape::lines(&page.into_string()).into_owned()
}

/// The middleware for pages: their security policy, and errors that people can read.
pub(crate) async fn finish(
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<EitherBody<impl MessageBody>>, Error> {
    let is_page = is_page(request.path());
    let is_head = request.method() == Method::HEAD;
    let guard = if is_page { request.app_data::<web::Data<Guard>>() } else { None };
    if let Some(url) = guard.and_then(|guard| guard.url(&request)) {
        request.extensions_mut().insert(PublicUrl(url));
    }
    let mut answer = next.call(request).await?;
    if let Some(location) = better_page(answer.request(), answer.status()) {
        let redirect = login::see(&location).insert_header((CACHE_CONTROL, "no-store")).finish();
        return Ok(answer.into_response(redirect).map_into_right_body());
    }
    if !is_page {
        return Ok(answer.map_into_left_body());
    }

    // The address of a page may contain the code of a login.
    answer.headers_mut().insert(REFERRER_POLICY, HeaderValue::from_static("same-origin"));
    answer.headers_mut().insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static(SECURITY_POLICY));
    if !answer.headers().contains_key(CACHE_CONTROL) {
        // What a page shows depends on the user.
        answer.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
    let is_readable = answer.headers().get(CONTENT_TYPE).is_some_and(|found| found == HTML);
    if !(answer.status().is_client_error() || answer.status().is_server_error()) || is_head || is_readable {
        return Ok(answer.map_into_left_body());
    }

    let (request, answer) = answer.into_parts();
    // The errors of handlers have already been compressed.
    let message = answer.error().and_then(|error| Some(error.as_error::<HttpError>()?.message()));
    let (answer, body) = answer.into_parts();
    let message = match message {
        Some(message) => message,
        None => {
            let error: Value = serde_json::from_slice(&to_bytes(body).await.unwrap_or_default()).unwrap_or_default();
            error["errors"][0]["message"].as_str().unwrap_or("the node could not answer").to_owned()
        }
    };
    let title = match answer.status() {
        StatusCode::UNAUTHORIZED => "Log in",
        StatusCode::FORBIDDEN => "No access",
        StatusCode::NOT_FOUND => "Not found",
        StatusCode::SERVICE_UNAVAILABLE => "Not available",
        _ => "Error",
    };
    let content = html! {
        h1 { (title) }
        @if answer.status() == StatusCode::UNAUTHORIZED {
            p { a href="/login" { "Log in" } " to see this page." }
        } @else {
            p { (capitalized(&message)) "." }
        }
    };
    let page = layout(title, Live::No, client(&request).ok().as_deref(), &content);
    let mut answer = answer.set_body(BoxBody::new(page));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(HTML));
    answer.headers_mut().remove(CONTENT_ENCODING);
    Ok(ServiceResponse::new(request, answer).map_into_right_body())
}

/// Where to send a browser instead of an error: to the login page, or from the name of an image to its page.
fn better_page(request: &HttpRequest, status: StatusCode) -> Option<String> {
    let is_browser =
        || request.method() == Method::GET && header(request, ACCEPT).is_some_and(|types| types.contains("text/html"));
    let path = request.path();
    match status {
        StatusCode::UNAUTHORIZED if is_page(path) && is_browser() && !request.headers().contains_key(AUTHORIZATION) => {
            Some(login::address(request.uri().path_and_query()?.as_str()))
        }
        StatusCode::NOT_FOUND if is_browser() && Route::parse(path).is_err() => image_page(path),
        _ => None,
    }
}

/// The page about the image that a path such as `/team/app:v1` names, whether it exists or not.
fn image_page(path: &str) -> Option<String> {
    let name = path.trim_matches('/');
    if ["v1", "v2", "api", "ui", "login"].contains(&name.split('/').next()?) {
        return None;
    }
    let name: ImageName = percent_decode_str(name).decode_utf8().ok()?.parse().ok()?;
    let repository: RepositoryName = name.path.parse().ok()?;
    Some(name.pointer().map_or_else(|| format!("/ui/repositories/{repository}"), |image| address(&repository, image)))
}

fn capitalized(text: &str) -> String {
    // Not names, such as `user:alice`.
    if text.split(' ').next().is_some_and(|word| word.contains([':', '/', '.'])) {
        return text.to_owned();
    }
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

/// How long ago something happened, with the exact time as a tooltip.
fn ago(now_ms: u64, time_ms: u64) -> Markup {
    let passed = passed(Duration::from_millis(now_ms.saturating_sub(time_ms)));
    html! { time datetime=(rfc3339(time_ms)) title=(rfc3339(time_ms)) { (passed) } }
}

/// How long ago a time in RFC 3339 format was, with the exact time as a tooltip.
fn ago_at(now_ms: u64, time: &str) -> Markup {
    html! { @if let Some(time) = timestamp::parse(time) { (ago(now_ms, time.as_millis() as u64)) } @else { "–" } }
}

/// A link to the source code of an image. Strangers write these, so anything but a web address stays text.
fn source_link(source: &str) -> Markup {
    let url = reqwest::Url::parse(source).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    html! { @match url {
        Some(url) => a href=(url) rel="nofollow noreferrer" { (url.as_str().trim_start_matches("https://")) },
        None => bdi { (source) },
    } }
}

/// The way from the list of repositories to one, or to its folder.
fn breadcrumbs(repository: &Repository, is_linked: bool) -> Markup {
    let (folder, rest) = repository.name().as_str().split_once('/').unzip();
    html! { p.path {
        a href="/" { "Repositories" }
        @if let Some(folder) = folder { " / " a href={ "/?path=" (folder) } { (folder) } }
        @if is_linked { " / " a href={ "/ui/repositories/" (repository) } { (rest.unwrap_or(repository.name().as_str())) } }
    } }
}

/// How many rows a page of repositories or tags has.
const ROWS: usize = 100;

/// How many rows the last page may come after. Finding them takes memory.
const SKIPPED_MAX: usize = 100_000;

/// The number of rows on earlier pages.
fn skipped(request: &HttpRequest) -> usize {
    query(request, "skip").and_then(|number| number.parse().ok()).unwrap_or(0).min(SKIPPED_MAX)
}

/// Links to the previous and the next page of a list. `address` ends with the parameter for the first row of a page.
fn pager(address: &str, skipped: usize, rows: usize, has_next: bool) -> Markup {
    html! { @if skipped > 0 || has_next { p.pager {
        @if skipped > 0 { a rel="prev" href={ (address) (skipped.saturating_sub(rows)) } { "Previous page" } }
        @if has_next { a rel="next" href={ (address) (skipped + rows) } { "Next page" } }
    } } }
}

/// Who did something. Only clients that have logged in see this: names may be e-mail addresses.
fn by(client: &Client, actor: &str) -> Markup {
    html! { @if !actor.is_empty() && !client.is_anonymous() { span.minor { " by " (actor) } } }
}

/// At most this many characters of a text that a stranger wrote.
fn limited(text: &str) -> &str {
    text.char_indices().nth(TEXT_MAX).map_or(text, |(end, _)| &text[..end])
}

/// The beginning of a digest, with all of it as a tooltip.
fn short(digest: &str) -> Markup {
    let end = digest.find(':').map_or(12, |colon| colon + 13);
    html! { code title=(digest) { (digest.get(..end).unwrap_or(digest)) } }
}

/// The scheme, host and port that the client used.
struct PublicUrl(String);

fn public_url(request: &HttpRequest) -> String {
    request.extensions().get::<PublicUrl>().map(|url| url.0.clone()).unwrap_or_default()
}

/// Whether the client reached the registry without HTTPS.
fn is_plain(request: &HttpRequest) -> bool {
    public_url(request).starts_with("http://")
}

/// The name of this registry in images: the one that the client used, unless `registry_names` only has others.
async fn host(request: &HttpRequest) -> Result<String, HttpError> {
    let view = View::of(request)?;
    let names = blocking(move || view.registry_names()).await.unwrap_or_default();
    let used = public_url(request).split_once("://").map_or_else(String::new, |(_, host)| host.to_owned());
    match names.first() {
        Some(first) if !names.contains(&used) => Ok(first.clone()),
        _ => Ok(used),
    }
}
