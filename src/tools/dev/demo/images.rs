//! The example images. Clients can pull them, but they only contain text files.

use bytes::Bytes;
use registry_client::Client;
use registry_client::image::{OCI_CONFIG, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use serde_json::json;

use super::archive;
use super::catalog::ExampleRepository;
use super::manifest::ManifestWithBlobs;
use crate::values::timestamp::{now, to_second};

const LAYER: &str = "application/vnd.oci.image.layer.v1.tar";

/// One version of a repository.
pub(super) struct ExampleImage<'a> {
    pub(super) repository: &'a ExampleRepository,
    pub(super) version: &'a str,
}

impl ExampleImage<'_> {
    /// The URL of its source code.
    pub(super) fn source(&self) -> String {
        format!("https://git.example.com/{}", self.repository.name)
    }

    /// A made-up commit, which is the same at every start.
    pub(super) fn commit(&self) -> String {
        let digest = sha256(format!("{}:{}", self.repository.name, self.version).as_bytes());
        digest.trim_start_matches("sha256:").chars().take(40).collect()
    }

    /// Pushes it with the tags that a pipeline would set: its version, its commit and `latest`.
    pub(super) async fn push(&self, client: &Client) -> anyhow::Result<ManifestWithBlobs> {
        let image = match self.repository.architectures {
            [architecture] => self.for_architecture(architecture)?,
            _ => self.push_platforms(client).await?,
        };
        let commit_tag = format!("sha-{:.7}", self.commit());
        image.push(client, self.repository.name, &[self.version, &commit_tag, "latest"]).await?;
        Ok(image)
    }

    /// Pushes the image of each platform, and returns their index.
    async fn push_platforms(&self, client: &Client) -> anyhow::Result<ManifestWithBlobs> {
        let mut entries = Vec::new();
        for architecture in self.repository.architectures {
            let image = self.for_architecture(architecture)?;
            image.push(client, self.repository.name, &[]).await?;
            entries.push(json!({
                "mediaType": OCI_MANIFEST,
                "digest": image.digest(),
                "size": image.descriptor()["size"],
                "platform": {"os": "linux", "architecture": architecture},
            }));
        }
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries});
        Ok(ManifestWithBlobs::new(OCI_INDEX, &index, Vec::new()))
    }

    fn for_architecture(&self, architecture: &str) -> anyhow::Result<ManifestWithBlobs> {
        let base = archive::tar(&[("base.txt", &format!("The base of the example images for {architecture}.\n"))])?;
        let about = format!("{}:{} is an example, and cannot be run.\n", self.repository.name, self.version);
        let application = archive::tar(&[("example.txt", &about)])?;
        let config = json!({
            "os": "linux",
            "architecture": architecture,
            "created": to_second(now().as_secs()),
            "config": {
                "User": "65532",
                "Entrypoint": ["/example"],
                "Env": [format!("VERSION={}", self.version)],
                "ExposedPorts": {"8080/tcp": {}},
                "Labels": {
                    "org.opencontainers.image.description": format!("Example: {}", self.repository.purpose),
                    "org.opencontainers.image.version": self.version,
                    "org.opencontainers.image.source": self.source(),
                    "org.opencontainers.image.revision": self.commit(),
                },
            },
            "rootfs": {"type": "layers", "diff_ids": [sha256(&base), sha256(&application)]},
            "history": [{"created_by": "ADD base.txt /"}, {"created_by": "COPY example.txt /"}],
        });
        let config = Bytes::from(config.to_string());
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor(OCI_CONFIG, &config),
            "layers": [descriptor(LAYER, &base), descriptor(LAYER, &application)],
        });
        Ok(ManifestWithBlobs::new(OCI_MANIFEST, &manifest, vec![config, base, application]))
    }
}
