//! Lists objects of all namespaces, page by page, from an API server that may be slow or limit requests.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, RETRY_AFTER};
use http_body_util::{BodyExt as _, Limited};
use kube::Client;
use kube::client::Body;
use serde_json::Value;

use super::advice;
use crate::process::blocking::blocking;

const TEMPLATE: &str = "/spec/template/spec";

/// The resource with the earlier templates of StatefulSets and DaemonSets, to which `kubectl rollout undo` returns.
pub(super) const REVISIONS: &str = "controllerrevisions";

/// Pods, and everything that has a pod template.
pub(super) static WITH_IMAGES: [ImageList; 10] = [
    ImageList { group: "apps", resource: "deployments", kind: "Deployment", place: TEMPLATE },
    ImageList { group: "apps", resource: "statefulsets", kind: "StatefulSet", place: TEMPLATE },
    ImageList { group: "apps", resource: "daemonsets", kind: "DaemonSet", place: TEMPLATE },
    ImageList { group: "apps", resource: "replicasets", kind: "ReplicaSet", place: TEMPLATE },
    ImageList { group: "apps", resource: REVISIONS, kind: "ControllerRevision", place: "/data/spec/template/spec" },
    ImageList { group: "batch", resource: "cronjobs", kind: "CronJob", place: "/spec/jobTemplate/spec/template/spec" },
    ImageList { group: "batch", resource: "jobs", kind: "Job", place: TEMPLATE },
    ImageList { group: "", resource: "podtemplates", kind: "PodTemplate", place: "/template/spec" },
    ImageList { group: "", resource: "replicationcontrollers", kind: "ReplicationController", place: TEMPLATE },
    // Last, so that the tags in their templates are known.
    ImageList { group: "", resource: "pods", kind: "Pod", place: "/spec" },
];

/// How many objects one request returns.
const PAGE: usize = 200;

/// How long one request may take. A busy API server keeps requests in a queue.
const PAGE_TIMEOUT: Duration = Duration::from_secs(30);

/// The largest page, also after it has been unpacked.
const PAGE_MAX_BYTES: usize = 256 << 20;

/// How often a request is sent if it fails, and the pause in between.
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(500);

/// How often it is sent if the API server says when to come back, and the longest pause that it may ask for.
const LIMITED_ATTEMPTS: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A resource whose objects name images.
pub(super) struct ImageList {
    /// Its API group; empty for the core group.
    pub(super) group: &'static str,
    /// Its name in paths and roles.
    pub(super) resource: &'static str,
    pub(super) kind: &'static str,
    /// Where an object has the specification of a pod, as a JSON pointer.
    pub(super) place: &'static str,
}

impl ImageList {
    /// The path of the list for all namespaces.
    pub(super) fn path(&self) -> String {
        match self.group {
            "" => format!("/api/v1/{}", self.resource),
            group => format!("/apis/{group}/v1/{}", self.resource),
        }
    }
}

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("status {code}: {message:.300}{}", advice::for_status(*.code))]
pub(super) struct ApiRefusal {
    pub(super) code: u16,
    message: String,
    retry_after: Option<Duration>,
    /// With 410: a token for the same place in the current version of the list.
    next: Option<String>,
}

/// The response, if that is why a request has failed.
pub(super) fn refusal(error: &anyhow::Error) -> Option<&ApiRefusal> {
    error.downcast_ref()
}

/// Calls `each` for every object of a list.
///
/// # Errors
/// The API server does not answer, refuses or sends something else than a list; or those of `each`.
pub(super) async fn each_object(
    client: &Client,
    path: &str,
    mut each: impl FnMut(&Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let query = |next: &str| {
        format!("limit={PAGE}&continue={}", form_urlencoded::byte_serialize(next.as_bytes()).collect::<String>())
    };
    let mut next = String::new();
    loop {
        let page = match get(client, path, &query(&next)).await {
            // The version of the list that the first page came from has expired. Starting again could take as long, and the
            // rest of a newer version has every object that existed then and still exists.
            Err(error) => match refusal(&error).and_then(|refusal| refusal.next.as_deref()) {
                Some(renewed) => get(client, path, &query(renewed)).await?,
                None => return Err(error),
            },
            Ok(page) => page,
        };
        objects_in(&page, path)?.iter().try_for_each(&mut each)?;
        next = token(&page).unwrap_or_default();
        if next.is_empty() {
            return Ok(());
        }
    }
}

/// The objects on one page of the list at `path`.
///
/// # Errors
/// The page is not a list. A proxy may answer with any JSON, which must not mean that nothing runs.
pub(super) fn objects_in<'a>(page: &'a Value, path: &str) -> anyhow::Result<&'a [Value]> {
    match page.get("items") {
        Some(Value::Array(objects)) => Ok(objects),
        // Go writes an empty list like this.
        Some(Value::Null) if page["kind"].as_str().is_some_and(|kind| kind.ends_with("List")) => Ok(&[]),
        _ => bail!("{path}: the response is not a list; check the address of the API server, and any proxy before it"),
    }
}

