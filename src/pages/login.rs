//! Logging in with a password or through an issuer, and logging out.

use std::sync::Arc;

use actix_web::http::StatusCode;
use actix_web::http::header::{ORIGIN, WWW_AUTHENTICATE};
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, HttpResponseBuilder, ResponseError as _, web};
use maud::{Markup, html};

use super::addresses::{ACCOUNT, NEXT_MAX, in_query, public_url, see};
use super::forms::{check_form, fields};
use super::layout::Page;
use super::ui::{self, Heading, Icon, Tone};
use crate::access::{Callback, Client, LoginError, LoginReport, SESSION_LIFETIME, SIGN_ON_TIMEOUT};
use crate::documents::access::Permission;
use crate::http::cookies::Cookie;
use crate::http::error::HttpError;
use crate::http::guard::PAGE_CHALLENGE;
use crate::http::record::HandlerNotes;
use crate::http::request::{client, connection, query};
use crate::node::Node;

/// The most bytes that the cookies and the address of a login's response may have together. With its defaults, nginx answers 502 if all
/// headers exceed 4 KiB.
const WELCOME_MAX: usize = 3200;

/// `GET /login`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    // A browser only forgets a password for Basic authentication when it is refused.
    if !client.has_session() && query(&request, "not").is_some_and(|name| *name == **client.name()) {
        return Err(HttpError::unauthorized("log in first").header(WWW_AUTHENTICATE, PAGE_CHALLENGE));
    }
    let wanted = query(&request, "next");
    let next = next(wanted.as_deref());
    if client.has_session() || client.is_unrestricted() {
        return Ok(see(next).finish());
    }
    node.guard.check_password_is_private(&connection(&request)?)?;
    form(&node, next, "", None).await
}

/// `POST /login`
pub(super) async fn with_password(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let connection = connection(&request)?;
    let access = node.guard.access();
    node.guard.check_password_is_private(&connection)?;
    let fields = fields(&node, &request, payload).await?;
    let field = |name: &str| fields.get(name).map_or("", String::as_str);
    let name = field("name");
    let password = field("password");
    let next = next(Some(field("next")));
    let login = access.claimed_account(name, password);
    request.extensions_mut().insert(HandlerNotes { login, ..HandlerNotes::default() });
    let logged_in = access.log_in(name, password, connection.address).await.map_err(|error| match error {
        // The hints are for clients such as docker.
        LoginError::WrongPasswordWithHint(_) => HttpError::from(LoginError::WrongPassword),
        other => other.into(),
    });
    match logged_in.and_then(|client| welcome(&node, &request, client, next, None)) {
        Ok(mut response) => Ok(response.finish()),
        Err(error) => form(&node, next, name, Some(error)).await,
    }
}

/// `GET /login/with/{issuer}`
pub(super) async fn with_issuer(
    node: web::Data<Node>,
    request: HttpRequest,
    issuer: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    node.guard.check_password_is_private(&connection(&request)?)?;
    let wanted = query(&request, "next");
    let next = next(wanted.as_deref());
    match node.guard.access().begin_sign_on(&issuer, next.to_owned()).await {
        Ok((url, begun)) => {
            let cookie = Cookie::sign_on(&public_url(&request)).set(&begun, SIGN_ON_TIMEOUT);
            Ok(see(url.as_str()).append_header(cookie).finish())
        }
        Err(error) => form(&node, next, "", Some(error.into())).await,
    }
}

/// `GET /login/callback/{issuer}`
pub(super) async fn callback(
    node: web::Data<Node>,
    request: HttpRequest,
    issuer: web::Path<String>,
    callback: web::Query<Callback>,
) -> Result<HttpResponse, HttpError> {
    node.guard.check_password_is_private(&connection(&request)?)?;
    let cookie = Cookie::sign_on(&public_url(&request));
    let access = node.guard.access();
    let begun = match access.begun_sign_on(&issuer, cookie.get(request.headers()), &callback) {
        Ok(begun) => begun,
        // The cookie stays, because it may belong to a login in another window.
        Err(error) => return form(&node, "/", "", Some(error.into())).await,
    };
    let wanted = begun.next.clone();
    let finished = access.finish_sign_on(begun, callback.into_inner()).await.map_err(HttpError::from);
    let welcomed = finished.and_then(|done| welcome(&node, &request, done.client, &done.next, Some(&done.report)));
    let mut response = match welcomed {
        Ok(mut response) => response.finish(),
        Err(error) => form(&node, &wanted, "", Some(error)).await?,
    };
    // A `state` ends with its first use, also if that fails (RFC 9700, 4.2.4).
    let (name, value) = cookie.delete();
    response.headers_mut().append(name, value.try_into().expect("the name of a cookie is ASCII"));
    Ok(response)
}

