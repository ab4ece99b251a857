//! Helm charts, whose README has much of what Markdown can do.

use std::fs;

use anyhow::{Result, ensure};
use bytes::Bytes;
use serde_json::json;
use tokio::process::Command;

use crate::client::{Client, Way};
use crate::image::{OCI_MANIFEST, descriptor};

const CONFIG: &str = "application/vnd.cncf.helm.config.v1+json";
const CONTENT: &str = "application/vnd.cncf.helm.chart.content.v1.tar+gzip";

/// The image and the script must not be loaded: the console would report that the page's policy has refused them.
const README: &str = "\
# Storefront

![Build status](https://ci.example.com/badge.svg)

Installs the **web shop** with its cart and its checkout. See the [handbook](https://docs.example.com/shop).

<script>console.error('a README has run a script')</script>

## Install

```sh
helm install shop oci://registry.example.com/shop/charts/storefront --namespace shop --create-namespace --values production.yaml
```

## Values

| Key | Default | Meaning |
| --- | --- | --- |
| `replicas` | `3` | How many pods serve the shop |
| `ingress.annotations.nginx.ingress.kubernetes.io/proxy-body-size` | `8m` | The largest request |

### Upgrades

1. Read the changelog.
2. Run `helm upgrade`.

> Version 2 needs Kubernetes 1.31 or newer.
";

const VALUES: &str = "\
# How many pods serve the shop.
replicas: 3

image:
  repository: registry.example.com/shop/frontend
  pullPolicy: IfNotPresent

ingress:
  annotations:
    nginx.ingress.kubernetes.io/proxy-body-size: 8m  # Customers upload pictures with their reviews, which are rarely larger than this.
";

/// Pushes a chart to `TEAM/charts/NAME`.
pub(super) async fn push(client: &Client, team: &str, name: &str, version: &str) -> Result<()> {
    let metadata = json!({
        "apiVersion": "v2", "name": name, "version": version, "appVersion": "1.5.0",
        "description": format!("Installs {name} in Kubernetes"), "sources": [format!("https://git.example.com/{team}")],
    });
    let config = Bytes::from(metadata.to_string());
    let content = pack(name, &serde_saphyr::to_string(&metadata)?).await?;
    let repository = format!("{team}/charts/{name}");
    for blob in [&config, &content] {
        client.push_blob(&repository, blob, Way::Post).await?;
    }
    let manifest = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST,
        "config": descriptor(CONFIG, &config), "layers": [descriptor(CONTENT, &content)],
    });
    client.put_manifest(&repository, version, OCI_MANIFEST, manifest.to_string().into()).await?.expect(&[201])?;
    Ok(())
}

async fn pack(name: &str, metadata: &str) -> Result<Bytes> {
    let folder = tempfile::tempdir()?;
    let chart = folder.path().join(name);
    fs::create_dir(&chart)?;
    for (file, text) in [("Chart.yaml", metadata), ("values.yaml", VALUES), ("README.md", README)] {
        fs::write(chart.join(file), text)?;
    }
    let packed = Command::new("tar").args(["-czf", "-", name]).current_dir(folder.path()).output().await?;
    ensure!(packed.status.success(), "tar: {}", String::from_utf8_lossy(&packed.stderr));
    Ok(packed.stdout.into())
}
