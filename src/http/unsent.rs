//! Divides a number of bytes among the large responses (ADR 0020). No more than its share of a response waits in the kernel,
//! whose memory counts towards the node's limit, and no more is sent before other connections get their turn.

use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};

use actix_web::body::BodySize;

use super::socket::Socket;

/// The size from which a response counts as large. Limiting smaller ones is not worth the system call.
const LARGE_MIN_BYTES: u64 = 256 * 1024;

/// How many bytes of all large responses together may wait. Without a limit, the kernel accepts up to 4 MiB for each
/// connection. The total is divided among the current responses, because a small fixed share would cost more wake-ups.
const UNSENT_MAX_BYTES: u32 = 64 * 1024 * 1024;

/// The smallest share of [`UNSENT_MAX_BYTES`] that a response gets.
const UNSENT_MIN_BYTES: u32 = 32 * 1024;

/// The number of large responses that are being sent.
static LARGE_RESPONSES: AtomicU32 = AtomicU32::new(0);

/// One large response's share of [`UNSENT_MAX_BYTES`].
pub(super) struct UnsentShare {
    socket: Socket,
    /// The limit that the connection has now.
    limit_bytes: u32,
    /// How many bytes were sent since the other connections last had their turn.
    turn_bytes: usize,
}

impl UnsentShare {
    /// Counts a response with a body of this size; `None` unless it is known to be large.
    pub(super) fn of(socket: &Socket, size: BodySize) -> Option<Self> {
        if !matches!(size, BodySize::Sized(length) if length >= LARGE_MIN_BYTES) {
            return None;
        }
        LARGE_RESPONSES.fetch_add(1, Ordering::Relaxed);
        Some(Self { socket: socket.clone(), limit_bytes: 0, turn_bytes: 0 })
    }

    /// Lets the worker's other connections go first once the share is sent. tokio only does so after 128 writes, and
    /// hundreds of fast clients would then keep a probe waiting for many seconds.
    pub(super) fn poll_turn(&mut self, context: &mut Context<'_>) -> Poll<()> {
        if self.turn_bytes <= self.limit_bytes as usize {
            return Poll::Ready(());
        }
        self.turn_bytes = 0;
        context.waker().wake_by_ref();
        Poll::Pending
    }

    /// Counts a piece that is about to be sent.
    pub(super) fn note_piece(&mut self, bytes: usize) {
        self.turn_bytes += bytes;
        self.adapt();
    }

    /// Adapts the limit of the connection to the number of large responses.
    fn adapt(&mut self) {
        // Rounded up to a power of two, so that the limit seldom changes.
        let responses = LARGE_RESPONSES.load(Ordering::Relaxed).next_power_of_two();
        let share = (UNSENT_MAX_BYTES / responses).max(UNSENT_MIN_BYTES);
        if share == self.limit_bytes {
            return;
        }
        self.limit_bytes = share;
        if let Err(error) = self.socket.limit_unsent(share) {
            tracing::debug!(%error, "cannot limit the unsent bytes of a connection");
        }
    }
}

impl Drop for UnsentShare {
    fn drop(&mut self) {
        LARGE_RESPONSES.fetch_sub(1, Ordering::Relaxed);
    }
}
