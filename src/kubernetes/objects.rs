//! Lists objects of all namespaces, page by page, from an API server that may be slow or limit requests.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{ACCEPT_ENCODING, CONNECTION, CONTENT_ENCODING, RETRY_AFTER};
use http_body_util::{BodyExt as _, Limited};
use kube::Client;
use kube::client::Body;
use serde_json::Value;

use crate::blocking::blocking;

const TEMPLATE: &str = "/spec/template/spec";

/// Pods, and everything that has a pod template: the path of the list, the kind, and the place of the pod's specification.
pub(super) const WITH_IMAGES: [(&str, &str, &str); 9] = [
    ("/apis/apps/v1/deployments", "Deployment", TEMPLATE),
    ("/apis/apps/v1/statefulsets", "StatefulSet", TEMPLATE),
    ("/apis/apps/v1/daemonsets", "DaemonSet", TEMPLATE),
    ("/apis/apps/v1/replicasets", "ReplicaSet", TEMPLATE),
    ("/apis/batch/v1/cronjobs", "CronJob", "/spec/jobTemplate/spec/template/spec"),
    ("/apis/batch/v1/jobs", "Job", TEMPLATE),
    ("/api/v1/podtemplates", "PodTemplate", "/template/spec"),
    ("/api/v1/replicationcontrollers", "ReplicationController", TEMPLATE),
    // Last, so that the tags in their templates are known.
    ("/api/v1/pods", "Pod", "/spec"),
];

/// How many objects one request returns.
const PAGE: usize = 200;

/// How long one request may take. A busy API server keeps requests in a queue.
const PAGE_LIMIT: Duration = Duration::from_secs(30);

/// The largest page, also after it has been unpacked.
const PAGE_MAX_BYTES: usize = 256 << 20;

/// How often a request is sent if it fails, and the pause in between.
const ATTEMPTS: u32 = 3;
const PAUSE: Duration = Duration::from_millis(500);

/// How often it is sent if the API server says when to come back, and the longest pause that it may ask for.
const LIMITED_ATTEMPTS: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A response with an error status.
#[derive(Debug, thiserror::Error)]
#[error("status {code}: {message:.300}")]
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
/// The API server does not answer or refuses, or those of `each`.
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
        items(&page["items"]).try_for_each(&mut each)?;
        next = token(&page).unwrap_or_default();
        if next.is_empty() {
            return Ok(());
        }
    }
}

/// Reads an object or one page of a list. Repeats the request if that may help.
///
/// # Errors
/// The API server does not answer, or refuses.
pub(super) async fn get(client: &Client, path: &str, query: &str) -> anyhow::Result<Value> {
    let mut attempt = 0;
    loop {
        attempt += 1;
        let error = match tokio::time::timeout(PAGE_LIMIT, get_once(client, path, query)).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(error)) => error,
            Err(_) => anyhow!("no answer within {PAGE_LIMIT:?}"),
        };
        let (attempts, pause) = match refusal(&error) {
            Some(ApiRefusal { code: 429 | 500.., retry_after: Some(pause), .. }) => {
                (LIMITED_ATTEMPTS, (*pause).clamp(PAUSE, PAUSE_MAX))
            }
            Some(ApiRefusal { code: 429 | 500.., .. }) | None => (ATTEMPTS, PAUSE),
            Some(_) => (1, PAUSE),
        };
        if attempt >= attempts {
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
    let (status, code) = (parsed.unwrap_or_default(), head.status.as_u16());
    let message = status["message"].as_str().or(head.status.canonical_reason()).unwrap_or_default().to_owned();
    let seconds = head.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    let next = token(&status).filter(|_| code == 410);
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
