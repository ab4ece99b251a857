//! The HTTP API for transactions, which change several tags at one revision. Either all changes are made or none.

use std::collections::BTreeSet;

use actix_web::{HttpMessage as _, HttpRequest, HttpResponse, post, web};
use flotilla_raft::command::{ImportedTag, RestoreAction};
use flotilla_raft::json::objects;
use flotilla_raft::{Command, Condition, Refusal, TagChange, actor};
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::documents::refused;
use super::image_names::denied;
use super::propose;
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::cache::RESTORING_ACTOR;
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
use crate::http::record::HandlerNotes;
use crate::http::request::client;
use crate::http::revision::at_revision;
use crate::node::Node;
use crate::registry::oci::condition;
use crate::registry::oci::restore::Restore;
use crate::registry::view::View;

/// The maximum number of changes in a transaction, which is stored in one log entry.
const CHANGES_MAX: usize = 1000;

/// The maximum size of a request body, in bytes.
const BODY_MAX: u64 = 1 << 20;

/// Changes that are made together.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Transaction {
    /// 1 to 1,000 changes, each to a different tag.
    #[serde(deserialize_with = "objects")]
    pub(crate) changes: Vec<Change>,
    /// Only check the changes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
}

/// A change to a tag. The conditions have the same form as the HTTP headers with these names.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Change {
    pub(crate) repository: String,
    pub(crate) tag: String,
    /// The new manifest of the tag; if it is missing, the tag is deleted.
    pub(crate) digest: Option<String>,
    pub(crate) if_match: Option<String>,
    pub(crate) if_none_match: Option<String>,
    /// For imports: the place of the tag in the order of pushes. Either all changes have it, or none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) original: Option<OriginalPush>,
}

/// The push of a tag in the registry that it is imported from.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct OriginalPush {
    /// In milliseconds since the Unix epoch. A time in the future counts as now.
    pub(crate) time_ms: u64,
    /// Orders the tags that have the same time.
    pub(crate) rank: u64,
}

/// The result of a transaction.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct TagsChanged {
    /// The revision of the changes; after a dry run, the current one.
    pub(crate) revision: u64,
    /// Whether nothing was changed, because this was a dry run; missing otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) dry_run: bool,
}

/// Changes several tags at once: all of them or none.
#[cfg_attr(test, utoipa::path(
    params(
        ("restore" = Option<bool>, Query,
            description = "For administrators: the tags come from a backup, and may belong to an upstream"),
        ("fetched" = Option<bool>, Query,
            description = "With `restore`: the tags came from an upstream, so their images may be evicted"),
        ("time_ms" = Option<u64>, Query, description = "With `restore`: the cluster is being restored from a backup of this time"),
    ),
    request_body = Transaction,
    responses(
        (status = 200, body = TagsChanged, description = "All changes were made"),
        (status = 400, description = "Invalid request; nothing was changed"),
        (status = 403, description = "A tag is immutable or belongs to an upstream; nothing was changed"),
        (status = 404, description = "A manifest or tag does not exist; nothing was changed"),
        (status = 412, description = "A condition is not met; nothing was changed"),
    )
))]
#[post("/api/v1/transactions")]
pub(super) async fn transact(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let Transaction { changes, dry_run } = node.read_json(&request, payload, BODY_MAX).await?;
    let originals = Vec::from_iter(changes.iter().filter_map(|change| change.original));
    if !originals.is_empty() && changes.iter().any(|change| change.original.is_none() || change.digest.is_none()) {
        return Err(refused("if one change has `original`, all need it, and a digest"));
    }
    let changed = change_in_order(&node, &request, checked(changes)?, originals, dry_run).await?;
    Ok(at_revision(changed.revision, Freshness::Current, &changed))
}

/// Changes different tags at one revision, if the client of the request may.
pub(crate) async fn change_tags(
    node: &web::Data<Node>,
    request: &HttpRequest,
    changes: Vec<TagChange>,
    is_dry_run: bool,
) -> Result<TagsChanged, HttpError> {
    change_in_order(node, request, changes, Vec::new(), is_dry_run).await
}

