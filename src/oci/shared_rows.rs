//! The few rows of the state that handlers read without a client's view, because they belong to no repository.

use actix_web::http::StatusCode;
use bytes::Bytes;
use flotilla_raft::WholeState as _;
use flotilla_storage::{Digest, StorageError};

use super::Oci;
use crate::http::error::{Code, HttpError};
use crate::http::{DOCKER_CONTENT_DIGEST, checked};

impl Oci {
    /// Checks that a manifest may be sent to a client.
    ///
    /// # Errors
    /// 403 with the reason if it is blocked.
    pub(crate) fn check_not_blocked(&self, digest: &Digest) -> Result<(), HttpError> {
        let Some(refusal) = self.block_refusal(digest)? else { return Ok(()) };
        // The audit log takes the digest from there, which a request by tag does not name.
        Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, refusal).header(DOCKER_CONTENT_DIGEST, checked(digest)))
    }

    /// Whether a block stops a manifest.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn is_blocked(&self, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.consensus.registry().blocked_by(digest)?.is_some())
    }

    /// What a client is told about a manifest that is blocked; `None` if it is not.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn block_refusal(&self, digest: &Digest) -> Result<Option<String>, StorageError> {
        let registry = self.consensus.registry();
        let Some(name) = registry.blocked_by(digest)? else { return Ok(None) };
        // If a block cannot be read, the refusal only lacks its reason.
        let blocks = self.in_force.blocks(registry).unwrap_or_default();
        let reason = blocks.all.iter().find(|block| block.name == name.name()).map_or("", |block| &block.reason);
        Ok(Some(format!("this image is blocked ({name}): {reason}")))
    }

    /// The oldest revision that can still be read.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn oldest_revision(&self) -> Result<u64, StorageError> {
        self.consensus.registry().history_floor()
    }

    /// The bytes of small content that has been found in a repository.
    pub(super) fn inline_body(&self, digest: &Digest) -> Result<Option<Bytes>, StorageError> {
        self.consensus.registry().body(digest)
    }
}
