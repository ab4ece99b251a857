//! Where openraft's calls go. It keeps the record with which it has opened a connection, although the member may have moved.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::member::{NodeId, NodeRecord};
use crate::types::TypeConfig;

/// How long a detour lasts unless it is repeated.
const DETOUR_FOR: Duration = Duration::from_secs(3);

/// The newest membership in the log, committed or not.
type LoggedMembers = WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>;

/// The addresses of the members. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Routes {
    logged: Arc<OnceLock<LoggedMembers>>,
    detours: Arc<Mutex<BTreeMap<NodeId, (String, Instant)>>>,
}

impl Routes {
    /// Follows the membership of the Raft group, which only exists after its network.
    pub(crate) fn follow(&self, logged: LoggedMembers) {
        self.logged.get_or_init(|| logged);
    }

    /// A member's record in the log.
    pub(crate) fn logged(&self, id: NodeId) -> Option<NodeRecord> {
        self.logged.get()?.borrow_watched().membership_config.get_node(&id).cloned()
    }

    /// Sends the calls for a member to an address that the log does not have yet.
    pub(crate) fn detour(&self, id: NodeId, address: &str) {
        let mut detours = self.detours.lock();
        detours.retain(|_, (_, since)| since.elapsed() < DETOUR_FOR);
        detours.insert(id, (address.to_owned(), Instant::now()));
    }

    /// The addresses of all detours.
    pub(crate) fn detours(&self) -> Vec<String> {
        let detours = self.detours.lock();
        detours.values().filter(|(_, since)| since.elapsed() < DETOUR_FOR).map(|(address, _)| address.clone()).collect()
    }

    /// Where to call a member that had the record `known`.
    pub(crate) fn address(&self, id: NodeId, known: &NodeRecord) -> String {
        let detour = self.detours.lock().get(&id).filter(|(_, since)| since.elapsed() < DETOUR_FOR).cloned();
        let logged = || self.logged(id).map_or_else(|| known.peer_address.clone(), |record| record.peer_address);
        detour.map_or_else(logged, |(address, _)| address)
    }
}
