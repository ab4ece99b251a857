//! Whole images, for operators: stores one before any client asks for it, or finds out what it consists of.

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;

use super::Fetcher;
use crate::blocking::blocking;
use crate::image::{Descent, Manifest, Platform};
use crate::oci::extract::Reference;
use crate::remote::RemoteError;

/// The most manifests of one image that are fetched. An upstream could nest indexes without end.
const MANIFESTS_MAX: usize = 1000;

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
        let (digest, _) = self.kept(&cached, reference).await?;
        let (mut descent, mut blobs) = (Descent::new([digest]), Vec::new());
        while let Some(next) = descent.next() {
            blobs.extend(self.kept(&cached, &Reference::Digest(next)).await?.1.blobs);
            descent.add(self.document(&cached, &next).await?.entries_for(platforms).map(|entry| entry.digest));
            if descent.added() > MANIFESTS_MAX {
                return Err(RemoteError::invalid(format!("the image has more than {MANIFESTS_MAX} manifests")));
            }
        }
        for blob in blobs {
            self.keep_blob(&cached, blob).await?;
        }
        if self.wants_signatures()? {
            self.signatures_of(&cached, digest, cached.upstream.fresh_for).await
        } else {
            Ok(())
        }
    }

    /// The manifest that the upstream of a repository has for a reference now; `None` if it has none, or if there is no upstream.
    /// Stores nothing.
    ///
    /// # Errors
    /// The upstream does not answer.
    pub(crate) async fn manifest_at_upstream(
        &self,
        repository: &RepositoryName,
        reference: &Reference,
    ) -> Result<Option<(Digest, Manifest)>, RemoteError> {
        let Some(cached) = self.cached(repository)? else { return Ok(None) };
        let found = match self.remote(&cached)?.manifest(reference).await {
            Err(error) if error.is_missing() => return Ok(None),
            found => found?,
        };
        Ok(Some((found.digest, blocking(move || Manifest::read(&found.body)).await?)))
    }
}
