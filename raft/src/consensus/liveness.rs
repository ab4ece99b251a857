//! Which members answer. Every member is pinged every 250 ms. Without a quorum, writes are refused and tags are read
//! from the local state at once, not only after an election has timed out.
//!
//! The answers also tell a node when it must stop. The leader no longer sends the log to a removed node, so that node
//! can only learn of its removal from a member's answer. One member is enough: it answers under the id of a member, and
//! it has applied the same log at least as far. If another process answers at this node's own address and with its id,
//! the data directory was copied. Any other process at a member's address, such as a node of another cluster, refuses
//! the ping, which counts as no answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use flotilla_storage::Latency;
use parking_lot::Mutex;
use reqwest::StatusCode;
use tokio::sync::watch;
use tokio::time::Instant;

use super::absence::FailedPing;
use super::{Consensus, recognition};
use crate::machine::now_ms;
use crate::member::{Member, NodeId};
use crate::network::{Call, CallError, Confirmed, Pong, RaftClient};
use crate::tasks::Task;

/// The interval between pings to the same member.
const PING_EVERY: Duration = Duration::from_millis(250);

/// A member that has not answered for this long counts as unreachable. Together with the ping interval, this leaves
/// enough time to refuse a write within 2 s, and for a busy node to answer.
pub(super) const SILENCE_MAX: Duration = Duration::from_millis(1250);

/// A member that has not answered for this long is late. That is noticed with the next pings, well before the member
/// counts as unreachable.
const LATE_AFTER: Duration = Duration::from_millis(500);

/// A paused process cannot hear the others, so its pauses do not count as their silence, up to this total since a
/// member's last answer.
const OWN_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long one ping may take.
const PING_TIMEOUT: Duration = Duration::from_millis(1000);

/// How long a member must keep reporting that this node was removed before this node stops. A member that lags slightly
/// does not know a new node yet.
const REMOVED_AFTER: Duration = Duration::from_secs(3);

/// The largest difference at which two clocks still agree, in milliseconds.
pub(crate) const CLOCK_MAX_MS: u64 = 5000;

/// What this node knows about the other members.
#[derive(Clone)]
pub(crate) struct Liveness {
    shared: Arc<LivenessState>,
}

struct LivenessState {
    own_id: NodeId,
    confirmed: Confirmed,
    started: Instant,
    contacts: Mutex<BTreeMap<NodeId, Contact>>,
    /// When the next pings are due. Only locked while `contacts` is locked.
    pings_due: Mutex<Instant>,
    quorum: watch::Sender<bool>,
    /// When a majority last answered.
    quorum_at: Mutex<Instant>,
    /// Whether this node is a member, and no other member is late.
    all_answer: watch::Sender<bool>,
    /// Why this node must stop, once there is a reason.
    dismissed: watch::Sender<Option<String>>,
    was_removed: AtomicBool,
}

/// What this node knows about one other member.
#[derive(Clone, Default)]
struct Contact {
    /// When the member last answered, plus the time for which this process has been paused since. `None` if it has
    /// refused a connection since.
    heard_at: Option<Instant>,
    last_pong: Option<ReceivedPong>,
    /// Since when the member has reported that this node was removed.
    removed_since: Option<Instant>,
    version: Option<SeenVersion>,
    /// Why the last ping failed; `None` if the member has answered since.
    failure: Option<FailedPing>,
    round_trips: Latency,
}

/// A member's answer to a ping, and when it arrived.
#[derive(Clone)]
struct ReceivedPong {
    pong: Pong,
    received_at: Instant,
}

/// The version of a member's program, and since when the member has reported it.
#[derive(Clone)]
struct SeenVersion {
    version: String,
    since: Instant,
}

/// The durations that decide whether a node holds up an upgrade, as far as this process has observed them.
pub(crate) struct ReleaseTimes {
    /// How long the node has run the same release.
    pub(crate) run_for: Duration,
    /// How long ago the node last answered.
    pub(crate) silent_for: Duration,
}

