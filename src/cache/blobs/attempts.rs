//! Which node a download asks next, and when it gives up.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use flotilla_raft::{Member, NodeId};

use super::Interrupted;
use crate::cache::client::{Fault, RemoteError};

/// How often a download may fail without making progress, and how many bytes count as progress.
const FAILURES_MAX: usize = 10;
const PROGRESS: u64 = 1 << 20;

/// How often the upstream may fail before the first byte, and another node before the next one is asked.
const REFUSALS_MAX: usize = 3;

/// How long all nodes are asked again if each of them refuses.
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// The failed attempts of one download. `None` stands for this node, which asks the upstream.
pub(super) struct Attempts {
    began: Instant,
    for_peer: bool,
    /// How many failed since the last progress.
    pub(super) failures: usize,
    refusals: HashMap<Option<NodeId>, usize>,
    /// The error for clients.
    pub(super) last: RemoteError,
}

impl Attempts {
    pub(super) fn new(for_peer: bool) -> Self {
        let last = RemoteError::unavailable("no node can fetch the blob");
        Self { began: Instant::now(), for_peer, failures: 0, refusals: HashMap::new(), last }
    }

    /// The first of these nodes that has not refused too often.
    pub(super) fn choose(&mut self, nodes: &[Option<Member>]) -> Result<Option<Member>, RemoteError> {
        let works = |node: &&Option<Member>| {
            self.refusals.get(&node.as_ref().map(|peer| peer.id)).is_none_or(|count| *count < REFUSALS_MAX)
        };
        let mut chosen = nodes.iter().find(works);
        if chosen.is_none() && self.began.elapsed() <= REFUSED_FOR {
            // Another node may have refused only because it was about to ask this one.
            self.refusals.clear();
            chosen = nodes.first();
        }
        chosen.cloned().ok_or_else(|| self.last.clone())
    }

    /// Notes an attempt that failed after `received` bytes. Returns whether another one is worth it.
    pub(super) fn failed(
        &mut self,
        peer: Option<NodeId>,
        interrupted: Interrupted,
        received: u64,
        has_begun: bool,
    ) -> bool {
        let Interrupted { problem, is_final } = interrupted;
        let is_of_node = problem.fault() == Fault::Node;
        self.failures += 1;
        if received >= PROGRESS {
            self.failures = 0;
            self.refusals.clear();
        }
        let refused = self.refusals.entry(peer).or_default();
        *refused += match peer {
            // Another node would begin again.
            None if has_begun => usize::from(is_of_node),
            _ if is_of_node => REFUSALS_MAX,
            _ => 1,
        };
        let is_refused = peer.is_none() && *refused >= REFUSALS_MAX && (self.for_peer || !is_of_node);
        // What the upstream said helps clients more than that a node did not ask it.
        if !problem.is_conflict() {
            self.last = problem;
        }
        !is_final && !is_refused && self.failures < FAILURES_MAX
    }
}
