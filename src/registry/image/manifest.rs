//! A manifest or an index, for reading. Other registries and tools write fields as null, leave them out or give them
//! another type. Such a field reads as empty here, and an entry without a valid digest is left out. What clients push
//! is checked by `oci::manifest_document`.

use std::collections::BTreeMap;

use flotilla_raft::Annotations;
use flotilla_storage::Digest;

use super::platform::Platform;
use crate::values::json::RawJson;

/// The annotation with which BuildKit says which image of an index an attestation describes.
const ATTESTED: &str = "vnd.docker.reference.digest";

/// The most characters of a media type that an abridged descriptor keeps.
const ABRIDGED_TYPE_CHARS: usize = 256;

const INDEX_TYPES: [&str; 2] =
    ["application/vnd.oci.image.index.v1+json", "application/vnd.docker.distribution.manifest.list.v2+json"];

const IMAGE_TYPES: [&str; 2] =
    ["application/vnd.oci.image.manifest.v1+json", "application/vnd.docker.distribution.manifest.v2+json"];

/// Whether a manifest of this media type may be an index. An unknown type may be an index.
pub(crate) fn is_index(media_type: &str) -> bool {
    !IMAGE_TYPES.contains(&media_type)
}

/// The fields of a manifest or an index. All are empty if the document is something else.
#[derive(Debug, Clone, Default)]
pub(crate) struct Manifest {
    /// Whether the document calls itself a manifest, by a schema version or a media type.
    pub(crate) is_recognized: bool,
    pub(crate) artifact_type: Option<String>,
    pub(crate) config: Option<Descriptor>,
    pub(crate) layers: Vec<Descriptor>,
    /// The entries of an index.
    pub(crate) manifests: Vec<Descriptor>,
    /// The manifest that this manifest is attached to.
    pub(crate) subject: Option<Descriptor>,
    pub(crate) annotations: Annotations,
}

/// What a manifest says about a blob or another manifest.
#[derive(Debug, Clone)]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    /// The size of the content, in bytes.
    pub(crate) size: u64,
    pub(crate) platform: Option<Platform>,
    pub(crate) annotations: Annotations,
}

impl Manifest {
    /// Parses a document. A large document takes long, so call this on a blocking thread.
    pub(crate) fn read(bytes: &[u8]) -> Self {
        let [version, media_type, artifact_type, config, layers, manifests, subject, annotations] =
            RawJson::parse(bytes).fields([
                "schemaVersion",
                "mediaType",
                "artifactType",
                "config",
                "layers",
                "manifests",
                "subject",
                "annotations",
            ]);
        Self {
            is_recognized: version.exists() || media_type.exists(),
            artifact_type: artifact_type.text().filter(|kind| !kind.is_empty()),
            config: Descriptor::read(config),
            layers: Descriptor::read_list(layers),
            manifests: Descriptor::read_list(manifests),
            subject: Descriptor::read(subject),
            annotations: annotations.annotations(),
        }
    }

    /// An index of which only the digests of its entries are known.
    pub(crate) fn listing(digests: &[Digest]) -> Self {
        let entry = |digest: &Digest| Descriptor {
            media_type: String::new(),
            digest: *digest,
            size: 0,
            platform: None,
            annotations: Annotations::default(),
        };
        Self { manifests: digests.iter().map(entry).collect(), ..Self::default() }
    }

    /// Treats the entries of an index as layers if none is a manifest, as in BuildKit's older caches.
    pub(crate) fn with_blobs_as_layers(mut self) -> Self {
        if !self.manifests.iter().any(Descriptor::is_manifest) {
            self.layers.append(&mut self.manifests);
        }
        self
    }

    /// The layers and the configuration of the manifest.
    pub(crate) fn blobs(&self) -> impl Iterator<Item = &Descriptor> {
        self.layers.iter().chain(&self.config)
    }

    /// The size of the manifest's blobs in bytes. A blob that is named twice counts once.
    pub(crate) fn blob_bytes(&self) -> u64 {
        let sizes: BTreeMap<Digest, u64> = self.blobs().map(|blob| (blob.digest, blob.size)).collect();
        sizes.into_values().fold(0, u64::saturating_add)
    }

    /// The entries of an index that machines of these platforms may use. containerd uses an entry without a platform on
    /// any machine.
    pub(crate) fn entries_for<'a>(&'a self, platforms: &'a [Platform]) -> impl Iterator<Item = &'a Descriptor> {
        let is_wanted = |own: &Platform| platforms.iter().any(|wanted| wanted.covers(own));
        self.manifests.iter().filter(move |entry| entry.platform.as_ref().is_none_or(is_wanted))
    }

