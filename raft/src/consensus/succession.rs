//! Elects a new leader as soon as a majority knows that the old one is gone (ADR 0044).
//!
//! A follower that misses its leader asks the other voters. If a majority misses it too, the best of them takes over as
//! if the leader had handed over, which skips openraft's lease. That is an ordinary election, so a wrong judgement
//! costs time, but never data. Whatever this module does not decide is left to openraft's timers.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use flotilla_storage::planted::Bug;
use futures::future::join_all;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Consensus;
use crate::fitness::Fitness;
use crate::member::NodeId;
use crate::network::{Call, Pong, RaftClient, Testimony};
use crate::tasks::Task;
use crate::types::{LogId, Vote};
use crate::wire::forms::{LogIdForm, VoteForm};

/// The pause before a follower that misses its leader asks the other voters again.
const ASKED_EVERY: Duration = Duration::from_millis(10);

/// A silence only counts once it is this many times as long as the longest recent delay.
const DELAY_FACTOR: u32 = 3;

/// After this time, a delay counts half.
const DELAY_HALF_LIFE: Duration = Duration::from_secs(30);

/// What this node has lately heard from its leader.
#[derive(Default)]
pub(super) struct LeaderWatch {
    last_call: Mutex<Option<LeaderCall>>,
    /// Signals that the connection of the last call was closed.
    closed: Notify,
    delays: Mutex<Delays>,
}

/// A heartbeat, or a call with entries.
#[derive(Clone, Copy)]
struct LeaderCall {
    vote: Vote,
    at: Instant,
    connection: u64,
    /// Whether that connection was closed, and the leader has not answered since.
    is_closed: bool,
    /// Whether this node has found since that the leader is gone.
    is_gone: bool,
}

/// The longest recent delay of a heartbeat, or of the answer to a ping, and when it occurred.
#[derive(Default)]
struct Delays(Option<(Duration, Instant)>);

impl Delays {
    fn longest(&self) -> Duration {
        let Some((delay, at)) = self.0 else { return Duration::ZERO };
        delay.mul_f32(0.5_f32.powf(at.elapsed().div_duration_f32(DELAY_HALF_LIFE)))
    }

    fn observe(&mut self, delay: Duration) {
        if delay > self.longest() {
            self.0 = Some((delay, Instant::now()));
        }
    }
}

impl LeaderWatch {
    /// Reads or changes the record of a call. Returns `None` if the leader has called again since.
    fn if_last<T>(&self, call: LeaderCall, with: impl FnOnce(&mut LeaderCall) -> T) -> Option<T> {
        self.last_call.lock().as_mut().filter(|last| last.at == call.at).map(with)
    }
}

impl Testimony {
    /// Orders the voters by how well they would take over. Only a long enough log can win.
    fn rank(&self, id: NodeId) -> (Option<LogId>, Reverse<Fitness>, NodeId) {
        (self.last_log.map(LogId::from), Reverse(self.fitness), id)
    }
}

impl Consensus {
    /// Reports that a connection to the peer port has ended. See [`Caller::connection`](super::Caller::connection).
    pub fn connection_closed(&self, connection: u64) {
        let watch = &self.inner.leader_watch;
        if let Some(last) = watch.last_call.lock().as_mut()
            && last.connection == connection
        {
            last.is_closed = true;
            watch.closed.notify_one();
        }
    }

    /// Records a call of the leader that has this vote.
    pub(super) fn note_leader_call(&self, vote: Vote, connection: u64) {
        let mut last_call = self.inner.leader_watch.last_call.lock();
        match *last_call {
            Some(last) if last.vote > vote => return,
            Some(last) if last.vote == vote => {
                self.note_delay(last.at.elapsed().saturating_sub(self.inner.options.heartbeat));
            }
            _ => {}
        }
        *last_call = Some(LeaderCall { vote, at: Instant::now(), connection, is_closed: false, is_gone: false });
    }

    /// Records how late a node that runs was heard. Under overload, this node thus waits longer before it misses its
    /// leader.
    pub(super) fn note_delay(&self, delay: Duration) {
        self.inner.leader_watch.delays.lock().observe(delay.min(self.inner.options.election_max));
    }

    /// This node's answer to the question whether the leader that has this vote is gone.
    pub(super) fn testify(&self, vote: Vote) -> Testimony {
        let last_call = *self.inner.leader_watch.last_call.lock();
        let vitals = self.own_vitals();
        Testimony {
            is_gone: last_call.is_some_and(|last| last.vote == vote && last.is_gone) && self.own_vote() == vote,
            could_lead: vitals.could_lead,
            fitness: vitals.diagnosis.fitness,
            last_log: self.inner.raft.data_metrics().borrow_watched().last_log.map(LogIdForm::from),
        }
    }

    /// Replaces each leader that is gone. Runs until the node stops. `client` has open connections to all members.
    pub(super) async fn watch_leader(self, client: RaftClient, task: Task) {
        let watch = &self.inner.leader_watch;
        let heartbeat = self.inner.options.heartbeat;
        while !self.has_ended() {
            task.succeeded();
            let _ = timeout(heartbeat, watch.closed.notified()).await;
            let Some(call) = *watch.last_call.lock() else { continue };
            let is_in_doubt = call.is_closed || call.at.elapsed() > heartbeat + heartbeat / 2;
            if is_in_doubt && self.waits_after(call) && self.is_leader_gone(&client, call).await {
                watch.if_last(call, |last| last.is_gone = true);
                self.replace_leader(&client, call).await;
            }
        }
    }

