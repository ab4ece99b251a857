//! Limits how many bytes of large responses wait in the kernel, whose memory counts towards the node's limit (ADR 0020).

use std::sync::atomic::{AtomicU32, Ordering};

use actix_web::body::BodySize;

use super::socket::Socket;

/// Smaller bodies are not worth the system call.
const LARGE_MIN_BYTES: u64 = 256 * 1024;

/// How many bytes of all large responses together may wait. The kernel would take up to 4 MiB for each connection. A small share
/// costs more wake-ups, so there is no fixed one.
const UNSENT_MAX_BYTES: u32 = 64 * 1024 * 1024;

/// The smallest share of that.
const UNSENT_MIN_BYTES: u32 = 32 * 1024;

static RESPONSES: AtomicU32 = AtomicU32::new(0);

/// The share of one large response.
pub(super) struct UnsentShare {
    socket: Socket,
    /// The limit that the connection has now.
    limit_bytes: u32,
}

impl UnsentShare {
    /// Counts a response with a body of this size; `None` unless it is known to be large.
    pub(super) fn of(socket: &Socket, size: BodySize) -> Option<Self> {
        if !matches!(size, BodySize::Sized(length) if length >= LARGE_MIN_BYTES) {
            return None;
        }
        RESPONSES.fetch_add(1, Ordering::Relaxed);
        Some(Self { socket: socket.clone(), limit_bytes: 0 })
    }

    /// Adapts the limit of the connection to the number of large responses.
    pub(super) fn adapt(&mut self) {
        // A power of two, so that it seldom changes.
        let responses = RESPONSES.load(Ordering::Relaxed).next_power_of_two();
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
        RESPONSES.fetch_sub(1, Ordering::Relaxed);
    }
}
