//! Reads a range that the download is far from: from the upstream, until the download has caught up with it.

use std::io;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use flotilla_storage::Digest;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::Arrival;
use crate::blobs::Transfer;
use crate::cache::{Cached, Fetcher};

/// The ranges that a node asks upstreams for at a time. Further clients wait for the download, so that a crowd of them
/// does not multiply the traffic.
static PASSED_ON: Semaphore = Semaphore::const_new(32);

/// A range is only passed on if it has waited for this long, and the download is still this many bytes away.
const WAITS: Duration = Duration::from_millis(500);
const FAR: u64 = 256 << 10;

/// How often the upstream is asked for one range.
const REQUESTS_MAX: usize = 3;

/// The rest of a range of a blob that is arriving.
pub(super) struct RangeAhead {
    fetcher: Fetcher,
    cached: Cached,
    digest: Digest,
    arrival: Arrival,
    /// The blob's size in bytes.
    size: u64,
    rest: Range<u64>,
    transfer: Transfer,
    requests: usize,
    /// The upstream's response, which continues at the beginning of `rest`.
    passed_on: Option<(BoxStream<'static, io::Result<Bytes>>, SemaphorePermit<'static>)>,
}

impl RangeAhead {
    pub(super) fn new(fetcher: &Fetcher, cached: &Cached, digest: Digest, arrival: Arrival, size: u64) -> Self {
        let fetcher = fetcher.clone();
        let cached = cached.clone();
        let transfer = Transfer::begin();
        Self { fetcher, cached, digest, arrival, size, rest: 0..size, transfer, requests: 0, passed_on: None }
    }

    /// Streams the range.
    pub(super) fn read(self, rest: Range<u64>) -> impl Stream<Item = io::Result<Bytes>> + 'static {
        stream::try_unfold(Self { rest, ..self }, |mut this| async move {
            if this.rest.is_empty() {
                return Ok(None);
            }
            let mut piece = this.piece().await?;
            piece.truncate(usize::try_from(this.rest.end - this.rest.start).unwrap_or(usize::MAX));
            this.rest.start += piece.len() as u64;
            Ok(Some((piece, this)))
        })
    }

    /// The next bytes, from whichever has them first.
    async fn piece(&mut self) -> io::Result<Bytes> {
        let arrival = self.arrival.clone();
        let start = self.rest.start;
        tokio::select! {
            biased;
            () = arrival.reaches(start) => {}
            piece = self.piece_of_upstream() => return Ok(piece),
        }
        self.passed_on = None;
        arrival.piece(&self.rest, &self.transfer).await
    }

    /// Never returns if the upstream does not provide the range.
    async fn piece_of_upstream(&mut self) -> Bytes {
        loop {
            if let Some((pieces, _)) = &mut self.passed_on
                && let Some(Ok(piece)) = pieces.next().await
            {
                return piece;
            }
            self.passed_on = None;
            tokio::time::sleep(WAITS).await;
            if self.requests < REQUESTS_MAX
                && self.rest.start > self.arrival.readable().saturating_add(FAR)
                && let Ok(turn) = PASSED_ON.try_acquire()
            {
                self.requests += 1;
                self.passed_on = Box::pin(self.ask()).await.map(|pieces| (pieces, turn));
            }
        }
    }

    async fn ask(&mut self) -> Option<BoxStream<'static, io::Result<Bytes>>> {
        let part = self.fetcher.remote(&self.cached).ok()?.part(&self.digest, self.rest.clone()).await.ok()?;
        if part.skipped > 0 || part.size.is_some_and(|size| size != self.size) {
            // It does not support ranges.
            self.requests = REQUESTS_MAX;
            return None;
        }
        Some(part.stream())
    }
}