    fn own_vote(&self) -> Vote {
        self.inner.raft.server_metrics().borrow_watched().vote
    }

    /// Whether this node still waits for the next call of the same leader, and openraft's timers have not taken over.
    fn waits_after(&self, call: LeaderCall) -> bool {
        self.inner.leader_watch.if_last(call, |_| ()).is_some()
            && call.at.elapsed() < 2 * self.inner.options.election_max
            && self.own_vote() == call.vote
            && !self.is_held()
    }

    /// Whether the leader does not answer a ping, and has either closed its connection or stays silent.
    ///
    /// A failed ping alone proves nothing, because a firewall or a proxy may refuse it while the leader goes on.
    async fn is_leader_gone(&self, client: &RaftClient, call: LeaderCall) -> bool {
        let watch = &self.inner.leader_watch;
        let options = &self.inner.options;
        let silence_max = options.election_min.max(options.heartbeat + DELAY_FACTOR * watch.delays.lock().longest());
        // This process may have been paused itself, so the ping always gets half of the time.
        let limit = silence_max - call.at.elapsed().min(silence_max / 2);
        let deadline = Instant::now() + limit;

        if self.leader_answers(client, call, limit).await {
            return false;
        }
        while watch.if_last(call, |last| last.is_closed) == Some(false) {
            if timeout_at(deadline, watch.closed.notified()).await.is_err() {
                let was_paused = deadline.elapsed() > options.heartbeat / 2;
                return !was_paused && self.waits_after(call);
            }
        }
        self.waits_after(call)
    }

    /// Pings the leader. An answer ends every doubt about it.
    async fn leader_answers(&self, client: &RaftClient, call: LeaderCall, limit: Duration) -> bool {
        let leader = call.vote.leader_id.node_id;
        let Some(record) = self.inner.routes.logged(leader) else { return true };
        let address = self.inner.routes.address(leader, &record);
        let answers = client.call::<_, Pong>(&address, Some(leader), Call::Ping, &self.node_id(), limit).await.is_ok();
        if answers {
            self.inner.leader_watch.if_last(call, |last| {
                last.is_closed = false;
                last.is_gone = false;
            });
        }
        answers
    }

    /// Asks the other voters until this node or another one stands for election, or the leader calls again.
    async fn replace_leader(&self, client: &RaftClient, call: LeaderCall) {
        while self.waits_after(call) {
            if self.is_successor(client, call.vote).await {
                // A proxy that restarts closes all connections, and the leader takes a while to call again.
                let is_closed = self.inner.leader_watch.if_last(call, |last| last.is_closed) == Some(true);
                let is_back = is_closed && self.leader_answers(client, call, self.inner.options.heartbeat).await;
                if is_back || !self.waits_after(call) {
                    return;
                }
                let lost_leader = format!("{:012x}", call.vote.leader_id.node_id);
                tracing::warn!(lost_leader, "a majority has lost the leader, so this node stands for election");
                let transfer = TransferLeaderRequest::new(call.vote, self.node_id(), None);
                // This only fails if the vote has changed, or the node is stopping.
                let _ = self.inner.raft.handle_transfer_leader(transfer).await;
                return;
            }
            sleep(ASKED_EVERY).await;
        }
    }

    /// Whether a majority of the voters misses the leader and would vote for this node, and none of them would take
    /// over better.
    async fn is_successor(&self, client: &RaftClient, vote: Vote) -> bool {
        let own_id = self.node_id();
        let own = self.testify(vote);
        let members = self.inner.raft.server_metrics().borrow_watched().membership_config.clone();
        let voters: BTreeSet<NodeId> = members.voter_ids().collect();
        if !own.could_lead || !voters.contains(&own_id) {
            return false;
        }
        if Bug::TrustOneWitness.is_planted() {
            return true;
        }

        let is_witness = |id: &NodeId| *id != own_id && *id != vote.leader_id.node_id && self.reachable(*id);
        let witnesses = members.nodes().filter(|(id, _)| voters.contains(id) && is_witness(id));
        let asked = witnesses.map(|(id, record)| async move {
            let address = self.inner.routes.address(*id, record);
            let limit = self.inner.options.heartbeat;
            let testimony: Testimony =
                client.call(&address, Some(*id), Call::Testify, &VoteForm::from(vote), limit).await.ok()?;
            Some((*id, testimony))
        });
        let mut supporters = BTreeSet::from([own_id]);
        for (id, testimony) in join_all(asked).await.into_iter().flatten().filter(|(_, testimony)| testimony.is_gone) {
            if testimony.could_lead && testimony.rank(id) > own.rank(own_id) {
                return false;
            }
            if testimony.last_log.map(LogId::from) <= own.last_log.map(LogId::from) {
                supporters.insert(id);
            }
        }
        // During a joint change, there are two sets of voters.
        let is_majority = |voters: &BTreeSet<NodeId>| voters.intersection(&supporters).count() > voters.len() / 2;
        members.membership().get_joint_config().iter().all(is_majority)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_longest_delay_counts_and_fades() {
        let mut delays = Delays::default();
        for delay_ms in [10, 400, 20] {
            delays.observe(Duration::from_millis(delay_ms));
        }
        assert!((399..=400).contains(&delays.longest().as_millis()));
        tokio::time::advance(2 * DELAY_HALF_LIFE).await;
        assert!((99..=100).contains(&delays.longest().as_millis()));
        delays.observe(Duration::from_millis(150));
        assert!((149..=150).contains(&delays.longest().as_millis()));
    }
}
