//! Upload sessions: bytes that arrive from clients and become blobs. `oci::uploads` handles the HTTP requests.

mod finish;
mod room;
mod session;
mod sessions;
pub(crate) mod upload_id;

use std::sync::Arc;

use flotilla_raft::{RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};

use crate::blobs::Blobs;
use sessions::Sessions;

pub(crate) use session::{Session, SessionGuard, UploadError};
pub(crate) use sessions::OneRequest;

/// The upload sessions of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Uploads {
    blobs: Blobs,
    sessions: Arc<Sessions>,
}

impl Uploads {
    /// Starts without sessions.
    pub(crate) fn new(blobs: Blobs) -> Self {
        Self { blobs, sessions: Arc::default() }
    }

    /// The revision at which a repository got a blob. An upload may have been forwarded by another node, which has checked
    /// the permission, so there is no client's view to ask.
    pub(crate) fn finished_at(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<u64>, StorageError> {
        Ok(self.blobs().consensus().registry().link(repository, digest)?.map(|link| link.revision))
    }

    /// The blobs, which include finished uploads.
    pub(crate) fn blobs(&self) -> &Blobs {
        &self.blobs
    }
}
