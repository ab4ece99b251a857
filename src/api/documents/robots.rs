//! Creates robots, and gives them new tokens. A token is only in the response: the document has its hash.

use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::{CACHE_CONTROL, HeaderValue};
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, post, web};
use flotilla_raft::{DocumentKind, DocumentName};
use serde::{Deserialize, Serialize};

use super::{DocumentChanges, Terms, editing, refused, unknown};
use crate::access::robots::TokenLifetime;
use crate::documents::account::Robot;
use crate::documents::source::keeping_source;
use crate::documents::{Document, parse_stored};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::view::View;

/// The maximum size of a request, in bytes.
const BODY_MAX: u64 = 64 * 1024;

/// A robot to create.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct NewRobot {
    /// The team whose owners look after it. It then has no groups.
    pub(crate) team: Option<String>,
    #[serde(default)]
    pub(crate) groups: Vec<String>,
    /// How long its token is valid, such as `90d`. Default: `never`.
    pub(crate) expires: Option<String>,
}

/// Another token for a robot.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct TokenRenewal {
    /// How long it is valid, such as `90d`, or `never`. Default: as long as the current token was.
    pub(crate) expires: Option<String>,
    /// Whether to revoke all earlier tokens. Otherwise, the current one keeps working.
    #[serde(default)]
    pub(crate) revoke: bool,
}

/// The new token of a robot.
#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct IssuedRobotToken {
    /// It cannot be read again.
    pub(crate) token: String,
    /// When it expires, in RFC 3339 format; null if it never does.
    pub(crate) expires: Option<String>,
    /// How many earlier tokens still work.
    pub(crate) kept_tokens: usize,
    #[serde(flatten)]
    pub(crate) result: DocumentChanges,
}

/// Who gets a token.
pub(crate) enum TokenRequest {
    /// A new robot. The documents, such as rules that name it, are applied in the same change.
    NewRobot(NewRobot, Vec<Document>),
    Renewal(TokenRenewal),
}

/// Creates a robot, and returns its token. Owners may create robots of their teams.
#[cfg_attr(test, utoipa::path(
    params(("name" = String, Path)),
    request_body(content = NewRobot),
    responses((status = 200, body = IssuedRobotToken), (status = 409, body = Object, description = "The robot exists already")),
))]
#[post("/api/v1/robots/{name}")]
pub(super) async fn create_robot(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let robot = node.read_json(&request, payload, BODY_MAX).await?;
    respond(&node, &request, &name, TokenRequest::NewRobot(robot, Vec::new())).await
}

/// Returns a new token for a robot, which keeps at most one earlier token. Owners may do this for the robots of their teams.
#[cfg_attr(test, utoipa::path(
    params(("name" = String, Path)),
    request_body(content = TokenRenewal),
    responses((status = 200, body = IssuedRobotToken), (status = 404, body = Object, description = "The robot does not exist")),
))]
#[post("/api/v1/robots/{name}/tokens")]
pub(super) async fn renew_token(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let renewal = node.read_json(&request, payload, BODY_MAX).await?;
    respond(&node, &request, &name, TokenRequest::Renewal(renewal)).await
}

async fn respond(
    node: &Node,
    request: &HttpRequest,
    name: &str,
    wanted: TokenRequest,
) -> Result<HttpResponse, HttpError> {
    let name = DocumentName::new(DocumentKind::Robot, name)?;
    let issued = Box::pin(issue_token(node, request, &name, wanted, None)).await;
    // With a 404, the revision tells the CLI that the robot is missing, and not the route.
    let issued = issued.map_err(|error| error.revision(node.consensus.applied_index()))?;
    let mut response = at_revision(issued.result.revision(), Freshness::Current, &issued);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    Ok(response)
}

