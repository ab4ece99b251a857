//! What a process sees of its machine and of the world.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use flotilla_raft::NodeId;
use flotilla_raft::machine::Simulated;
use flotilla_raft::network::client::CONNECT_TIMEOUT;
use flotilla_raft::network::{Call, CallError, Carrier};
use flotilla_storage::{Log, Metadata};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::oneshot;
use uuid::Uuid;

use crate::disk::Disk;
use crate::disk::log::OpenLog;
use crate::disk::state::OpenState;
use crate::dns::Dns;
use crate::history::{EPOCH_MS, Event, History, Id};
use crate::network::{Content, Message, Network, Response};
use crate::power::Power;

/// When the kernel ends a connection whose other side is gone. This is reqwest's `tcp_user_timeout`.
const DEAD_CONNECTION: Duration = Duration::from_secs(30);

/// The faults of a machine that outlast its processes.
#[derive(Default)]
pub(crate) struct Hardware {
    /// How far its date is ahead.
    pub(crate) ahead_ms: AtomicI64,
    /// By how much its clocks are too fast.
    pub(crate) drift_percent: AtomicI64,
    /// How much longer a sync may take.
    pub(crate) slow_sync_ms: AtomicU64,
    /// How long every sync takes at least. A change also applies to the one in progress.
    pub(crate) sync_min_ms: Arc<AtomicU64>,
}

/// The surroundings of one process.
pub(crate) struct Host {
    /// The number of its machine. It changes if a twin and its original change places.
    pub(crate) machine: AtomicUsize,
    /// Whether it runs with a copy of another machine's disk, and has never been accepted.
    pub(crate) is_twin: AtomicBool,
    /// Whether the cluster has once had its address.
    pub(crate) was_member: bool,
    /// Whether its release knows [`Call::Testify`].
    pub(crate) testifies: bool,
    pub(crate) id: Id,
    /// What it advertises. On its own machine, this always leads to itself.
    pub(crate) address: String,
    pub(crate) dns: Dns,
    pub(crate) has_followed_hint: AtomicBool,
    /// Answers to its calls are lost until then.
    pub(crate) deaf_until_ms: u64,
    pub(crate) hardware: Arc<Hardware>,
    pub(crate) disk: Arc<Mutex<Disk>>,
    pub(crate) power: Power,
    pub(crate) network: Network,
    pub(crate) history: History,
    pub(crate) random: Mutex<SmallRng>,
    pub(crate) process: Uuid,
}

impl Host {
    /// Records what the process does, unless it has lost power or is a twin.
    pub(crate) fn record(&self, event: Event) {
        if !self.power.is_off() && !self.is_twin() {
            self.history.record(event);
        }
    }

    pub(crate) fn is_twin(&self) -> bool {
        self.is_twin.load(Ordering::Relaxed)
    }

    pub(crate) fn machine(&self) -> usize {
        self.machine.load(Ordering::Relaxed)
    }

    pub(crate) fn send(&self, to: usize, content: Content, caller: Option<oneshot::Sender<Response>>) {
        if self.power.step() {
            self.network.send(Message { from: self.machine(), to, content, caller });
        }
    }
}

impl Carrier for Host {
    fn carry(&self, address: &str, node: Option<NodeId>, call: Call, body: Vec<u8>) -> BoxFuture<'_, Response> {
        if call == Call::Testify && !self.testifies {
            return Box::pin(async { Err(CallError::Refused { status: 404, reason: "unknown call".into() }) });
        }
        let own = (address == self.address).then_some(self.machine());
        let Some(to) = own.or_else(|| self.dns.machine_at(address, self.history.now_ms())) else {
            return Box::pin(async {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                Err(CallError::Unreachable("connection timed out".into()))
            });
        };
        if call == Call::Append
            && address.parse::<SocketAddr>().is_ok()
            && !self.has_followed_hint.swap(true, Ordering::Relaxed)
        {
            self.record(Event::FollowsHint(self.id));
        }
        let (caller, answer) = oneshot::channel();
        self.send(to, Content::Request { node, call, body }, Some(caller));
        Box::pin(async {
            if let Ok(response) = answer.await {
                return response;
            }
            // Nobody tells the caller that a message was lost.
            tokio::time::sleep(DEAD_CONNECTION).await;
            Err(CallError::NoAnswer("connection timed out".into()))
        })
    }
}

impl Simulated for Host {
    fn now_ms(&self) -> u64 {
        (EPOCH_MS + self.history.now_ms()).saturating_add_signed(self.hardware.ahead_ms.load(Ordering::Relaxed))
    }

    fn process(&self) -> Uuid {
        self.process
    }

    fn wait_for_thread(&self) -> BoxFuture<'static, ()> {
        let limit_ms = 2 + self.hardware.slow_sync_ms.load(Ordering::Relaxed) / 10;
        match self.random.lock().random_range(0..limit_ms) {
            0 => tokio::task::yield_now().boxed(),
            pause_ms => tokio::time::sleep(Duration::from_millis(pause_ms)).boxed(),
        }
    }

    fn open_log(&self) -> Arc<dyn Log> {
        let hardware = self.hardware.clone();
        let random = Mutex::new(SmallRng::from_rng(&mut *self.random.lock()));
        let limit_ms = move || 5 + hardware.slow_sync_ms.load(Ordering::Relaxed);
        let sync_time = move || Duration::from_millis(random.lock().random_range(1..limit_ms()));
        Arc::new(OpenLog::open(self.disk.clone(), self.power.clone(), self.hardware.sync_min_ms.clone(), sync_time))
    }

    fn open_state(&self) -> Arc<dyn Metadata> {
        Arc::new(OpenState::open(self.disk.clone(), self.power.clone(), self.history.clone()))
    }
}
