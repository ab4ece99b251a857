//! `flotilla policy webhooks`: prints the webhook configurations.

use std::path::PathBuf;

use anyhow::ensure;
use reqwest::Url;

use crate::admission::configuration::{Target, configurations};
use crate::api::admission::WebhookKey;
use crate::cli::documents::texts;
use crate::cli::options::Format;
use crate::client::api::Node;
use crate::documents::settings::Settings;
use crate::documents::yaml;
use crate::terminal::output::say_lines;
use crate::values::pem;

/// Print the webhook configurations, for `kubectl apply -f -`.
///
/// Pods in excluded namespaces are not checked, so they can start while the registry is down. Exclude every namespace
/// that the registry needs to start, such as those of network and storage drivers. Otherwise the cluster may deadlock
/// after all worker nodes were down. With logins, the output contains a key that reveals the digests of private images.
///
/// Example: `flotilla policy webhooks --webhook-ca ca.crt --exclude-namespace calico-system > webhooks.yaml`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Webhooks {
    /// The certificate authority of the webhooks' certificates (PEM)
    #[arg(long = "webhook-ca", value_name = "FILE")]
    ca: PathBuf,

    /// The namespace of the registry. It is always excluded, like kube-system
    #[arg(long, default_value = "flotilla", value_parser = namespace)]
    namespace: String,

    /// Another namespace to exclude. May be repeated
    #[arg(long = "exclude-namespace", value_name = "NAMESPACE", value_parser = namespace)]
    excluded: Vec<String>,

    /// On AKS: also exclude the namespaces that Azure manages, by their label
    #[arg(long = "exclude-aks-namespaces")]
    excludes_aks: bool,

    /// The Service of the webhooks
    #[arg(long, value_name = "NAME", default_value = "flotilla")]
    service: String,

    /// The port of the Service
    #[arg(long, default_value_t = 8443)]
    port: u16,

    /// Call the webhooks at this URL (https://HOST:PORT) instead of the Service, for a registry outside the cluster
    #[arg(long, value_name = "URL")]
    webhook_url: Option<Url>,

    #[command(flatten)]
    format: Format,

    #[command(flatten)]
    node: Node,
}

/// Checks the name of a namespace (an RFC 1123 label).
fn namespace(text: &str) -> Result<String, &'static str> {
    let is_valid = (1..=63).contains(&text.len())
        && !text.starts_with('-')
        && !text.ends_with('-')
        && text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-');
    if is_valid { Ok(text.to_owned()) } else { Err("must be a namespace: up to 63 lower-case letters, digits and '-'") }
}

impl Webhooks {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        let authority = pem::write(&pem::certificates(&self.ca)?).into_bytes();
        if let Some(url) = &self.webhook_url {
            ensure!(url.scheme() == "https", "{url} must begin with https: Kubernetes only calls webhooks over TLS");
        }
        let settings = texts(&self.node, Some("settings"), None).await?.pop();
        let settings: Settings = settings.map_or_else(|| Ok(Settings::default()), |text| yaml(&text))?;
        let (WebhookKey { key }, _) = self.node.get("/api/v1/admission/key").await?;
        let url = self.webhook_url.map(String::from);
        let Self { namespace, excluded, excludes_aks, service, port, format, .. } = self;
        let target = Target { namespace, excluded, excludes_aks, service, port, url, authority, key };
        let (mutating, validating) = configurations(&target, settings.workloads.keys().map(String::as_str));
        if format.is_json() {
            let items = (mutating, validating);
            return format.report(&serde_json::json!({ "apiVersion": "v1", "kind": "List", "items": items }));
        }
        let documents = [serde_saphyr::to_string(&mutating)?, serde_saphyr::to_string(&validating)?];
        say_lines(documents.map(|document| document.trim_end().to_owned()).join("\n---\n"));
        Ok(())
    }
}
