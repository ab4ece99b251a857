//! Finds the layers of blocked images that were never cached, so that the cache does not fetch them for whoever knows their
//! digests.

use std::collections::HashSet;
use std::sync::Arc;

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use quick_cache::sync::Cache;

use super::{Cached, Fetcher};
use crate::cache::client::{Fault, RemoteError};
use crate::documents::block::one_image;
use crate::http::error::HttpError;
use crate::process::blocking::blocking;
use crate::registry::image::Manifest;
use crate::registry::oci::extract::Reference;

/// The most blocked manifests that a node remembers.
const REMEMBERED_MAX: usize = 10_000;

/// The blobs that blocked manifests name at their upstreams.
pub(super) struct BlockedLayers(Cache<(RepositoryName, Digest), Arc<HashSet<Digest>>>);

impl Default for BlockedLayers {
    fn default() -> Self {
        Self(Cache::new(REMEMBERED_MAX))
    }
}

impl Fetcher {
    /// Whether a blocked image of a repository has a blob, and no image that is stored here does.
    ///
    /// # Errors
    /// The upstream does not send a blocked manifest now. Docker Hub still sends layers while it limits manifests.
    pub(super) async fn is_layer_of_blocked(&self, cached: &Cached, blob: &Digest) -> Result<bool, HttpError> {
        let consensus = &self.0.consensus;
        let is_in_use = || Ok::<_, StorageError>(consensus.registry().present_uses(&cached.repository, blob)? > 0);
        if is_in_use()? {
            return Ok(false);
        }
        for manifest in self.blocked_by_name(cached)? {
            let blobs = self.blobs_at_upstream(cached, manifest).await;
            if blobs.as_ref().is_ok_and(|blobs| !blobs.contains(blob)) {
                continue;
            }
            // Without a quorum, the manifest of an image that shares the layer could not have been stored.
            if consensus.read_barrier().await.is_err() || is_in_use()? {
                return Ok(false);
            }
            return Ok(blobs?.contains(blob));
        }
        Ok(false)
    }

    /// The manifests of the blocks that name this repository, as it is called here or at the upstream.
    fn blocked_by_name(&self, cached: &Cached) -> Result<Vec<Digest>, RemoteError> {
        let blocks = self.0.maintenance.documents().blocks(self.0.consensus.registry());
        let blocks = blocks.map_err(|error| RemoteError::unavailable(format!("cannot read the blocks: {error}")))?;
        let names = [&cached.repository, &cached.remote].map(RepositoryName::as_str);
        let of_repository = blocks
            .all
            .iter()
            .filter(|block| one_image(&block.image).is_ok_and(|image| names.contains(&image.repository.as_str())));
        Ok(of_repository.flat_map(|block| block.digests.iter().copied()).collect())
    }

    async fn blobs_at_upstream(&self, cached: &Cached, manifest: Digest) -> Result<Arc<HashSet<Digest>>, RemoteError> {
        let read = async {
            let body = match self.remote(cached)?.manifest(&Reference::Digest(manifest)).await {
                Err(error) if error.fault() == Fault::Item => return Ok(Arc::default()),
                found => found?.body,
            };
            let blobs = blocking(move || Manifest::read(&body).blobs().map(|blob| blob.digest).collect()).await?;
            Ok(Arc::new(blobs))
        };
        self.0.blocked_layers.0.get_or_insert_async(&(cached.repository.clone(), manifest), read).await
    }
}
