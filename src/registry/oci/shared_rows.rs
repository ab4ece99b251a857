//! The few rows of the state that handlers read without a client's view, because they belong to no repository.

use bytes::Bytes;
use flotilla_raft::WholeState as _;
use flotilla_storage::{Digest, StorageError};

use super::{Oci, blocked};
use crate::http::error::{HttpError, blocking_http};

impl Oci {
    /// Checks that a manifest may be sent to a client.
    ///
    /// # Errors
    /// 403 with the reason if the manifest is blocked.
    pub(crate) fn check_not_blocked(&self, digest: &Digest) -> Result<(), HttpError> {
        match self.block_refusal(digest)? {
            Some(refusal) => Err(blocked::denied(refusal, digest)),
            None => Ok(()),
        }
    }

    /// Finds the first blocked manifest in `digests`. Runs on a blocking thread, because an index can list thousands.
    pub(super) async fn first_blocked(&self, digests: &[Digest]) -> Result<Option<Digest>, HttpError> {
        if digests.is_empty() {
            return Ok(None);
        }
        let registry = self.consensus.registry().clone();
        let digests = digests.to_vec();
        blocking_http(move || -> Result<Option<Digest>, StorageError> {
            for digest in digests {
                if registry.blocked_by(&digest)?.is_some() {
                    return Ok(Some(digest));
                }
            }
            Ok(None)
        })
        .await
    }

    /// Whether a block stops a manifest.
    pub(crate) fn is_blocked(&self, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.consensus.registry().blocked_by(digest)?.is_some())
    }

    /// The message that tells a client why a manifest is blocked; `None` if the manifest is not blocked.
    pub(crate) fn block_refusal(&self, digest: &Digest) -> Result<Option<String>, StorageError> {
        let registry = self.consensus.registry();
        let Some(name) = registry.blocked_by(digest)? else { return Ok(None) };
        // If a block cannot be read, the refusal only lacks its reason.
        let blocks = self.in_force.blocks(registry).unwrap_or_default();
        let reason = blocks.all.iter().find(|block| block.name == name.name()).map_or("", |block| &block.reason);
        Ok(Some(format!("this image is blocked ({name}): {reason}")))
    }

    /// The oldest revision that can still be read.
    pub(crate) fn oldest_revision(&self) -> Result<u64, StorageError> {
        self.consensus.registry().history_floor()
    }

    /// The bytes of small content that has been found in a repository.
    pub(super) fn inline_body(&self, digest: &Digest) -> Result<Option<Bytes>, StorageError> {
        self.consensus.registry().body(digest)
    }
}
