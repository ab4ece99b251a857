//! Where the bytes of a download come from: another node, another download of this node, or the upstream.

use std::io;

use actix_web::http::StatusCode;
use bytes::Bytes;
use flotilla_raft::Member;
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use reqwest::Response;

use super::{BlobDownload, Interrupted};
use crate::blobs::Traffic;
use crate::cache::client::{Fault, RemoteError};
use crate::cache::serve::{PASSED_ON_HEADER, SIZE_HEADER};

/// The bytes of a blob from some offset on, and its whole size.
pub(super) struct Incoming {
    pub(super) bytes: BoxStream<'static, io::Result<Bytes>>,
    pub(super) size: u64,
    /// How many bytes must be skipped, because the upstream does not support ranges.
    pub(super) skipped: u64,
    /// Whether the node that asks the upstream stores the blob; `None` if this node does that.
    pub(super) is_kept: Option<bool>,
}

impl BlobDownload {
    /// Asks a node for the blob from an offset on; without one, the upstream.
    pub(super) async fn ask(
        &self,
        peer: Option<&Member>,
        is_relay: bool,
        offset: u64,
    ) -> Result<Incoming, Interrupted> {
        let Self { fetcher, cached, digest, .. } = self;
        if let Some(peer) = peer {
            return self.ask_peer(peer, is_relay, offset).await;
        }
        if let Some(incoming) = self.join(offset).await {
            return Ok(incoming);
        }
        let blob = fetcher.remote(cached)?.blob(digest, offset).await?;
        let size = fetcher.blob_size(cached, digest, blob.size).await?;
        Ok(Incoming { skipped: blob.skipped, bytes: blob.stream(), size, is_kept: None })
    }

    /// Whether the upstream has the blob in this repository. If not, the error of the download will say more.
    pub(super) async fn is_at_upstream(&self) -> bool {
        let Ok(remote) = self.fetcher.remote(&self.cached) else { return false };
        remote.find_blob(&self.digest).await.is_ok()
    }

    /// Reads a blob that this node is fetching for another repository of the same upstream, such as a layer that several
    /// images share.
    async fn join(&self, offset: u64) -> Option<Incoming> {
        let Self { fetcher, cached, digest, .. } = self;
        let other = {
            let arrivals = fetcher.0.arrivals.lock();
            let own = arrivals.get(&(cached.repository.clone(), *digest))?;
            let same =
                arrivals.iter().filter(|((_, other), arrival)| other == digest && arrival.registry == own.registry);
            // They never wait for each other, because each only reads from an earlier one.
            let mut earlier = same.map(|(_, arrival)| arrival).filter(|arrival| arrival.number < own.number);
            earlier.find(|arrival| !arrival.is_relayed())?.clone()
        };
        let size = other.size().await.ok()??;
        let is_there = self.is_at_upstream().await;
        is_there.then(|| Incoming { bytes: other.read(offset..size).boxed(), size, skipped: 0, is_kept: None })
    }

    async fn ask_peer(&self, peer: &Member, is_relay: bool, offset: u64) -> Result<Incoming, Interrupted> {
        let Self { fetcher, cached, digest, .. } = self;
        let answer = fetcher.0.blobs.peers().upstream_blob(peer, &cached.repository, digest, offset, is_relay);
        let answer = fetcher.while_reachable(Some(peer), answer).await;
        let answer: Response = answer?.map_err(|error| RemoteError::unavailable(error.to_string()))?;
        let size = answer.headers().get(SIZE_HEADER).and_then(|size| size.to_str().ok()?.parse().ok());
        match size {
            Some(size) => {
                let is_kept = Some(!answer.headers().contains_key(PASSED_ON_HEADER));
                let meter = fetcher.0.blobs.meter(peer, Traffic::Pull);
                let bytes =
                    answer.bytes_stream().inspect_ok(move |piece| meter.count(piece)).map_err(io::Error::other).boxed();
                Ok(Incoming { bytes, size, skipped: 0, is_kept })
            }
            // That node has already tried several times.
            None if answer.status() == StatusCode::UNPROCESSABLE_ENTITY.as_u16() => {
                let problem: RemoteError =
                    answer.json().await.unwrap_or_else(|error| RemoteError::unavailable(error.to_string()));
                Err(Interrupted { is_final: problem.fault() != Fault::Node, problem })
            }
            None => {
                let problem =
                    RemoteError::new(StatusCode::CONFLICT, format!("node {:012x} does not fetch it", peer.id));
                Err(Interrupted { is_final: false, problem })
            }
        }
    }
}
