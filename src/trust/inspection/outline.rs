//! Reads what a manifest and its configuration say about an image, and which platforms the image has.

use std::sync::Arc;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::files::DOCUMENT_MEMORY;
use super::{Examiner, Unread};
use crate::registry::image::{Artifact, Descent, Descriptor, Manifest, Platform, digest_key};
use crate::trust::scans::Build;
use crate::values::json;

/// The largest configuration that is read, in bytes.
const CONFIG_MAX: u64 = 1 << 20;

/// The most manifests of an image that are examined. The same limit applies to the entries of each index.
const MANIFESTS_MAX: usize = 128;

/// The most characters of a description.
const DESCRIPTION_MAX: usize = 300;

/// The part of a manifest that inspections need.
#[derive(Debug, Default)]
pub(super) struct Outline {
    pub(super) artifact: Artifact,
    pub(super) description: String,
    /// What the manifest's annotations, or the labels in its configuration, claim about the build.
    pub(super) build: Option<Build>,
    platform: Option<Platform>,
    entries: Vec<Entry>,
    /// Its layers by [`digest_key`], as they are stored, and uncompressed if the configuration lists them all.
    pub(super) layers: Vec<u64>,
    pub(super) uncompressed_layers: Vec<u64>,
    /// The number of steps in its history.
    pub(super) steps: usize,
    pub(super) named_base: Option<NamedBase>,
    /// Whether its configuration could not be read.
    pub(super) lacks_config: bool,
    /// Whether that is because the repository does not hold it. That is normal in a cache, until a client pulls it.
    pub(super) awaits_config: bool,
}

/// What the annotations `org.opencontainers.image.base.*` say.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NamedBase {
    /// May be empty.
    pub(super) name: String,
    pub(super) digest: Option<Digest>,
}

/// An entry of an index.
#[derive(Debug)]
enum Entry {
    Index(Digest),
    Image {
        digest: Digest,
        platform: Option<Platform>,
    },
    /// An attestation by BuildKit, which describes `image`.
    Attestation {
        digest: Digest,
        image: Digest,
    },
}

/// Why there is no outline that can be remembered.
enum OutlineError {
    /// The repository does not have the manifest.
    ManifestMissing,
    /// The configuration cannot be read, so this outline is only based on the manifest.
    ConfigUnread(Arc<Outline>),
    Unread(Unread),
}

impl From<Unread> for OutlineError {
    fn from(unread: Unread) -> Self {
        Self::Unread(unread)
    }
}

/// A manifest of an image that is not an index.
#[derive(Debug, Clone)]
pub(super) struct PlatformManifest {
    pub(super) digest: Digest,
    /// `None` if the platform is not known.
    pub(super) platform: Option<Platform>,
}

/// An attestation that BuildKit has listed in an index.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BuildAttestation {
    pub(super) manifest: Digest,
    /// The manifest that the attestation describes.
    pub(super) image: Digest,
}

/// The manifests of an image.
#[derive(Debug, Default)]
pub(super) struct ImageManifests {
    pub(super) indexes: Vec<Digest>,
    /// The manifests that are not indexes, whether or not the repository has them.
    pub(super) platforms: Vec<PlatformManifest>,
    pub(super) attestations: Vec<BuildAttestation>,
    /// Whether the image has further manifests, beyond the limit.
    pub(super) is_truncated: bool,
}

impl ImageManifests {
    /// Whether `digest` is the manifest of one of the platforms.
    pub(super) fn has_platform(&self, digest: &Digest) -> bool {
        self.platforms.iter().any(|part| part.digest == *digest)
    }
}

