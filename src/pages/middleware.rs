//! What every response of a page passes through: the security policy, and errors that people can read.

use actix_web::body::{BoxBody, EitherBody, MessageBody, to_bytes};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::http::header::{
    ACCEPT, AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    REFERRER_POLICY,
};
use actix_web::http::{Method, StatusCode};
use actix_web::middleware::Next;
use actix_web::{Error, HttpMessage as _, HttpRequest, web};
use flotilla_raft::RepositoryName;
use maud::html;
use percent_encoding::percent_decode_str;
use serde_json::Value;

use super::addresses::{self, PublicUrl, see};
use super::layout::{HTML, Page, start_page};
use super::ui::{Heading, capitalized};
use crate::http::error::HttpError;
use crate::http::guard::Guard;
use crate::http::request::{client, header};
use crate::http::route::{Route, is_page};
use crate::registry::image::ImageName;

/// The `Content-Security-Policy` of all pages: only our own stylesheet, script and logo may be used.
const SECURITY_POLICY: &str = "default-src 'none'; style-src 'self'; script-src 'self'; img-src 'self'; \
                               connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'";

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
        let redirect = see(&location).insert_header((CACHE_CONTROL, "no-store")).finish();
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
    let is_unknown_address = answer.status() == StatusCode::NOT_FOUND && Route::parse(request.path()).is_err();
    let message = match message {
        _ if is_unknown_address => "there is no page at this address".to_owned(),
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
    let client = client(&request).ok();
    let content = html! { div.dialog.stack {
        (Heading::new(title))
        @if answer.status() == StatusCode::UNAUTHORIZED {
            p { a href="/login" { "Log in" } " to see this page." }
        } @else {
            p { (capitalized(&message)) "." }
            @if let Some(address) = page_of_form(&request) { p { a href=(address) { "Load the page again" } } }
            p { a href=(start_page(client.as_deref())) { "Go to the start page" } }
        }
    } };
    let page = Page { client: client.as_deref(), ..Page::bare(title) }.text(&content);
    let mut answer = answer.set_body(BoxBody::new(page));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(HTML));
    answer.headers_mut().remove(CONTENT_ENCODING);
    Ok(ServiceResponse::new(request, answer).map_into_right_body())
}

/// Where to send a browser instead of an error: to the login page, to a start page that it may see, or from the name of an
/// image to its page.
fn better_page(request: &HttpRequest, status: StatusCode) -> Option<String> {
    if !header(request, ACCEPT).is_some_and(|types| types.contains("text/html")) {
        return None;
    }
    let is_get = request.method() == Method::GET;
    let path = request.path();
    match status {
        StatusCode::UNAUTHORIZED if is_page(path) && !request.headers().contains_key(AUTHORIZATION) => {
            let next = if is_get { request.uri().path_and_query()?.as_str() } else { page_of_form(request)? };
            Some(addresses::of_login(next))
        }
        StatusCode::FORBIDDEN if is_get && path == "/" => {
            Some(start_page(client(request).ok().as_deref())).filter(|start| start != "/")
        }
        StatusCode::NOT_FOUND if is_get && Route::parse(path).is_err() => image_page(path),
        _ => None,
    }
}

/// The page that shows the form which a request has sent. Below `/ui`, each form is sent to the address of such a page.
fn page_of_form(request: &HttpRequest) -> Option<&str> {
    if request.method() != Method::POST || !request.path().starts_with("/ui/") {
        return None;
    }
    Some(request.uri().path_and_query()?.as_str())
}

/// The page about the image that a path such as `/team/app:v1` names, whether it exists or not.
fn image_page(path: &str) -> Option<String> {
    let name: ImageName = percent_decode_str(path.trim_matches('/')).decode_utf8().ok()?.parse().ok()?;
    // Without a tag or a digest, these are more likely the mistyped addresses of other routes.
    let is_route =
        |start: &&str| name.path.strip_prefix(*start).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
    if name.pointer().is_none() && ["v1", "v2", "api/v1", "ui", "login"].iter().any(is_route) {
        return None;
    }
    let repository: RepositoryName = name.path.parse().ok()?;
    Some(match name.pointer() {
        Some(image) => addresses::of_image(&repository, image),
        None => addresses::of_repository(&repository),
    })
}
