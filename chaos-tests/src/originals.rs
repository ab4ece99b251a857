//! Checks downloads against the bytes that were pushed. With hundreds of clients in one process, hashing them would take much
//! longer than serving them, and the clients would miss their own time limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::client::{Client, RequestError};
use crate::image::{Image, sha256};

/// The blobs of an image, by digest. Clones share them.
#[derive(Clone)]
pub(crate) struct Originals(Arc<BTreeMap<String, Bytes>>);

impl Originals {
    /// Keeps the blobs of this image.
    pub(crate) fn of(image: Image) -> Self {
        let blobs = image.blobs.into_iter().map(|blob| (sha256(&blob), blob));
        Self(Arc::new(blobs.collect()))
    }

    /// Downloads a blob. The error is [`RequestError::Wrong`] unless it has exactly the bytes of its original.
    pub(crate) async fn pull_blob(&self, client: &Client, repository: &str, digest: &str) -> Result<(), RequestError> {
        let Some(original) = self.0.get(digest) else {
            return Err(RequestError::Wrong(format!("{digest} was never pushed")));
        };
        let path = format!("/v2/{repository}/blobs/{digest}");
        let mut rest = Some(original.as_ref());
        client.download(&path, |piece| rest = rest.and_then(|rest| rest.strip_prefix(piece))).await?;
        match rest {
            Some([]) => Ok(()),
            _ => Err(RequestError::Wrong(format!("{path} has other bytes than were pushed"))),
        }
    }
}