/// Reads an object or one page of a list. Repeats the request if that may help.
pub(super) async fn get(client: &Client, path: &str, query: &str) -> anyhow::Result<Value> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let error = match tokio::time::timeout(PAGE_TIMEOUT, get_once(client, path, query)).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => anyhow!("no answer within {PAGE_TIMEOUT:?}"),
        };
        let (attempts, pause) = match refusal(&error) {
            Some(ApiRefusal { code: 429 | 500.., retry_after: Some(pause), .. }) => {
                (LIMITED_ATTEMPTS, (*pause).clamp(PAUSE, PAUSE_MAX))
            }
            Some(ApiRefusal { code: 429 | 500.., .. }) | None => (ATTEMPTS, PAUSE),
            Some(_) => (1, PAUSE),
        };
        if attempt >= attempts {
            let error = if refusal(&error).is_some() { error } else { advice::unanswered(&error) };
            return Err(error.context(path.to_owned()));
        }
        tracing::debug!(path, error = format!("{error:#}"), "repeating a request to Kubernetes");
        tokio::time::sleep(pause).await;
    }
}

async fn get_once(client: &Client, path: &str, query: &str) -> anyhow::Result<Value> {
    // On a new connection, a dead API server is noticed within seconds. On an old one, it would look like a slow one.
    let request = http::Request::get(format!("{path}?{query}")).header(CONNECTION, "close");
    let (head, body) = client.send(request.header(ACCEPT_ENCODING, "gzip").body(Body::empty())?).await?.into_parts();
    let body = Limited::new(body, PAGE_MAX_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    let is_packed = head.headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding == "gzip");
    let parsed = blocking(move || parse(&body, is_packed)).await?;
    if head.status.is_success() {
        return parsed;
    }
    // Limits and proxies answer in plain text.
    let status = parsed.unwrap_or_default();
    let code = head.status.as_u16();
    let message = status["message"].as_str().or(head.status.canonical_reason()).unwrap_or_default().to_owned();
    let seconds = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let next = if head.status == http::StatusCode::GONE { token(&status) } else { None };
    Err(ApiRefusal { code, message, retry_after: seconds.map(Duration::from_secs), next }.into())
}

fn parse(body: &Bytes, is_packed: bool) -> anyhow::Result<Value> {
    let mut unpacked = Vec::new();
    if is_packed {
        GzDecoder::new(&body[..]).take(PAGE_MAX_BYTES as u64 + 1).read_to_end(&mut unpacked)?;
        ensure!(unpacked.len() <= PAGE_MAX_BYTES, "the response has more than {PAGE_MAX_BYTES} bytes");
    }
    serde_json::from_slice(if is_packed { &unpacked } else { body }).context("the response is not JSON")
}

/// Where a list continues.
fn token(page: &Value) -> Option<String> {
    page["metadata"]["continue"].as_str().filter(|token| !token.is_empty()).map(str::to_owned)
}

/// The entries of a list; none if it is missing.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_list_can_be_empty() {
        for page in [json!({"items": []}), json!({"kind": "PodList", "items": null})] {
            assert!(objects_in(&page, "").unwrap().is_empty(), "{page}");
        }
        for page in [json!({}), json!([]), json!({"kind": "PodList"}), json!({"items": null}), json!({"items": {}})] {
            assert!(objects_in(&page, "").is_err(), "{page}");
        }
    }

    #[test]
    fn every_role_that_is_shipped_or_shown_grants_all_lists() {
        let roles = [
            include_str!("../../deploy/kustomize/manifests.yaml"),
            include_str!("../../deploy/reporter.yaml"),
            include_str!("../../docs/running-images.md"),
        ];
        for role in roles {
            let rules: Vec<_> = role.split("apiGroups: ").filter(|rule| rule.contains("verbs: [list]")).collect();
            for ImageList { group, resource, .. } in &WITH_IMAGES {
                let grants = |rule: &&str| {
                    let mut lists = rule.split('[').skip(1).filter_map(|rest| rest.split(']').next());
                    lists.next().is_some_and(|groups| groups.trim_matches('"') == *group)
                        && lists.next().is_some_and(|resources| resources.split(", ").any(|name| name == *resource))
                };
                assert!(rules.iter().any(grants), "{resource} is missing in {role:.100}");
            }
        }
    }
}
