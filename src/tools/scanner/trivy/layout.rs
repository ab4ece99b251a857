//! Writes one platform as an OCI layout for Trivy, without anything that is attached to it.

use std::path::{Path, PathBuf};

use flotilla_storage::{Algorithm, Digest};
use serde_json::{Value, json};
use tokio::fs::{self, File};
use tokio::io::AsyncWriteExt as _;

use super::layers::LayerFile;
use crate::registry::image::Manifest;
use crate::tools::scanner::socket::Frames;

/// The directory `image` in the folder in which Trivy runs.
pub(super) struct ScanInput(PathBuf);

impl ScanInput {
    pub(super) async fn create(folder: &Path) -> anyhow::Result<Self> {
        let layout = folder.join("image");
        for algorithm in [Algorithm::Sha256, Algorithm::Sha512] {
            fs::create_dir_all(layout.join("blobs").join(algorithm.name())).await?;
        }
        Ok(Self(layout))
    }

    /// Writes the image that the scanner sends. Returns the files of its layers.
    pub(super) async fn receive(&self, frames: &mut Frames, media_type: &str) -> anyhow::Result<Vec<LayerFile>> {
        let body = frames.receive().await?;
        self.write_manifest(media_type, &body).await?;
        let manifest = Manifest::read(&body);
        for blob in manifest.blobs() {
            let mut file = File::create(self.file_of(&blob.digest)).await?;
            loop {
                let chunk = frames.receive().await?;
                if chunk.is_empty() {
                    break;
                }
                file.write_all(&chunk).await?;
            }
            file.flush().await?;
        }
        Ok(manifest
            .layers
            .iter()
            .map(|layer| LayerFile { digest: layer.digest, path: self.file_of(&layer.digest) })
            .collect())
    }

    /// Writes an image without files.
    pub(super) async fn write_empty(&self) -> anyhow::Result<()> {
        let layer = self.write_blob("application/vnd.oci.image.layer.v1.tar", &[0; 1024]).await?;
        let config = json!({"rootfs": {"type": "layers", "diff_ids": [layer["digest"]]}}).to_string();
        let config = self.write_blob("application/vnd.oci.image.config.v1+json", config.as_bytes()).await?;
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string();
        self.write_manifest("application/vnd.oci.image.manifest.v1+json", manifest.as_bytes()).await
    }

    async fn write_manifest(&self, media_type: &str, body: &[u8]) -> anyhow::Result<()> {
        let index = json!({"schemaVersion": 2, "manifests": [self.write_blob(media_type, body).await?]});
        Ok(fs::write(self.0.join("index.json"), index.to_string()).await?)
    }

    /// Returns its descriptor.
    async fn write_blob(&self, media_type: &str, content: &[u8]) -> anyhow::Result<Value> {
        let digest = Digest::of(Algorithm::Sha256, content);
        fs::write(self.file_of(&digest), content).await?;
        Ok(json!({"mediaType": media_type, "digest": digest, "size": content.len()}))
    }

    fn file_of(&self, digest: &Digest) -> PathBuf {
        self.0.join("blobs").join(digest.algorithm().name()).join(digest.hex())
    }
}
