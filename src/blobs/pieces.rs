//! Combines the bytes of a transfer into pieces. They are large enough that passing them between threads costs little,
//! and small enough that a thousand transfers fit into memory.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;

use crate::access::fairness::pace::Pace;

/// The largest piece in bytes, used while there are few transfers. About half of a core's cache, so that a piece is
/// hashed, written and sent while it is still cached.
pub(crate) const PIECE_MAX: usize = 256 * 1024;

/// The smallest piece in bytes, used while there are many transfers.
const PIECE_MIN: usize = 32 * 1024;

/// How many bytes all transfers together may gather before their pieces get smaller.
const GATHERED_MAX: usize = 8 * 1024 * 1024;

/// How many buffers of [`PIECE_MAX`] are kept for reuse. New memory costs a page fault for every 4 KiB.
const POOLED_MAX: usize = 48;

/// How long an incomplete piece usually waits for more bytes before it is passed on.
const LINGER: Duration = Duration::from_millis(200);

/// How long an incomplete piece waits for more bytes if a client is waiting for it.
const SHORT_LINGER: Duration = Duration::from_millis(1);

/// The memory of unused buffers of [`PIECE_MAX`].
static POOL: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// How many transfers are running.
static TRANSFERS: AtomicUsize = AtomicUsize::new(0);

/// Counts a transfer while it runs, because pieces get smaller when there are many.
#[derive(Debug)]
pub(crate) struct Transfer(());

impl Transfer {
    /// Begins a transfer.
    pub(crate) fn begin() -> Self {
        TRANSFERS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }

    /// How many transfers are running on this node.
    pub(super) fn count() -> usize {
        TRANSFERS.load(Ordering::Relaxed)
    }

    /// The size of the next piece, in bytes.
    pub(crate) fn piece_size(&self) -> usize {
        piece_size(TRANSFERS.load(Ordering::Relaxed))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        TRANSFERS.fetch_sub(1, Ordering::Relaxed);
    }
}

fn piece_size(transfers: usize) -> usize {
    (GATHERED_MAX / transfers.max(1)).next_power_of_two().clamp(PIECE_MIN, PIECE_MAX)
}

/// The alignment of buffers in memory, in bytes. Aligned buffers can be written with direct I/O.
const ALIGNMENT: usize = 4096;

/// A buffer that returns to the pool when its bytes are no longer used.
pub(crate) struct Buffer {
    /// The allocation. It is always initialized to its end, so that a pooled buffer need not be zeroed again.
    memory: Vec<u8>,
    /// The aligned part of `memory`.
    part: Range<usize>,
    filled: usize,
}

impl Buffer {
    /// A buffer with room for `size` bytes.
    pub(crate) fn new(size: usize) -> Self {
        let pooled = if size == PIECE_MAX { POOL.lock().pop() } else { None };
        let memory = pooled.unwrap_or_else(|| vec![0; size + ALIGNMENT]);
        let start = memory.as_ptr().align_offset(ALIGNMENT);
        Self { memory, part: start..start + size, filled: 0 }
    }

    fn bytes(&self) -> &[u8] {
        &self.memory[self.part.clone()]
    }

    fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.part.clone()]
    }

    /// Copies as much of `chunk` as fits, and leaves the rest in it.
    fn take_from(&mut self, chunk: &mut Bytes) {
        let free = self.part.len() - self.filled;
        let taken = chunk.split_to(chunk.len().min(free));
        let begin = self.filled;
        let end = begin + taken.len();
        self.bytes_mut()[begin..end].copy_from_slice(&taken);
        self.filled = end;
    }

    fn is_full(&self) -> bool {
        self.filled == self.part.len()
    }

    /// Marks the first `length` bytes as filled and returns them. The caller must fill them.
    pub(crate) fn fill_first(&mut self, length: usize) -> &mut [u8] {
        self.filled = length.min(self.part.len());
        let filled = self.filled;
        &mut self.bytes_mut()[..filled]
    }

    /// Converts the filled part into bytes that can be shared.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes()[..self.filled]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.part.len() == PIECE_MAX {
            let mut pool = POOL.lock();
            if pool.len() < POOLED_MAX {
                pool.push(std::mem::take(&mut self.memory));
            }
        }
    }
}

/// Why a body did not arrive completely.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    /// No byte arrived within the time limit, or the body arrived too slowly.
    #[error("the body arrived too slowly")]
    Stalled,
    /// The connection ended before the body did.
    #[error("the body ended early")]
    Broken,
}

/// Combines the small chunks in which the network delivers a body into pieces.
pub(crate) struct Pieces<S> {
    chunks: S,
    /// The rest of the last chunk.
    rest: Bytes,
    /// How long to wait for the first bytes of a piece.
    stall: Duration,
    /// How long an incomplete piece waits for more bytes.
    linger: Duration,
    pace: Pace,
    transfer: Transfer,
    state: BodyState,
}

/// Whether more chunks of a body can arrive.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BodyState {
    Open,
    /// The connection broke, and the caller does not know it yet: it first gets all bytes that arrived.
    Broken,
    /// The body is complete, or the caller has been told that it broke.
    Ended,
}