    /// BuildKit's attestations in an index, each with the image that it describes.
    pub(crate) fn attestations(&self) -> impl Iterator<Item = (Digest, Digest)> {
        self.manifests.iter().filter_map(|entry| Some((entry.digest, entry.attested()?)))
    }
}

impl Descriptor {
    fn read(descriptor: RawJson<'_>) -> Option<Self> {
        let [digest, media_type, size, platform, annotations] =
            descriptor.fields(["digest", "mediaType", "size", "platform", "annotations"]);
        Some(Self {
            digest: digest.text()?.parse().ok()?,
            media_type: media_type.text().unwrap_or_default(),
            size: size.number().unwrap_or_default(),
            platform: Platform::read(platform),
            annotations: annotations.annotations(),
        })
    }

    fn read_list(list: RawJson<'_>) -> Vec<Self> {
        let mut descriptors = Vec::new();
        list.each_element(|descriptor| descriptors.extend(Self::read(descriptor)));
        descriptors
    }

    /// The descriptor with a limited size, for keeping those of many manifests. A signature can no longer be verified with it.
    pub(crate) fn abridged(self) -> Self {
        Self {
            media_type: self.media_type.chars().take(ABRIDGED_TYPE_CHARS).collect(),
            platform: self.platform.map(Platform::shortened),
            annotations: self.annotations.abridged(),
            ..self
        }
    }

    /// The value of an annotation; empty if there is none.
    pub(crate) fn annotation(&self, name: &str) -> &str {
        self.annotations.get(name).unwrap_or_default()
    }

    /// Whether the entry has the media type of an index. Entries of other types may be blobs, as in BuildKit's caches.
    pub(crate) fn is_nested_index(&self) -> bool {
        INDEX_TYPES.contains(&self.media_type.as_str())
    }

    /// Whether the entry of an index may be a manifest, and not a blob.
    pub(crate) fn is_manifest(&self) -> bool {
        self.media_type.is_empty() || self.media_type.contains("manifest") || self.is_nested_index()
    }

    /// Whether the entry is annotated as one of BuildKit's attestations.
    pub(crate) fn is_attestation(&self) -> bool {
        self.annotation("vnd.docker.reference.type") == "attestation-manifest"
    }

    /// The image that the entry describes, if the entry is one of BuildKit's attestations.
    pub(crate) fn attested(&self) -> Option<Digest> {
        self.annotation(ATTESTED).parse().ok()
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;
    use serde_json::{Value, json};

    use super::*;

    fn read(document: &Value) -> Manifest {
        Manifest::read(document.to_string().as_bytes())
    }

    fn digest(name: &str) -> Digest {
        Digest::of(Algorithm::Sha256, name.as_bytes())
    }

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let manifest = read(&json!({
            "schemaVersion": "2", "config": null, "manifests": {}, "annotations": {"a": "b", "c": 1},
            "layers": [7, {"digest": "md5:0"}, {"digest": digest("a"), "size": 3, "annotations": null, "mediaType": 1}],
        }));
        assert!(manifest.is_recognized && manifest.manifests.is_empty());
        assert_eq!(Vec::from_iter(manifest.blobs().map(|blob| (blob.digest, blob.size))), [(digest("a"), 3)]);
        assert_eq!(manifest.annotations, Annotations::from_iter([("a", "b")]));
        assert!(["", "[]", "<html>", "{}"].iter().all(|junk| !Manifest::read(junk.as_bytes()).is_recognized));
    }

    #[test]
    fn a_machine_uses_the_entries_for_its_platform_and_those_without_one() {
        let entry = |name: &str, architecture: &str| json!({"digest": digest(name), "platform": {"os": "linux", "architecture": architecture}});
        let mut attestation = entry("attestation", "unknown");
        attestation["annotations"] = json!({ATTESTED: digest("arm")});
        let entries = [entry("amd", "amd64"), entry("arm", "arm64"), attestation, json!({"digest": digest("inner")})];
        let index = read(&json!({"manifests": entries}));
        let platforms = ["linux/arm64".parse().unwrap()];
        let used = Vec::from_iter(index.entries_for(&platforms).map(|entry| entry.digest));
        assert_eq!(used, [digest("arm"), digest("inner")]);
        assert_eq!(Vec::from_iter(index.attestations()), [(digest("attestation"), digest("arm"))]);
    }
}
