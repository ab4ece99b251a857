//! The page of a Helm chart.

use anyhow::{Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Way};
use chaos_tests::image::{OCI_MANIFEST, descriptor, sha256};
use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::{Value, json};

use super::page;
use crate::access::on_protected_node;
use crate::fixture::add;

pub(super) fn archive(files: &[(&str, &str)]) -> Result<Bytes> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::fast()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    Ok(archive.into_inner()?.finish()?.into())
}

/// Returns the digest of the chart.
pub(super) async fn push_chart(
    client: &Client,
    repository: &str,
    tag: &str,
    metadata: &Value,
    files: &Bytes,
) -> Result<String> {
    let config = Bytes::from(metadata.to_string());
    for blob in [&config, files] {
        client.push_blob(repository, blob, Way::Put).await?;
    }
    let manifest = json!({
        "schemaVersion": 2, "mediaType": OCI_MANIFEST,
        "config": descriptor("application/vnd.cncf.helm.config.v1+json", &config),
        "layers": [descriptor("application/vnd.cncf.helm.chart.content.v1.tar+gzip", files)],
    });
    let manifest = Bytes::from(manifest.to_string());
    client.put_manifest(repository, tag, OCI_MANIFEST, manifest.clone()).await?.expect(&[201])?;
    Ok(sha256(&manifest))
}

#[test]
fn a_chart_shows_its_readme_and_its_values_until_it_is_blocked() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let metadata = json!({"name": "shop", "version": "1.2.3", "appVersion": "4.5.6"});
        let files = archive(&[
            ("shop/values.yaml", "replicas: <three>"),
            ("shop/README.md", "# Installing\n\n<script>alert(1)</script>"),
        ])?;
        let digest = push_chart(root, "team/chart", "v1", &metadata, &files).await?;

        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        let tab =
            async |name: &str| page(&reader, &format!("/ui/repositories/team/chart?image=v1&tab={name}"), 200).await;
        let overview = tab("overview").await?;
        for wanted in ["helm pull", ">1.2.3<", ">4.5.6<", "<h3>Installing</h3>"] {
            ensure!(overview.contains(wanted), "{wanted}: {overview}");
        }
        ensure!(!overview.contains("alert(1)") && !overview.contains("replicas"), "{overview}");
        ensure!(overview.contains(&format!("/team/chart@{digest}<")), "Helm refuses the tag v1: {overview}");
        for (tag, ending) in [("1.2.3", ":1.2.3<"), ("1.2.3_4", " --version 1.2.3+4<"), ("stable_2", "@sha256:")] {
            push_chart(root, "team/chart", tag, &metadata, &files).await?;
            let text = page(&reader, &format!("/ui/repositories/team/chart?image={tag}"), 200).await?;
            let (_, command) = text.split_once("helm pull").unwrap_or_default();
            ensure!(command.split_once("/team/chart").is_some_and(|(_, rest)| rest.starts_with(ending)), "{text}");
        }
        ensure!(tab("values").await?.contains("replicas: &lt;three&gt;"));
        ensure!(!tab("layers").await?.contains("Created by"));

        root.apply(&format!("{{kind: block, name: b, image: '{digest}', reason: CVE-1, digests: ['{digest}']}}"))
            .await?;
        for name in ["overview", "values"] {
            let text = tab(name).await?;
            ensure!(
                text.contains("is blocked") && !text.contains("Installing") && !text.contains("replicas"),
                "{text}"
            );
        }
        Ok(())
    })
}
