//! What the manifests that are here say about content that is not.

use std::cmp::Reverse;

use flotilla_raft::{ManifestRecord, paging};
use flotilla_raft::{Registry, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use super::{Cached, Fetcher};
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;
use crate::registry::image::{ImageGraph, Manifest};
use crate::registry::oci::manifests;

/// How many manifests of a repository are searched at a time, and how often at most.
const PAGE: usize = 500;
const PAGES_MAX: usize = 100;

/// How many of the manifests that name a digest are read.
const NAMING_MAX: usize = 8;

/// How many versions of a tag are considered while the upstream does not answer.
const VERSIONS_MAX: usize = 20;

impl Fetcher {
    /// The newest manifests that name a blob.
    async fn naming(&self, cached: &Cached, digest: Digest) -> Result<Vec<Digest>, StorageError> {
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        blocking(move || {
            let mut found = Vec::new();
            let read = |last: Option<&(Digest, Option<ManifestRecord>)>| {
                registry.manifests_at(&repository, u64::MAX, last.map(|(digest, _)| digest), PAGE)
            };
            for page in paging::pages(read).take(PAGES_MAX) {
                for (manifest, record) in page? {
                    let record = record.filter(|record| record.blobs.contains(&digest));
                    found.extend(record.map(|record| (Reverse(record.revision), manifest)));
                }
            }
            found.sort();
            Ok(found.into_iter().take(NAMING_MAX).map(|(_, manifest)| manifest).collect())
        })
        .await?
    }

    /// A manifest; empty if it is not here.
    pub(super) async fn document(&self, cached: &Cached, digest: &Digest) -> Result<Manifest, RemoteError> {
        let Some(record) = self.0.consensus.registry().manifest(&cached.repository, digest)? else {
            return Ok(Manifest::default());
        };
        let body = manifests::bytes(&self.0.oci, digest, &record).await?;
        Ok(blocking(move || Manifest::read(&body)).await?)
    }

    /// The size of a blob in bytes: the one that the upstream has `sent`, or else the one in a manifest.
    pub(super) async fn blob_size(
        &self,
        cached: &Cached,
        digest: &Digest,
        sent: Option<u64>,
    ) -> Result<u64, RemoteError> {
        if let Some(size) = sent {
            return Ok(size);
        }
        // Another node may have stored the manifest a moment ago.
        let _ = self.0.consensus.read_barrier().await;
        for manifest in self.naming(cached, *digest).await? {
            if let Some(blob) = self.document(cached, &manifest).await?.blobs().find(|blob| blob.digest == *digest) {
                return Ok(blob.size);
            }
        }
        Err(RemoteError::invalid(format!("{} does not say how large {digest} is", cached.upstream.registry())))
    }

    /// The newest version of a tag whose blobs are here; `None` if that is the current one, or if there is none. For when the
    /// upstream cannot provide the rest.
    pub(super) async fn complete_version(&self, cached: &Cached, tag: Tag) -> Result<Option<Digest>, StorageError> {
        let registry = self.0.consensus.registry().clone();
        let repository = cached.repository.clone();
        blocking(move || complete_version(&registry, &repository, &tag)).await?
    }
}

/// See [`Fetcher::complete_version`]. Does blocking I/O.
fn complete_version(
    registry: &Registry,
    repository: &RepositoryName,
    tag: &Tag,
) -> Result<Option<Digest>, StorageError> {
    let images = ImageGraph::new(registry, repository);
    let versions = registry.tag_history(repository, tag, None, VERSIONS_MAX)?;
    for (number, digest) in versions.into_iter().filter_map(|(_, version)| version.digest).enumerate() {
        let is_current = number == 0;
        // The tag may have moved to the fix for a blocked version.
        if images.has_complete_platform(digest)? && (is_current || !images.has_blocked(digest)?) {
            return Ok(if is_current { None } else { Some(digest) });
        }
    }
    Ok(None)
}
