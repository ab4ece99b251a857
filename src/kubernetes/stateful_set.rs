//! The StatefulSet of an installation: its size, its volumes and its Events.

use std::sync::Once;

use anyhow::{Context as _, bail};
use k8s_openapi::api::core::v1::Event;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use serde_json::json;
use tokio::time::timeout;

use super::events::Notice;
use super::excerpts::{PersistentVolumeClaim, StatefulSet};
use super::{ANSWER_TIMEOUT, Installation};
use crate::values::timestamp::rfc3339;

/// The annotation of the StatefulSet that names the ConfigMap with its documents. Unlike a setting, it restarts no pod.
pub(crate) const DOCUMENTS_ANNOTATION: &str = "flotilla.dev/documents";

/// What the StatefulSet asks for.
pub(crate) struct Size {
    /// The number of pods that there should be.
    pub(crate) replicas: usize,
    /// The number of pods that there are.
    pub(crate) pods: usize,
    /// The name of the ConfigMap with the declared documents.
    pub(super) documents: Option<String>,
    uid: String,
}

impl Installation {
    /// The number in the name of a pod of this installation.
    pub(crate) fn ordinal(&self, pod: &str) -> Option<usize> {
        pod.strip_prefix(&self.name)?.strip_prefix('-')?.parse().ok()
    }

    /// The name of the pod with this number.
    pub(crate) fn pod(&self, ordinal: usize) -> String {
        format!("{}-{ordinal}", self.name)
    }

    /// The size of the StatefulSet; `None` if it is being deleted, or if this account may not read it.
    pub(crate) async fn size(&self) -> anyhow::Result<Option<Size>> {
        // A node that stops waits for this, and the client would repeat a limited request for minutes.
        let found = timeout(ANSWER_TIMEOUT, self.api::<StatefulSet>().get_opt(&self.name)).await;
        let found = match found.with_context(|| format!("cannot read the StatefulSet {}: no answer", self.name))? {
            // `helm uninstall` deletes the account and its permissions, too, while the pods are still ending.
            Err(kube::Error::Api(refused)) if matches!(refused.code, 401 | 403) => return Ok(None),
            found => found.with_context(|| format!("cannot read the StatefulSet {}", self.name))?,
        };
        let kept = found.filter(|found| found.metadata.deletion_timestamp.is_none());
        Ok(kept.map(|kept| Size {
            pods: kept.status.map_or(0, |status| status.replicas).try_into().unwrap_or_default(),
            replicas: kept.spec.and_then(|spec| spec.replicas).unwrap_or(1).try_into().unwrap_or_default(),
            documents: kept.metadata.annotations.and_then(|mut all| all.remove(DOCUMENTS_ANNOTATION)),
            uid: kept.metadata.uid.unwrap_or_default(),
        }))
    }

    /// The size that is requested for the volume of a pod, in bytes; `None` without a StatefulSet.
    ///
    /// An expanded claim is larger than the template, which cannot change. A template is larger if the StatefulSet was
    /// replaced, and the claim cannot be expanded. So the larger one counts.
    pub(crate) async fn volume_bytes(&self, pod: &str) -> anyhow::Result<Option<u64>> {
        static WARNED: [Once; 2] = [Once::new(), Once::new()];
        let set = if_allowed(self.api::<StatefulSet>().get_opt(&self.name).await, "StatefulSet", &WARNED[0]);
        let set = set.with_context(|| format!("cannot read the StatefulSet {}", self.name))?;
        let Some(spec) = set.and_then(|set| set.spec) else { return Ok(None) };
        let mut templates = spec.volume_claim_templates.into_iter().flatten();
        let Some(template) = templates.find(|template| template.metadata.name.as_deref() == Some("data")) else {
            return Ok(None);
        };
        let name = format!("data-{pod}");
        let claims = self.api::<PersistentVolumeClaim>();
        let claim = if_allowed(claims.get_opt(&name).await, "PersistentVolumeClaim", &WARNED[1]);
        let claim = claim.with_context(|| format!("cannot read the PersistentVolumeClaim {name}"))?;
        Ok(requested_bytes(template).max(claim.and_then(requested_bytes)))
    }

    /// Checks that this account may scale the StatefulSet, without scaling it.
    pub(crate) async fn check_may_resize(&self) -> anyhow::Result<()> {
        let dry_run = PatchParams::default().dry_run();
        let nothing = Patch::Merge(json!({}));
        match self.api::<StatefulSet>().patch_scale(&self.name, &dry_run, &nothing).await {
            Err(kube::Error::Api(refused)) if refused.code == 403 => bail!(
                "this account may not scale the StatefulSet {}: change `replicas` instead, or set the chart's value \
                 rbac.resize to true",
                self.name
            ),
            scaled => scaled.map(drop).with_context(|| format!("cannot scale the StatefulSet {}", self.name)),
        }
    }

