//! The pods of an installation: where they are, and whether the Services send requests to them.

use std::net::IpAddr;

use anyhow::Context as _;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use super::Installation;
use super::excerpts::Pod;
use crate::values::timestamp::rfc3339;

/// The reason in a `Ready` condition that a node has set to false.
const UNREACHABLE_REASON: &str = "FlotillaNodeUnreachable";

/// A pod, as the API server had it at one moment.
#[derive(Debug, Clone)]
pub(super) struct PodState {
    /// Differs between pods that have the same name one after another.
    pub(super) uid: String,
    pub(super) version: String,
    pub(super) ip: Option<IpAddr>,
    pub(super) readiness: PodReadiness,
}

/// What the `Ready` condition of a pod says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PodReadiness {
    /// The Services send requests to it.
    Ready,
    /// A node has taken it out of the Services.
    Marked,
    /// Kubernetes has taken it out, or never put it in.
    NotReady,
}

impl From<Pod> for PodState {
    fn from(pod: Pod) -> Self {
        let status = pod.status.unwrap_or_default();
        let ready = status.conditions.iter().flatten().find(|condition| condition.type_ == "Ready");
        let readiness = match ready {
            _ if pod.metadata.deletion_timestamp.is_some() => PodReadiness::NotReady,
            Some(ready) if ready.status == "True" => PodReadiness::Ready,
            Some(ready) if ready.reason.as_deref() == Some(UNREACHABLE_REASON) => PodReadiness::Marked,
            _ => PodReadiness::NotReady,
        };
        Self {
            uid: pod.metadata.uid.unwrap_or_default(),
            version: pod.metadata.resource_version.unwrap_or_default(),
            ip: status.pod_ip.and_then(|ip| ip.parse().ok()),
            readiness,
        }
    }
}

impl Installation {
    /// The pod with this name, if it exists.
    pub(super) async fn read_pod(&self, name: &str) -> anyhow::Result<Option<PodState>> {
        let found = self.api::<Pod>().get_opt(name).await.with_context(|| format!("cannot read the pod {name}"))?;
        Ok(found.map(PodState::from))
    }

    /// Sets the `Ready` condition of a pod to false. Returns `false` if the pod has changed since it was read, for example
    /// because its kubelet is alive and has restarted it.
    pub(super) async fn mark_pod(
        &self,
        name: &str,
        pod: &PodState,
        message: &str,
        time_ms: u64,
    ) -> anyhow::Result<bool> {
        let ready = json!({
            "type": "Ready", "status": "False", "reason": UNREACHABLE_REASON, "message": message, "lastTransitionTime": rfc3339(time_ms),
        });
        let patch = json!({"metadata": {"resourceVersion": pod.version}, "status": {"conditions": [ready]}});
        self.patch_pod_status(name, &PatchParams::default(), patch).await
    }

    /// Checks that this account may read and mark a pod, without changing it.
    pub(super) async fn may_mark_pod(&self, name: &str) -> anyhow::Result<()> {
        self.read_pod(name).await?;
        self.patch_pod_status(name, &PatchParams::default().dry_run(), json!({})).await.map(drop)
    }

    async fn patch_pod_status(
        &self,
        name: &str,
        params: &PatchParams,
        patch: serde_json::Value,
    ) -> anyhow::Result<bool> {
        match self.api::<Pod>().patch_status(name, params, &Patch::Strategic(patch)).await {
            Err(kube::Error::Api(refused)) if matches!(refused.code, 404 | 409) => Ok(false),
            patched => patched.map(|_| true).with_context(|| format!("cannot change the status of the pod {name}")),
        }
    }
}
