//! The API server must trust the certificate of the webhooks: the authority that issues it belongs in their
//! configurations.

use anyhow::Context as _;
use http::Request;
use http::header::CONTENT_TYPE;
use k8s_openapi::ByteString;
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::Installation;

const CONFIGURATIONS: [&str; 2] = ["mutatingwebhookconfigurations", "validatingwebhookconfigurations"];

impl Installation {
    /// Puts the authority into the webhook configurations that lack it. Never creates one: whoever deleted it wants pods
    /// to start without being checked.
    pub(super) async fn keep_webhooks_trusted(&self, authority: &str) -> anyhow::Result<()> {
        for kind in CONFIGURATIONS {
            let path = format!("/apis/admissionregistration.k8s.io/v1/{kind}/{}", self.name);
            let found = match self.client.request::<Value>(Request::get(&path).body(Vec::new())?).await {
                Err(kube::Error::Api(missing)) if missing.code == 404 => continue,
                Err(error) if self.can_do_without(&error) => continue,
                found => found.with_context(|| format!("cannot read {path}"))?,
            };
            let Some(patch) = correction(&found, self.client.default_namespace(), authority) else { continue };
            let patch = Request::patch(&path)
                .header(CONTENT_TYPE, "application/json-patch+json")
                .body(serde_json::to_vec(&patch)?)?;
            match self.client.request::<Value>(patch).await {
                // It was changed or deleted in the meantime.
                Err(kube::Error::Api(refused)) if matches!(refused.code, 404 | 409 | 422) => {}
                patched => {
                    patched.with_context(|| format!("cannot put the cluster's CA into caBundle of {path}"))?;
                    tracing::info!(path, "set the certificate authority of the webhooks");
                }
            }
        }
        Ok(())
    }
}

/// The JSON Patch that sets the authority of webhooks in this namespace; `None` if they have it. It only applies to the
/// object that was read.
fn correction(found: &Value, namespace: &str, authority: &str) -> Option<Value> {
    // A bundle from the chart's values may end with a line break.
    let is_authority = |bundle: &Value| {
        ByteString::deserialize(bundle).is_ok_and(|bundle| bundle.0.trim_ascii() == authority.trim().as_bytes())
    };
    let webhooks = found["webhooks"].as_array()?.iter().enumerate();
    let wrong = webhooks.filter(|(_, webhook)| {
        let client = &webhook["clientConfig"];
        client["service"]["namespace"] == namespace && !is_authority(&client["caBundle"])
    });
    let authority = ByteString(authority.into());
    let set = wrong.map(|(index, _)| {
        json!({"op": "add", "path": format!("/webhooks/{index}/clientConfig/caBundle"), "value": authority})
    });
    let mut patch: Vec<Value> = set.collect();
    if patch.is_empty() {
        return None;
    }
    for field in ["uid", "resourceVersion"] {
        patch.insert(0, json!({"op": "test", "path": format!("/metadata/{field}"), "value": found["metadata"][field]}));
    }
    Some(Value::Array(patch))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_own_webhooks_without_the_authority_are_changed() {
        let webhook = |namespace: &str, authority: &str| json!({"clientConfig": {"service": {"namespace": namespace}, "caBundle": ByteString(authority.into())}});
        let mut found = json!({
            "metadata": {"uid": "u", "resourceVersion": "7"},
            "webhooks": [webhook("flotilla", "new"), webhook("other", "old"), webhook("flotilla", "old")],
        });
        let patch = correction(&found, "flotilla", "new").expect("a patch");
        let expected = json!([
            {"op": "test", "path": "/metadata/resourceVersion", "value": "7"},
            {"op": "test", "path": "/metadata/uid", "value": "u"},
            {"op": "add", "path": "/webhooks/2/clientConfig/caBundle", "value": "bmV3"},
        ]);
        assert_eq!(patch, expected);
        found["webhooks"][2]["clientConfig"]["caBundle"] = json!(ByteString("new\n".into()));
        assert_eq!(correction(&found, "flotilla", "new"), None);
    }
}