impl Contact {
    /// The approximate time on the member's clock now, in milliseconds since the Unix epoch.
    fn clock_ms(&self) -> Option<u64> {
        let ReceivedPong { pong, received_at } = self.last_pong.as_ref()?;
        Some(pong.time_ms.saturating_add(received_at.elapsed().as_millis() as u64))
    }

    /// How far the member's clock is from ours, in milliseconds. Computed on each call, because our clock may have been
    /// set since its last answer.
    fn clock_off_ms(&self) -> Option<u64> {
        Some(self.clock_ms()?.abs_diff(now_ms()))
    }
}

impl Liveness {
    pub(crate) fn new(own_id: NodeId, confirmed: Confirmed) -> Self {
        Self {
            shared: Arc::new(LivenessState {
                own_id,
                confirmed,
                started: Instant::now(),
                contacts: Mutex::default(),
                pings_due: Mutex::new(Instant::now()),
                quorum: watch::channel(false).0,
                quorum_at: Mutex::new(Instant::now()),
                all_answer: watch::Sender::new(false),
                dismissed: watch::Sender::new(None),
                was_removed: AtomicBool::new(false),
            }),
        }
    }

    /// Whether a majority of the voters answers. This node counts if it is a voter.
    pub(crate) fn quorum(&self) -> bool {
        *self.shared.quorum.borrow()
    }

    /// How long ago a majority last answered.
    pub(crate) fn quorum_lost_for(&self) -> Duration {
        self.shared.quorum_at.lock().elapsed()
    }

    /// Returns once there is no quorum.
    pub(crate) async fn quorum_lost(&self) {
        // The sender lives as long as `self`.
        let _ = self.shared.quorum.subscribe().wait_for(|quorum| !quorum).await;
    }

    /// Returns once a member is late or refuses connections, or this node is not a member.
    pub(super) async fn member_late(&self) {
        // The sender lives as long as `self`.
        let _ = self.shared.all_answer.subscribe().wait_for(|all_answer| !all_answer).await;
    }

    /// Stops this node, for the given reason.
    pub(crate) fn dismiss(&self, reason: String) {
        self.shared.dismissed.send_replace(Some(reason));
    }

    /// Whether this node must stop because it was removed from the cluster.
    pub(crate) fn was_removed(&self) -> bool {
        self.shared.was_removed.load(Ordering::Relaxed)
    }

    /// Returns once this node must stop, with the reason.
    pub(crate) async fn dismissed(&self) -> String {
        let mut dismissed = self.shared.dismissed.subscribe();
        // The sender lives as long as `self`.
        let Ok(reason) = dismissed.wait_for(Option::is_some).await else { return String::new() };
        reason.clone().unwrap_or_default()
    }

    /// Whether the node has answered recently and still has its log. Always true for this node.
    pub(crate) fn reachable(&self, id: NodeId) -> bool {
        self.answered_within(id, SILENCE_MAX)
    }

    /// Whether the node has answered within this time, has not refused a connection since, and still has its log.
    /// Always true for this node.
    pub(crate) fn answered_within(&self, id: NodeId, limit: Duration) -> bool {
        id == self.shared.own_id
            || (self.silence_of(id).is_some_and(|silence| silence < limit) && !self.shared.confirmed.is_lost(id))
    }

    /// How long a member has been silent, without the pauses of this process up to [`OWN_PAUSE_MAX`]. `None` if it has
    /// never answered, or has refused a connection since.
    fn silence_of(&self, id: NodeId) -> Option<Duration> {
        let contacts = self.shared.contacts.lock();
        let contact = contacts.get(&id)?;
        let heard_at = contact.heard_at?;
        let received_at = contact.last_pong.as_ref()?.received_at;
        let without_pauses = heard_at.elapsed().saturating_sub(self.own_pause());
        let at_least = received_at.elapsed().saturating_sub(OWN_PAUSE_MAX);
        Some(without_pauses.max(at_least))
    }

