//! A running node. Each has a tokio runtime of its own with a paused clock, so that it can be killed, frozen or made to
//! drift without any help from its code. Only one process runs at a time.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use flotilla_raft::network::{Call, CallError};
use flotilla_raft::{Caller, Consensus, Options, machine};
use tokio::runtime::{Builder, Runtime};

use crate::confirmations::unsynced;
use crate::history::Event;
use crate::host::Host;
use crate::network::{Content, Message};
use crate::node::{self, Controls};

/// How long a process without messages or writes is left alone. It then catches up with its timers in one go, which
/// makes runs several times faster.
const IDLE_MS: u64 = 20;

/// A running node.
pub(crate) struct Process {
    pub(crate) host: Arc<Host>,
    pub(crate) controls: Arc<Controls>,
    /// The `peers` that it was started with.
    pub(crate) peers: Vec<String>,
    /// It does not run before this time.
    pub(crate) frozen_until_ms: u64,
    runtime: Runtime,
    /// The true time up to which it has run.
    ran_until_ms: u64,
    /// Hundredths of a millisecond that its clock has not shown yet.
    drifted: i64,
    has_work: bool,
    seen: Observed,
}

/// What was last recorded about a process.
#[derive(Default)]
struct Observed {
    revision: u64,
    level: u32,
    leads: bool,
    is_unfit: bool,
}

