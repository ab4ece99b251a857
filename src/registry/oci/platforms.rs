//! Deletes the platforms of a deleted index. They are the content of the image, and would otherwise stay readable.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use flotilla_storage::{Digest, StorageError};

use super::Oci;
use crate::http::error::{HttpError, blocking_http};
use crate::registry::view::Repository;

/// How long Kubernetes may take to say what runs.
const LISTED_WITHIN: Duration = Duration::from_secs(10);

/// How many indexes with a platform are looked at.
const CONTAINERS_MAX: usize = 16;

impl Oci {
    /// Deletes those manifests below some deleted `indexes` that nothing else names or runs. Returns how many are left
    /// because it is not known what runs.
    pub(crate) async fn delete_platforms(
        &self,
        repository: &Repository,
        indexes: Vec<Digest>,
    ) -> Result<usize, HttpError> {
        let reader = repository.clone();
        let deleted = indexes.clone();
        let count = blocking_http(move || unneeded_parts(&reader, &deleted, &HashSet::new())).await?.len();
        if count == 0 {
            return Ok(0);
        }
        // A cluster may have started any of them since an old report.
        if self.maintenance.reporters().current().await?.iter().any(|cluster| cluster.doubt().is_some()) {
            return Ok(count);
        }
        let Ok(Ok(running)) = tokio::time::timeout(LISTED_WITHIN, self.maintenance.running_manifests()).await else {
            return Ok(count);
        };
        let running =
            running.into_iter().filter(|(name, _)| name == repository.name()).map(|(_, digest)| digest).collect();
        let reader = repository.clone();
        let platforms = blocking_http(move || unneeded_parts(&reader, &indexes, &running)).await?;
        self.delete_unneeded(repository, platforms).await?;
        Ok(0)
    }
}

/// The manifests below some deleted indexes that nothing else needs. Apply checks tags and indexes again.
fn unneeded_parts(
    repository: &Repository,
    indexes: &[Digest],
    running: &HashSet<Digest>,
) -> Result<Vec<Digest>, StorageError> {
    let images = repository.images();
    let mut gone = BTreeSet::new();
    for index in indexes {
        gone.extend(images.with_deleted().digests(*index)?);
    }
    // Each part, and the manifests that need it: the indexes that list it, and the image that it signs.
    let mut parts = Vec::new();
    for part in gone.clone() {
        let Some(record) = images.record(&part)? else { continue };
        if running.contains(&part) || repository.is_fetched(&part)? || !repository.tags_of(&part, None, 1)?.is_empty() {
            gone.remove(&part);
            continue;
        }
        let mut users = images.containers(part, CONTAINERS_MAX)?;
        users.extend(record.subject);
        parts.push((part, users));
    }
    while let Some(needed) = parts.iter().position(|(_, users)| users.iter().any(|user| !gone.contains(user))) {
        gone.remove(&parts.remove(needed).0);
    }
    Ok(parts.into_iter().map(|(part, _)| part).collect())
}
