//! Upload sessions: bytes that arrive from clients and become blobs. `registry::oci::uploads` handles the HTTP
//! requests.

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
    /// Creates an empty table of sessions.
    pub(crate) fn new(blobs: Blobs) -> Self {
        Self { blobs, sessions: Arc::default() }
    }

    /// The revision at which a repository got a blob. This does not use a client's view, because a forwarded upload has
    /// none: the node that forwarded it has checked the permission.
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
