//! Notes in the nodes' ConfigMap which members are surplus. One that was removed meanwhile can read it there, but not in the log.

use std::collections::BTreeMap;

use anyhow::Context as _;
use serde_json::{Value, json};

use super::Installation;

/// The beginning of the annotation that lists the surplus ids of a pod.
const ANNOTATION: &str = "flotilla.dev/surplus-";

/// The ids of the surplus members for each pod that has a member, by its number.
pub(crate) type SurplusIds = BTreeMap<usize, Vec<String>>;

impl Installation {
    /// Replaces the notes for these pods. Those of pods without a member stay.
    pub(crate) async fn note_surplus(&self, pods: &SurplusIds) -> anyhow::Result<()> {
        let note = |ids: &Vec<String>| if ids.is_empty() { Value::Null } else { json!(ids.join(",")) };
        let notes = pods.iter().map(|(ordinal, ids)| (format!("{ANNOTATION}{ordinal}"), note(ids)));
        self.annotate(Value::Object(notes.collect())).await
    }

    /// Whether the node with this id was surplus when it was last a member.
    pub(crate) async fn was_surplus(&self, pod: &str, id: &str) -> anyhow::Result<bool> {
        let ordinal = self.ordinal(pod).context("this node is not named like a pod of its StatefulSet")?;
        let ids = self.annotation(&format!("{ANNOTATION}{ordinal}")).await?.unwrap_or_default();
        Ok(ids.split(',').any(|noted| noted == id))
    }
}
