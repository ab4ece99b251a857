//! Where the scheduler has put the pods of the nodes, and whether it had a choice.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context as _;
use kube::Api;
use kube::api::ListParams;
use tokio::time::timeout;

use super::excerpts::{Node, Pod, PodPlacement, Taint};
use super::zones::ZONE_LABEL;
use super::{ANSWER_TIMEOUT, Installation};

/// The chart's Role allows reading this many pods.
const PODS_MAX: usize = 21;

/// How many other machines are read. If there are more, one of them is taken to be usable.
const MACHINES_MAX: u32 = 100;

const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// The places of the pods of an installation.
#[derive(Debug, Clone, Default)]
pub(crate) struct Scheduling {
    /// The machine of each pod that has one.
    pub(crate) machines: BTreeMap<String, String>,
    /// The scheduler's explanation for each pod that it cannot place.
    pub(crate) pending: BTreeMap<String, String>,
    /// Whether all pods share a machine, although they may run on another.
    pub(crate) has_unused_machine: bool,
    /// Whether all pods share a zone, although they may run in another.
    pub(crate) has_unused_zone: bool,
}

impl Installation {
    /// Reads the pods of this many members, and those that follow. `shared_zone` is the zone of all members, if they have
    /// only one. An account that may not read pods gets an empty result.
    pub(crate) async fn scheduling(&self, members: usize, shared_zone: Option<&str>) -> anyhow::Result<Scheduling> {
        let read = timeout(READ_TIMEOUT, self.read_scheduling(members, shared_zone)).await;
        match read.context("cannot read where the pods run: no answer")? {
            Err(error) if is_forbidden(&error) => Ok(Scheduling::default()),
            read => read.context("cannot read where the pods run"),
        }
    }

    /// Says why one of the first pods has no machine, if that is known.
    pub(crate) async fn pending_founder(&self, founders: usize) -> Option<String> {
        for ordinal in 0..founders {
            let name = self.pod(ordinal);
            let pod = timeout(ANSWER_TIMEOUT, self.api::<Pod>().get(&name)).await.ok()?.ok()?;
            if let Some(reason) = pending_reason(&pod) {
                return Some(format!("the pod {name} cannot be scheduled: {reason}"));
            }
        }
        None
    }

    async fn read_scheduling(&self, members: usize, shared_zone: Option<&str>) -> kube::Result<Scheduling> {
        let mut found = Scheduling::default();
        let mut demands = PodPlacement::default();
        for ordinal in 0..PODS_MAX {
            let name = self.pod(ordinal);
            let pod = match self.api::<Pod>().get_opt(&name).await? {
                Some(pod) => pod,
                None if ordinal < members => continue,
                None => break,
            };
            if let Some(reason) = pending_reason(&pod) {
                found.pending.insert(name.clone(), reason);
            }
            demands = pod.spec.unwrap_or_default();
            if let Some(machine) = demands.node_name.take() {
                found.machines.insert(name, machine);
            }
        }

        let used = Vec::from_iter(BTreeSet::from_iter(found.machines.values()));
        for mut labels in label_selectors(&demands) {
            if let [machine] = used[..] {
                let others =
                    ListParams::default().labels(&labels.join(",")).fields(&format!("metadata.name!={machine}"));
                found.has_unused_machine |= self.has_usable_machine(others, &demands.tolerations).await?;
            }
            if let Some(zone) = shared_zone {
                labels.extend([ZONE_LABEL.to_owned(), format!("{ZONE_LABEL}!={zone}")]);
                let others = ListParams::default().labels(&labels.join(","));
                found.has_unused_zone |= self.has_usable_machine(others, &demands.tolerations).await?;
            }
        }
        Ok(found)
    }