    /// How long this process has been paused, measured by how overdue the pings are.
    fn own_pause(&self) -> Duration {
        self.shared.pings_due.lock().elapsed()
    }

    /// Records that pings are sent now.
    fn record_pings_sent(&self) {
        let mut contacts = self.shared.contacts.lock();
        let pause = self.own_pause();
        let now = Instant::now();
        for heard_at in contacts.values_mut().filter_map(|contact| contact.heard_at.as_mut()) {
            *heard_at = now.min(*heard_at + pause);
        }
        *self.shared.pings_due.lock() = now + PING_EVERY;
    }

    /// The node's last answer, if it is reachable. Decisions depend on it, so it expires even while this process is
    /// paused.
    pub(crate) fn pong(&self, id: NodeId) -> Option<Pong> {
        let ReceivedPong { pong, received_at } = self.shared.contacts.lock().get(&id)?.last_pong.clone()?;
        (received_at.elapsed() < SILENCE_MAX && self.reachable(id)).then_some(pong)
    }

    /// How long a node has run the same release, and how long ago it last answered, as far as this process knows.
    pub(crate) fn release_times(&self, id: NodeId) -> ReleaseTimes {
        let uptime = self.shared.started.elapsed();
        if id == self.shared.own_id {
            return ReleaseTimes { run_for: uptime, silent_for: Duration::ZERO };
        }
        let contacts = self.shared.contacts.lock();
        let contact = contacts.get(&id);
        let version = contact.and_then(|contact| contact.version.as_ref());
        let last_pong = contact.and_then(|contact| contact.last_pong.as_ref());
        ReleaseTimes {
            run_for: version.map_or(Duration::ZERO, |version| version.since.elapsed()),
            silent_for: last_pong.map_or(uptime, |last| last.received_at.elapsed()),
        }
    }

    /// Whether this node's clock is close to those of a majority of the voters.
    pub(crate) fn clock_agrees(&self, members: &[Member]) -> bool {
        self.clock_of_agrees(self.shared.own_id, members)
    }

    /// Whether the clock of a member is close to those of a majority of the voters.
    pub(super) fn clock_of_agrees(&self, id: NodeId, members: &[Member]) -> bool {
        let contacts = self.shared.contacts.lock();
        let clock_ms =
            |id: NodeId| if id == self.shared.own_id { Some(now_ms()) } else { contacts.get(&id)?.clock_ms() };
        let Some(its_ms) = clock_ms(id) else { return false };
        let agrees = |voter: &Member| clock_ms(voter.id).is_some_and(|ms| ms.abs_diff(its_ms) <= CLOCK_MAX_MS);
        let voters = members.iter().filter(|member| member.voter);
        let all = voters.clone().count();
        let close = voters.filter(|voter| agrees(voter)).count();
        close > all / 2
    }

    /// The latest time that the clocks of a majority of the voters have reached, in milliseconds since the Unix epoch;
    /// `None` if fewer clocks are known. If this node's own clock is close to that time, its own time is returned.
    pub(crate) fn time_ms(&self, members: &[Member]) -> Option<u64> {
        let own_ms = now_ms();
        let contacts = self.shared.contacts.lock();
        let voters = members.iter().filter(|member| member.voter);
        let clock_ms = |voter: &Member| {
            if voter.id == self.shared.own_id {
                Some(own_ms)
            } else {
                contacts.get(&voter.id).and_then(Contact::clock_ms)
            }
        };
        let mut clocks: Vec<u64> = voters.clone().filter_map(clock_ms).collect();
        clocks.sort_unstable();
        let reached_ms = *clocks.iter().nth_back(voters.count() / 2)?;
        Some(if reached_ms.abs_diff(own_ms) > CLOCK_MAX_MS { reached_ms } else { own_ms })
    }

    /// The approximate difference between the clock of a reachable node and ours, in milliseconds.
    pub(crate) fn clock_off_ms(&self, id: NodeId) -> Option<u64> {
        if !self.reachable(id) {
            return None;
        }
        self.shared.contacts.lock().get(&id).and_then(Contact::clock_off_ms)
    }

