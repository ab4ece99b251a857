//! Adds to the webhook configurations of the Helm chart what only the nodes know: the authority that issues their certificate,
//! and the key of the mutating webhook.
//!
//! The key gets a webhook of its own, a copy of the chart's. So no field has two owners, and tools that apply the chart see
//! no drift (docs/adr/0042).

use anyhow::Context as _;
use http::Request;
use http::header::CONTENT_TYPE;
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::Installation;

const CONFIGURATIONS: [&str; 2] = ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"];

/// The name of the mutating webhook, and that of its copy with the key.
pub(crate) const PIN_WEBHOOK: &str = "pin.flotilla.dev";
pub(crate) const KEYED_PIN_WEBHOOK: &str = "private.pin.flotilla.dev";

impl Installation {
    /// Puts the authority and the key into the webhook configurations that lack them. Never creates one: whoever deleted it
    /// wants pods to start without being checked. Returns whether the webhook with the key was already there.
    pub(super) async fn complete_webhooks(&self, authority: Option<&str>, key: Option<&str>) -> anyhow::Result<bool> {
        let mut has_key = false;
        for kind in CONFIGURATIONS {
            let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}/{}", self.name);
            let found = match self.client.request::<Value>(Request::get(&path).body(Vec::new())?).await {
                Err(kube::Error::Api(missing)) if missing.code == 404 => continue,
                Err(error) if self.can_do_without(&error) => continue,
                found => found.with_context(|| format!("cannot read {path}"))?,
            };
            has_key |=
                found["webhooks"].as_array().into_iter().flatten().any(|webhook| webhook["name"] == KEYED_PIN_WEBHOOK);
            let Some(patch) = correction(&found, self.client.default_namespace(), authority, key) else { continue };
            let patch = Request::patch(&path)
                .header(CONTENT_TYPE, "application/json-patch+json")
                .body(serde_json::to_vec(&patch)?)?;
            match self.client.request::<Value>(patch).await {
                // It was changed or deleted in the meantime.
                Err(kube::Error::Api(refused)) if matches!(refused.code, 404 | 409 | 422) => {}
                patched => {
                    patched.with_context(|| format!("cannot put the cluster's CA and key into {path}"))?;
                    tracing::info!(path, "set the certificate authority and the key of the webhooks");
                }
            }
        }
        Ok(has_key)
    }
}

/// The JSON Patch that completes the webhooks in this namespace; `None` if they are complete. It only applies to the object
/// that was read.
fn correction(found: &Value, namespace: &str, authority: Option<&str>, key: Option<&str>) -> Option<Value> {
    let present = found["webhooks"].as_array()?;
    let mut wanted = Vec::new();
    for webhook in present.iter().filter(|webhook| webhook["name"] != KEYED_PIN_WEBHOOK) {
        let mut webhook = webhook.clone();
        let is_own = webhook["clientConfig"]["service"]["namespace"] == namespace;
        if let Some(authority) = authority.filter(|authority| is_own && !trusts(&webhook, authority)) {
            webhook["clientConfig"]["caBundle"] = json!(ByteString(authority.into()));
        }
        if let Some(key) = key
            && is_own
            && webhook["name"] == PIN_WEBHOOK
        {
            let mut keyed = webhook.clone();
            keyed["name"] = json!(KEYED_PIN_WEBHOOK);
            keyed["clientConfig"]["service"]["path"] = json!(format!("/admission/mutate/{key}"));
            // With `Fail`, an outage would show the path to whoever creates a pod.
            keyed["failurePolicy"] = json!("Ignore");
            wanted.push(keyed);
        }
        wanted.push(webhook);
    }
    if wanted == *present {
        return None;
    }
    Some(json!([
        {"op": "test", "path": "/metadata/resourceVersion", "value": found["metadata"]["resourceVersion"]},
        {"op": "test", "path": "/metadata/uid", "value": found["metadata"]["uid"]},
        {"op": "replace", "path": "/webhooks", "value": wanted},
    ]))
}

fn trusts(webhook: &Value, authority: &str) -> bool {
    // A bundle from the chart's values may end with a line break.
    ByteString::deserialize(&webhook["clientConfig"]["caBundle"])
        .is_ok_and(|bundle| bundle.0.trim_ascii() == authority.trim().as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn webhook(name: &str, namespace: &str, path: &str, authority: &str) -> Value {
        let service = json!({"namespace": namespace, "path": path});
        let client = json!({"service": service, "caBundle": ByteString(authority.into())});
        json!({"name": name, "failurePolicy": "Ignore", "clientConfig": client})
    }

    fn corrected(webhooks: &[Value], key: Option<&str>) -> Option<Value> {
        let mut found = json!({"metadata": {"uid": "u", "resourceVersion": "7"}, "webhooks": webhooks});
        let patch = correction(&found, "flotilla", Some("new"), key)?;
        json_patch::patch(&mut found, &serde_json::from_value::<json_patch::Patch>(patch).unwrap()).unwrap();
        Some(found["webhooks"].take())
    }

    #[test]
    fn only_own_webhooks_without_the_authority_are_changed() {
        let with = |last| {
            [("flotilla", "new"), ("other", "old"), ("flotilla", last)].map(|(at, ca)| webhook("a", at, "/", ca))
        };
        assert_eq!(corrected(&with("old"), Some("k")), Some(json!(with("new"))));
        assert_eq!(corrected(&with("new\n"), Some("k")), None);
    }

    #[test]
    fn a_copy_with_the_current_key_comes_before_the_mutating_webhook() {
        let plain = webhook(PIN_WEBHOOK, "flotilla", "/admission/mutate", "new");
        let keyed = |key| webhook(KEYED_PIN_WEBHOOK, "flotilla", &format!("/admission/mutate/{key}"), "new");
        let complete = [keyed("k"), plain.clone()];
        assert_eq!(corrected(&complete[1..], Some("k")), Some(json!(complete)));
        assert_eq!(corrected(&[plain.clone(), keyed("former")], Some("k")), Some(json!(complete)));
        assert_eq!(corrected(&complete, Some("k")), None);
        assert_eq!(corrected(&complete, None), Some(json!([plain])));
    }
}
