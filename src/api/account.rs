//! What people can do about their own account, and the revocation of their tokens.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, get, post, put, web};
use flotilla_raft::json::Object;
use flotilla_raft::{DocumentKind, DocumentName, level};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use utoipa::ToSchema;
use utoipa_actix_web::service_config::ServiceConfig;

use super::documents::{change, put_all, refused, text_at, unavailable};
use crate::access::passwords::hashed;
use crate::access::{Client, Login, LoginError};
use crate::documents::access::ANONYMOUS;
use crate::documents::account::User;
use crate::documents::revocations::{Revocations, is_user};
use crate::documents::{account_changes, parse_stored};
use crate::http::body::read_body;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::request::{client, connection};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::values::password;
use crate::values::timestamp::rfc3339;

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 16 << 10;

/// How often a revocation is tried while others change the same document.
const ATTEMPTS_MAX: usize = 20;

/// A hash takes 19 MiB, so a node makes one at a time.
static HASHING: Semaphore = Semaphore::const_new(1);

/// Registers the routes.
pub(crate) fn configure(routes: &mut ServiceConfig<'_>) {
    routes.service(get_account).service(change_password).service(revoke_user);
}

/// Who a client is, and what it may do.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Profile {
    /// Such as `user:alice` or `robot:ci`. `operator` with the cluster secret, and `anonymous` without logins.
    pub(crate) name: String,
    /// The groups that it belongs to.
    pub(crate) groups: Vec<String>,
    /// What it has logged in with, such as `password` or `personal token`.
    pub(crate) login: Option<String>,
    /// When its token expires, in RFC 3339 format.
    pub(crate) expires: Option<String>,
    /// What the access rules allow it, such as `push payments/**`. Roles in Kubernetes may allow more.
    pub(crate) permissions: Vec<String>,
}

impl Profile {
    /// Describes a client.
    pub(crate) fn of(client: &Client) -> Self {
        Self {
            name: if client.name().is_empty() { ANONYMOUS } else { client.name() }.to_owned(),
            groups: client.identity.groups.clone(),
            login: client.login.name().map(str::to_owned),
            expires: client.expires_ms().map(rfc3339),
            permissions: client.permissions(),
        }
    }
}

/// A change of one's own password.
#[derive(Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct PasswordChange {
    /// The password until now.
    pub(crate) current: String,
    /// The new password, with at least 8 characters.
    pub(crate) new: String,
}

/// The user whose tokens and sessions end.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Revocation {
    /// `NAME`, or `ISSUER/NAME` for a user of an issuer.
    pub(crate) user: String,
}

/// The result of a change to an account.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct AccountChanged {
    /// The revision at which it took effect.
    pub(crate) revision: u64,
    /// The nodes that have not confirmed the change, and may still accept the former password or the tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed: Vec<String>,
}

/// Says who the client is and what it may do.
#[utoipa::path(responses((status = 200, body = Profile)))]
#[get("/api/v1/account")]
async fn get_account(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    Ok(HttpResponse::Ok().json(Profile::of(&*client(&request)?)))
}

