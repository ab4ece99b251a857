//! Whole images, for operators: stores one before any client asks for it, or finds out what it consists of.

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use serde_json::Value;

use super::Fetcher;
use super::stored::digest_in;
use crate::oci::extract::Reference;
use crate::oci::platform::{Platform, images_for};
use crate::remote::RemoteError;

impl Fetcher {
    /// Stores an image with all layers of these platforms, and its signatures. Does nothing if its repository has no upstream.
    ///
    /// # Errors
    /// Those of the upstream. What was stored until then stays.
    pub(crate) async fn store_image(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
        platforms: &[Platform],
    ) -> Result<(), RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(()) };
        let (digest, record) = self.kept(&cached, reference).await?;
        let mut blobs = record.blobs;
        for image in images_for(&self.document(&cached, &digest).await?, platforms) {
            blobs.extend(self.kept(&cached, &Reference::Digest(image)).await?.1.blobs);
        }
        for blob in blobs {
            self.keep_blob(&cached, blob).await?;
        }
        if self.wants_signatures()? { self.signatures_of(&cached, digest).await } else { Ok(()) }
    }

    /// The digest that the upstream of a repository has for a reference now, and those of its platforms. Stores nothing.
    ///
    /// # Errors
    /// The upstream does not answer.
    pub(crate) async fn digests_at_upstream(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Vec<Digest>, RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(Vec::new()) };
        let manifest = match self.remote(&cached)?.manifest(reference).await {
            Err(error) if error.is_missing() => return Ok(Vec::new()),
            found => found?,
        };
        let index: Value = serde_json::from_slice(&manifest.body).unwrap_or_default();
        let platforms =
            index["manifests"].as_array().into_iter().flatten().filter_map(|entry| digest_in(&entry["digest"]));
        Ok(platforms.chain([manifest.digest]).collect())
    }
}