/// `POST /logout`
pub(super) async fn log_out(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    // The guard has checked the origin that a browser reports. The proof in an older tab may be that of an earlier session,
    // and whoever clicks there must not stay logged in.
    if client.has_session() && !request.headers().contains_key(ORIGIN) {
        check_form(&node, &request, payload).await?;
    }
    // The cookie stays after a failure, so that the person can try again.
    if node.guard.access().end_session(&client).await.is_err() {
        return Err(HttpError::unavailable(
            "you are still logged in, because the cluster has no quorum. Try again later, or delete this site's cookies",
        ));
    }
    let url = public_url(&request);
    Ok(see("/").append_header(Cookie::session(&url).delete()).append_header(Cookie::claims(&url).delete()).finish())
}

/// The page to show after a login. Only our own pages qualify, or links to this registry could lead anywhere.
fn next(wanted: Option<&str>) -> &str {
    let leads_up = |path: &str| path.split('?').next().is_some_and(|path| path.contains("/.") || path.contains('%'));
    let is_page = |path: &str| path.starts_with("/ui/") || path.starts_with("/?");
    let is_plain = |path: &str| !leads_up(path) && path.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\');
    wanted.filter(|path| path.len() <= NEXT_MAX && is_page(path) && is_plain(path)).unwrap_or("/")
}

/// Begins a session. A login at an issuer has a `report`.
fn welcome(
    node: &Node,
    request: &HttpRequest,
    client: Arc<Client>,
    next: &str,
    report: Option<&LoginReport>,
) -> Result<HttpResponseBuilder, HttpError> {
    let session = node.guard.access().begin_session(&client)?;
    // The start page would only refuse them. This one explains why.
    let is_lost = next == "/" && (client.lacks_groups || !client.may(Permission::Pull, None));
    let mut response = see(if is_lost { ACCOUNT } else { next });
    response.append_header(Cookie::session(&public_url(request)).set(&session, SESSION_LIFETIME));
    if let Some(report) = report.and_then(|report| node.guard.access().seal_report(&client, &session, report))
        && session.len() + report.len() + next.len() <= WELCOME_MAX
    {
        response.append_header(Cookie::claims(&public_url(request)).set(&report, SESSION_LIFETIME));
    }
    request.extensions_mut().insert(HandlerNotes { client: Some(client), ..HandlerNotes::default() });
    Ok(response)
}

/// The login page, with the reason why the last attempt failed.
async fn form(node: &Node, next: &str, name: &str, error: Option<HttpError>) -> Result<HttpResponse, HttpError> {
    let issuers = node.guard.access().sign_on_choices().await?;
    let content = html! { div.dialog.narrow.card { div.stack {
        (Heading::new("Log in"))
        @if let Some(error) = &error { (ui::note(Tone::Bad, format!("{}.", ui::capitalized(&error.message())))) }
        // The cookie of the login must be set for the host to which the issuer returns.
        @for (issuer, url) in &issuers {
            a.button.primary href={ (url) "/login/with/" (issuer) "?next=" (in_query(next)) } { (Icon::Key) "Log in with " (issuer) }
        }
        @if !issuers.is_empty() { p.muted { "Or with an account of this registry:" } }
        (password_form(next, name, issuers.is_empty()))
    } } };
    let status = error.as_ref().map_or(StatusCode::OK, HttpError::status_code);
    let mut response = Page::bare("Log in").show_with(status, &content);
    if let Some(error) = error {
        error.note_in(&mut response);
    }
    Ok(response)
}

fn password_form(next: &str, name: &str, is_only_way: bool) -> Markup {
    html! { form.fields method="post" action="/login" {
        input type="hidden" name="next" value=(next);
        label { "Name" input name="name" value=(name) autocomplete="username" autocapitalize="none" required; }
        label { "Password" input type="password" name="password" autocomplete="current-password" required; }
        button.primary[is_only_way] { "Log in" }
    } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_only_leads_to_our_own_pages() {
        for own in ["/", "/?search=a", "/ui/repositories/a/b?image=sha256:0a&with=v1"] {
            assert_eq!(next(Some(own)), own);
        }
        let long = format!("/ui/{}", "a".repeat(NEXT_MAX));
        for other in [
            "https://a.example",
            "//a.example",
            "/\\a.example",
            "/ui/\\a",
            "/ui/\r\na: b",
            "/ui/../v2/",
            "/ui/%2e%2e/v2/",
            "/v2/",
            "",
            &long,
        ] {
            assert_eq!(next(Some(other)), "/", "{other}");
        }
    }
}
