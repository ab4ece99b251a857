//! Whether this node should be restarted. Kubernetes asks `/healthz`; systemd is told.
//!
//! The node turns systemd's watchdog on by itself. With `WatchdogSec=` in the unit, systemd would also kill a node that
//! takes long to start, and every release that does not know the watchdog.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::time::Duration;

use flotilla_raft::Consensus;

/// If a single write to the log or the state takes longer than this, the storage hangs.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// How long systemd waits for a sign of life. The liveness probe of the Helm chart waits as long.
const RESTARTED_AFTER: Duration = Duration::from_secs(30);

/// How often systemd gets a sign of life.
const NOTIFIED_EVERY: Duration = Duration::from_secs(2);

/// Why this node should be restarted, if it should. Depends on no other node, and never blocks.
pub(crate) fn why_not_alive(consensus: &Consensus) -> Option<String> {
    match consensus.storage_busy_for() {
        Ok(busy) if busy < STUCK_AFTER => None,
        Ok(busy) => Some(format!("the storage hangs: a write has taken {} s so far", busy.as_secs())),
        Err(error) => Some(format!("the storage has stopped: {error}")),
    }
}

/// Has systemd restart this node if it hangs, until the future is dropped. Does nothing without systemd.
pub(crate) async fn run(consensus: Consensus) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let watchdog = Watchdog { socket: socket.into() };
    if let Err(error) = watchdog.notify(&format!("WATCHDOG_USEC={}", RESTARTED_AFTER.as_micros())) {
        tracing::warn!(%error, "cannot reach systemd, so it will not restart this node if its storage hangs");
        return;
    }
    loop {
        if let Some(reason) = why_not_alive(&consensus) {
            tracing::error!("{reason}. If this lasts, systemd restarts the node");
        } else if let Err(error) = watchdog.notify("WATCHDOG=1") {
            tracing::warn!(%error, "cannot tell systemd that this node is alive");
        }
        tokio::time::sleep(NOTIFIED_EVERY).await;
    }
}

struct Watchdog {
    socket: PathBuf,
}

impl Watchdog {
    fn notify(&self, message: &str) -> io::Result<()> {
        let sender = UnixDatagram::unbound()?;
        sender.set_nonblocking(true)?;
        sender.send_to(message.as_bytes(), &self.socket).map(drop)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // A node that needs another release keeps running to say so. If this fails, it is merely restarted.
        let _ = self.notify("WATCHDOG_USEC=0");
    }
}
