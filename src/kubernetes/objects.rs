//! Lists objects of all namespaces, page by page.

use anyhow::Context as _;
use kube::Client;
use serde_json::Value;

use super::ANSWER_LIMIT;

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

/// Calls `each` for every object of a list.
///
/// # Errors
/// The API server does not answer or refuses, or those of `each`.
pub(super) async fn each_object(
    client: &Client,
    path: &str,
    mut each: impl FnMut(&Value) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut next = String::new();
    loop {
        let page = page(client, path, PAGE, &next).await?;
        items(&page["items"]).try_for_each(&mut each)?;
        next = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if next.is_empty() {
            return Ok(());
        }
    }
}

/// Up to `limit` objects of a list, from the place `next` that the previous page has named.
///
/// # Errors
/// The API server does not answer, or refuses.
pub(super) async fn page(client: &Client, path: &str, limit: usize, next: &str) -> anyhow::Result<Value> {
    let request = http::Request::get(format!("{path}?limit={limit}&continue={next}")).body(Vec::new())?;
    let page = tokio::time::timeout(ANSWER_LIMIT, client.request::<Value>(request)).await;
    page.with_context(|| format!("{path}: no answer"))?.with_context(|| path.to_owned())
}

/// The entries of a list; none if it is missing.
pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
