//! The part of Kubernetes in a rollout: pods, their tokens, and the roles of ServiceAccounts.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use crate::client::Method;
use crate::kubernetes::Kubernetes;

const CALLS_AT_ONCE: usize = 8;
const CALL_LIMIT: Duration = Duration::from_secs(60);

/// The nodes run as `prod/flotilla`, and may list workloads. A role lets the ServiceAccounts of `prod` pull `prod/**`.
const OBJECTS: &str = "
{apiVersion: v1, kind: Namespace, metadata: {name: prod}}
---
{apiVersion: v1, kind: ServiceAccount, metadata: {name: flotilla, namespace: prod}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: flotilla}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: 'system:auth-delegator'}
subjects: [{kind: ServiceAccount, name: flotilla, namespace: prod}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: flotilla-running-images}
rules: [{apiGroups: ['', apps, batch], resources: ['*'], verbs: [list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: flotilla-running-images}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: flotilla-running-images}
subjects: [{kind: ServiceAccount, name: flotilla, namespace: prod}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: puller, namespace: prod}
rules: [{apiGroups: [flotilla], resources: [repositories], verbs: [pull]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: puller, namespace: prod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: puller}
subjects: [{apiGroup: rbac.authorization.k8s.io, kind: Group, name: 'system:serviceaccounts:prod'}]
";

/// Creates the namespace and its roles. Returns the kubeconfig file for the nodes.
pub(super) async fn prepare(kubernetes: &Kubernetes) -> anyhow::Result<PathBuf> {
    let said = kubernetes.kubectl_with(&["create", "-f", "-"], OBJECTS).await?;
    ensure!(said.done, "{}", said.err);
    kubernetes.kubeconfig_with(&token(kubernetes, "flotilla", json!({"expirationSeconds": 24 * 60 * 60})).await?)
}

/// Creates pods that share this many new ServiceAccounts. Returns a token for each pod, as its kubelet would ask for it.
pub(super) async fn tokens(
    kubernetes: &Kubernetes,
    name: &str,
    pods: usize,
    accounts: usize,
) -> anyhow::Result<Vec<String>> {
    let account = async |number: usize| {
        create(kubernetes, "serviceaccounts", json!({"metadata": {"name": format!("{name}-{number}")}})).await
    };
    stream::iter(0..accounts).map(account).buffered(CALLS_AT_ONCE).try_collect::<Vec<_>>().await?;
    let pod = async |number: usize| {
        let pod = format!("{name}-{number}");
        let account = format!("{name}-{}", number % accounts);
        let spec = json!({"serviceAccountName": account, "containers": [{"name": "app", "image": "app.invalid/app"}]});
        create(kubernetes, "pods", json!({"metadata": {"name": pod}, "spec": spec})).await?;
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": pod});
        token(kubernetes, &account, json!({"audiences": ["flotilla"], "boundObjectRef": bound})).await
    };
    stream::iter(0..pods).map(pod).buffered(CALLS_AT_ONCE).try_collect().await
}

/// How many requests the API server has received from the nodes.
pub(super) fn requests(kubernetes: &Kubernetes) -> anyhow::Result<usize> {
    Ok(kubernetes.audit_log()?.matches(r#""username":"system:serviceaccount:prod:flotilla""#).count())
}

async fn token(kubernetes: &Kubernetes, account: &str, spec: Value) -> anyhow::Result<String> {
    let issued = create(kubernetes, &format!("serviceaccounts/{account}/token"), json!({"spec": spec})).await?;
    Ok(issued["status"]["token"].as_str().context("a token")?.to_owned())
}

async fn create(kubernetes: &Kubernetes, resource: &str, object: Value) -> anyhow::Result<Value> {
    let path = format!("/api/v1/namespaces/prod/{resource}");
    let headers = [("content-type", "application/json")];
    let client = kubernetes.client().with_timeout(CALL_LIMIT);
    Ok(client.send(Method::POST, &path, &headers, object.to_string().into()).await?.expect(&[201])?.json())
}
