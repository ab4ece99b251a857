//! What a manifest and its configuration say about themselves, and which platforms an image has.

use std::sync::Arc;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde_json::Value;

use super::files::DOCUMENT_MEMORY;
use super::{Examiner, Unread};
use crate::registry::image::{Artifact, Descent, Manifest, Platform};
use crate::trust::scans::Build;

/// The largest configuration that is read, in bytes.
const CONFIG_MAX: u64 = 1 << 20;

/// The most entries of an index, and the most manifests of an image, that are looked at.
const MANIFESTS_MAX: usize = 128;

/// The most characters of a description.
const DESCRIPTION_MAX: usize = 300;

/// The part of a manifest that inspections need.
#[derive(Debug, Default)]
pub(super) struct Outline {
    pub(super) artifact: Artifact,
    pub(super) description: String,
    /// What its annotations or labels claim.
    pub(super) build: Option<Build>,
    platform: Option<Platform>,
    entries: Vec<Entry>,
}

/// An entry of an index.
#[derive(Debug)]
enum Entry {
    Index(Digest),
    Image(Digest, Option<Platform>),
    /// BuildKit's attestation, and the image that it describes.
    Attestation(Digest, Digest),
}

/// The manifests of an image.
#[derive(Debug, Default)]
pub(super) struct ImageManifests {
    pub(super) indexes: Vec<Digest>,
    /// The manifests that are not indexes, whether or not they are here.
    pub(super) platforms: Vec<(Digest, Option<Platform>)>,
    /// BuildKit's attestations, each with its image.
    pub(super) attestations: Vec<(Digest, Digest)>,
    /// Whether the image has further manifests.
    pub(super) is_cut: bool,
}

impl Examiner {
    /// `None` if the repository does not have the manifest.
    pub(super) fn outline(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<Arc<Outline>>, Unread> {
        let mut partial = None;
        let read = self.shared.outlines.get(&(repository.clone(), *digest), &self.waiter, || {
            let Some(manifest) = self.manifest(repository, digest).map_err(Some)? else { return Err(None) };
            let json = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap_or_default();
            let config = manifest.config.as_ref().map_or(Ok(None), |config| {
                self.with_blob(repository, &config.digest, (CONFIG_MAX, DOCUMENT_MEMORY), json)
            });
            let outline = Outline::of(&manifest, config.as_ref().ok().and_then(Option::as_ref).unwrap_or(&Value::Null));
            // A cache may get the configuration later.
            if config.is_err() {
                partial = Some(Arc::new(outline));
                return Err(None);
            }
            let bytes = 2 * DESCRIPTION_MAX + outline.entries.len() * size_of::<Entry>();
            Ok((outline, bytes))
        });
        read.map(Some).or_else(|unread| unread.map_or(Ok(partial), Err))
    }

    /// The outlines of an image and of its first platform. Build tools put labels on the one or the other.
    pub(super) fn outlines(&self, repository: &RepositoryName, digest: &Digest) -> Vec<Arc<Outline>> {
        let platforms = self.layout(repository, digest).unwrap_or_default().platforms;
        let read = |digest: &Digest| self.outline(repository, digest).ok().flatten();
        let first = platforms.iter().filter(|(part, _)| part != digest).find_map(|(part, _)| read(part));
        read(digest).into_iter().chain(first).collect()
    }

    pub(super) fn layout(&self, repository: &RepositoryName, image: &Digest) -> Result<ImageManifests, Unread> {
        let mut layout = ImageManifests::default();
        let mut descent = Descent::new([*image]);
        while let Some(digest) = descent.next() {
            let outline = self.outline(repository, &digest)?.unwrap_or_default();
            if outline.entries.is_empty() {
                layout.platforms.push((digest, outline.platform.clone()));
                continue;
            }
            layout.indexes.push(digest);
            for entry in &outline.entries {
                if layout.platforms.len() + layout.attestations.len() + descent.added() >= MANIFESTS_MAX {
                    return Ok(ImageManifests { is_cut: true, ..layout });
                }
                match entry {
                    Entry::Index(inner) => descent.add([*inner]),
                    Entry::Image(part, _) if layout.platforms.iter().any(|(known, _)| known == part) => {}
                    Entry::Image(part, platform) => layout.platforms.push((*part, platform.clone())),
                    Entry::Attestation(attestation, part) => layout.attestations.push((*attestation, *part)),
                }
            }
        }
        Ok(layout)
    }
}

impl Outline {
    fn of(manifest: &Manifest, config: &Value) -> Self {
        let label = |name: &str| {
            let name = format!("org.opencontainers.image.{name}");
            manifest.annotations.get(&name).map(String::as_str).or(config["config"]["Labels"][&name].as_str())
        };
        // A chart has these in its configuration.
        let description = label("description").or(config["description"].as_str()).unwrap_or_default();
        let source = label("source").or(config["sources"][0].as_str()).unwrap_or_default();
        let entries = manifest.manifests.iter().take(MANIFESTS_MAX).filter_map(|entry| {
            let platform = entry.platform.clone().filter(Platform::is_real);
            match entry.attested() {
                _ if entry.is_nested_index() => Some(Entry::Index(entry.digest)),
                Some(image) if platform.is_none() => Some(Entry::Attestation(entry.digest, image)),
                _ if platform.is_none() && entry.platform.is_some() => None,
                _ => Some(Entry::Image(entry.digest, platform.map(Platform::shortened))),
            }
        });
        Self {
            artifact: Artifact::of(manifest),
            description: description.trim().chars().take(DESCRIPTION_MAX).collect(),
            build: Build::new(source, label("revision").unwrap_or_default(), ""),
            platform: Platform::of(config).filter(Platform::is_real).map(Platform::shortened),
            entries: entries.collect(),
        }
    }
}
