//! Decides when a snapshot is built. openraft purges the log after each snapshot.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;

use super::Consensus;
use crate::network::COPY_SILENCE_MAX;
use crate::tasks::Task;

/// How often to check whether a snapshot is due.
const CHECKED_EVERY: Duration = Duration::from_secs(1);

/// A snapshot is built once the log has grown by this many bytes, even if it has few new entries.
const SNAPSHOT_EACH_BYTES: u64 = 64 << 20;

/// Above this size in bytes, the log is purged even if a member still needs it. This is half of the disk space that
/// blobs leave free by default (I27).
const LOG_MAX_BYTES: u64 = 256 << 20;

impl Consensus {
    /// Builds a snapshot when the log has grown enough since the last one.
    pub(super) async fn build_snapshots(self, task: Task) {
        let mut last_bytes = 0;
        let mut last_snapshot = 0;
        let mut ticks = tokio::time::interval(CHECKED_EVERY);
        loop {
            ticks.tick().await;
            if let Ok(mut receiving) = self.inner.receiving.try_lock() {
                receiving.discard_if_stalled();
            }
            let metrics = self.inner.raft.metrics().borrow_watched().clone();
            if metrics.running_state.is_err() {
                return;
            }
            task.succeeded();

            let snapshot = metrics.snapshot.map_or(0, |log_id| log_id.index);
            let applied = metrics.last_applied.map_or(0, |log_id| log_id.index);
            let bytes = self.inner.log.size_bytes();
            if snapshot != last_snapshot || bytes < last_bytes {
                last_bytes = bytes;
                last_snapshot = snapshot;
            }
            let is_due =
                applied >= snapshot + self.inner.options.snapshot_every || bytes > last_bytes + SNAPSHOT_EACH_BYTES;
            let would_purge_to = applied.saturating_sub(self.inner.options.keep);
            let member_needs_log = metrics.replication.iter().flatten().any(|(id, matching)| {
                matching.map_or(0, |log_id| log_id.index) < would_purge_to
                    && self.inner.liveness.answered_within(*id, COPY_SILENCE_MAX)
            });
            // Purging the log now would force a member that is catching up to copy the state. As the log grows during
            // the copy, it might then need another copy, and so on.
            if is_due && (!member_needs_log || bytes > LOG_MAX_BYTES) {
                last_bytes = bytes;
                if self.inner.raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
        }
    }
}
