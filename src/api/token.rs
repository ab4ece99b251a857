//! Access tokens for clients, by the protocol of Docker
//! (<https://distribution.github.io/distribution/spec/auth/token>).

use actix_web::http::StatusCode;
use actix_web::http::header::{AUTHORIZATION, HeaderValue, WWW_AUTHENTICATE};
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, ResponseError as _, get, post, web};
use serde::Serialize;

use crate::access::token::Scopes;
use crate::access::{Client, Login, LoginError};
use crate::http::error::{Code, HttpError};
use crate::http::guard::Guard;
use crate::http::record::HandlerNotes;
use crate::http::request::{connection, query_all};
use crate::node::Node;
use crate::values::timestamp::rfc3339;

/// How long clients should use a token, in seconds. Nodes accept it for longer, because some clients are late.
const EXPIRES_IN: u64 = 300;

/// How long clients that logged in with the token of an issuer should use a token, in seconds. The issuer's token may
/// have expired by the time they need another one.
const EXPIRES_IN_ONCE: u64 = 3600;

/// The maximum size of a login form, in bytes.
const FORM_MAX: u64 = 64 << 10;

/// An access token.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct IssuedToken {
    token: String,
    /// The same token, for clients of OAuth 2.
    access_token: String,
    /// How long to use it, in seconds.
    expires_in: u64,
    /// In RFC 3339 format.
    issued_at: String,
    /// The scopes that were asked for. The access rules decide about each request.
    scope: String,
}

/// The form of a login.
#[derive(Default)]
struct Form {
    grant_type: String,
    username: String,
    password: String,
    scopes: Vec<String>,
}

/// Issues an access token. Clients without credentials get an anonymous one.
#[cfg_attr(test, utoipa::path(
    params(
        ("authorization" = Option<String>, Header, description = "Basic authentication"),
        ("scope" = Option<String>, Query, description = "What the token is for, such as `repository:team/app:pull`; may be repeated"),
    ),
    responses((status = 200, body = IssuedToken), (status = 401, description = "Wrong name or password")),
))]
#[get("/token")]
pub(super) async fn get_token(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let connection = connection(&request)?;
    let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    if authorization.is_some() {
        node.guard.check_password_is_private(&connection)?;
    }
    let client = node.guard.access().identify(authorization, connection.address).await.map_err(refused)?;
    request.extensions_mut().insert(HandlerNotes { client: Some(client.clone()), ..HandlerNotes::default() });
    issue(&node.guard, &client, query_all(&request, "scope").iter().map(AsRef::as_ref))
}

/// Issues an access token for the name and password in a form.
#[cfg_attr(test, utoipa::path(
    request_body(
        content = String, content_type = "application/x-www-form-urlencoded",
        description = "`grant_type=password` with `username`, `password` and `scope`"
    ),
    responses((status = 200, body = IssuedToken), (status = 401, description = "Wrong name or password")),
))]
#[post("/token")]
pub(super) async fn post_token(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let connection = connection(&request)?;
    let (body, _memory) = node.read_body(&request, payload, FORM_MAX).await?;
    let mut form = Form::default();
    for (name, value) in form_urlencoded::parse(&body) {
        match &*name {
            "grant_type" => form.grant_type = value.into_owned(),
            "username" => form.username = value.into_owned(),
            "password" => form.password = value.into_owned(),
            "scope" => form.scopes.push(value.into_owned()),
            _ => {}
        }
    }
    if form.grant_type != "password" {
        return Err(HttpError::bad_request(Code::Unsupported, "the only supported grant_type is password"));
    }
    node.guard.check_password_is_private(&connection)?;
    let name = form.username;
    let password = form.password;
    let login = node.guard.access().claimed_account(&name, &password);
    request.extensions_mut().insert(HandlerNotes { login, ..HandlerNotes::default() });
    let client = node.guard.access().log_in(&name, &password, connection.address).await.map_err(refused)?;
    request.extensions_mut().insert(HandlerNotes { client: Some(client.clone()), ..HandlerNotes::default() });
    issue(&node.guard, &client, form.scopes.iter().map(String::as_str))
}

fn issue<'a>(guard: &Guard, client: &Client, scopes: impl Iterator<Item = &'a str>) -> Result<HttpResponse, HttpError> {
    let scopes: Vec<_> = scopes.collect();
    let scope = scopes.join(" ");
    let (token, issued_ms) = guard.access().issue(client, Scopes::parse(scopes.into_iter())).map_err(refused)?;
    let issued_at = rfc3339(issued_ms);
    let is_once = client.login == Login::IdToken;
    let expires_in = if is_once { EXPIRES_IN_ONCE } else { EXPIRES_IN };
    Ok(HttpResponse::Ok().json(IssuedToken { access_token: token.clone(), token, expires_in, issued_at, scope }))
}

fn refused(refused: LoginError) -> HttpError {
    let error = HttpError::from(refused);
    let basic = HeaderValue::from_static("Basic realm=\"flotilla\"");
    if error.status_code() == StatusCode::UNAUTHORIZED { error.header(WWW_AUTHENTICATE, basic) } else { error }
}
