//! Reads a range of a blob from other nodes, for one client. If a node fails, the next one continues at the same offset.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use flotilla_raft::Member;
use flotilla_storage::Digest;

use super::holders::HolderResponse;
use super::{BlobError, Blobs, Traffic};
use crate::peers::client::Checks;

/// A range of a blob that is read from other nodes.
pub(super) struct RemoteReader {
    blobs: Blobs,
    digest: Digest,
    /// The part of the blob that has not been read yet.
    range: Range<u64>,
    checks: Checks,
    /// The nodes that have not been asked since the last byte arrived; `None` if that is all of them.
    holders: Option<VecDeque<Member>>,
    /// The response that is being read; `None` between connections.
    response: Option<HolderResponse>,
}

impl RemoteReader {
    pub(super) fn new(blobs: Blobs, digest: Digest, range: Range<u64>, checks: Checks) -> Self {
        Self { blobs, digest, range, checks, holders: None, response: None }
    }

    /// The next piece; `None` at the end.
    ///
    /// # Errors
    /// No node provides the next byte.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, BlobError> {
        while !self.range.is_empty() {
            let mut response = match self.response.take() {
                Some(response) => response,
                None => self.connect().await?,
            };
            if let Some(piece) = response.next().await {
                self.range.start += piece.len() as u64;
                self.response = Some(response);
                // After an interruption, all nodes are asked again, even those that failed before.
                self.holders = None;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    /// Asks one holder after another until one responds.
    async fn connect(&mut self) -> Result<HolderResponse, BlobError> {
        let Self { blobs, digest, range, checks, .. } = self;
        let holders = self.holders.get_or_insert_with(|| blobs.holders_to_ask(digest));
        while let Some(holder) = holders.pop_front() {
            if let Ok(response) = blobs.ask_holder(&holder, digest, range.clone(), *checks, Traffic::Pull).await {
                return Ok(response);
            }
        }
        Err(BlobError::Unreachable)
    }
}