    /// Changes the number of pods.
    pub(crate) async fn scale(&self, replicas: usize) -> anyhow::Result<()> {
        let patch = Patch::Merge(json!({"spec": {"replicas": replicas}}));
        let scaled = self.api::<StatefulSet>().patch_scale(&self.name, &PatchParams::default(), &patch).await;
        scaled.map(drop).with_context(|| format!("cannot scale the StatefulSet {}", self.name))
    }

    /// Deletes the volume of a pod. Kubernetes keeps it until the pod has ended.
    pub(crate) async fn delete_volume(&self, ordinal: usize) -> anyhow::Result<()> {
        let name = format!("data-{}", self.pod(ordinal));
        let claims = self.api::<PersistentVolumeClaim>();
        match claims.delete(&name, &DeleteParams::default()).await {
            Err(kube::Error::Api(missing)) if missing.code == 404 => Ok(()),
            other => other.map(drop).with_context(|| format!("cannot delete the PersistentVolumeClaim {name}")),
        }
    }

    /// Creates an Event of the StatefulSet.
    pub(crate) async fn report(&self, notice: &Notice, time_ms: u64) -> anyhow::Result<()> {
        let namespace = self.client.default_namespace();
        // Without the uid, `kubectl describe` would not show the Event.
        let uid = self.size().await?.map(|size| size.uid);
        let time = rfc3339(time_ms);
        let event: Event = serde_json::from_value(json!({
            "metadata": {"generateName": format!("{}-", self.name), "namespace": namespace},
            "involvedObject": {
                "apiVersion": "apps/v1", "kind": "StatefulSet", "name": self.name, "namespace": namespace, "uid": uid,
            },
            "reason": notice.reason,
            "message": notice.message,
            "type": if notice.is_warning { "Warning" } else { "Normal" },
            "source": {"component": "flotilla"},
            "firstTimestamp": time,
            "lastTimestamp": time,
            "count": 1,
        }))?;
        let events = self.api::<Event>();
        let created = timeout(ANSWER_TIMEOUT, events.create(&PostParams::default(), &event)).await;
        match created.context("cannot create an Event: no answer")? {
            Err(error) if self.can_do_without(&error) => Ok(()),
            created => created.map(drop).context("cannot create an Event"),
        }
    }
}

/// Treats an object that this account may not read as missing, and logs that once.
fn if_allowed<T>(found: kube::Result<Option<T>>, kind: &str, warned: &Once) -> kube::Result<Option<T>> {
    match found {
        Err(kube::Error::Api(refused)) if matches!(refused.code, 401 | 403) => {
            warned.call_once(|| {
                tracing::warn!(
                    reason = refused.message,
                    "this node may not read its {kind}, so it may not know the size of its volume: \
                     allow its ServiceAccount to get the {kind}"
                );
            });
            Ok(None)
        }
        found => found,
    }
}

fn requested_bytes(claim: PersistentVolumeClaim) -> Option<u64> {
    quantity(&claim.spec?.resources?.requests?.get("storage")?.0)
}

/// Parses a quantity of Kubernetes, such as `1.5Ti`, `10G` or `1e9`. It writes `0.1Gi` in thousandths, with the suffix `m`.
fn quantity(text: &str) -> Option<u64> {
    let (number, suffix) = text.split_at(text.trim_end_matches(char::is_alphabetic).len());
    let power = |suffixes: [&str; 6], base: f64| {
        suffixes.into_iter().zip(1..).find(|(known, _)| *known == suffix).map(|(_, exponent)| base.powi(exponent))
    };
    let unit = match suffix {
        "" => 1.0,
        "m" => 0.001,
        _ => power(["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"], 1024.0).or(power(["k", "M", "G", "T", "P", "E"], 1000.0))?,
    };
    Some((number.parse::<f64>().ok()? * unit).round() as u64).filter(|bytes| *bytes > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantities_have_binary_decimal_or_no_units() {
        for (text, bytes) in [
            ("10Gi", 10 << 30),
            ("1.5Ti", 3 << 39),
            ("10G", 10_000_000_000),
            ("500k", 500_000),
            ("2E", 2_000_000_000_000_000_000),
            ("12e9", 12_000_000_000),
            ("4096", 4096),
            ("107374182400m", 107_374_182),
        ] {
            assert_eq!(quantity(text), Some(bytes), "{text}");
        }
        for text in ["", "Gi", "0", "-1Gi", "10GB"] {
            assert_eq!(quantity(text), None, "{text}");
        }
    }
}
