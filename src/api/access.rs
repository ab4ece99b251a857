//! Explains the access rules.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::RepositoryName;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::access::{ADMINS, Explained, OPERATOR, Reason};
use crate::documents::access::Permission;
use crate::http::error::{Code, HttpError};
use crate::http::guard::Guard;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::values::timestamp::{expiry, now};

/// Whether an account may do something, and why.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct ExplainedAccess {
    pub(crate) allowed: bool,
    pub(crate) reason: String,
    /// For a client of an issuer, whose groups are not known here: the groups that would allow it, each as `group:NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) allowed_for: Vec<String>,
}

/// Explains whether an account may do something. Without the permission `audit`, a client can only ask about itself.
#[utoipa::path(
    params(
        ("who" = Option<String>, Query,
            description = "`user:NAME`, `user:ISSUER/NAME`, `robot:NAME`, `group:NAME`, `serviceaccount:NAMESPACE/NAME` or `anonymous`; default: the client"),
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
    let asking = client(request)?;
    let who = query(request, "who").map_or_else(|| asking.name().to_string(), |who| full_name(&who));
    let is_self = *who == **asking.name();
    let may_audit = asking.may(Permission::Audit, None);
    if !is_self && !may_audit {
        let message = format!("{} may only ask about itself: others need the permission audit", asking.name());
        return Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message));
    }
    let needed = query(request, "may").and_then(|name| clap::ValueEnum::from_str(&name, false).ok());
    let needed: Permission = needed
        .ok_or_else(|| refused("may must be pull, push, manage, follow, follow-accounts, report, audit or admin"))?;
    let repository = query(request, "repository").filter(|name| !name.is_empty());
    let repository = repository.map(|name| name.parse::<RepositoryName>()).transpose()?;
    let Explained { reason, exists, rule, near_miss, issuer_groups } =
        guard.access().explain(&asking, &who, needed, repository.as_ref()).await?;
    if let Some(ended) = guard.access().robot_expiries().get(&*who).filter(|ends| **ends <= now()) {
        let reason = format!("its last token {}", expiry(*ended));
        return Ok(ExplainedAccess { allowed: false, reason, allowed_for: Vec::new() });
    }
    let allowed_for = Vec::from_iter(issuer_groups.iter().flatten().map(|group| format!("group:{group}")));
    Ok(ExplainedAccess {
        allowed: reason.is_some(),
        reason: match reason {
            Some(Reason::Open) => "clients of this cluster need not log in (auth = off)".to_owned(),
            Some(Reason::Operator) => "clients with the cluster secret may do everything".to_owned(),
            Some(Reason::Admins) => format!("members of the group {ADMINS} may do everything"),
            // It may name other accounts.
            Some(Reason::Rule(_)) if !may_audit => "an access rule allows it".to_owned(),
            Some(Reason::Rule(_)) => rule.unwrap_or_default(),
            Some(Reason::Kubernetes) => "a role in Kubernetes allows it".to_owned(),
            Some(Reason::Owner) => "it owns the team".to_owned(),
            None if !exists => "there is no such account".to_owned(),
            None if !allowed_for.is_empty() => {
                format!("no rule allows it by name{near_miss}, and only the issuer knows its groups")
            }
            None if issuer_groups.is_some() => {
                format!("no rule allows it by name{near_miss}, or to any group of the issuer")
            }
            None => format!("no rule of the document access allows it{near_miss}"),
        },
        allowed_for,
    })
}

/// The name of a client as access rules write it; empty for an anonymous one.
pub(super) fn full_name(who: &str) -> String {
    match who {
        "anonymous" => String::new(),
        OPERATOR => OPERATOR.to_owned(),
        name if name.contains(':') => name.to_owned(),
        // The form of documents, as in `flotilla get user/alice`.
        name if ["user/", "robot/", "group/", "serviceaccount/"].iter().any(|kind| name.starts_with(kind)) => {
            name.replacen('/', ":", 1)
        }
        name => format!("user:{name}"),
    }
}
