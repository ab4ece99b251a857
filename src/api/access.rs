//! Explains the access rules.

use actix_web::{HttpRequest, HttpResponse, get, web};
use flotilla_raft::{Actor, DocumentKind, DocumentName, RepositoryName};
use serde::{Deserialize, Serialize};

use super::documents::owners;
use crate::access::{ADMINS, Client, Explained, Reason};
use crate::documents::access::Permission;
use crate::documents::account::user_name;
use crate::http::error::{Code, HttpError};
use crate::http::guard::Guard;
use crate::http::request::{client, query};
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::values::timestamp::{expiry, now};

/// Whether an account may do something, and why.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ExplainedAccess {
    pub(crate) allowed: bool,
    pub(crate) reason: String,
    /// For a client of an issuer, whose groups are not known here: the groups that would allow it, each as `group:NAME`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) allowed_for: Vec<String>,
}

/// Explains whether an account may do something. Without the permission `audit`, a client can only ask about itself,
/// or as an owner about the repositories in its paths.
#[cfg_attr(test, utoipa::path(
    params(
        ("who" = Option<String>, Query,
            description = "`user:NAME`, `user:ISSUER/NAME`, `robot:NAME`, `group:NAME`, `serviceaccount:NAMESPACE/NAME` or `anonymous`; default: the client"),
        ("may" = String, Query, description = "`pull`, `push`, `manage`, `audit` or `admin`"),
        ("repository" = Option<String>, Query),
    ),
    responses((status = 200, body = ExplainedAccess)),
))]
#[get("/api/v1/access/explain")]
pub(super) async fn explain_access(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let asking = client(&request)?;
    let is_owner = asking.confined_to(Permission::Audit).is_some_and(|teams| !teams.is_empty());
    let explained = if is_owner && *subject(&request, &asking) != **asking.name() {
        explain_to_owner(&node, &request, &asking).await?
    } else {
        explain(&node.guard, &request).await?
    };
    Ok(at_revision(node.consensus.applied_index(), freshness, &explained))
}

/// Explains whether an account may do something, by the parameters of the request.
///
/// # Errors
/// A parameter is missing or invalid, or Kubernetes does not answer.
pub(crate) async fn explain(guard: &Guard, request: &HttpRequest) -> Result<ExplainedAccess, HttpError> {
    let asking = client(request)?;
    let mut who = subject(request, &asking);
    let is_self = *who == **asking.name();
    let may_audit = asking.may(Permission::Audit, None);
    if !is_self && !may_audit {
        let message = format!("{} may only ask about itself: others need the permission audit", asking.name());
        return Err(HttpError::forbidden(message));
    }
    let needed = permission(request)?;
    let repository = repository(request)?;
    let mut explained = guard.access().explain(&asking, &who, needed, repository.as_ref()).await?;
    let mut meant = String::new();
    if !explained.exists {
        for other in other_readings(&who, &asking) {
            let of_other = guard.access().explain(&asking, &other, needed, repository.as_ref()).await?;
            if of_other.exists {
                meant = format!("taken as {other}: ");
                explained = of_other;
                who = other;
                break;
            }
        }
    }
    let Explained { reason, exists, rule, near_miss, issuer_groups, .. } = explained;
    if let Some(expired) = if_expired(guard, &who) {
        return Ok(expired);
    }
    let is_private_cache = repository.as_ref().is_some_and(|repository| guard.access().is_private_cache(repository));
    let allowed_for = Vec::from_iter(issuer_groups.iter().flatten().map(|group| Actor::Group(group).to_string()));
    let why = match reason {
        Some(Reason::Open) => "clients of this cluster need not log in (auth = off)".to_owned(),
        Some(Reason::Operator) => "clients with the cluster secret may do everything".to_owned(),
        Some(Reason::Admins) => format!("members of the group {ADMINS} may do everything"),
        // It may name other accounts.
        Some(Reason::Rule(_)) if !may_audit => "an access rule allows it".to_owned(),
        Some(Reason::Rule(_)) => rule.unwrap_or_default(),
        Some(Reason::Kubernetes) => "a role in Kubernetes allows it".to_owned(),
        Some(Reason::Scanner) => "it is the scanner".to_owned(),
        Some(Reason::Owner) => "it owns the team".to_owned(),
        None if !exists => "there is no such account".to_owned(),
        None if !allowed_for.is_empty() => {
            format!("no rule allows it by name{near_miss}, and only the issuer knows its groups")
        }
        None if issuer_groups.is_some() => {
            format!("no rule allows it by name{near_miss}, or to any group of the issuer")
        }
        None if may_audit && who.is_empty() && is_private_cache => {
            "its upstream is not known to serve it without credentials, and does not have `share_private`".to_owned()
        }
        None => format!("no rule of the document access allows it{near_miss}"),
    };
    Ok(ExplainedAccess { allowed: reason.is_some(), reason: format!("{meant}{why}"), allowed_for })
}

