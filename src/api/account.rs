//! What people can do about their own account, and the revocation of their tokens.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, get, post, put, web};
use flotilla_raft::actor::ANONYMOUS;
use flotilla_raft::json::Object;
use flotilla_raft::{Actor, DocumentKind, DocumentName};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::documents::unconfirmed::replica_warning;
use super::documents::{Terms, change, put_on_terms, refused, text_at, unavailable};
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::access::passwords::hashed;
use crate::access::{Client, Login, LoginError};
use crate::documents::access::Permission;
use crate::documents::account::User;
use crate::documents::account_changes::{self, RevokedBy};
use crate::documents::parse_stored;
use crate::documents::revocations::is_user;
use crate::documents::teams::Team;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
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

/// How often a user may end their own tokens at one node. Each time, all nodes read all accounts again.
const OWN_REVOCATION_EVERY: Duration = Duration::from_secs(10);

/// The users who have done that lately, and when.
static OWN_REVOCATIONS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());

/// Who a client is, and what it may do.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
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
    /// Whether it has the permission `admin`.
    #[serde(default)]
    pub(crate) is_admin: bool,
    /// Whether it has the permission `audit`, which `admin` includes.
    #[serde(default)]
    pub(crate) may_audit: bool,
    /// The teams that it owns.
    #[serde(default)]
    pub(crate) teams: Vec<OwnedTeam>,
}

/// A delegation that names a client among its owners.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct OwnedTeam {
    /// The name of its documents, and the `team` of its robots.
    pub(crate) name: String,
    /// Each stands for the repository with this name, and all below it.
    pub(crate) paths: Vec<String>,
}

impl OwnedTeam {
    /// Describes a team.
    pub(crate) fn of(team: &Team) -> Self {
        Self { name: team.name.clone(), paths: team.paths.iter().map(str::to_owned).collect() }
    }

    /// Such as `the team payments, with the path payments`.
    pub(crate) fn phrase(&self) -> String {
        let noun = if self.paths.len() == 1 { "path" } else { "paths" };
        format!("the team {}, with the {noun} {}", self.name, self.paths.join(", "))
    }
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
            is_admin: client.may(Permission::Admin, None),
            may_audit: client.may(Permission::Audit, None),
            teams: client.teams().iter().map(OwnedTeam::of).collect(),
        }
    }
}

/// A change of one's own password.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct PasswordChange {
    /// The password until now.
    pub(crate) current: String,
    /// The new password, with at least 8 characters.
    pub(crate) new: String,
}

/// The user whose tokens and sessions are revoked.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Revocation {
    /// `NAME`, or `ISSUER/NAME` for a user of an issuer.
    pub(crate) user: String,
}

/// The result of a change to an account.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct AccountChanged {
    /// The revision at which it took effect.
    pub(crate) revision: u64,
    /// The nodes that have not confirmed the change, and may still accept the former password or the tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed: Vec<String>,
}

/// The result of revoking one's own tokens and sessions.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct OwnRevocation {
    /// The revision at which it took effect.
    pub(crate) revision: u64,
    /// The nodes that have not confirmed the change, and may still accept the tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) unconfirmed: Vec<String>,
    /// About the sites that follow this one, if they may still accept tokens.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) warnings: Vec<String>,
}

/// Says who the client is and what it may do.
#[cfg_attr(test, utoipa::path(responses((status = 200, body = Profile))))]
#[get("/api/v1/account")]
pub(super) async fn get_account(request: HttpRequest) -> Result<HttpResponse, HttpError> {
    Ok(HttpResponse::Ok().json(Profile::of(&*client(&request)?)))
}

/// Changes the password of the user who sends the request. This revokes their personal tokens and sessions.
#[cfg_attr(test, utoipa::path(
    request_body(content = PasswordChange),
    responses(
        (status = 200, body = AccountChanged),
        (status = 400, description = "The client is no user with a password, or the new one is too short"),
        (status = 403, description = "The current password is wrong"),
    )
))]
#[put("/api/v1/account/password")]
pub(super) async fn change_password(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let name = client.actor().local_user();
    let name = name.ok_or_else(|| refused("only users of this registry have a password here"))?;
    let PasswordChange { current, new } = body(&node, &request, payload, r#"{"current": "…", "new": "…"}"#).await?;
    let new = password::parse(&new).and_then(password::long_enough).map_err(refused)?;
    // Before the password is verified: if the account changes afterwards, the condition below fails.
    node.consensus.read_barrier().await?;
    let document = DocumentName::new(DocumentKind::User, name)?;
    let stored = text_at(&node, &document, node.consensus.applied_index()).await?;
    let wrong = || HttpError::forbidden("the current password is wrong");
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
    let changes = put_on_terms(&node, documents.await?, Vec::new(), Terms::at(Some(revision))).await?;
    let revision = changes.first().map_or(revision, |change| change.revision);
    let unconfirmed = node.consensus.wait_applied_everywhere(revision).await;
    Ok(at_revision(revision, Freshness::Current, &AccountChanged { revision, unconfirmed }))
}

/// Revokes all personal tokens, access tokens and sessions of the user who sends the request. The user can log in again.
#[cfg_attr(test, utoipa::path(
    responses(
        (status = 200, body = OwnRevocation),
        (status = 400, description = "The client is no person"),
        (status = 429, description = "The user has asked for this within the last 10 seconds"),
    )
))]
#[post("/api/v1/account/revoke")]
pub(super) async fn revoke_own(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let done = revoke_own_tokens(&node, &client).await?;
    Ok(at_revision(done.revision, Freshness::Current, &done))
}

