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
static RANGE_REQUEST_PERMITS: Semaphore = Semaphore::const_new(32);

/// How long a range waits for the download before the upstream is asked for it.
const RANGE_REQUEST_DELAY: Duration = Duration::from_millis(500);

/// The upstream is only asked for a range that begins more than this many bytes ahead of the download.
const LEAD_MIN_BYTES: u64 = 256 << 10;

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
    response: Option<(BoxStream<'static, io::Result<Bytes>>, SemaphorePermit<'static>)>,
}

impl RangeAhead {
    pub(super) fn new(fetcher: &Fetcher, cached: &Cached, digest: Digest, arrival: Arrival, size: u64) -> Self {
        let fetcher = fetcher.clone();
        let cached = cached.clone();
        let transfer = Transfer::begin();
        Self { fetcher, cached, digest, arrival, size, rest: 0..size, transfer, requests: 0, response: None }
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
        self.response = None;
        arrival.piece(&self.rest, &self.transfer).await
    }

    /// Never returns if the upstream does not provide the range.
    async fn piece_of_upstream(&mut self) -> Bytes {
        loop {
            if let Some((pieces, _)) = &mut self.response
                && let Some(Ok(piece)) = pieces.next().await
            {
                return piece;
            }
            self.response = None;
            tokio::time::sleep(RANGE_REQUEST_DELAY).await;
            if self.requests < REQUESTS_MAX
                && self.rest.start > self.arrival.readable().saturating_add(LEAD_MIN_BYTES)
                && let Ok(turn) = RANGE_REQUEST_PERMITS.try_acquire()
            {
                self.requests += 1;
                self.response = Box::pin(self.ask()).await.map(|pieces| (pieces, turn));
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
