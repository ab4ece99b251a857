//! Explains the access rules.

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::RepositoryName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::{ADMINS, Explained, OPERATOR, Reason};
use crate::documents::access::Permission;
use crate::http::error::{Code, HttpError};
use crate::http::guard::Guard;
use crate::http::request::query;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::timestamp::{expiry, now};

/// Whether an account may do something, and why.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ExplainedAccess {
    pub(crate) allowed: bool,
    pub(crate) reason: String,
}

/// Explains whether an account may do something.
#[utoipa::path(
    params(
        ("who" = String, Query, description = "`user:NAME`, `robot:NAME`, `group:NAME`, `serviceaccount:NAMESPACE/NAME` or `anonymous`"),
        ("may" = String, Query, description = "`pull`, `push`, `manage`, `audit` or `admin`"),
        ("repository" = Option<String>, Query),
    ),
    responses((status = 200, body = ExplainedAccess)),
)]
#[get("/api/v1/access/explain")]
pub(super) async fn explain_access(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let explained = explain(&node.guard, &request).await?;
    Ok(at_revision(node.consensus.applied_index(), freshness, &explained))
}

/// Explains whether an account may do something, by the parameters of the request.
///
/// # Errors
/// A parameter is missing or invalid, or Kubernetes does not answer.
pub(crate) async fn explain(guard: &Guard, request: &HttpRequest) -> Result<ExplainedAccess, HttpError> {
    let refused = |message: &str| HttpError::bad_request(Code::Unsupported, message);
    let who = query(request, "who").ok_or_else(|| refused("the query parameter `who` is required"))?;
    let needed = query(request, "may").and_then(|name| clap::ValueEnum::from_str(&name, false).ok());
    let needed: Permission = needed.ok_or_else(|| refused("may must be pull, push, manage, audit or admin"))?;
    let repository = query(request, "repository").filter(|name| !name.is_empty());
    let repository = repository.map(|name| name.parse::<RepositoryName>()).transpose()?;
    let who = match &*who {
        "anonymous" => String::new(),
        OPERATOR => OPERATOR.to_owned(),
        name if name.contains(':') => name.to_owned(),
        // The form of documents, as in `flotilla get user/alice`.
        name if name.contains('/') => name.replacen('/', ":", 1),
        name => format!("user:{name}"),
    };
    let Explained { reason, exists, rule } = guard.access().explain(&who, needed, repository.as_ref()).await?;
    if let Some(ended) = guard.access().robot_expiries().get(&*who).filter(|ends| **ends <= now()) {
        return Ok(ExplainedAccess { allowed: false, reason: format!("its last token {}", expiry(*ended)) });
    }
    Ok(ExplainedAccess {
        allowed: reason.is_some(),
        reason: match reason {
            Some(Reason::Open) => "clients of this cluster need not log in (auth = off)".to_owned(),
            Some(Reason::Operator) => "clients with the cluster secret may do everything".to_owned(),
            Some(Reason::Admins) => format!("members of the group {ADMINS} may do everything"),
            Some(Reason::Rule(number)) => {
                format!("rules[{number}] of the document access says “{}”", rule.unwrap_or_default())
            }
            Some(Reason::Kubernetes) => "a role in Kubernetes allows it".to_owned(),
            None if !exists => "there is no such account".to_owned(),
            None if who.contains('/') && who.starts_with("user:") => {
                "no access rule names it. It may still have permissions from the groups in its token".to_owned()
            }
            None => "no rule of the document access allows it".to_owned(),
        },
    })
}
