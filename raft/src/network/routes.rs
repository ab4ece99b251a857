//! Decides where openraft's calls go. openraft itself keeps the record with which it has opened a connection, although
//! the member may have moved since.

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
    detours: Arc<Mutex<BTreeMap<NodeId, Detour>>>,
}

/// An address of a member that the log does not have yet.
struct Detour {
    address: String,
    since: Instant,
}

impl Detour {
    fn is_valid(&self) -> bool {
        self.since.elapsed() < DETOUR_FOR
    }
}

impl Routes {
    /// Follows the membership of the Raft group. This is a separate step, because the group is created after its
    /// network.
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
        detours.retain(|_, detour| detour.is_valid());
        detours.insert(id, Detour { address: address.to_owned(), since: Instant::now() });
    }

    /// The addresses of all detours.
    pub(crate) fn detours(&self) -> Vec<String> {
        let detours = self.detours.lock();
        detours.values().filter(|detour| detour.is_valid()).map(|detour| detour.address.clone()).collect()
    }

    /// Where to call a member: at its detour, or else at its address in the log, or else at the address in `known`.
    pub(crate) fn address(&self, id: NodeId, known: &NodeRecord) -> String {
        if let Some(address) = self.detour_of(id) {
            return address;
        }
        match self.logged(id) {
            Some(record) => record.peer_address,
            None => known.peer_address.clone(),
        }
    }

    fn detour_of(&self, id: NodeId) -> Option<String> {
        let detours = self.detours.lock();
        detours.get(&id).filter(|detour| detour.is_valid()).map(|detour| detour.address.clone())
    }
}