    /// How the last ping to a member has failed, if it has.
    pub(super) fn failed_ping(&self, id: NodeId) -> Option<FailedPing> {
        self.shared.contacts.lock().get(&id)?.failure.clone()
    }

    /// The median time in which a reachable member has answered the last pings.
    pub(super) fn round_trip(&self, id: NodeId) -> Option<Duration> {
        let round_trips = self.shared.contacts.lock().get(&id)?.round_trips.clone();
        let median = round_trips.recent_median()?;
        if self.reachable(id) { Some(median) } else { None }
    }

    /// Sends a ping. It carries vitals in both directions.
    async fn exchange(&self, node: &Consensus, client: &RaftClient, member: &Member) -> Result<Pong, CallError> {
        let address = &member.record.peer_address;
        let own_id = self.shared.own_id;
        let plain = || client.call::<_, Pong>(address, Some(member.id), Call::Ping, &own_id, PING_TIMEOUT);
        // A node that is held may be a copy, which must not speak for its original.
        if member.id == own_id || node.is_held() {
            return plain().await;
        }
        match client.call(address, Some(member.id), Call::Vitals, &(own_id, node.own_vitals()), PING_TIMEOUT).await {
            Ok((pong, vitals)) => {
                node.note_vitals(member.id, vitals);
                Ok(pong)
            }
            // A node that is too old to know this call must still be heard, so that the state is not raised to the floor.
            Err(CallError::Refused { status: 404, .. }) => plain().await,
            Err(error) => Err(error),
        }
    }

    /// Pings a member, and records how long that took or why it failed.
    async fn ping(&self, node: &Consensus, client: &RaftClient, member: &Member) -> Result<Pong, CallError> {
        let address = &member.record.peer_address;
        let began = Instant::now();
        let answer = self.exchange(node, client, member).await;
        let failure = match &answer {
            Ok(_) => None,
            Err(error @ CallError::Refused { status, .. }) if *status == StatusCode::MISDIRECTED_REQUEST => {
                match client.call(address, None, Call::Identity, &(), PING_TIMEOUT).await {
                    Ok(stranger) => Some(FailedPing::Stranger(stranger)),
                    Err(_) => Some(FailedPing::Error(error.clone())),
                }
            }
            Err(error) => Some(FailedPing::Error(error.clone())),
        };

        if member.id != self.shared.own_id {
            let mut contacts = self.shared.contacts.lock();
            let contact = contacts.entry(member.id).or_default();
            // A process that has just started answers late, but that says nothing about the load.
            if let (Ok(pong), Some(last)) = (&answer, &contact.last_pong)
                && pong.process == last.pong.process
            {
                node.note_delay(began.elapsed());
            }
            match failure {
                None => contact.round_trips.observe(began.elapsed()),
                failure => contact.failure = failure,
            }
        }
        answer
    }

    /// Records the answer of a member that was found at an address other than its own, but only if the answer says that
    /// this node was removed.
    pub(super) fn heard_elsewhere(&self, pong: Pong, own_index: u64) {
        if says_removed(&pong, own_index) {
            self.record_answer(pong.id, Ok(pong), own_index);
        }
    }

    /// Records the outcome of a ping. Stops this node if the member has reported its removal for long enough.
    fn record_answer(&self, id: NodeId, answer: Result<Pong, CallError>, own_index: u64) {
        let mut contacts = self.shared.contacts.lock();
        let contact = contacts.entry(id).or_default();
        match answer {
            Ok(pong) => {
                let now = Instant::now();
                let removed_since =
                    if says_removed(&pong, own_index) { Some(contact.removed_since.unwrap_or(now)) } else { None };
                if removed_since.is_some_and(|since| since.elapsed() > REMOVED_AFTER) {
                    self.shared.was_removed.store(true, Ordering::Relaxed);
                    self.shared.dismissed.send_replace(Some(format!(
                        "node {:012x} was removed from the cluster. After `flotilla node rebuild`, a restart lets it join \
                         again with its blobs. Keep its data directory until `flotilla status` on a member reports no missing \
                         blobs. If nobody has removed it, the others may run on older disks: keep a copy of the directory",
                        self.shared.own_id
                    )));
                }

                if contact.version.as_ref().is_none_or(|known| known.version != pong.version) {
                    contact.version = Some(SeenVersion { version: pong.version.clone(), since: now });
                }
                contact.heard_at = Some(now);
                contact.last_pong = Some(ReceivedPong { pong, received_at: now });
                contact.removed_since = removed_since;
                contact.failure = None;
            }
            // The node refuses connections, so it need not time out first.
            Err(CallError::Unreachable(_)) => contact.heard_at = None,
            Err(_) => {}
        }
    }

