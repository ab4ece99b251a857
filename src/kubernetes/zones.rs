//! The zones of the machines on which the nodes run. Each node reads its own, and publishes it for `node-setup`.

use std::sync::Once;

use anyhow::Context as _;
use kube::Api;
use kube::api::ListParams;
use serde_json::json;
use tokio::time::timeout;

use super::excerpts::{Node, Pod};
use super::{ANSWER_TIMEOUT, Installation};

/// The label of a Node that names its zone.
pub(super) const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

/// With the number of a pod appended, the annotation of the nodes' ConfigMap that has the zone of that pod's machine.
pub(super) const ZONE_ANNOTATION: &str = "flotilla.dev/zone-";

impl Installation {
    /// The zone of the machine on which a pod runs; empty if the machine has none. `None` if this account cannot find
    /// that out.
    pub(crate) async fn zone_of_machine(&self, pod: &str) -> anyhow::Result<Option<String>> {
        let answer = timeout(ANSWER_TIMEOUT, self.machine_of(pod)).await;
        let machine = match answer.context("cannot read the zone of this worker node: no answer")? {
            Err(kube::Error::Api(refused)) if matches!(refused.code, 401 | 403 | 404) => {
                static WARNED: Once = Once::new();
                WARNED.call_once(|| {
                    tracing::warn!(
                        reason = refused.message,
                        "this node cannot read the zone of its worker node, so copies may not be spread over zones: allow \
                         its ServiceAccount to get its pod and to list nodes"
                    );
                });
                None
            }
            machine => machine.context("cannot read the zone of this worker node")?,
        };
        Ok(machine.map(|machine| machine.metadata.labels.unwrap_or_default().remove(ZONE_LABEL).unwrap_or_default()))
    }

    async fn machine_of(&self, pod: &str) -> kube::Result<Option<Node>> {
        let pod = Api::<Pod>::default_namespaced(self.client.clone()).get(pod).await?;
        let Some(name) = pod.spec.and_then(|spec| spec.node_name) else { return Ok(None) };
        // The role of the nodes allows `list`, but not `get`.
        let only_this = ListParams::default().fields(&format!("metadata.name={name}"));
        let machines = Api::<Node>::all(self.client.clone()).list(&only_this).await?;
        Ok(machines.into_iter().find(|machine| machine.metadata.name.as_ref() == Some(&name)))
    }

    /// Records the zone of a pod's machine in the nodes' ConfigMap. Returns `false` if that does not exist yet.
    pub(crate) async fn publish_zone(&self, pod: &str, zone: &str) -> anyhow::Result<bool> {
        let Some(ordinal) = self.ordinal(pod) else { return Ok(true) };
        let name = self.cluster_map();
        let map = match self.read_map(&name).await? {
            Err(error) if self.can_do_without(&error) => return Ok(true),
            map => map.with_context(|| format!("cannot read the ConfigMap {name}"))?,
        };
        let Some(map) = map else { return Ok(false) };
        let key = format!("{ZONE_ANNOTATION}{ordinal}");
        let published = map.metadata.annotations.unwrap_or_default().remove(&key).unwrap_or_default();
        if published != zone {
            let value = if zone.is_empty() { None } else { Some(zone) };
            self.annotate(json!({ key: value })).await?;
        }
        Ok(true)
    }
}
