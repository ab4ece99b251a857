//! Remembers which blobs the blocked manifests of each repository name, so that a pull only needs a lookup.

use std::collections::BTreeMap;
use std::sync::Arc;

use actix_web::HttpRequest;
use flotilla_raft::{BlockedUsesVersion, Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use quick_cache::sync::Cache;

use crate::http::error::HttpError;

/// The most repositories that are remembered.
const REPOSITORIES_MAX: usize = 10_000;

/// How many blocked manifests name each blob.
type BlockedUses = Arc<BTreeMap<Digest, u64>>;

/// The blobs of blocked manifests, by repository. Cheap to clone.
#[derive(Clone)]
pub(crate) struct BlockedBlobs(Arc<Cache<RepositoryName, (BlockedUsesVersion, BlockedUses)>>);

impl Default for BlockedBlobs {
    fn default() -> Self {
        Self(Arc::new(Cache::new(REPOSITORIES_MAX)))
    }
}

impl BlockedBlobs {
    /// Those of the node that serves a request.
    pub(super) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        request.app_data::<Self>().cloned().ok_or_else(HttpError::internal)
    }

    /// Whether [`Self::is_only_blocked`] would have to walk the blocks first.
    pub(super) fn is_outdated(&self, registry: &Registry, repository: &RepositoryName) -> Result<bool, StorageError> {
        let version = registry.blocked_uses_version(repository)?;
        Ok(version.is_some_and(|version| self.remembered(repository, version).is_none()))
    }

    /// Whether manifests of a repository name a blob, and all of them are blocked or deleted.
    pub(super) fn is_only_blocked(
        &self,
        registry: &Registry,
        repository: &RepositoryName,
        blob: &Digest,
    ) -> Result<bool, StorageError> {
        let Some(version) = registry.blocked_uses_version(repository)? else { return Ok(false) };
        let uses = match self.remembered(repository, version) {
            Some(uses) => uses,
            None => {
                let uses = Arc::new(registry.blocked_uses(repository)?);
                self.0.insert(repository.clone(), (version, uses.clone()));
                uses
            }
        };
        match uses.get(blob) {
            Some(blocked_uses) => Ok(*blocked_uses >= registry.present_uses(repository, blob)?),
            None => Ok(false),
        }
    }

    fn remembered(&self, repository: &RepositoryName, version: BlockedUsesVersion) -> Option<BlockedUses> {
        let (known, uses) = self.0.get(repository)?;
        (known == version).then_some(uses)
    }
}
