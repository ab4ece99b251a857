//! The IP addresses of nodes that do not answer under their names, because DNS still has an old address or none.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The hints of this process, by the address of a member or a configured peer. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Hints(Arc<Mutex<BTreeMap<String, Hint>>>);

struct Hint {
    socket: SocketAddr,
    /// Since when the hint has been used.
    since: Instant,
    /// When the node last answered at `socket`.
    answered: Instant,
}

impl Hints {
    /// Where to connect instead of `address`.
    pub(crate) fn get(&self, address: &str) -> Option<SocketAddr> {
        self.0.lock().get(address).map(|hint| hint.socket)
    }

    /// The hints of at least this age, each with its advertised address.
    pub(crate) fn older_than(&self, age: Duration) -> Vec<(String, SocketAddr)> {
        let hints = self.0.lock();
        let old = hints.iter().filter(|(_, hint)| hint.since.elapsed() >= age);
        old.map(|(address, hint)| (address.clone(), hint.socket)).collect()
    }

    /// Records that the node which advertises `address` has answered at `socket`.
    pub(crate) fn answered(&self, address: &str, socket: SocketAddr) {
        let mut hints = self.0.lock();
        let now = Instant::now();
        if let Some(hint) = hints.get_mut(address).filter(|hint| hint.socket == socket) {
            hint.answered = now;
            return;
        }
        hints.insert(address.to_owned(), Hint { socket, since: now, answered: now });
        tracing::info!(address, %socket, "a node does not answer under its name; using its IP address until it does");
    }

    /// Removes the hint for `address`, because the name works again.
    pub(crate) fn remove(&self, address: &str) {
        if self.0.lock().remove(address).is_some() {
            tracing::info!(address, "a node answers under its name again");
        }
    }

    /// Removes each hint at which the node has not answered for this long.
    pub(crate) fn expire(&self, silence: Duration) {
        self.0.lock().retain(|_, hint| hint.answered.elapsed() < silence);
    }
}

/// The port of `host:port`, unless the host is an IP address, which needs no hint.
pub(crate) fn port_of_name(address: &str) -> Option<u16> {
    if address.parse::<SocketAddr>().is_ok() {
        return None;
    }
    let (_host, port) = address.rsplit_once(':')?;
    port.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_get_hints() {
        let ports = ["flotilla-0.flotilla-peers:7000", "10.0.0.1:7000", "[fd00::1]:7000", "n1"].map(port_of_name);
        assert_eq!(ports, [Some(7000), None, None, None]);
    }
}
