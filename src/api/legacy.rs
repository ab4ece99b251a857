//! `/api/v1/settings` and `/api/v1/policies`, for scripts that were written before release 0.2. Today, settings and
//! policies are documents with a `kind` ([`super::documents`]), and durations have a unit. These routes translate both.

use actix_web::http::header::{CONTENT_TYPE, ETAG};
use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::json::Object;
use flotilla_raft::{DocumentCondition, DocumentKind, DocumentName, WholeState as _};
use flotilla_storage::StorageError;
use serde_json::{Map, Value, json};

use super::documents::{
    ChangedDocument, DocumentRollback, ROLLBACK_MAX, audit_notes, change, put_all, refused, text_at, unknown,
};
use crate::documents::policy::Policy;
use crate::documents::{self, CHANGE_MAX, join, parse_stored, split, yaml};
use crate::http::FLOTILLA_REVISION;
use crate::http::body::read_body;
use crate::http::decimal;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::query;
use crate::http::revision::{self, answer, at_revision};
use crate::node::Node;
use crate::registry::oci::past;
use crate::values::timestamp::rfc3339;

const SETTINGS: &str = "settings/default";

/// What a policy begins with in the state, but not in the requests and responses of these routes: in YAML and in JSON.
const KIND: &str = "kind: policy\n";
const JSON_KIND: &str = "{\"kind\": \"policy\", ";

/// Registers the routes without documenting them.
pub(crate) fn configure(routes: &mut web::ServiceConfig) {
    let policy = "/api/v1/policies/{name}";
    let history = "/api/v1/policies/{name}/history";
    routes
        .route("/api/v1/settings", web::get().to(get_settings))
        .route("/api/v1/settings", web::put().to(put_settings))
        .route("/api/v1/policies", web::get().to(list_policies))
        .route(policy, web::get().to(get_policy))
        .route(policy, web::put().to(put_policy))
        .route(policy, web::delete().to(delete_policy))
        .route(history, web::get().to(policy_history))
        .route("/api/v1/policies/{name}/rollback", web::post().to(roll_policy_back));
}

async fn get_settings(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let found = text_at(&node, &SETTINGS.parse()?, node.consensus.applied_index()).await?;
    let (began, text) = found.unwrap_or_default();
    let settings = blocking_http(move || former_settings(&text)).await?;
    Ok(answer(began, freshness).insert_header((ETAG, revision::etag(began))).json(settings))
}

async fn put_settings(
    node: web::Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let body = text(&node, &request, payload).await?;
    let settings = blocking_http(move || current_settings(&body)).await?;
    put(&node, &request, settings).await
}

async fn list_policies(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let registry = node.consensus.registry().clone();
    let revision = node.consensus.applied_index();
    let policies = blocking_http(move || {
        let mut policies = Vec::new();
        for name in registry.document_names()?.into_iter().filter(|name| name.kind() == DocumentKind::Policy) {
            let Some((began, version)) = registry.document_at(&name, revision)? else { continue };
            let policy = Policy::parse(version.text.as_deref().unwrap_or_default(), began);
            policies.push(json!({
                "name": name.as_str().strip_prefix("policy/"),
                "mode": policy.as_ref().ok().map(|policy| policy.mode),
                "not_understood": policy.err().map(|error| error.to_string()),
                "revision": began,
                "time": rfc3339(version.time_ms),
            }));
        }
        Ok::<_, StorageError>(policies)
    })
    .await?;
    Ok(at_revision(revision, freshness, &json!({ "policies": policies })))
}

async fn get_policy(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let name = policy(&name)?;
    let freshness = node.catch_up().await?;
    let revision = match query(&request, "revision") {
        Some(text) => text.parse().map_err(|_| refused("revision must be a number"))?,
        None => node.consensus.applied_index(),
    };
    let (began, text) = text_at(&node, &name, revision).await?.ok_or_else(|| freshness.missing(unknown(&name)))?;
    let mut answer = answer(began, freshness);
    answer.insert_header((ETAG, revision::etag(began))).insert_header((CONTENT_TYPE, "application/yaml"));
    Ok(answer.body(without_kind(&text)))
}

