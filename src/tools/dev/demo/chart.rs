//! The example of a Helm chart.

use bytes::Bytes;
use registry_client::Client;
use registry_client::image::{OCI_MANIFEST, descriptor};
use serde_json::json;

use super::archive;
use super::manifest::ManifestWithBlobs;

/// Helm requires that the last part is the name of the chart.
pub(super) const REPOSITORY: &str = "example-shop/charts/storefront";
pub(super) const VERSION: &str = "1.2.0";

const CONFIG: &str = "application/vnd.cncf.helm.config.v1+json";
const CONTENT: &str = "application/vnd.cncf.helm.chart.content.v1.tar+gzip";

/// `{registry}` stands for the host and the port of the node.
const README: &str = "\
# Storefront

This chart is an **example** of `flotilla dev`. It only installs a ConfigMap.

## Install

```sh
helm install shop oci://{registry}/example-shop/charts/storefront --plain-http
```

## Values

- `greeting` is shown on the first page of the shop.
- `currency` is the currency of all prices.
";

const VALUES: &str = "\
# Shown on the first page of the shop.
greeting: Welcome to the example shop

# The currency of all prices.
currency: EUR
";

const TEMPLATE: &str = "\
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-storefront
data:
  greeting: {{ .Values.greeting | quote }}
  currency: {{ .Values.currency | quote }}
";

/// Pushes it as `helm push` does. Its README names the node at `url`.
pub(super) async fn push(client: &Client, url: &str) -> anyhow::Result<()> {
    let metadata = json!({
        "apiVersion": "v2",
        "name": "storefront",
        "description": "Example: the Helm chart of the web shop",
        "type": "application",
        "version": VERSION,
        "appVersion": "2.4.0",
    });
    let readme = README.replace("{registry}", url.trim_start_matches("http://"));
    let files = archive::tar(&[
        ("storefront/Chart.yaml", &serde_saphyr::to_string(&metadata)?),
        ("storefront/values.yaml", VALUES),
        ("storefront/templates/settings.yaml", TEMPLATE),
        ("storefront/README.md", &readme),
    ])?;
    let content = archive::gzip(&files)?;
    let config = Bytes::from(metadata.to_string());
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": OCI_MANIFEST,
        "config": descriptor(CONFIG, &config),
        "layers": [descriptor(CONTENT, &content)],
    });
    ManifestWithBlobs::new(OCI_MANIFEST, &manifest, vec![config, content]).push(client, REPOSITORY, &[VERSION]).await
}