/// Ends all personal tokens, access tokens and sessions of a client.
///
/// # Errors
/// 400 unless it is a person, 429 if it has just asked for this.
pub(crate) async fn revoke_own_tokens(node: &Node, client: &Client) -> Result<OwnRevocation, HttpError> {
    let user = own_user(client)?;
    let revision = if client.may(Permission::Admin, None) {
        revoke(node, user).await?
    } else {
        node.consensus.read_barrier().await?;
        check_pace(user)?;
        let command = account_changes::revocation(&node.consensus, user, RevokedBy::SameUser).await;
        change(node, command.map_err(unavailable)?).await?
    };
    let unconfirmed = node.consensus.wait_applied_everywhere(revision).await;
    Ok(OwnRevocation { revision, unconfirmed, warnings: warnings_of_sites(node, client).await })
}

/// The name of a person, as `NAME` or `ISSUER/NAME`.
fn own_user(client: &Client) -> Result<&str, HttpError> {
    if let Actor::Robot(robot) = client.actor() {
        return Err(refused(format_args!(
            "{robot} is a robot: an administrator or an owner of its team revokes its tokens with `flotilla robot token \
             {robot} --revoke`"
        )));
    }
    // Each name gets a row for good, and CI jobs can have any number of names.
    let is_allowed = client.can_have_personal_tokens() || client.may(Permission::Admin, None);
    match client.actor() {
        Actor::User(user) if is_allowed && is_user(&user.to_lowercase()) => Ok(user),
        _ => Err(refused(
            "this login has no personal tokens or sessions: log in as a person, or name one with `flotilla user revoke NAME`",
        )),
    }
}

/// Refuses a user who has ended their tokens at this node a moment ago, or has tried to.
fn check_pace(user: &str) -> Result<(), HttpError> {
    let mut recent = OWN_REVOCATIONS.lock();
    recent.retain(|_, asked| asked.elapsed() < OWN_REVOCATION_EVERY);
    if recent.contains_key(user) {
        let seconds = OWN_REVOCATION_EVERY.as_secs();
        return Err(HttpError::busy(format!("you have just asked to revoke your tokens: try again in {seconds} s")));
    }
    recent.insert(user.to_owned(), Instant::now());
    Ok(())
}

/// Warns of the sites that may not learn of a revocation soon. Only auditors get their names.
async fn warnings_of_sites(node: &Node, client: &Client) -> Vec<String> {
    let warnings = match node.maintenance.replicas().statuses().await {
        Ok(replicas) => Vec::from_iter(replicas.iter().filter_map(replica_warning)),
        Err(_) => return vec!["cannot tell whether other sites have this change".to_owned()],
    };
    if warnings.is_empty() || client.may(Permission::Audit, None) {
        return warnings;
    }
    vec![
        "a replica site is out of contact, and accepts the tokens that you made there until it has caught up"
            .to_owned(),
    ]
}

/// Revokes all personal tokens, access tokens and sessions of a user. The user can log in again.
#[cfg_attr(test, utoipa::path(
    request_body(content = Revocation),
    responses((status = 200, body = AccountChanged), (status = 404, description = "There is no such user or issuer")),
))]
#[post("/api/v1/revocations")]
pub(super) async fn revoke_user(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let Revocation { user } = body(&node, &request, payload, r#"{"user": "NAME"}"#).await?;
    let user = Actor::parse(&user).user().unwrap_or(&user);
    if !is_user(user) || !is_user(&user.to_lowercase()) {
        return Err(refused("expected the name of a user, as NAME or ISSUER/NAME"));
    }
    OperationNotes::of(&request).set([AuditOperation::new(AuditVerb::Revoke, Actor::User(user).to_string())]);
    node.consensus.read_barrier().await?;
    let owner = user.split_once('/').map_or_else(|| format!("user/{user}"), |(issuer, _)| format!("issuer/{issuer}"));
    if text_at(&node, &owner.parse()?, node.consensus.applied_index()).await?.is_none() {
        let message = format!("there is no {owner}. Users of an issuer are named ISSUER/NAME, as in the audit log");
        return Err(HttpError::not_found(Code::Unsupported, message));
    }
    let revision = revoke(&node, user).await?;
    let unconfirmed = node.consensus.wait_applied_everywhere(revision).await;
    Ok(at_revision(revision, Freshness::Current, &AccountChanged { revision, unconfirmed }))
}

/// Revokes a user for an administrator. Returns the revision.
async fn revoke(node: &Node, user: &str) -> Result<u64, HttpError> {
    let mut attempts = 1;
    loop {
        match add_revocation(node, user).await {
            Err(error) if error.status_code() == StatusCode::PRECONDITION_FAILED && attempts < ATTEMPTS_MAX => {
                attempts += 1
            }
            result => return result,
        }
    }
}

async fn add_revocation(node: &Node, user: &str) -> Result<u64, HttpError> {
    node.consensus.read_barrier().await?;
    let command = account_changes::revocation(&node.consensus, user, RevokedBy::Administrator).await;
    change(node, command.map_err(unavailable)?).await
}

/// Reads a JSON object. The parser's message is left out, because it may repeat a password.
async fn body<T: DeserializeOwned>(
    node: &Node,
    request: &HttpRequest,
    payload: web::Payload,
    expected: &str,
) -> Result<T, HttpError> {
    let (body, _memory) = node.read_body(request, payload, BODY_MAX).await?;
    let Object(value) = serde_json::from_slice(&body).map_err(|_| refused(format_args!("expected {expected}")))?;
    Ok(value)
}