    /// Whether a pod with these tolerations may run on one of the selected machines.
    async fn has_usable_machine(&self, selected: ListParams, tolerations: &[Taint]) -> kube::Result<bool> {
        let machines = match Api::<Node>::all(self.client.clone()).list(&selected.limit(MACHINES_MAX)).await {
            // Most clusters have more than one, so not knowing is no reason to keep quiet.
            Err(error) if is_forbidden(&error) => return Ok(true),
            listed => listed?,
        };
        let has_more = machines.metadata.continue_.as_ref().is_some_and(|token| !token.is_empty());
        let is_usable = |machine: &Node| {
            machine.spec.iter().flat_map(|spec| &spec.taints).all(|taint| !keeps_off(taint, tolerations))
        };
        Ok(has_more || machines.iter().any(is_usable))
    }
}

/// The machines that a pod asks for: each must meet all requirements of one of these selectors.
fn label_selectors(pod: &PodPlacement) -> Vec<Vec<String>> {
    let common = Vec::from_iter(pod.node_selector.iter().map(|(key, value)| format!("{key}={value}")));
    let Some(required) = &pod.affinity.node_affinity.required_during_scheduling_ignored_during_execution else {
        return vec![common];
    };
    let mut selectors = Vec::new();
    for term in &required.node_selector_terms {
        let mut labels = common.clone();
        for expression in term.match_expressions.iter().flatten() {
            let key = &expression.key;
            let values = expression.values.as_deref().unwrap_or_default().join(",");
            labels.push(match expression.operator.as_str() {
                "In" => format!("{key} in ({values})"),
                "NotIn" => format!("{key} notin ({values})"),
                "DoesNotExist" => format!("!{key}"),
                // `Exists`, and the comparisons of numbers, which also need the label.
                _ => key.clone(),
            });
        }
        selectors.push(labels);
    }
    selectors
}

fn is_forbidden(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(refused) if matches!(refused.code, 401 | 403))
}

fn pending_reason(pod: &Pod) -> Option<String> {
    let mut conditions = pod.status.as_ref()?.conditions.iter().flatten();
    let refusal = conditions.find(|condition| condition.type_ == "PodScheduled" && condition.status == "False")?;
    // The rest is about preemption.
    let first_sentence = refusal.message.as_deref()?.split(". ").next()?;
    Some(first_sentence.trim_end_matches('.').to_owned())
}

/// Whether a taint keeps a pod off a machine for good. Kubernetes' own taints, as during a drain, are temporary.
fn keeps_off(taint: &Taint, tolerations: &[Taint]) -> bool {
    let tolerates = |toleration: &Taint| {
        (toleration.key.is_empty() || toleration.key == taint.key)
            && (toleration.effect.is_empty() || toleration.effect == taint.effect)
            && (toleration.operator == "Exists" || toleration.value == taint.value)
    };
    let is_lasting = taint.effect != "PreferNoSchedule" && !taint.key.starts_with("node.kubernetes.io/");
    is_lasting && !tolerations.iter().any(tolerates)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_that_is_pinned_by_its_affinity_only_asks_for_such_machines() {
        let terms = serde_json::json!([
            {"matchExpressions": [{"key": "zone", "operator": "In", "values": ["a", "b"]}]},
            {"matchExpressions": [{"key": "spot", "operator": "DoesNotExist"}]},
        ]);
        let pod = serde_json::json!({
            "nodeSelector": {"disk": "ssd"},
            "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}},
        });
        let selectors = label_selectors(&serde_json::from_value(pod).unwrap());
        assert_eq!(selectors, [["disk=ssd", "zone in (a,b)"], ["disk=ssd", "!spot"]]);
    }

    #[test]
    fn a_control_plane_is_no_alternative_but_a_drained_machine_is() {
        let taint = |key: &str| Taint { key: key.into(), effect: "NoSchedule".into(), ..Taint::default() };
        let control_plane = taint("node-role.kubernetes.io/control-plane");
        assert!(keeps_off(&control_plane, &[taint("storage")]));
        assert!(!keeps_off(&control_plane, &[Taint { operator: "Exists".into(), ..Taint::default() }]));
        assert!(!keeps_off(&taint("node.kubernetes.io/unschedulable"), &[]));
    }
}