impl Process {
    pub(crate) fn start(host: Host, options: Options, initial: usize) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing from the system");
        let host = Arc::new(host);
        let controls = Arc::<Controls>::default();
        let peers = options.peers.clone();
        runtime.spawn(node::run(host.clone(), options, initial, controls.clone()));
        let ran_until_ms = host.history.now_ms();
        let seen = Observed::default();
        Self { host, controls, peers, frozen_until_ms: 0, runtime, ran_until_ms, drifted: 0, has_work: true, seen }
    }

    /// Its Raft group, once it answers calls.
    pub(crate) fn consensus(&self) -> Option<&Consensus> {
        self.controls.consensus.get()
    }

    /// Whether it acts as the leader.
    pub(crate) fn leads(&self) -> bool {
        self.seen.leads
    }

    /// Runs work in this process, if it answers calls.
    pub(crate) fn spawn<F: Future<Output = ()> + Send + 'static>(
        &mut self,
        work: impl FnOnce(Arc<Host>, Consensus) -> F,
    ) {
        if let Some(consensus) = self.consensus().cloned() {
            self.runtime.spawn(work(self.host.clone(), consensus));
            self.has_work = true;
        }
    }

    /// Takes a message from the network. Like a node whose port is bound but not served yet, it leaves requests
    /// unanswered while it starts.
    pub(crate) fn receive(&mut self, Message { from, content, caller, .. }: Message) {
        self.has_work = true;
        let (node, call, body) = match content {
            Content::Request { node, call, body } => (node, call, body),
            Content::Response(_) if self.host.history.now_ms() < self.host.deaf_until_ms => return,
            Content::Response(response) => return drop(caller.map(|caller| caller.send(response))),
            Content::Closed => {
                return self.spawn(|_, consensus| async move { consensus.connection_closed(from as u64) });
            }
        };
        self.spawn(|host, consensus| async move {
            if call == Call::Transfer {
                host.record(Event::HandOver(host.id));
            }
            let origin = Caller { address: Some(host.dns.ip_of(from)), connection: from as u64 };
            let arrived_at = host.machine();
            let refused = |status, reason: String| CallError::Refused { status, reason };
            let response = match node.is_none_or(|node| node == host.id.0) {
                true if call == Call::Testify && !host.testifies => Err(refused(404, "unknown call".into())),
                true => consensus.serve(call, &body, origin).await.map_err(|problem| refused(503, problem.to_string())),
                false => Err(refused(421, "this is another node".into())),
            };
            // A copy whose log does not have its address yet introduces itself, and is pinged there in return.
            let is_introduced = matches!(call, Call::Ping | Call::Vitals)
                && consensus.members().iter().all(|member| member.id != host.id.0);
            let is_as_member =
                !is_introduced && !matches!(call, Call::Identity | Call::Members | Call::Reach | Call::Announce);
            if host.is_twin() && !host.was_member && from != host.machine() && is_as_member && response.is_ok() {
                host.history.record(Event::TwinCalled { node: host.id, call });
            }
            let early = response.as_ref().ok().and_then(|answer| unsynced(call, &body, answer, &host.disk.lock().log));
            if let Some(what) = early {
                host.record(Event::Unsynced { node: host.id, what });
            }
            // If two machines have changed places since, the caller may have another number.
            if caller.is_some() && host.machine() == arrived_at {
                host.send(from, Content::Response(response), caller);
            }
        });
    }

    /// Runs the process up to the present, if it is due. Returns whether it has applied entries.
    pub(crate) fn run(&mut self) -> bool {
        let now_ms = self.host.history.now_ms();
        let passed_ms = now_ms - self.ran_until_ms;
        let is_due = self.has_work || passed_ms >= IDLE_MS || self.host.disk.lock().is_busy();
        if !is_due || now_ms < self.frozen_until_ms {
            return false;
        }
        let own_ms = self.own_time(passed_ms);
        let was_frozen = std::mem::take(&mut self.frozen_until_ms) > 0;
        (self.ran_until_ms, self.has_work) = (now_ms, false);
        let Self { host, controls, runtime, seen, .. } = self;
        let run = async {
            if was_frozen {
                // All timers expire at once, and in no particular order with the messages that have arrived.
                tokio::time::advance(Duration::from_millis(own_ms)).await;
            }
            tokio::time::sleep(Duration::from_millis(if was_frozen { 1 } else { own_ms })).await;
            controls.consensus.get().is_some_and(|consensus| seen.update(host, consensus))
        };
        crate::logs::of_node(host.id, || machine::simulate(host.clone(), || runtime.block_on(run)))
    }

    /// Ends the process wherever it is.
    pub(crate) fn kill(self) {
        self.host.power.fail_after(0);
        self.host.disk.lock().lose_power(&mut *self.host.random.lock());
        let Self { host, runtime, controls, .. } = self;
        machine::simulate(host, || drop((runtime, controls)));
    }

    /// How much time its clocks show for this much true time: at least a millisecond, in which it can work.
    fn own_time(&mut self, passed_ms: u64) -> u64 {
        let hardware = &self.host.hardware;
        self.drifted += passed_ms as i64 * hardware.drift_percent.load(Ordering::Relaxed);
        let extra_ms = (self.drifted / 100).max(1 - passed_ms as i64);
        self.drifted -= extra_ms * 100;
        hardware.ahead_ms.fetch_add(extra_ms, Ordering::Relaxed);
        passed_ms.saturating_add_signed(extra_ms)
    }
}

impl Observed {
    /// Records what has changed. Returns whether entries were applied.
    fn update(&mut self, host: &Host, consensus: &Consensus) -> bool {
        let node = host.id;
        let leads = consensus.leader() == Some(host.id.0);
        if leads && !self.leads {
            host.record(Event::Leads { node, term: consensus.status().term, process: host.process });
        }
        self.leads = leads;
        let is_unfit = consensus.why_unfit().is_some();
        if std::mem::replace(&mut self.is_unfit, is_unfit) != is_unfit {
            host.record(Event::Readiness { node, is_ready: !is_unfit });
        }
        if consensus.applied_index() == self.revision {
            return false;
        }
        for (revision, checksum) in consensus.checksums().into_iter().filter(|(revision, _)| *revision > self.revision)
        {
            host.record(Event::Applied { node, revision, checksum });
        }
        if consensus.level() != self.level {
            host.record(Event::Level { node, level: consensus.level() });
        }
        (self.revision, self.level) = (consensus.applied_index(), consensus.level());
        !host.power.is_off()
    }
}