    /// Determines whether a majority of the voters answers, and publishes the result.
    fn update_quorum(&self, members: &[Member]) {
        let voters = members.iter().filter(|member| member.voter);
        let all = voters.clone().count();
        let alive = voters.filter(|voter| self.reachable(voter.id)).count();
        let quorum = all > 0 && alive > all / 2;
        if quorum {
            *self.shared.quorum_at.lock() = Instant::now();
        }
        let changed = self.shared.quorum.send_if_modified(|former| std::mem::replace(former, quorum) != quorum);
        if changed && all > 1 {
            if quorum {
                tracing::info!("a majority of the voters answers")
            } else {
                tracing::warn!(alive, all, "quorum lost: no majority of the voters answers")
            }
        }
    }

    /// Determines whether any member is late, and publishes the result.
    fn update_lateness(&self, members: &[Member]) {
        let is_member = members.iter().any(|member| member.id == self.shared.own_id);
        let all_answer = is_member && members.iter().all(|member| self.answered_within(member.id, LATE_AFTER));
        self.shared.all_answer.send_if_modified(|former| std::mem::replace(former, all_answer) != all_answer);
    }

    /// Pings the members until the node stops.
    pub(crate) async fn run(self, node: Consensus, client: RaftClient, task: Task) {
        let progress = node.inner.watches.progress.clone();
        let mut ticks = tokio::time::interval(PING_EVERY);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let in_flight: Arc<Mutex<BTreeSet<NodeId>>> = Arc::default();
        let own_id = self.shared.own_id;
        while progress.has_changed().is_ok() {
            ticks.tick().await;
            task.succeeded();
            self.record_pings_sent();
            // Pings with vitals do this too, but a node that is held or alone sends none.
            node.own_diagnosis();
            let members = progress.borrow().members.clone();
            for member in members.iter() {
                // Only the leader checks what still answers at the old address of this node.
                let is_old_address = member.id == own_id && member.record.peer_address != node.record().peer_address;
                if is_old_address {
                    continue;
                }
                let is_already_pinged = !in_flight.lock().insert(member.id);
                if is_already_pinged {
                    continue;
                }

                let liveness = self.clone();
                let node = node.clone();
                let client = client.clone();
                let member = member.clone();
                let in_flight = in_flight.clone();
                let members = members.clone();
                let progress = progress.clone();
                tokio::spawn(async move {
                    let address = &member.record.peer_address;
                    let answer = liveness.ping(&node, &client, &member).await;
                    match answer.as_ref().ok().and_then(|pong| recognition::twin(own_id, address, pong)) {
                        Some(reason) => liveness.dismiss(reason),
                        None if member.id == own_id => {}
                        None => {
                            let own = progress.borrow();
                            // A new node learns of its cluster before the entry that adds it is committed. Until then,
                            // no answer may count as a removal.
                            let is_member = own.members.iter().any(|member| member.id == own_id);
                            let own_index = if is_member { own.index } else { u64::MAX };
                            liveness.record_answer(member.id, answer, own_index);
                        }
                    }
                    in_flight.lock().remove(&member.id);
                    liveness.update_quorum(&members);
                    liveness.update_lateness(&members);
                });
            }
            self.update_quorum(&members);
            self.update_lateness(&members);
        }
    }
}

