//! Keeps reads from waiting for a sync (ADR 0004).
//!
//! sled has one lock for all databases of a process. Reads share it, a flush shares it until the disk has answered, and a
//! batch needs it alone. While a batch waits for that lock, so does every new read. So batches wait for flushes here
//! instead, where no read queues behind them.

use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::RwLock;

use crate::pulse::Pulse;

/// Shared by flushes, and held alone by a batch.
static TURNS: RwLock<()> = RwLock::new(());

/// How long the current batch has been in sled.
static BATCH: LazyLock<Pulse> = LazyLock::new(Pulse::default);

/// How long a batch has been keeping all reads waiting; zero if none does. That is normally over within milliseconds,
/// but a batch may have to load a page from a disk that hangs. Never blocks.
pub fn reads_blocked_for() -> Duration {
    BATCH.busy_for()
}

/// Runs sled code that flushes.
pub(crate) fn flushing<T>(flush: impl FnOnce() -> T) -> T {
    let _turn = TURNS.read();
    flush()
}

/// Runs sled code that applies a batch, once no flush is in progress.
pub(crate) fn batching<T>(apply: impl FnOnce() -> T) -> T {
    /// Ends the measurement even if sled panics.
    struct Measured;

    impl Drop for Measured {
        fn drop(&mut self) {
            BATCH.end();
        }
    }

    let _turn = TURNS.write();
    BATCH.begin();
    let _measured = Measured;
    apply()
}
