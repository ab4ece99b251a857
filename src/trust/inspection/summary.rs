//! The platforms and the size of an image, for lists.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, StorageError};

use crate::registry::image::{Artifact, Manifest, Platform};
use crate::registry::view::Repository;
use crate::values::json::RawJson;

/// What a list shows about an image.
#[derive(Debug, Default)]
pub(crate) struct ImageSummary {
    pub(crate) platforms: Vec<String>,
    /// The size of the image's blobs in bytes, for all platforms of an index. `None` if the manifest is too large to be
    /// read for a list.
    pub(crate) bytes: Option<u64>,
    pub(crate) artifact: Artifact,
}

impl ImageSummary {
    /// Reads a manifest and, for an index, the manifests below it. Does blocking I/O.
    pub(crate) fn of(repository: &Repository, digest: &Digest) -> Result<Self, StorageError> {
        // A manifest or a configuration that is too large to be stored in the state reads as empty.
        let body = |digest: &Digest| repository.body_for_summary(digest).map(Option::unwrap_or_default);
        let document = body(digest)?;
        if !RawJson::parse(&document).exists() {
            return Ok(Self::default());
        }
        let manifest = Manifest::read(&document).with_blobs_as_layers();
        let mut sizes = BTreeMap::new();
        let mut platforms = Vec::new();
        for (part, record) in repository.images().manifests(*digest)? {
            let below = match record {
                Some(_) if part == *digest => manifest.clone(),
                Some(_) => Manifest::read(&body(&part)?),
                None => continue,
            };
            sizes.extend(below.blobs().map(|blob| (blob.digest, blob.size)));
            let images = below.manifests.iter().filter(|entry| !entry.is_nested_index());
            platforms.extend(images.filter_map(|entry| platform_name(entry.platform.as_ref())));
        }
        let bytes = sizes.into_values().fold(0, u64::saturating_add);
        if let Some(config) = &manifest.config {
            let platform = Platform::read(RawJson::parse(&body(&config.digest)?));
            platforms.extend(platform_name(platform.as_ref()));
        }
        Ok(Self { platforms, bytes: Some(bytes), artifact: Artifact::of(&manifest) })
    }
}

/// The name of a platform; `None` for the platform `unknown`, under which attestations are listed.
pub(crate) fn platform_name(platform: Option<&Platform>) -> Option<String> {
    let platform = platform.filter(|platform| platform.is_real())?.clone().shortened();
    Some(format!("{platform} {}", platform.os_version).trim_end().to_owned())
}
