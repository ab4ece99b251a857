//! Reads and changes documents for an administrator or an owner, whichever route their request has come by. That route
//! must need the permission `admin`, and may also be for owners.

use std::collections::BTreeMap;

use actix_web::HttpRequest;
use flotilla_raft::second_site::FollowRecord;
use flotilla_raft::{Actor, DocumentKind, DocumentName, Refusal, WholeState as _};

use super::applying::put_on_terms;
use super::{DocumentChanges, audit_notes, concluded, declared, idle, owned, owners, refused, text_at, warn_of_nodes};
use crate::documents::account::team_in;
use crate::documents::merge::Origin;
use crate::documents::plan::Terms;
use crate::documents::source::{source_in, without_source};
use crate::documents::{Document, members, parse_stored};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::node::Node;
use crate::registry::oci::past;

/// The text that a document had at a revision, with the revision at which it took effect.
///
/// # Errors
/// 403 if an owner asks for a document of others; 404 if that is a robot, whether it exists or not.
pub(crate) async fn read(
    node: &Node,
    request: &HttpRequest,
    name: &DocumentName,
    revision: u64,
) -> Result<Option<(u64, String)>, HttpError> {
    match owned(request)? {
        Some(teams) => owners::text_at(node, &teams, name, revision).await,
        None => text_at(node, name, revision).await,
    }
}

/// Whether a document existed at a revision, even in a version that [`read`] hides from an owner. The caller must have
/// checked that the client may read the document.
pub(crate) async fn existed(node: &Node, name: &DocumentName, revision: u64) -> Result<bool, HttpError> {
    Ok(text_at(node, name, revision).await?.is_some())
}

/// Applies some documents and deletes others: all of them or none.
pub(crate) async fn apply(
    node: &Node,
    request: &HttpRequest,
    mut put: Vec<Document>,
    deleted: Vec<DocumentName>,
    mut terms: Terms,
) -> Result<DocumentChanges, HttpError> {
    if put.is_empty() {
        // Only the rules below are put, which are made from those in force.
        terms.origin = Origin::Edit;
    }
    for name in &deleted {
        node.consensus.read_barrier().await?;
        let seen = node.consensus.applied_index();
        let Some(rules) = rules_without_robot(node, request, name).await? else { continue };
        // The revision that the client expects is that of the robot, and not that of the rules.
        let current = text_at(node, name, seen).await?.map_or(0, |(revision, _)| revision);
        if terms.expected.take().is_some_and(|expected| expected != current) {
            return Err(Refusal::DocumentChanged { name: name.clone(), current }.into());
        }
        terms.unchanged_since.get_or_insert(seen);
        put.push(rules);
    }
    audit_notes::sent(request, &put, &deleted);
    change(node, request, put, deleted, terms).await
}

/// The access document of a robot's team without that robot, or a later robot with its name would have its rights. `None` if
/// the rules do not name it, or cannot be changed here.
async fn rules_without_robot(
    node: &Node,
    request: &HttpRequest,
    robot: &DocumentName,
) -> Result<Option<Document>, HttpError> {
    if robot.kind() != DocumentKind::Robot {
        return Ok(None);
    }
    let stored = text_at(node, robot, u64::MAX).await?;
    let Some(team) = stored.and_then(|(_, text)| team_in(&text)) else { return Ok(None) };
    let access = DocumentName::new(DocumentKind::Access, &team)?;
    let is_foreign = owned(request)?.is_some_and(|teams| teams.get(&team).is_none());
    let elsewhere = managed_elsewhere(node, &team).await?;
    if is_foreign || elsewhere.contains_key(&access) || elsewhere.contains_key(robot) {
        return Ok(None);
    }
    let Some((_, before)) = text_at(node, &access, u64::MAX).await? else { return Ok(None) };
    let who = Actor::Robot(robot.name()).to_string();
    blocking_http(move || {
        // A robot must be deletable even if its team's rules are unreadable.
        let after = members::without(&before, &who).ok().filter(|after| *after != before);
        Ok::<_, HttpError>(after.and_then(|after| parse_stored(&after).ok()?.pop()))
    })
    .await
}

/// Restores the version of a document that was active at a revision.
pub(crate) async fn roll_back(
    node: &Node,
    request: &HttpRequest,
    name: &DocumentName,
    revision: u64,
    terms: Terms,
) -> Result<DocumentChanges, HttpError> {
    audit_notes::rollback(request, name, revision);
    past::wait_for(&node.oci, revision).await?;
    let missing = || HttpError::not_found(Code::Unsupported, format!("{name} did not exist at revision {revision}"));
    let (_, mut text) = read(node, request, name, revision).await?.ok_or_else(missing)?;
    if owned(request)?.is_some() {
        // The version no longer belongs to the source that it may have come from.
        text = without_source(&text);
    }
    let documents = blocking_http(move || parse_stored(&text).map_err(refused)).await?;
    change(node, request, documents, Vec::new(), Terms { origin: Origin::Rollback, ..terms }).await
}

async fn change(
    node: &Node,
    request: &HttpRequest,
    put: Vec<Document>,
    deleted: Vec<DocumentName>,
    terms: Terms,
) -> Result<DocumentChanges, HttpError> {
    let is_owner = owned(request)?.is_some();
    let mut changes = if is_owner {
        owners::change(node, request, put, deleted, terms).await?
    } else {
        put_on_terms(node, put, deleted, terms).await?
    };
    if terms.is_dry_run {
        return Ok(DocumentChanges::of(changes));
    }
    if terms.origin.is_backup() {
        declared::forget(node).await;
    }
    if !is_owner {
        warn_of_nodes(node, &mut changes).await;
    }
    if !terms.origin.is_backup() {
        idle::warn_of_idle(node, request, &mut changes).await;
    }
    Ok(concluded(node, request, changes).await)
}

/// Those among the access document and the robots of a team that come from a source or from another site, each with a
/// sentence that says so. A change here would not last. The caller must have checked that the client may know this.
pub(crate) async fn managed_elsewhere(node: &Node, team: &str) -> Result<BTreeMap<DocumentName, String>, HttpError> {
    let registry = node.consensus.registry().clone();
    let in_force = node.documents.clone();
    let second_sites = node.second_sites.clone();
    let team = team.to_owned();
    blocking_http(move || {
        let kinds = [DocumentKind::Access, DocumentKind::Retention];
        let mut names = Vec::from_iter(kinds.into_iter().filter_map(|kind| DocumentName::new(kind, &team).ok()));
        for robot in in_force.robots(&registry)? {
            if robot.content.team.as_ref() == Some(&team) {
                names.push(DocumentName::new(DocumentKind::Robot, &robot.content.name)?);
            }
        }
        let copies = second_sites.copies()?;
        let receives_accounts = registry.follows()?.iter().any(FollowRecord::receives_accounts);
        let mut reasons = BTreeMap::new();
        for name in names {
            let text = registry.document_at(&name, u64::MAX)?.and_then(|(_, version)| version.text);
            let reason = match text.as_deref().and_then(|text| source_in(&name, text)) {
                _ if copies.contains_key(&name) => format!("{name} is a copy from another site: change it there"),
                Some(source) => format!("{name} comes from the source {source}: change it there"),
                None if text.is_none() && receives_accounts => {
                    format!("this site copies its accounts from another one: create {name} there")
                }
                None => continue,
            };
            reasons.insert(name, reason);
        }
        Ok::<_, HttpError>(reasons)
    })
    .await
}
