//! Images made of random bytes, and digests.

use std::ops::Range;

use bytes::Bytes;
use rand::RngExt;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256, Sha512};

/// Media type of an OCI image manifest.
pub const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
/// Media type of an OCI image index.
pub const OCI_INDEX: &str = "application/vnd.oci.image.index.v1+json";
/// Media type of an OCI image configuration.
pub const OCI_CONFIG: &str = "application/vnd.oci.image.config.v1+json";
/// Media type of a layer.
pub const OCI_LAYER: &str = "application/vnd.oci.image.layer.v1.tar+gzip";
const OCI_PLAIN_LAYER: &str = "application/vnd.oci.image.layer.v1.tar";
/// What a client asks for that takes any manifest.
pub const ANY_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json, application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*";

/// `sha256:…` of the bytes.
pub fn sha256(bytes: &[u8]) -> String {
    finish(Sha256::new_with_prefix(bytes))
}

/// `sha256:…` of what was hashed.
pub fn finish(hasher: Sha256) -> String {
    format!("sha256:{}", hex::encode(hasher.finalize()))
}

/// `sha512:…` of the bytes.
pub fn sha512(bytes: &[u8]) -> String {
    format!("sha512:{}", hex::encode(Sha512::digest(bytes)))
}

/// Generates `count` random bytes.
pub fn random_bytes(random: &mut impl RngExt, count: usize) -> Bytes {
    let mut bytes = vec![0; count];
    random.fill_bytes(&mut bytes);
    Bytes::from(bytes)
}

/// A descriptor of the bytes.
pub fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": sha256(bytes), "size": bytes.len()})
}

/// The content of a blob.
pub trait Payload: Clone + Sync {
    /// `sha256:…` of the content.
    fn digest(&self) -> String;
    /// The size in bytes.
    fn size(&self) -> u64;
    /// A part of it as the body of a request.
    fn body(&self, part: Range<u64>) -> reqwest::Body;
}

impl Payload for Bytes {
    fn digest(&self) -> String {
        sha256(self)
    }

    fn size(&self) -> u64 {
        self.len() as u64
    }

    fn body(&self, part: Range<u64>) -> reqwest::Body {
        self.slice(part.start as usize..part.end as usize).into()
    }
}

/// A manifest and everything that it names.
#[derive(Clone, Debug)]
pub struct Image<B = Bytes> {
    /// Config first, then layers.
    pub blobs: Vec<B>,
    /// The bytes of the manifest.
    pub manifest: Bytes,
    /// The manifest's digest.
    pub digest: String,
}

impl<B: Payload + From<Bytes>> Image<B> {
    /// An image of uncompressed layers, with a config that container runtimes on this machine accept.
    pub fn of_layers(layers: Vec<B>) -> Self {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        let rootfs = json!({"type": "layers", "diff_ids": layers.iter().map(B::digest).collect::<Vec<_>>()});
        let config = json!({"architecture": architecture, "os": "linux", "config": {}, "rootfs": rootfs});
        Self::assemble(Bytes::from(config.to_string()).into(), layers, OCI_PLAIN_LAYER)
    }

    /// An image with the blobs of this one, whose manifest differs by an annotation.
    pub fn variant(&self, note: &str) -> Self {
        self.annotated(json!({"variant": note}))
    }

    /// The same image with these annotations.
    #[must_use]
    pub fn annotated(&self, annotations: Value) -> Self {
        let mut manifest: Value = serde_json::from_slice(&self.manifest).expect("the manifest of an image is JSON");
        manifest["annotations"] = annotations;
        Self::with_manifest(self.blobs.clone(), &manifest)
    }

    /// The size of config and layers.
    pub fn blob_bytes(&self) -> u64 {
        self.blobs.iter().map(B::size).sum()
    }

    fn assemble(config: B, layers: Vec<B>, layer_type: &str) -> Self {
        let describe = |kind: &str, blob: &B| json!({"mediaType": kind, "digest": blob.digest(), "size": blob.size()});
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": describe(OCI_CONFIG, &config),
            "layers": layers.iter().map(|layer| describe(layer_type, layer)).collect::<Vec<_>>(),
        });
        Self::with_manifest([config].into_iter().chain(layers).collect(), &manifest)
    }

    fn with_manifest(blobs: Vec<B>, manifest: &Value) -> Self {
        let manifest = Bytes::from(manifest.to_string());
        Self { blobs, digest: sha256(&manifest), manifest }
    }
}

impl Image {
    /// An image of these blobs.
    pub fn of(config: Bytes, layers: Vec<Bytes>) -> Self {
        Self::assemble(config, layers, OCI_LAYER)
    }

    /// An image that nobody has pushed before, with layers of these sizes in bytes.
    pub fn random(random: &mut impl RngExt, layers: &[usize]) -> Self {
        let layers = layers.iter().map(|size| random_bytes(random, *size)).collect();
        let config = json!({"architecture": "amd64", "os": "linux", "serial": random.random::<u128>().to_string()});
        Self::of(Bytes::from(config.to_string()), layers)
    }

    /// An image with one layer that may lie in the log and one that is surely a file (over 12 KiB).
    pub fn mixed(random: &mut impl RngExt) -> Self {
        let sizes = [random.random_range(1..8_000), random.random_range(13_000..60_000)];
        Self::random(random, &sizes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_those_of_the_standard() {
        assert_eq!(sha256(b""), "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855");
        assert!(sha512(b"").starts_with("sha512:cf83e1357eefb8bd"));
    }

    #[test]
    fn a_manifest_names_every_blob_of_its_image() {
        let original = Image::mixed(&mut rand::rng());
        let image = original.variant("1");
        assert!(image.digest != original.digest && image.digest != original.variant("2").digest);
        let text = String::from_utf8_lossy(&image.manifest);
        assert!(image.blobs.iter().all(|blob| text.contains(&sha256(blob))));
        assert_eq!(image.digest, sha256(&image.manifest));
    }
}
