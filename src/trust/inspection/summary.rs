//! The platforms and the size of an image, for lists.

use std::collections::BTreeMap;

use flotilla_storage::{Digest, StorageError};
use serde_json::Value;

use crate::registry::image::{Artifact, Manifest, Platform};
use crate::registry::view::Repository;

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
        let document = json_body(repository, digest)?;
        if document.is_null() {
            return Ok(Self::default());
        }
        let manifest = Manifest::of(&document).with_blobs_as_layers();
        let mut sizes = BTreeMap::new();
        let mut platforms = Vec::new();
        for (part, record) in repository.images().manifests(*digest)? {
            let below = match record {
                Some(_) if part == *digest => manifest.clone(),
                Some(_) => Manifest::of(&json_body(repository, &part)?),
                None => continue,
            };
            sizes.extend(below.blobs().map(|blob| (blob.digest, blob.size)));
            let images = below.manifests.iter().filter(|entry| !entry.is_nested_index());
            platforms.extend(images.filter_map(|entry| platform_name(entry.platform.as_ref())));
        }
        let bytes = sizes.into_values().fold(0, u64::saturating_add);
        if let Some(config) = &manifest.config {
            let platform = Platform::of(&json_body(repository, &config.digest)?);
            platforms.extend(platform_name(platform.as_ref()));
        }
        Ok(Self { platforms, bytes: Some(bytes), artifact: Artifact::of(&manifest) })
    }
}

/// Reads a manifest or a configuration as JSON; null if the repository does not hold it, or if it is too large to be
/// stored in the state.
fn json_body(repository: &Repository, digest: &Digest) -> Result<Value, StorageError> {
    let Some(body) = repository.body_for_summary(digest)? else { return Ok(Value::Null) };
    Ok(serde_json::from_slice(&body).unwrap_or_default())
}

/// The name of a platform; `None` for the platform `unknown`, under which attestations are listed.
pub(crate) fn platform_name(platform: Option<&Platform>) -> Option<String> {
    let platform = platform.filter(|platform| platform.is_real())?.clone().shortened();
    Some(format!("{platform} {}", platform.os_version).trim_end().to_owned())
}