/// Draws a token, and stores the robot with its hash. Without `terms`, the robot must not change in the meantime. The token
/// of a dry run never works.
pub(crate) async fn issue_token(
    node: &Node,
    request: &HttpRequest,
    name: &DocumentName,
    wanted: TokenRequest,
    terms: Option<Terms>,
) -> Result<IssuedRobotToken, HttpError> {
    node.consensus.read_barrier().await?;
    let RobotDraft { mut robot, lifetime, revision, former_text, others } = match wanted {
        TokenRequest::NewRobot(robot, others) => RobotDraft::for_creation(node, request, name, robot, others).await?,
        TokenRequest::Renewal(renewal) => RobotDraft::for_renewal(node, request, name, renewal).await?,
    };
    let (token, stored) = lifetime.new_token(Duration::from_millis(node.consensus.now_ms()));
    let expires = stored.expires.clone();
    robot.add_token(stored);
    let kept_tokens = working_tokens(node, request, robot.clone()).await?.saturating_sub(1);

    let text = serde_saphyr::to_string(&robot).map_err(|_| HttpError::internal())?;
    // With its source, removing the robot there still deletes it.
    let mut put = blocking_http(move || parse_stored(&keeping_source(&text, &former_text)).map_err(refused)).await?;
    put.extend(others);
    let terms = terms.unwrap_or(Terms::at(Some(revision)));
    let result = editing::apply(node, request, put, Vec::new(), terms).await?;
    // A token that was not stored would not work.
    if let Some(skipped) = result.changes.iter().find(|change| change.document == *name && !change.result.is_made()) {
        return Err(HttpError::conflict(skipped.warnings.join("; ")));
    }
    Ok(IssuedRobotToken { token, expires, kept_tokens, result })
}

/// How many tokens of a robot have neither expired nor been revoked.
pub(crate) async fn working_tokens(node: &Node, request: &HttpRequest, robot: Robot) -> Result<usize, HttpError> {
    let view = View::of(request)?;
    let now_ms = node.consensus.now_ms();
    blocking_http(move || view.working_tokens(&robot, now_ms)).await
}

/// For how long the newest token of a robot was made; `None` if it had expired when it was stored.
pub(crate) async fn current_lifetime(request: &HttpRequest, robot: &Robot) -> Result<Option<TokenLifetime>, HttpError> {
    let Some(token) = robot.tokens.last().filter(|token| token.expires.is_some()).cloned() else {
        return Ok(Some(TokenLifetime::Forever));
    };
    let view = View::of(request)?;
    let name = DocumentName::new(DocumentKind::Robot, &robot.name)?;
    Ok(blocking_http(move || view.token_lifetime(&name, &token)).await?.map(TokenLifetime::For))
}

/// A robot before it gets its token.
struct RobotDraft {
    robot: Robot,
    lifetime: TokenLifetime,
    /// That of its stored document; 0 for a new robot.
    revision: u64,
    former_text: String,
    others: Vec<Document>,
}

impl RobotDraft {
    async fn for_creation(
        node: &Node,
        request: &HttpRequest,
        name: &DocumentName,
        NewRobot { team, groups, expires }: NewRobot,
        others: Vec<Document>,
    ) -> Result<Self, HttpError> {
        // For an owner, the robot of another team is not found. The change is refused then.
        let exists = match editing::read(node, request, name, u64::MAX).await {
            Err(error) if error.status_code() == StatusCode::NOT_FOUND => false,
            found => found?.is_some(),
        };
        if exists {
            let name = name.name();
            let message = format!(
                "the robot {name} already exists: choose another name, or give it a new token with `flotilla robot token {name}`"
            );
            return Err(HttpError::new(StatusCode::CONFLICT, Code::Unsupported, message));
        }
        let robot = Robot::new(name.name().to_owned(), team, groups, Vec::new());
        let lifetime = expires.as_deref().map_or(Ok(TokenLifetime::Forever), parse_lifetime)?;
        Ok(Self { robot, lifetime, revision: 0, former_text: String::new(), others })
    }

    async fn for_renewal(
        node: &Node,
        request: &HttpRequest,
        name: &DocumentName,
        renewal: TokenRenewal,
    ) -> Result<Self, HttpError> {
        let (revision, former_text) =
            editing::read(node, request, name, u64::MAX).await?.ok_or_else(|| unknown(name))?;
        let mut robot = Robot::parse(&former_text).map_err(refused)?;
        let lifetime = match renewal.expires {
            Some(text) => parse_lifetime(&text)?,
            None => current_lifetime(request, &robot).await?.ok_or_else(|| {
                refused("the current token has expired, and its lifetime is not known: choose one with --expires")
            })?,
        };
        if renewal.revoke {
            robot.tokens.clear();
        }
        Ok(Self { robot, lifetime, revision, former_text, others: Vec::new() })
    }
}

fn parse_lifetime(text: &str) -> Result<TokenLifetime, HttpError> {
    TokenLifetime::parse(text).map_err(|reason| refused(format_args!("expires: {reason}")))
}
