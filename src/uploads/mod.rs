//! Upload sessions: bytes that arrive from clients and become blobs. `oci::uploads` handles the HTTP requests.

mod crowding;
mod finish;
mod session;
mod sessions;
pub(crate) mod upload_id;

use std::sync::Arc;

use crate::blobs::Blobs;
use sessions::Sessions;

pub(crate) use session::{Session, Turn, UploadError};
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

    /// The blobs, which include finished uploads.
    pub(crate) fn blobs(&self) -> &Blobs {
        &self.blobs
    }
}