/// Whom people may mean by a name that no user of this registry has: the user that a login would take it for, a robot, or a
/// user of an issuer.
fn other_readings(who: &str, asking: &Client) -> Vec<String> {
    let Some(name) = Actor::parse(who).local_user() else { return Vec::new() };
    let of_issuers = asking.login_issuers().into_iter().map(|issuer| issuer.full_name(name));
    [Actor::User(&user_name(name)).to_string(), Actor::Robot(name).to_string()].into_iter().chain(of_issuers).collect()
}

/// Explains to an owner what another client may do in their paths. The reason only quotes the owner's documents, and does
/// not depend on whether the account exists.
async fn explain_to_owner(node: &Node, request: &HttpRequest, asking: &Client) -> Result<ExplainedAccess, HttpError> {
    let teams = asking.teams();
    let paths = teams.paths();
    let who = subject(request, asking);
    let needed = permission(request)?;
    let repository = repository(request)?;
    if needed > Permission::Manage || !repository.as_ref().is_some_and(|name| paths.contains(name)) {
        let message =
            format!("as an owner, you can ask whether others may pull, push or manage a repository in {paths}");
        return Err(HttpError::forbidden(message));
    }

    let Explained { reason, rule, team, .. } =
        node.guard.access().explain(asking, &who, needed, repository.as_ref()).await?;
    if let Actor::Robot(name) = Actor::parse(&who)
        && let Ok(robot) = DocumentName::new(DocumentKind::Robot, name)
        && owners::ask(node, &teams, move |ownership| Ok(ownership.has(&robot)?)).await?
        && let Some(expired) = if_expired(&node.guard, &who)
    {
        return Ok(expired);
    }
    let is_own_rule = team.is_some_and(|team| teams.get(&team).is_some());
    Ok(ExplainedAccess {
        allowed: reason.is_some(),
        reason: match reason {
            Some(_) if is_own_rule => rule.unwrap_or_default(),
            Some(_) => "that is granted outside the access document of your team".to_owned(),
            None if Actor::parse(&who).issuer().is_some() => {
                "no rule allows it by name, and only the issuer knows its groups: ask about group:NAME".to_owned()
            }
            None => "no access rule allows it".to_owned(),
        },
        allowed_for: Vec::new(),
    })
}

/// The answer for a robot whose tokens have all expired.
fn if_expired(guard: &Guard, who: &str) -> Option<ExplainedAccess> {
    let ended = guard.access().robot_expiries().remove(who).filter(|ends| *ends <= now())?;
    let reason = format!("its last token {}", expiry(ended));
    Some(ExplainedAccess { allowed: false, reason, allowed_for: Vec::new() })
}

/// The full name of the client that a request asks about.
fn subject(request: &HttpRequest, asking: &Client) -> String {
    query(request, "who").map_or_else(|| asking.name().to_string(), |who| full_name(who.trim()))
}

fn permission(request: &HttpRequest) -> Result<Permission, HttpError> {
    let message = "may must be pull, push, manage, follow, follow-accounts, report, audit or admin";
    let needed = query(request, "may").and_then(|name| clap::ValueEnum::from_str(&name, false).ok());
    needed.ok_or_else(|| HttpError::bad_request(Code::Unsupported, message))
}

fn repository(request: &HttpRequest) -> Result<Option<RepositoryName>, HttpError> {
    let name = query(request, "repository").filter(|name| !name.is_empty());
    Ok(name.map(|name| name.trim().parse::<RepositoryName>()).transpose()?)
}

/// The name of a client as access rules write it; empty for an anonymous one.
pub(super) fn full_name(who: &str) -> String {
    // The form of documents, as in `flotilla get user/alice`.
    if !who.contains(':') {
        let name = who.replacen('/', ":", 1);
        if let Actor::User(_) | Actor::Robot(_) | Actor::Group(_) | Actor::ServiceAccount(_) = Actor::parse(&name) {
            return name;
        }
    }
    match Actor::parse_client(who) {
        Actor::Anonymous => String::new(),
        client => client.to_string(),
    }
}