/// The same as [`change_tags`]. `originals` is empty, or has an entry for each change.
async fn change_in_order(
    node: &web::Data<Node>,
    request: &HttpRequest,
    changes: Vec<TagChange>,
    originals: Vec<OriginalPush>,
    is_dry_run: bool,
) -> Result<TagsChanged, HttpError> {
    let also = changes.iter().map(|TagChange { repository, tag, .. }| format!("{repository}:{tag}")).collect();
    request.extensions_mut().insert(HandlerNotes { also, ..HandlerNotes::default() });
    let notes = OperationNotes::of(request);
    notes.set(changes.iter().map(operation));
    notes.set_dry_run(is_dry_run);
    let client = client(request)?;
    let restore = Restore::of(request)?;
    for (number, TagChange { repository, digest, .. }) in changes.iter().enumerate() {
        let needed = if digest.is_some() { Permission::Push } else { Permission::Manage };
        if !client.may(needed, Some(repository)) {
            // Only the first tags of a refused transaction are recorded.
            if let Some(notes) = request.extensions_mut().get_mut::<HandlerNotes>() {
                notes.also.swap(0, number);
            }
            let mut operations = Vec::from_iter(changes.iter().map(operation));
            operations.swap(0, number);
            notes.set(operations);
            let message = client.refusal(needed, Some(repository));
            return Err(HttpError::forbidden(message).in_change(number as u32));
        }
        if digest.is_some() && restore.is_none() {
            node.fetcher.check_push(repository).map_err(|error| error.in_change(number as u32))?;
        }
    }
    if is_dry_run {
        node.consensus.read_barrier().await?;
        let revision = node.consensus.applied_index();
        let view = View::of(request)?;
        let node = node.clone();
        blocking_http(move || check_all(&node, &view, &changes)).await?;
        // A dry run changes nothing, so its record names nothing as affected.
        request.extensions_mut().remove::<HandlerNotes>();
        return Ok(TagsChanged { revision, dry_run: true });
    }
    let is_fetched = restore.is_some_and(|restore| restore.is_fetched);
    let actor = if is_fetched { RESTORING_ACTOR.into() } else { actor::current() };
    let revision = actor::on_behalf_of(actor, propose(node, command(changes, originals, restore))).await?;
    Ok(TagsChanged { revision, dry_run: false })
}

fn command(changes: Vec<TagChange>, originals: Vec<OriginalPush>, restore: Option<Restore>) -> Command {
    if originals.is_empty() {
        return Command::MoveTags(changes);
    }
    let mut tags = Vec::new();
    for (change, OriginalPush { time_ms, rank }) in changes.into_iter().zip(originals) {
        tags.push(ImportedTag { change, pushed_ms: time_ms, rank });
    }
    if restore.is_some_and(|restore| restore.time_ms.is_some()) {
        Command::Restore(Box::new(RestoreAction::Tags(tags)))
    } else {
        Command::ImportTags(tags)
    }
}

/// A change as the audit log records it.
fn operation(TagChange { repository, tag, digest, .. }: &TagChange) -> AuditOperation {
    let name = format!("{repository}:{tag}");
    match digest {
        Some(digest) => AuditOperation::new(AuditVerb::SetTag, name).with_manifest(digest),
        None => AuditOperation::new(AuditVerb::DeleteTag, name),
    }
}

/// Refuses what apply would refuse in the current state. Does blocking I/O.
fn check_all(node: &Node, view: &View, changes: &[TagChange]) -> Result<(), HttpError> {
    for (number, change) in (0..).zip(changes) {
        check_one(node, view, change).map_err(|error| error.in_change(number))?;
    }
    Ok(())
}

