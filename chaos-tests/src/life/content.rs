//! The bytes and digests behind the names.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde_json::{Value, json};

use super::names::{Blob, Layout, Manifest, RELEASES, Reference, Repository, Shape, Tag};
use crate::image::{OCI_CONFIG, OCI_INDEX, OCI_LAYER, OCI_MANIFEST, descriptor, sha256};
use crate::signing::{APPROVAL, BUNDLE, EMPTY, Key};

/// The name of the registry in pods.
pub(super) const REGISTRY: &str = "reg.example";

/// The name of its upstream in pods.
pub(super) const UPSTREAM: &str = "hub.example";

const SCAN: &str = "https://cosign.sigstore.dev/attestation/vuln/v1";

/// Larger than what a node keeps in its log, so that it becomes a file.
const LAYER_BYTES: usize = 14_000;

pub(super) static CONTENT: LazyLock<Content> = LazyLock::new(|| Content::new().expect("signing works"));

/// A manifest or a blob.
pub(super) struct Piece {
    pub(super) media_type: &'static str,
    pub(super) bytes: Bytes,
    pub(super) digest: String,
}

pub(super) struct Content {
    pub(super) key: Key,
    pub(super) manifests: BTreeMap<Manifest, Piece>,
    pub(super) blobs: BTreeMap<Blob, Piece>,
}

impl Piece {
    pub(super) fn new(media_type: &'static str, text: impl ToString) -> Self {
        let bytes = Bytes::from(text.to_string());
        Self { media_type, digest: sha256(&bytes), bytes }
    }

    pub(super) fn descriptor(&self) -> Value {
        descriptor(self.media_type, &self.bytes)
    }
}

impl Content {
    fn new() -> Result<Self> {
        let mut content = Self { key: Key::new()?, manifests: BTreeMap::new(), blobs: BTreeMap::new() };
        for manifest in Manifest::all() {
            for blob in manifest.blobs() {
                content.blobs.insert(blob, content.blob(blob)?);
            }
            let piece = if manifest.children().is_empty() { content.image(manifest)? } else { content.index(manifest) };
            content.manifests.insert(manifest, piece);
        }
        Ok(content)
    }

    fn blob(&self, blob: Blob) -> Result<Piece> {
        Ok(match blob {
            Blob::Base => Piece::new(OCI_LAYER, "base"),
            Blob::Empty => Piece::new(EMPTY, "{}"),
            Blob::Config(of) => {
                let mut config = platform(of);
                config["author"] = format!("{of:?}").into();
                Piece::new(OCI_CONFIG, config)
            }
            Blob::Layer(of) => self.layer(of)?,
        })
    }

    fn layer(&self, of: Manifest) -> Result<Piece> {
        let Some((layout, subject)) = of.layout.zip(of.subject()) else {
            let media_type = if of.shape == Shape::Provenance { "application/vnd.in-toto+json" } else { OCI_LAYER };
            return Ok(Piece::new(media_type, format!("{:LAYER_BYTES$}", format!("{of:?}"))));
        };
        let subject = &self.manifests[&subject].digest;
        let bundle = |kind| self.key.bundle(subject, kind, &json!({}));
        Ok(match layout {
            Layout::Sig => {
                let image = json!({"docker-manifest-digest": subject});
                let payload = json!({"critical": {"type": "cosign container image signature", "image": image}});
                Piece::new("application/vnd.dev.cosign.simplesigning.v1+json", payload)
            }
            Layout::Att => Piece::new("application/vnd.dsse.envelope.v1+json", &bundle(SCAN)?["dsseEnvelope"]),
            Layout::Sbom => Piece::new("text/spdx+json", json!({"name": subject})),
            Layout::Bundle | Layout::Fallback => Piece::new(BUNDLE, bundle(APPROVAL)?),
            Layout::Scan => Piece::new(BUNDLE, bundle(SCAN)?),
        })
    }

    fn image(&self, manifest: Manifest) -> Result<Piece> {
        let blobs: Vec<_> = manifest.blobs().iter().map(|blob| self.blobs[blob].descriptor()).collect();
        let mut document =
            json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": blobs[0], "layers": blobs[1..]});
        if manifest.layout == Some(Layout::Sig) {
            let signature = self.key.signature(&self.blobs[&Blob::Layer(manifest)].bytes)?;
            document["layers"][0]["annotations"] = json!({"dev.cosignproject.cosign/signature": signature});
        }
        if let Some(subject) = manifest.subject().filter(|_| manifest.is_referrer()) {
            document["artifactType"] = BUNDLE.into();
            document["subject"] = self.manifests[&subject].descriptor();
        }
        Ok(Piece::new(OCI_MANIFEST, document))
    }