async fn put_policy(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let name = policy(&name)?;
    let body = text(&node, &request, payload).await?;
    let document = blocking_http(move || {
        let document = with_kind(&body);
        match parse_stored(&document).map_err(refused)?.as_slice() {
            [policy] if policy.name == name => Ok(document),
            [policy] => Err(refused(format_args!("this is {}, not {name}", policy.name))),
            _ => Err(refused("send one policy")),
        }
    })
    .await?;
    put(&node, &request, document).await
}

async fn delete_policy(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
) -> Result<HttpResponse, HttpError> {
    let condition = revision::expected(&request)?.map(DocumentCondition::At);
    Ok(done(change(&node, documents::change(Vec::new(), vec![policy(&name)?], condition, None)).await?))
}

async fn policy_history(node: web::Data<Node>, name: web::Path<String>) -> Result<HttpResponse, HttpError> {
    let document = policy(&name)?;
    let freshness = node.catch_up().await?;
    let registry = node.consensus.registry().clone();
    let revision = node.consensus.applied_index();
    let wanted = document.clone();
    // There can be 100 texts.
    let memory = node.oci.memory_to_read(2 * CHANGE_MAX).await?;
    let history = blocking_http(move || {
        let _memory = memory;
        let mut history = Vec::new();
        let mut before = None;
        while let Some((began, version)) = registry.document_version(&wanted, before)? {
            before = Some(began);
            let time = rfc3339(version.time_ms);
            let text = version.text.as_deref().map(without_kind);
            history.push(json!({ "revision": began, "time": time, "actor": version.actor, "document": text }));
        }
        Ok::<_, StorageError>(history)
    })
    .await?;
    if history.is_empty() {
        return Err(freshness.missing(unknown(&document)));
    }
    Ok(at_revision(revision, freshness, &json!({ "name": *name, "history": history })))
}

async fn roll_policy_back(
    node: web::Data<Node>,
    request: HttpRequest,
    name: web::Path<String>,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let name = policy(&name)?;
    let expected = revision::expected(&request)?;
    let mut memory = node.oci.bodies.share();
    let body = read_body(&request, payload, ROLLBACK_MAX, node.config.body_timeout, &mut memory).await?;
    let Object(DocumentRollback { revision }) = serde_json::from_slice(&body)
        .map_err(|error| refused(format_args!("expected {{\"revision\": N}}: {error}")))?;
    audit_notes::rollback(&request, &name, revision);
    past::wait_for(&node.oci, revision).await?;
    let (_, text) = text_at(&node, &name, revision).await?.ok_or_else(|| unknown(&name))?;
    let documents = blocking_http(move || parse_stored(&text).map_err(refused)).await?;
    let changes = put_all(&node, documents, expected).await?;
    audit_notes::results(&node, &request, &changes).await;
    Ok(done(revision_of(&changes)))
}

/// Reads a document from the body of a request.
async fn text(node: &Node, request: &HttpRequest, payload: web::Payload) -> Result<String, HttpError> {
    let mut memory = node.oci.bodies.share();
    let body = read_body(request, payload, CHANGE_MAX as u64, node.config.body_timeout, &mut memory).await?;
    crate::values::text::decode(&body).map_err(refused)
}

/// Applies a document with its `kind`.
async fn put(node: &Node, request: &HttpRequest, document: String) -> Result<HttpResponse, HttpError> {
    let expected = revision::expected(request)?;
    let memory = node.oci.memory_to_read(document.len()).await?;
    let documents = blocking_http(move || {
        let _memory = memory;
        parse_stored(&document).map_err(refused)
    })
    .await?;
    let changes = put_all(node, documents, expected).await?;
    audit_notes::results(node, request, &changes).await;
    Ok(done(revision_of(&changes)))
}

fn revision_of(changes: &[ChangedDocument]) -> u64 {
    changes.iter().map(|change| change.revision).max().unwrap_or_default()
}

/// The response to a change: only its revision.
fn done(revision: u64) -> HttpResponse {
    let mut answer = HttpResponse::NoContent();
    answer.insert_header((FLOTILLA_REVISION, decimal(revision))).insert_header((ETAG, revision::etag(revision)));
    answer.finish()
}

fn policy(name: &str) -> Result<DocumentName, HttpError> {
    Ok(DocumentName::new(DocumentKind::Policy, name)?)
}

