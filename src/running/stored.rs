//! Where an image comes from, and whether all of it is here.

use std::collections::BTreeSet;

use flotilla_raft::{Registry, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::Running;
use crate::documents::image_reference::ImageReference;
use crate::documents::images::ImageRules;
use crate::http::error::{HttpError, blocking_http};
use crate::oci::manifests;
use crate::oci::platform::{Platform, images_for};

/// The lack of an image that cannot be pulled, even if it is here.
pub(super) const BLOCKED: &str = "it is blocked";

const NO_LAYER: &str = "a layer is missing";

/// What this registry has of an image.
#[derive(Default)]
pub(super) struct ImageSupply {
    pub(super) repository: Option<RepositoryName>,
    /// Whether that repository has an upstream.
    pub(super) is_cached: bool,
    /// Why it cannot be pulled from here without another registry.
    pub(super) lack: Option<String>,
    /// Whether machines ask this registry for it.
    pub(super) is_pulled_here: bool,
}

impl Running {
    pub(super) async fn supply(
        &self,
        text: &str,
        rules: &ImageRules,
        mirrored: &BTreeSet<String>,
        platforms: &[Platform],
    ) -> Result<ImageSupply, HttpError> {
        let elsewhere = |lack| Ok(ImageSupply { lack: Some(lack), ..ImageSupply::default() });
        let Ok(image) = ImageReference::parse(text) else { return elsewhere("not a valid name".to_owned()) };
        let Some(repository) = rules.repository_of(&image.registry, &image.repository) else {
            return elsewhere(format!("{} is neither an upstream nor in registry_names", image.registry));
        };
        let is_cached = self.fetcher.is_cached(&repository)?;
        Ok(ImageSupply {
            lack: self.lack(&repository, &image, platforms).await?,
            is_pulled_here: rules.is_own(&image.registry) || (is_cached && mirrored.contains(&image.registry)),
            repository: Some(repository),
            is_cached,
        })
    }

    async fn lack(
        &self,
        repository: &RepositoryName,
        image: &ImageReference,
        platforms: &[Platform],
    ) -> Result<Option<String>, HttpError> {
        let registry = self.consensus.registry();
        let tagged = image.tag.as_ref().map(|tag| registry.tag(repository, tag)).transpose()?.flatten();
        let Some(digest) = image.digest.or(tagged.map(|tag| tag.digest)) else {
            return Ok(Some("the tag is not stored here".to_owned()));
        };
        let mut images = vec![digest];
        if let Some(index) = registry.manifest(repository, &digest)?.filter(|record| !record.manifests.is_empty()) {
            let Ok(body) = manifests::bytes(&self.oci, &digest, &index).await else {
                return Ok(Some("its index is not on any reachable node".to_owned()));
            };
            let wanted = platforms.to_vec();
            let read =
                move || Ok::<_, HttpError>(images_for(&serde_json::from_slice(&body).unwrap_or_default(), &wanted));
            match blocking_http(read).await? {
                none if none.is_empty() => return Ok(Some(format!("it has no image for {}", platforms.join(" or ")))),
                some => images.extend(some),
            }
        }
        for image in images {
            if let Some(lack) = self.lack_of_manifest(repository, &image).await? {
                return Ok(Some(lack.to_owned()));
            }
        }
        Ok(None)
    }

    async fn lack_of_manifest(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<&'static str>, HttpError> {
        let (registry, repository, digest) = (self.consensus.registry().clone(), repository.clone(), *digest);
        // Each row is read quickly, but a report reads those of all layers of all images, and would not yield in between.
        let blobs = match blocking_http(move || linked_blobs(&registry, &repository, &digest)).await? {
            Ok(blobs) => blobs,
            Err(lack) => return Ok(Some(lack)),
        };
        for blob in &blobs {
            if !self.blobs.is_available(blob).await? {
                return Ok(Some(NO_LAYER));
            }
        }
        Ok(None)
    }
}

/// The blobs of a manifest if its repository has all of them, or else what is lacking. Blocks.
fn linked_blobs(
    registry: &Registry,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<Result<Vec<Digest>, &'static str>, StorageError> {
    if registry.blocked_by(digest)?.is_some() {
        return Ok(Err(BLOCKED));
    }
    let Some(record) = registry.manifest(repository, digest)? else { return Ok(Err("a manifest is missing")) };
    for blob in &record.blobs {
        if registry.link(repository, blob)?.is_none() {
            return Ok(Err(NO_LAYER));
        }
    }
    Ok(Ok(record.blobs))
}
