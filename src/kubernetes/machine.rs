//! What the API server knows about one machine, for `flotilla node-setup`.

use anyhow::Context as _;
use kube::Api;
use kube::api::GetParams;
use tokio::time::timeout;

use super::excerpts::Node;
use super::zones::ZONE_LABEL;
use super::{ANSWER_TIMEOUT, client};

/// The annotations in which k3s and RKE2 record their command line. They hide it from other processes.
const ARGUMENTS: [&str; 2] = ["k3s.io/node-args", "rke2.io/node-args"];

/// What a kubelet last reported about itself.
#[derive(Debug)]
pub(crate) struct KubeletReport {
    /// Such as `v1.34.1+k3s1`; empty if there is none yet.
    pub(crate) version: String,
    /// Such as `containerd://2.1.4`; empty if there is none yet.
    pub(crate) container_runtime: String,
    /// The arguments of k3s or RKE2, as JSON.
    pub(crate) arguments: Option<String>,
    /// The zone of the machine; empty if it has none.
    pub(crate) zone: String,
}

/// Reads the Node with this name, as the ServiceAccount of this pod.
///
/// # Errors
/// This is not a pod with a token, or the API server does not answer or refuses.
pub(crate) async fn kubelet_report(name: &str) -> anyhow::Result<KubeletReport> {
    let client = client(None).await?.context("this is not a pod with the token of a ServiceAccount")?;
    let nodes = Api::<Node>::all(client);
    // Every machine asks, so the API server may answer from its cache.
    let node = timeout(ANSWER_TIMEOUT, nodes.get_with(name, &GetParams::any())).await;
    let node = node.context("the API server does not answer")??;
    let mut annotations = node.metadata.annotations.unwrap_or_default();
    let info = node.status.and_then(|status| status.node_info).unwrap_or_default();
    Ok(KubeletReport {
        version: info.kubelet_version,
        container_runtime: info.container_runtime_version,
        arguments: ARGUMENTS.into_iter().find_map(|name| annotations.remove(name)),
        zone: node.metadata.labels.unwrap_or_default().remove(ZONE_LABEL).unwrap_or_default(),
    })
}