/// Adds the `kind` to policies that have none. `---` separates several.
pub(crate) fn with_kind(policies: &str) -> String {
    let policies = split(policies).into_iter().map(|(_, policy)| {
        let has_kind = yaml::<Map<String, Value>>(&policy).is_ok_and(|policy| policy.contains_key("kind"));
        let content: String = policy.split_inclusive('\n').skip_while(|line| line.starts_with(['#', '\n'])).collect();
        match content.trim_start().strip_prefix('{') {
            _ if has_kind => policy,
            Some(rest) => format!("{JSON_KIND}{rest}"),
            None => format!("{KIND}{policy}"),
        }
    });
    join(policies)
}

fn without_kind(policy: &str) -> String {
    let json = || Some(format!("{{{}", policy.strip_prefix(JSON_KIND)?));
    policy.strip_prefix(KIND).map(str::to_owned).or_else(json).unwrap_or_else(|| policy.to_owned())
}

/// Translates a document with settings to the form that these routes had: JSON without `kind`.
fn former_settings(text: &str) -> Result<Map<String, Value>, HttpError> {
    if text.is_empty() {
        return Ok(Map::new());
    }
    let mut settings = crate::values::tree::fields(text).map_err(refused)?;
    settings.remove("kind");
    translate(&mut settings, |object, seconds, current| {
        let Some(time) = object.get(current).and_then(|time| crate::values::duration::parse(time.as_str()?).ok())
        else {
            return;
        };
        object.remove(current);
        // Rounded up, so that nothing is deleted earlier once somebody sends it back.
        object.insert(seconds.to_owned(), (time.as_millis().div_ceil(1000) as u64).into());
    });
    Ok(settings)
}

/// The opposite of [`former_settings`].
fn current_settings(text: &str) -> Result<String, HttpError> {
    let Object(mut settings): Object<Map<String, Value>> = serde_json::from_str(text).map_err(refused)?;
    translate(&mut settings, |object, seconds, current| {
        let Some(time) = object.get(seconds).and_then(Value::as_u64) else { return };
        object.remove(seconds);
        object.insert(current.to_owned(), format!("{time}s").into());
    });
    let fields = match settings.is_empty() {
        true => String::new(),
        false => serde_saphyr::to_string(&settings).map_err(|_| HttpError::internal())?,
    };
    Ok(format!("kind: settings\n{fields}"))
}

/// Translates each duration. The function gets the object that may have it, its name with seconds, and that of today.
fn translate(settings: &mut Map<String, Value>, one: impl Fn(&mut Map<String, Value>, &str, &str)) {
    one(settings, "history_seconds", "history");
    one(settings, "garbage_grace_seconds", "garbage_grace");
    let untagged = settings.get_mut("collect_untagged").and_then(Value::as_array_mut);
    untagged
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
        .for_each(|rule| one(rule, "after_seconds", "after"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::parse_all;

    #[test]
    fn settings_are_the_same_after_they_were_read_and_sent_back() {
        let former = json!({
            "history_seconds": 604800, "garbage_grace_seconds": 5, "replace_lost_nodes": true,
            "collect_untagged": [{"repositories": "ci/**", "after_seconds": 1209600}],
        });
        let current = current_settings(&former.to_string()).expect("settings");
        assert_eq!(parse_all(&current).expect("a document").len(), 1);
        assert_eq!(Value::Object(former_settings(&current).expect("settings")), former);
        let written = "kind: settings # ours\nhistory: 1m 1ms\nupstreams: [{images: 'a.b/**', repositories: a/**}]\n";
        let shown = former_settings(written).expect("settings");
        assert_eq!(shown["history_seconds"], 61);
        assert!(parse_all(&current_settings(&json!(shown).to_string()).expect("settings")).is_ok());
        assert!(current_settings("[]").is_err());
    }

    #[test]
    fn policies_get_a_kind_and_are_shown_without_it() {
        let rest = "name: a\nmode: warn\ndefault: deny\n";
        for policy in [
            rest,
            "# ours\nname: a\nmode: warn\ndefault: deny\n",
            "{\"name\":\"a\",\"mode\":\"warn\",\"default\":\"deny\"}\n",
        ] {
            let current = with_kind(policy);
            assert_eq!(parse_all(&current).expect("a policy").len(), 1, "{current}");
            assert_eq!(with_kind(&current), current);
            assert_eq!(without_kind(&current), policy);
        }
        let two = with_kind(&format!("---\n{rest}---\n{KIND}name: b\nmode: warn\ndefault: deny\n"));
        assert_eq!(parse_all(&two).expect("policies").len(), 2);
    }
}