impl<S, E> Pieces<S>
where
    S: Stream<Item = Result<Bytes, E>> + Unpin,
{
    /// Combines `chunks` into pieces, each of which must arrive within `stall`.
    pub(crate) fn new(chunks: S, stall: Duration) -> Self {
        let pace = Pace::new(stall);
        let transfer = Transfer::begin();
        Self { chunks, rest: Bytes::new(), stall, linger: LINGER, pace, transfer, state: BodyState::Open }
    }

    /// Passes on the first piece at once, and later pieces after [`SHORT_LINGER`], because a client waits for them.
    pub(crate) fn at_once(self) -> Self {
        Self { linger: Duration::ZERO, ..self }
    }

    /// The next piece; `None` at the end of the body.
    pub(crate) async fn next(&mut self) -> Option<Result<Bytes, BodyError>> {
        let first = match self.next_chunk(self.stall).await {
            Chunk::Bytes(first) => first,
            Chunk::End if self.state == BodyState::Broken => {
                self.state = BodyState::Ended;
                return Some(Err(BodyError::Broken));
            }
            Chunk::End => return None,
            Chunk::TimedOut => return Some(Err(BodyError::Stalled)),
        };
        let size = self.transfer.piece_size();
        let linger = self.linger;
        self.linger = linger.max(SHORT_LINGER);
        // A large chunk is passed on as it is, without a copy.
        if first.len() >= size / 2 {
            return Some(Ok(first));
        }
        Some(Ok(self.gather(first, size, linger).await))
    }

    /// Appends further chunks to `first`, until the piece has `size` bytes or no chunk arrives within `linger`.
    async fn gather(&mut self, mut first: Bytes, size: usize, linger: Duration) -> Bytes {
        let mut chunk = match self.next_chunk(linger).await {
            // A body of one chunk, such as a small blob, is not copied.
            Chunk::End | Chunk::TimedOut => return first,
            Chunk::Bytes(second) => second,
        };
        let mut buffer = Buffer::new(size);
        buffer.take_from(&mut first);
        loop {
            buffer.take_from(&mut chunk);
            if buffer.is_full() {
                self.rest = chunk;
                break;
            }
            chunk = match self.next_chunk(linger).await {
                Chunk::Bytes(chunk) => chunk,
                Chunk::End | Chunk::TimedOut => break,
            };
        }
        buffer.freeze()
    }

    /// The next chunk that is not empty. Waits for at most `limit`.
    async fn next_chunk(&mut self, limit: Duration) -> Chunk {
        if !self.rest.is_empty() {
            return Chunk::Bytes(std::mem::take(&mut self.rest));
        }
        while self.state == BodyState::Open {
            match self.pace.wait(limit, self.chunks.next()).await {
                Some(Some(Ok(chunk))) if chunk.is_empty() => {}
                Some(Some(Ok(chunk))) => {
                    self.pace.stored(chunk.len());
                    return Chunk::Bytes(chunk);
                }
                Some(Some(Err(_))) => self.state = BodyState::Broken,
                Some(None) => self.state = BodyState::Ended,
                None => return Chunk::TimedOut,
            }
        }
        Chunk::End
    }
}

/// The result of waiting for the next chunk.
enum Chunk {
    Bytes(Bytes),
    /// The body is complete or broken.
    End,
    TimedOut,
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    type Chunks = Vec<Result<Bytes, ()>>;

    async fn gathered(chunks: Chunks) -> Vec<Result<usize, BodyError>> {
        let mut pieces = Pieces::new(stream::iter(chunks), Duration::from_secs(1));
        let mut lengths = Vec::new();
        while let Some(piece) = pieces.next().await {
            lengths.push(piece.map(|piece| piece.len()));
        }
        lengths
    }

    #[tokio::test]
    async fn small_chunks_become_full_pieces() {
        let chunks = (0..100).map(|_| Ok(Bytes::from(vec![7; 8192]))).collect();
        let lengths = gathered(chunks).await;
        assert!(lengths.iter().rev().skip(1).all(|length| length.unwrap().is_power_of_two()), "{lengths:?}");
        assert_eq!(lengths.iter().map(|length| length.unwrap()).sum::<usize>(), 100 * 8192);
        assert!(lengths.len() <= 100 * 8192 / PIECE_MIN + 1, "{lengths:?}");
    }

    #[tokio::test]
    async fn a_broken_body_is_told_from_a_finished_one() {
        assert_eq!(gathered(vec![Ok(Bytes::from_static(b"ab")), Err(())]).await, [Ok(2), Err(BodyError::Broken)]);
        assert_eq!(gathered(vec![Ok(Bytes::from_static(b"ab")), Ok(Bytes::from_static(b"c"))]).await, [Ok(3)]);
        assert_eq!(gathered(vec![]).await, []);
    }

    #[tokio::test]
    async fn a_body_that_stalls_is_ended() {
        let mut pieces = Pieces::new(stream::pending::<Result<Bytes, ()>>(), Duration::from_millis(20));
        assert_eq!(pieces.next().await, Some(Err(BodyError::Stalled)));
    }

    #[test]
    fn many_transfers_use_smaller_pieces() {
        assert_eq!(piece_size(1), PIECE_MAX);
        assert_eq!(piece_size(32), PIECE_MAX);
        assert_eq!(piece_size(128), PIECE_MAX / 4);
        assert_eq!(piece_size(10_000), PIECE_MIN);
    }
}