fn check_one(node: &Node, view: &View, change: &TagChange) -> Result<(), HttpError> {
    let name = change.repository.clone();
    let tag = change.tag.clone();
    let repository = view.repository(name.clone()).ok_or_else(|| denied(view.client(), Permission::Pull, &name))?;
    node.second_sites.check_change(&name)?;

    let current = repository.tag(&tag)?.map(|record| record.digest);
    if change.condition.is_some_and(|condition| !condition.is_met_by(current)) {
        return Err(Refusal::ConditionFailed { repository: name, tag, current }.into());
    }
    let rules = node.consensus.rules();
    let rule = if change.digest.is_some() { rules.forbids_move(&name, &tag) } else { rules.immutable(&name, &tag) };
    let leaves_manifest = current.is_some() && current != change.digest;
    if leaves_manifest && let Some(rule) = rule {
        return Err(Refusal::TagImmutable { repository: name, tag, rule: rule.to_owned() }.into());
    }
    match change.digest {
        _ if !repository.exists()? => Err(Refusal::RepositoryUnknown.into()),
        Some(digest) if repository.manifest(&digest)?.is_none() => Err(Refusal::ManifestUnknown.into()),
        None if current.is_none() => Err(Refusal::TagUnknown.into()),
        _ => Ok(()),
    }
}

fn checked(changes: Vec<Change>) -> Result<Vec<TagChange>, HttpError> {
    if changes.is_empty() || changes.len() > CHANGES_MAX {
        return Err(refused(format!("a transaction must have 1 to {CHANGES_MAX} changes")));
    }
    let mut seen = BTreeSet::new();
    let mut checked = Vec::with_capacity(changes.len());
    for (number, change) in changes.into_iter().enumerate() {
        let place = (change.repository.clone(), change.tag.clone());
        if !seen.insert(place) {
            let Change { repository, tag, .. } = change;
            return Err(refused(format!("changes[{number}]: tag {tag} of {repository} is changed twice")));
        }
        checked.push(change.parsed().map_err(|error| error.in_change(number as u32))?);
    }
    Ok(checked)
}

impl Change {
    fn parsed(self) -> Result<TagChange, HttpError> {
        let condition = match (self.if_match.as_deref(), self.if_none_match.as_deref()) {
            (None, None) => None,
            (Some(text), None) => Some(condition::parse(text).ok_or_else(odd_condition)?),
            (None, Some("*")) => Some(Condition::Absent),
            _ => return Err(odd_condition()),
        };
        let digest: Option<Digest> = self.digest.map(|digest| digest.parse()).transpose()?;
        Ok(TagChange { repository: self.repository.parse()?, tag: self.tag.parse()?, digest, condition })
    }
}

fn odd_condition() -> HttpError {
    refused("use either if_match with \"*\" or a digest in double quotes, or if_none_match with \"*\"")
}

#[cfg(test)]
mod tests {
    use flotilla_raft::json::Object;

    use super::*;

    fn read(json: &str) -> Result<Vec<TagChange>, String> {
        let Object(read): Object<Transaction> = serde_json::from_str(json).map_err(|error| error.to_string())?;
        checked(read.changes).map_err(|error| error.to_string())
    }

    #[test]
    fn changes_are_read_with_their_conditions() {
        let digest = format!("sha256:{}", "a".repeat(64));
        let json = format!(
            r#"{{"changes":[{{"repository":"a/b","tag":"v1","digest":"{digest}","if_match":"\"{digest}\""}},{{"repository":"c","tag":"v2","if_none_match":"*"}}]}}"#
        );
        let changes = read(&json).unwrap();
        assert_eq!(changes[0].condition, Some(Condition::At(digest.parse().unwrap())));
        assert_eq!((changes[1].digest, changes[1].condition), (None, Some(Condition::Absent)));
    }

    #[test]
    fn what_is_not_understood_is_refused_with_its_place() {
        assert!(read(r#"{"changes":[]}"#).unwrap_err().contains("1 to 1000"));
        let twice = r#"{"changes":[{"repository":"a","tag":"v"},{"repository":"a","tag":"v"}]}"#;
        assert!(read(twice).unwrap_err().contains("changes[1]"));
        let bad = r#"{"changes":[{"repository":"a","tag":"v"},{"repository":"A","tag":"v"}]}"#;
        assert!(read(bad).unwrap_err().contains("changes[1]"));
        assert!(read(r#"{"changes":[{"repository":"a","tag":"v","if_match":"x"}]}"#).is_err());
        assert!(read(r#"{"changes":[{"repository":"a","tag":"v","digets":"x"}]}"#).is_err());
        assert!(read(r#"{"changes":[["a","v",null,null,null]]}"#).is_err(), "a list is no object");
        assert!(read(r#"[[{"repository":"a","tag":"v"}]]"#).is_err());
    }
}