impl Examiner {
    /// The outline of a manifest; `None` if the repository does not have the manifest.
    pub(super) fn outline(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<Arc<Outline>>, Unread> {
        let key = (repository.clone(), *digest);
        match self.shared.outlines.get(&key, &self.waiter, || self.read_outline(repository, digest)) {
            Ok(outline) | Err(OutlineError::ConfigUnread(outline)) => Ok(Some(outline)),
            Err(OutlineError::ManifestMissing) => Ok(None),
            Err(OutlineError::Unread(unread)) => Err(unread),
        }
    }

    /// Reads the outline of a manifest, and returns it with its size in bytes.
    fn read_outline(&self, repository: &RepositoryName, digest: &Digest) -> Result<(Outline, usize), OutlineError> {
        let Some(manifest) = self.manifest(repository, digest)? else { return Err(OutlineError::ManifestMissing) };
        let manifest = manifest.with_blobs_as_layers();
        let parse = |bytes: &[u8]| json::tree(bytes).unwrap_or_default();
        let config = match &manifest.config {
            Some(config) => self.with_blob(repository, &config.digest, CONFIG_MAX, DOCUMENT_MEMORY, parse),
            None => Ok(None),
        };
        let Ok(config) = config else {
            // This outline is not remembered, because a cache may get the configuration later.
            let is_absent = |digest: &Digest| matches!(self.registry().link(repository, digest), Ok(None));
            let awaits_config = manifest.config.as_ref().is_some_and(|config| is_absent(&config.digest));
            let outline = Outline { lacks_config: true, awaits_config, ..Outline::of(&manifest, &Value::Null) };
            return Err(OutlineError::ConfigUnread(Arc::new(outline)));
        };
        let outline = Outline::of(&manifest, &config.unwrap_or(Value::Null));
        let bytes =
            3 * DESCRIPTION_MAX + size_of_val(outline.entries.as_slice()) + 2 * size_of_val(outline.layers.as_slice());
        Ok((outline, bytes))
    }

    /// The outlines of an image and of its first platform. Build tools put their labels on either of the two.
    pub(super) fn outlines(&self, repository: &RepositoryName, digest: &Digest) -> Vec<Arc<Outline>> {
        let platforms = self.image_manifests(repository, digest).unwrap_or_default().platforms;
        let read = |part: &Digest| self.visible_outline(repository, digest, part).ok().flatten();
        let first_platform = platforms.iter().filter(|part| part.digest != *digest).find_map(|part| read(&part.digest));
        read(digest).into_iter().chain(first_platform).collect()
    }

    /// The outline of a manifest of an image. It only has the kind of artifact if a block withholds either from the client.
    fn visible_outline(
        &self,
        repository: &RepositoryName,
        image: &Digest,
        part: &Digest,
    ) -> Result<Option<Arc<Outline>>, Unread> {
        let Some(outline) = self.outline(repository, part)? else { return Ok(None) };
        if let Some(view) = &self.view
            && (view.withholds(image)? || view.withholds(part)?)
        {
            return Ok(Some(Arc::new(Outline { artifact: outline.artifact, ..Outline::default() })));
        }
        Ok(Some(outline))
    }

    /// Lists the indexes, the platforms and BuildKit's attestations of an image.
    pub(super) fn image_manifests(
        &self,
        repository: &RepositoryName,
        image: &Digest,
    ) -> Result<ImageManifests, Unread> {
        let mut manifests = ImageManifests::default();
        let mut descent = Descent::new([*image]);
        while let Some(digest) = descent.next() {
            let outline = self.outline(repository, &digest)?.unwrap_or_default();
            if outline.entries.is_empty() {
                manifests.platforms.push(PlatformManifest { digest, platform: outline.platform.clone() });
                continue;
            }
            manifests.indexes.push(digest);
            for entry in &outline.entries {
                if manifests.platforms.len() + manifests.attestations.len() + descent.added() >= MANIFESTS_MAX {
                    return Ok(ImageManifests { is_truncated: true, ..manifests });
                }
                match entry {
                    Entry::Index(inner) => descent.add([*inner]),
                    Entry::Image { digest, .. } if manifests.has_platform(digest) => {}
                    Entry::Image { digest, platform } => {
                        manifests.platforms.push(PlatformManifest { digest: *digest, platform: platform.clone() });
                    }
                    Entry::Attestation { digest, image } => {
                        manifests.attestations.push(BuildAttestation { manifest: *digest, image: *image });
                    }
                }
            }
        }
        Ok(manifests)
    }
}

impl Entry {
    /// Classifies an entry of an index; `None` if it names a platform that no machine has, and is not an attestation.
    fn of(entry: &Descriptor) -> Option<Self> {
        let digest = entry.digest;
        if entry.is_nested_index() {
            return Some(Self::Index(digest));
        }
        if entry.platform.as_ref().is_some_and(Platform::is_unknown) {
            return entry.attested().map(|image| Self::Attestation { digest, image });
        }
        Some(Self::Image {
            digest,
            platform: entry.platform.clone().filter(Platform::is_real).map(Platform::shortened),
        })
    }
}

impl NamedBase {
    /// Labels do not count, because an image inherits them from its base.
    fn of(manifest: &Manifest) -> Option<Self> {
        let annotation = |name: &str| manifest.annotations.get(&format!("org.opencontainers.image.base.{name}"));
        let name = String::from_iter(annotation("name").unwrap_or_default().trim().chars().take(DESCRIPTION_MAX));
        let digest = annotation("digest").and_then(|digest| digest.parse().ok());
        let is_named = digest.is_some() || !name.is_empty();
        (is_named && name != "scratch").then_some(Self { name, digest })
    }
}

impl Outline {
    fn of(manifest: &Manifest, config: &Value) -> Self {
        let label = |name: &str| {
            let name = format!("org.opencontainers.image.{name}");
            manifest.annotations.get(&name).or(config["config"]["Labels"][&name].as_str())
        };
        // A chart has its description and its source in its configuration.
        let description = label("description").or(config["description"].as_str()).unwrap_or_default();
        let source = label("source").or(config["sources"][0].as_str()).unwrap_or_default();
        let entries = manifest.manifests.iter().take(MANIFESTS_MAX).filter_map(Entry::of);
        let uncompressed = config["rootfs"]["diff_ids"].as_array().into_iter().flatten();
        let mut uncompressed_layers =
            Vec::from_iter(uncompressed.filter_map(|id| Some(digest_key(&id.as_str()?.parse().ok()?))));
        if uncompressed_layers.len() != manifest.layers.len() {
            uncompressed_layers = Vec::new();
        }
        Self {
            layers: manifest.layers.iter().map(|layer| digest_key(&layer.digest)).collect(),
            uncompressed_layers,
            steps: config["history"].as_array().map_or(0, Vec::len),
            named_base: NamedBase::of(manifest),
            artifact: Artifact::of(manifest),
            description: description.trim().chars().take(DESCRIPTION_MAX).collect(),
            build: Build::new(source, label("revision").unwrap_or_default(), ""),
            platform: Platform::of(config).filter(Platform::is_real).map(Platform::shortened),
            entries: entries.collect(),
            lacks_config: false,
            awaits_config: false,
        }
    }
}
