//! Keeps reads from waiting for a sync (ADR 0004).
//!
//! sled has one lock for all databases of a process. Reads share it, a flush shares it until the disk has answered, and a
//! batch needs it alone. While a batch waits for that lock, so does every new read. So batches wait for flushes here
//! instead, where no read queues behind them.
//!
//! A read still waits if it needs a page that sled has evicted before its sync. That cannot be prevented, only measured.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crossbeam_utils::CachePadded;
use parking_lot::RwLock;

use crate::pulse::Pulse;

/// Shared by flushes, and held alone by a batch.
static TURNS: RwLock<()> = RwLock::new(());

/// How long the current batch has been in sled.
static BATCH: LazyLock<Pulse> = LazyLock::new(Pulse::default);

/// How many threads measure their reads separately. Further threads share these places.
const READERS: usize = 32;

/// How long the current read of each thread has been in sled.
static READS: LazyLock<[CachePadded<Pulse>; READERS]> = LazyLock::new(Default::default);

/// How long a batch has been keeping all reads waiting, or a read has been waiting for the disk; zero if neither is the
/// case. Never blocks.
pub fn reads_blocked_for() -> Duration {
    READS.iter().map(|read| read.busy_for()).fold(BATCH.busy_for(), Duration::max)
}

/// Runs sled code that reads one row.
pub(crate) fn reading<T>(read: impl FnOnce() -> T) -> T {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static PLACE: usize = THREADS.fetch_add(1, Ordering::Relaxed) % READERS;
    }
    measured(&READS[PLACE.with(|place| *place)], read)
}

/// Runs sled code that flushes.
pub(crate) fn flushing<T>(flush: impl FnOnce() -> T) -> T {
    let _turn = TURNS.read();
    flush()
}

/// Runs sled code that applies a batch, once no flush is in progress.
pub(crate) fn batching<T>(apply: impl FnOnce() -> T) -> T {
    let _turn = TURNS.write();
    measured(&BATCH, apply)
}

fn measured<T>(pulse: &Pulse, work: impl FnOnce() -> T) -> T {
    /// Ends the measurement even if sled panics.
    struct Measurement<'a>(&'a Pulse);

    impl Drop for Measurement<'_> {
        fn drop(&mut self) {
            self.0.end();
        }
    }

    pulse.begin();
    let _measurement = Measurement(pulse);
    work()
}