/// Whether a member's answer means that this node was removed. A member that has applied less may not know this node
/// yet.
fn says_removed(pong: &Pong, own_index: u64) -> bool {
    !pong.knows_caller && pong.applied_index >= own_index
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::member::{NodeRecord, Seat};

    #[test]
    fn a_clock_that_most_others_contradict_is_noticed() {
        let voter = |id| Member { id, record: NodeRecord::default(), voter: true, seat: Seat::default() };
        let members: Vec<Member> = (1..=3).map(voter).collect();
        let liveness = Liveness::new(1, Confirmed::default());
        let off_by =
            |liveness: &Liveness| Some((liveness.time_ms(&members)? as i64 - now_ms() as i64 + 500).div_euclid(1000));
        let says = |id, time_ms| {
            liveness.record_answer(id, Ok(Pong { id, time_ms, ..Pong::default() }), 1);
            (liveness.clock_agrees(&members), off_by(&liveness))
        };
        // No other node has answered, so nothing confirms or contradicts this node's clock.
        assert_eq!((liveness.clock_agrees(&members), off_by(&liveness)), (false, None));
        assert_eq!(says(2, now_ms() - 60_000), (false, Some(-60)), "one against one: the earlier one");
        assert_eq!(says(2, now_ms() + 60_000), (false, Some(0)));
        assert_eq!(says(3, now_ms()), (true, Some(0)));
        assert_eq!(says(3, now_ms() + 80_000), (false, Some(60)), "two against one: the one in the middle");
        assert_eq!(says(2, now_ms() + 2_000), (true, Some(0)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_pause_of_this_node_is_not_the_silence_of_another() {
        let liveness = Liveness::new(1, Confirmed::default());
        let answers = || liveness.record_answer(2, Ok(Pong::default()), 1);
        answers();
        tokio::time::advance(Duration::from_secs(3)).await;
        assert!(liveness.reachable(2), "before the next pings");
        liveness.record_pings_sent();
        assert!(liveness.reachable(2) && liveness.pong(2).is_none(), "before their answers");
        for _ in 0..SILENCE_MAX.div_duration_f32(PING_EVERY) as u32 {
            tokio::time::advance(PING_EVERY).await;
            liveness.record_pings_sent();
        }
        assert!(!liveness.reachable(2), "it was asked, and did not answer");

        answers();
        for _ in 0..2 {
            tokio::time::advance((OWN_PAUSE_MAX + SILENCE_MAX) / 2).await;
            liveness.record_pings_sent();
        }
        assert!(!liveness.reachable(2), "the pauses are too long together");
    }

    #[tokio::test(start_paused = true)]
    async fn a_member_is_late_before_it_is_unreachable_and_as_soon_as_it_refuses_connections() {
        let member = |id| Member { id, record: NodeRecord::default(), voter: true, seat: Seat::default() };
        let members = [member(1), member(2)];
        let liveness = Liveness::new(1, Confirmed::default());
        let is_late = || {
            liveness.update_lateness(&members);
            futures::FutureExt::now_or_never(liveness.member_late()).is_some()
        };
        liveness.record_answer(2, Ok(Pong::default()), 1);
        assert!(!is_late());
        for _ in 0..3 {
            tokio::time::advance(PING_EVERY).await;
            liveness.record_pings_sent();
        }
        assert!(is_late() && liveness.reachable(2));

        liveness.record_answer(2, Ok(Pong::default()), 1);
        assert!(!is_late());
        liveness.record_answer(2, Err(CallError::Unreachable("refused".into())), 1);
        assert!(is_late());
    }

    #[test]
    fn only_a_member_that_has_applied_as_much_can_say_that_a_node_was_removed() {
        let pong = |applied_index, knows_caller| Pong { applied_index, knows_caller, ..Pong::default() };
        assert!(says_removed(&pong(100, false), 100));
        assert!(!says_removed(&pong(99, false), 100));
        assert!(!says_removed(&pong(100, true), 100));
    }
}
