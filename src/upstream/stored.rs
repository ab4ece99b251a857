//! What the manifests that are here say about content that is not.

use std::cmp::Reverse;

use flotilla_raft::{Registry, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde_json::Value;

use super::{Cached, Fetcher};
use crate::blocking::blocking;
use crate::oci::manifests;
use crate::remote::RemoteError;

/// How many manifests of a repository are searched at a time, and how often at most.
const PAGE: usize = 500;
const PAGES_MAX: usize = 100;

/// How many of the manifests that name a digest are read.
const NAMING_MAX: usize = 8;

/// How many versions of a tag are considered while the upstream does not answer.
const VERSIONS_MAX: usize = 20;

impl Fetcher {
    /// The newest manifests that name a digest.
    pub(super) async fn naming(&self, cached: &Cached, digest: Digest) -> Result<Vec<Digest>, StorageError> {
        let (registry, repository) = (self.0.consensus.registry().clone(), cached.repository.clone());
        blocking(move || {
            let (mut found, mut last) = (Vec::new(), None);
            for _ in 0..PAGES_MAX {
                let page = registry.manifests_at(&repository, u64::MAX, last.as_ref(), PAGE)?;
                last = page.last().map(|(digest, _)| *digest);
                for (manifest, record) in page {
                    let record =
                        record.filter(|record| record.manifests.contains(&digest) || record.blobs.contains(&digest));
                    found.extend(record.map(|record| (Reverse(record.revision), manifest)));
                }
                if last.is_none() {
                    break;
                }
            }
            found.sort();
            Ok(found.into_iter().take(NAMING_MAX).map(|(_, manifest)| manifest).collect())
        })
        .await?
    }

    /// A manifest as JSON; null if it is not here.
    pub(super) async fn document(&self, cached: &Cached, digest: &Digest) -> Result<Value, RemoteError> {
        let Some(record) = self.0.consensus.registry().manifest(&cached.repository, digest)? else {
            return Ok(Value::Null);
        };
        let body = manifests::bytes(&self.0.oci, digest, &record).await?;
        Ok(blocking(move || serde_json::from_slice(&body).unwrap_or_default()).await?)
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
            if let Some((_, size)) = blobs_in(&self.document(cached, &manifest).await?).find(|(blob, _)| blob == digest)
            {
                return Ok(size);
            }
        }
        Err(RemoteError::invalid(format!("{} does not say how large {digest} is", cached.upstream.registry())))
    }

    /// The newest version of a tag whose blobs are here; `None` if that is the current one, or if there is none. For when the
    /// upstream cannot provide the rest.
    pub(super) async fn complete_version(&self, cached: &Cached, tag: Tag) -> Result<Option<Digest>, StorageError> {
        let (registry, repository) = (self.0.consensus.registry().clone(), cached.repository.clone());
        blocking(move || complete_version(&registry, &repository, &tag)).await?
    }
}

/// The blobs that a manifest names, with their sizes in bytes.
pub(super) fn blobs_in(manifest: &Value) -> impl Iterator<Item = (Digest, u64)> {
    let parts = manifest["layers"].as_array().into_iter().flatten().chain([&manifest["config"]]);
    parts.filter_map(|part| Some((digest_in(&part["digest"])?, part["size"].as_u64()?)))
}

pub(super) fn digest_in(value: &Value) -> Option<Digest> {
    value.as_str()?.parse().ok()
}

/// See [`Fetcher::complete_version`]. Blocks.
fn complete_version(
    registry: &Registry,
    repository: &RepositoryName,
    tag: &Tag,
) -> Result<Option<Digest>, StorageError> {
    let has_blobs = |digest: &Digest| {
        let Some(record) = registry.manifest(repository, digest)? else { return Ok(None) };
        for blob in &record.blobs {
            if registry.link(repository, blob)?.is_none() {
                return Ok(None);
            }
        }
        Ok::<_, StorageError>(Some(record.manifests))
    };
    let versions = registry.tag_history(repository, tag, None, VERSIONS_MAX)?;
    for (number, digest) in versions.into_iter().filter_map(|(_, version)| version.digest).enumerate() {
        let Some(platforms) = has_blobs(&digest)? else { continue };
        let mut is_complete = platforms.is_empty();
        for platform in platforms {
            is_complete = is_complete || has_blobs(&platform)?.is_some();
        }
        if is_complete {
            return Ok(Some(digest).filter(|_| number > 0));
        }
    }
    Ok(None)
}
