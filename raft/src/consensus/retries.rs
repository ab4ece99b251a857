//! Paces the attempts of a request that waits for a leader.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use super::{Consensus, RETRY_EVERY};
use crate::types::TypeConfig;

/// The first pause after a change of leaders. A new leader only accepts requests once a majority has answered it.
const FIRST_PAUSE: Duration = Duration::from_millis(2);

/// The pauses of one request. They double up to [`RETRY_EVERY`], and end at once when the leader changes.
pub(super) struct Retries {
    roles: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    pause: Duration,
}

impl Retries {
    pub(super) fn new(consensus: &Consensus) -> Self {
        Self { roles: consensus.inner.raft.server_metrics(), pause: FIRST_PAUSE }
    }

    /// Returns when the next attempt is due.
    pub(super) async fn pause(&mut self) {
        self.pause = tokio::select! {
            Ok(()) = self.roles.changed() => FIRST_PAUSE,
            () = tokio::time::sleep(self.pause) => RETRY_EVERY.min(2 * self.pause),
        };
    }
}
