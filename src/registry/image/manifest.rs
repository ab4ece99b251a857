//! A manifest or an index, for reading. Other registries and tools write fields as null, leave them out or give them
//! another type. Such a field reads as empty here, and an entry without a valid digest is left out. What clients push
//! is checked by `oci::manifest_document`.

use std::collections::BTreeMap;

use flotilla_storage::Digest;
use serde_json::Value;

use super::platform::Platform;

/// The annotation with which BuildKit says which image of an index an attestation describes.
const ATTESTED: &str = "vnd.docker.reference.digest";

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
    pub(crate) annotations: BTreeMap<String, String>,
}

/// What a manifest says about a blob or another manifest.
#[derive(Debug, Clone)]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: Digest,
    /// The size of the content, in bytes.
    pub(crate) size: u64,
    pub(crate) platform: Option<Platform>,
    pub(crate) annotations: BTreeMap<String, String>,
}

impl Manifest {
    /// Parses a document. A large document takes long, so call this on a blocking thread.
    pub(crate) fn read(bytes: &[u8]) -> Self {
        Self::of(&serde_json::from_slice(bytes).unwrap_or_default())
    }

    /// Reads a document that has been parsed as JSON.
    pub(crate) fn of(document: &Value) -> Self {
        let list = |name: &str| document[name].as_array().into_iter().flatten().filter_map(Descriptor::of).collect();
        Self {
            is_recognized: !document["schemaVersion"].is_null() || !document["mediaType"].is_null(),
            artifact_type: document["artifactType"].as_str().filter(|kind| !kind.is_empty()).map(str::to_owned),
            config: Descriptor::of(&document["config"]),
            layers: list("layers"),
            manifests: list("manifests"),
            subject: Descriptor::of(&document["subject"]),
            annotations: annotations(document),
        }
    }

    /// An index of which only the digests of its entries are known.
    pub(crate) fn listing(digests: &[Digest]) -> Self {
        let entry = |digest: &Digest| Descriptor {
            media_type: String::new(),
            digest: *digest,
            size: 0,
            platform: None,
            annotations: BTreeMap::new(),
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
    fn of(fields: &Value) -> Option<Self> {
        Some(Self {
            digest: fields["digest"].as_str()?.parse().ok()?,
            media_type: fields["mediaType"].as_str().unwrap_or_default().to_owned(),
            size: fields["size"].as_u64().unwrap_or_default(),
            platform: Platform::of(&fields["platform"]),
            annotations: annotations(fields),
        })
    }

    /// The value of an annotation; empty if there is none.
    pub(crate) fn annotation(&self, name: &str) -> &str {
        self.annotations.get(name).map_or("", String::as_str)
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

fn annotations(fields: &Value) -> BTreeMap<String, String> {
    let all = fields["annotations"].as_object().into_iter().flatten();
    all.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned()))).collect()
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;
    use serde_json::json;

    use super::*;

    fn digest(name: &str) -> Digest {
        Digest::of(Algorithm::Sha256, name.as_bytes())
    }

    #[test]
    fn an_odd_field_does_not_hide_the_others() {
        let manifest = Manifest::of(&json!({
            "schemaVersion": "2", "config": null, "manifests": {}, "annotations": {"a": "b", "c": 1},
            "layers": [7, {"digest": "md5:0"}, {"digest": digest("a"), "size": 3, "annotations": null, "mediaType": 1}],
        }));
        assert!(manifest.is_recognized && manifest.manifests.is_empty());
        assert_eq!(Vec::from_iter(manifest.blobs().map(|blob| (blob.digest, blob.size))), [(digest("a"), 3)]);
        assert_eq!(manifest.annotations, [("a".to_owned(), "b".to_owned())].into());
        assert!(["", "[]", "<html>", "{}"].iter().all(|junk| !Manifest::read(junk.as_bytes()).is_recognized));
    }

    #[test]
    fn a_machine_uses_the_entries_for_its_platform_and_those_without_one() {
        let entry = |name: &str, architecture: &str| json!({"digest": digest(name), "platform": {"os": "linux", "architecture": architecture}});
        let mut attestation = entry("attestation", "unknown");
        attestation["annotations"] = json!({ATTESTED: digest("arm")});
        let entries = [entry("amd", "amd64"), entry("arm", "arm64"), attestation, json!({"digest": digest("inner")})];
        let index = Manifest::of(&json!({"manifests": entries}));
        let platforms = ["linux/arm64".parse().unwrap()];
        let used = Vec::from_iter(index.entries_for(&platforms).map(|entry| entry.digest));
        assert_eq!(used, [digest("arm"), digest("inner")]);
        assert_eq!(Vec::from_iter(index.attestations()), [(digest("attestation"), digest("arm"))]);
    }
}