/// Changes the password of the user who sends the request. This ends their personal tokens and sessions.
#[utoipa::path(
    request_body(content = PasswordChange),
    responses(
        (status = 200, body = AccountChanged),
        (status = 400, description = "The client is no user with a password, or the new one is too short"),
        (status = 403, description = "The current password is wrong"),
    )
)]
#[put("/api/v1/account/password")]
async fn change_password(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let name = client.name().strip_prefix("user:").filter(|name| !name.contains('/'));
    let name = name.ok_or_else(|| refused("only users of this registry have a password here"))?;
    let PasswordChange { current, new } = body(&node, &request, payload, r#"{"current": "…", "new": "…"}"#).await?;
    let new = password::parse(&new).and_then(password::long_enough).map_err(refused)?;
    // Before the password is verified: if the account changes afterwards, the condition below fails.
    node.consensus.read_barrier().await?;
    let document = DocumentName::new(DocumentKind::User, name)?;
    let stored = text_at(&node, &document, node.consensus.applied_index()).await?;
    let wrong = || HttpError::new(StatusCode::FORBIDDEN, Code::Denied, "the current password is wrong");
    let (revision, text) = stored.ok_or_else(wrong)?;
    match node.guard.access().log_in(name, &current, connection(&request)?.address).await {
        Ok(verified) if verified.login == Login::Password => {}
        Err(error @ (LoginError::TooManyFailures(_) | LoginError::Busy | LoginError::Storage(_))) => {
            return Err(error.into());
        }
        _ => return Err(wrong()),
    }
    let turn = HASHING.acquire().await;
    let documents = blocking_http(move || {
        let _turn = turn;
        let changed = hashed(&new).and_then(|hash| User::with_password(&text, hash));
        parse_stored(&changed.map_err(refused)?).map_err(refused)
    });
    let changes = put_all(&node, documents.await?, Some(revision)).await?;
    let revision = changes.first().map_or(revision, |change| change.revision);
    let unconfirmed = node.consensus.wait_applied_everywhere(revision).await;
    Ok(at_revision(revision, Freshness::Current, &AccountChanged { revision, unconfirmed }))
}

/// Ends all personal tokens, access tokens and sessions of a user. The user can log in again.
#[utoipa::path(
    request_body(content = Revocation),
    responses((status = 200, body = AccountChanged), (status = 404, description = "There is no such user or issuer")),
)]
#[post("/api/v1/revocations")]
async fn revoke_user(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let Revocation { user } = body(&node, &request, payload, r#"{"user": "NAME"}"#).await?;
    let user = user.strip_prefix("user:").unwrap_or(&user);
    if !is_user(user) || !is_user(&user.to_lowercase()) {
        return Err(refused("expected the name of a user, as NAME or ISSUER/NAME"));
    }
    node.consensus.read_barrier().await?;
    let owner = user.split_once('/').map_or_else(|| format!("user/{user}"), |(issuer, _)| format!("issuer/{issuer}"));
    if text_at(&node, &owner.parse()?, node.consensus.applied_index()).await?.is_none() {
        let message = format!("there is no {owner}. Users of an issuer are named ISSUER/NAME, as in the audit log");
        return Err(HttpError::not_found(Code::Unsupported, message));
    }
    let mut attempts = 1;
    let revision = loop {
        match add_revocation(&node, user).await {
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED && attempts < ATTEMPTS_MAX => {
                attempts += 1
            }
            result => break result?,
        }
    };
    let unconfirmed = node.consensus.wait_applied_everywhere(revision).await;
    Ok(at_revision(revision, Freshness::Current, &AccountChanged { revision, unconfirmed }))
}

async fn add_revocation(node: &Node, user: &str) -> Result<u64, HttpError> {
    node.consensus.read_barrier().await?;
    if node.consensus.level() >= level::ENDED_SECRETS {
        return change(node, account_changes::revocation(&node.consensus, user).await.map_err(unavailable)?).await;
    }
    let stored =
        text_at(node, &DocumentName::default_of(DocumentKind::Revocations), node.consensus.applied_index()).await?;
    let revision = stored.as_ref().map_or(0, |(revision, _)| *revision);
    let user = user.to_owned();
    let now_ms = node.consensus.now_ms();
    let documents = blocking_http(move || {
        let known = stored.map(|(_, text)| Revocations::parse(&text)).transpose().map_err(refused)?;
        parse_stored(&known.unwrap_or_default().text_with(&user, now_ms).map_err(refused)?).map_err(refused)
    });
    let changes = put_all(node, documents.await?, Some(revision)).await?;
    Ok(changes.first().map_or(revision, |change| change.revision))
}

/// Reads a JSON object. The parser's message is left out, because it may repeat a password.
async fn body<T: DeserializeOwned>(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
    expected: &str,
) -> Result<T, HttpError> {
    let mut memory = node.oci.bodies.share();
    let body = read_body(request, payload, BODY_MAX, node.config.body_timeout, &mut memory).await?;
    let Object(value) = serde_json::from_slice(&body).map_err(|_| refused(format_args!("expected {expected}")))?;
    Ok(value)
}
