//! Manifests of any type with their blobs, and how they are pushed.

use bytes::Bytes;
use futures::future::try_join_all;
use registry_client::image::{descriptor, sha256};
use registry_client::{Client, Way};
use serde_json::Value;

/// An image, an index, a chart or an attachment.
pub(super) struct ManifestWithBlobs {
    media_type: &'static str,
    manifest: Bytes,
    blobs: Vec<Bytes>,
}

impl ManifestWithBlobs {
    pub(super) fn new(media_type: &'static str, manifest: &Value, blobs: Vec<Bytes>) -> Self {
        Self { media_type, manifest: manifest.to_string().into(), blobs }
    }

    pub(super) fn digest(&self) -> String {
        sha256(&self.manifest)
    }

    /// How an index or an attachment refers to it.
    pub(super) fn descriptor(&self) -> Value {
        descriptor(self.media_type, &self.manifest)
    }

    /// Pushes the blobs, and then the manifest with all its tags in one request.
    pub(super) async fn push(&self, client: &Client, repository: &str, tags: &[&str]) -> anyhow::Result<()> {
        try_join_all(self.blobs.iter().map(|blob| client.push_blob(repository, blob, Way::Post))).await?;
        let mut reference = self.digest();
        for tag in tags {
            reference = registry_client::with_query(&reference, &format!("tag={tag}"));
        }
        client.put_manifest(repository, &reference, self.media_type, self.manifest.clone()).await?.expect(&[201])?;
        Ok(())
    }
}