    fn index(&self, index: Manifest) -> Piece {
        self.index_of(index.children())
    }

    /// An index of these manifests, or a list of referrers.
    pub(super) fn index_of(&self, children: Vec<Manifest>) -> Piece {
        let entry = |child: Manifest| {
            let mut entry = self.manifests[&child].descriptor();
            if child.is_referrer() {
                entry["artifactType"] = BUNDLE.into();
                return entry;
            }
            if child.children().is_empty() {
                entry["platform"] = platform(child);
            }
            if child.shape == Shape::Provenance {
                entry["annotations"] = json!({
                    "vnd.docker.reference.type": "attestation-manifest",
                    "vnd.docker.reference.digest": self.manifests[&Manifest::image(Shape::Amd, child.family)].digest,
                });
            }
            entry
        };
        let entries: Vec<_> = children.into_iter().map(entry).collect();
        Piece::new(OCI_INDEX, json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}))
    }
}

fn platform(manifest: Manifest) -> Value {
    match manifest.architecture() {
        Some(architecture) => json!({"os": "linux", "architecture": architecture.to_string()}),
        None => json!({"os": "unknown", "architecture": "unknown"}),
    }
}

impl Manifest {
    pub(super) fn piece(self) -> &'static Piece {
        &CONTENT.manifests[&self]
    }

    pub(super) fn digest(self) -> &'static str {
        &self.piece().digest
    }

    pub(super) fn with_digest(digest: &str) -> Result<Self> {
        let found = CONTENT.manifests.iter().find(|(_, piece)| piece.digest == digest);
        Ok(*found.with_context(|| format!("nobody has made the manifest {digest}"))?.0)
    }
}

impl Blob {
    pub(super) fn piece(self) -> &'static Piece {
        &CONTENT.blobs[&self]
    }

    pub(super) fn with_digest(digest: &str) -> Result<Self> {
        let found = CONTENT.blobs.iter().find(|(_, piece)| piece.digest == digest);
        Ok(*found.with_context(|| format!("nobody has made the blob {digest}"))?.0)
    }
}

impl Tag {
    /// The tag as a registry sees it.
    pub(super) fn text(self) -> String {
        match self {
            Self::Release(name) => name.to_owned(),
            Self::Of(attachment) => {
                let suffix = attachment.layout.filter(|layout| *layout != Layout::Fallback);
                let subject = attachment.subject().unwrap_or(attachment).digest().replace(':', "-");
                suffix.map_or(subject.clone(), |suffix| format!("{subject}.{suffix}"))
            }
        }
    }

    pub(super) fn with_text(text: &str) -> Result<Self> {
        static ALL: LazyLock<BTreeMap<String, Tag>> = LazyLock::new(|| {
            let tags = RELEASES.into_iter().map(Tag::Release).chain(Manifest::all().filter_map(Manifest::own_tag));
            tags.map(|tag| (tag.text(), tag)).collect()
        });
        ALL.get(text).copied().with_context(|| format!("nobody has made the tag {text}"))
    }
}

impl Reference {
    /// The name in a pod. Cached images have the name of their upstream, for which machines use the registry as a mirror.
    pub(super) fn in_pod(self) -> String {
        let repository = self.repository.to_string();
        let name = repository
            .strip_prefix("hub/")
            .map_or(format!("{REGISTRY}/{repository}"), |path| format!("{UPSTREAM}/{path}"));
        let tag = self.tag.map(|tag| format!(":{}", tag.text())).unwrap_or_default();
        let digest = self.manifest.map(|manifest| format!("@{}", manifest.digest())).unwrap_or_default();
        format!("{name}{tag}{digest}")
    }

    /// The name for `flotilla block`. One repository goes by its short name, which blocks treat differently.
    pub(super) fn in_block(self) -> String {
        let name = self.in_pod();
        if self.repository == Repository::App { name.replacen(&format!("{REGISTRY}/"), "", 1) } else { name }
    }

    /// What a client asks for: the digest, or else the tag.
    pub(super) fn in_request(self) -> String {
        self.manifest.map(|manifest| manifest.digest().to_owned()).or(self.tag.map(Tag::text)).unwrap_or_default()
    }
}
