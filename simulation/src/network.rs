//! Messages between machines, and what happens to them on the way.

use std::collections::BTreeMap;
use std::sync::Arc;

use flotilla_raft::NodeId;
use flotilla_raft::network::{Call, CallError, ConnectionFailure};
use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::SmallRng;
use tokio::sync::oneshot;

use crate::history::History;
use crate::plan::{Kind, is_cut};

/// The encoded answer to a call.
pub(crate) type Response = Result<Vec<u8>, CallError>;

/// The period of [`Kind::FlapCalls`], and for how long calls are lost in each.
const FLAP_PERIOD_MS: u64 = 2500;
const FLAP_LOST_MS: u64 = 1700;

/// A message from one machine to another. Machines are numbered from 1.
pub(crate) struct Message {
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) content: Content,
    /// Where the caller waits; `None` for a message that the network has repeated.
    pub(crate) caller: Option<oneshot::Sender<Response>>,
}

/// What a message contains.
#[derive(Clone)]
pub(crate) enum Content {
    /// If `node` is given, only that node may answer.
    Request {
        node: Option<NodeId>,
        call: Call,
        body: Vec<u8>,
    },
    Response(Response),
    /// The connection on which the sender has made its calls was closed.
    Closed,
}

/// A fault of the network.
pub(crate) struct Disturbance {
    pub(crate) kind: Kind,
    pub(crate) machine: Option<usize>,
    pub(crate) amount: i64,
    pub(crate) until_ms: u64,
}

/// The network between all machines. Clones share it.
#[derive(Clone)]
pub(crate) struct Network {
    history: History,
    wires: Arc<Mutex<Wires>>,
}

struct Wires {
    random: SmallRng,
    disturbances: Vec<Disturbance>,
    /// By the time of their arrival, and in the order in which they were sent.
    messages: BTreeMap<(u64, u64), Message>,
    sent: u64,
}

impl Network {
    pub(crate) fn new(history: History, random: SmallRng) -> Self {
        let wires = Wires { random, disturbances: Vec::new(), messages: BTreeMap::new(), sent: 0 };
        Self { history, wires: Arc::new(Mutex::new(wires)) }
    }

    pub(crate) fn disturb(&self, disturbance: Disturbance) {
        self.wires.lock().disturbances.push(disturbance);
    }

    /// Ends all faults. Messages that are delayed still arrive.
    pub(crate) fn heal(&self) {
        self.wires.lock().disturbances.clear();
    }

    pub(crate) fn send(&self, mut message: Message) {
        let now_ms = self.history.now_ms();
        let wires = &mut *self.wires.lock();
        wires.disturbances.retain(|disturbance| disturbance.until_ms > now_ms);
        let mut delay_ms = wires.random.random_range(1..4);
        for disturbance in wires.disturbances.iter().filter(|disturbance| disturbance.hits(&message)) {
            let amount = disturbance.amount.unsigned_abs();
            match disturbance.kind {
                Kind::Delay => delay_ms += wires.random.random_range(0..=amount),
                Kind::Repeat => {}
                Kind::FlapCalls if now_ms % FLAP_PERIOD_MS >= FLAP_LOST_MS => {}
                Kind::Reject | Kind::RejectCalls => {
                    let Message { from, to, caller, .. } = message;
                    let content = Content::Response(Err(CallError::Unreachable(ConnectionFailure::Refused)));
                    wires.put(now_ms + delay_ms, Message { from: to, to: from, content, caller });
                    return wires.put(now_ms + delay_ms, Message { from, to, content: Content::Closed, caller: None });
                }
                Kind::Lose if wires.random.random_range(0..100) >= amount => {}
                // Either the connection breaks, or the caller waits in vain.
                Kind::Lose if wires.random.random_bool(0.5) => {
                    let broken = Content::Response(Err(CallError::NoAnswer(ConnectionFailure::Closed)));
                    let caller =
                        if matches!(message.content, Content::Request { .. }) { message.from } else { message.to };
                    message = Message { to: caller, content: broken, ..message };
                    break;
                }
                _ => return,
            }
        }
        wires.put(now_ms + delay_ms, message);
    }

    /// Exchanges the numbers of two machines.
    pub(crate) fn swap(&self, one: usize, other: usize) {
        let swapped =
            |machine| [(one, other), (other, one)].iter().find(|pair| pair.0 == machine).map_or(machine, |pair| pair.1);
        let wires = &mut *self.wires.lock();
        for message in wires.messages.values_mut() {
            (message.from, message.to) = (swapped(message.from), swapped(message.to));
        }
        for disturbance in &mut wires.disturbances {
            disturbance.machine = disturbance.machine.map(swapped);
            if disturbance.kind.names_other_node() {
                disturbance.amount = swapped(disturbance.amount as usize) as i64;
            }
        }
    }

    /// The next message that has arrived.
    pub(crate) fn receive(&self) -> Option<Message> {
        let now_ms = self.history.now_ms();
        let wires = &mut *self.wires.lock();
        Some(wires.messages.first_entry().filter(|first| first.key().0 <= now_ms)?.remove())
    }

    /// May deliver a request again later. The copy gets no answer.
    pub(crate) fn repeat(&self, message: &Message) {
        // TCP never repeats a message: senders do, after a lost answer. They do this with every call, but the sender of
        // a proposal relies on knowing whether it has.
        if matches!(message.content, Content::Request { call: Call::Propose, .. }) || message.caller.is_none() {
            return;
        }
        let now_ms = self.history.now_ms();
        let wires = &mut *self.wires.lock();
        let repeats = |disturbance: &&Disturbance| disturbance.kind == Kind::Repeat && disturbance.hits(message);
        let percent = wires.disturbances.iter().find(repeats).map(|disturbance| disturbance.amount);
        if percent.is_some_and(|percent| wires.random.random_range(0..100) < percent) {
            let at_ms = now_ms + wires.random.random_range(1..2000);
            wires.put(at_ms, Message { content: message.content.clone(), caller: None, ..*message });
        }
    }
}

impl Wires {
    fn put(&mut self, at_ms: u64, message: Message) {
        self.sent += 1;
        self.messages.insert((at_ms, self.sent), message);
    }
}

impl Disturbance {
    fn hits(&self, message: &Message) -> bool {
        let is_target = |machine: usize| self.machine.is_none_or(|target| target == machine);
        let is_other = |machine: usize| machine as i64 == self.amount;
        let Message { from, to, .. } = *message;
        let is_request = matches!(message.content, Content::Request { .. });
        let is_between = (is_target(from) && is_other(to)) || (is_other(from) && is_target(to));
        from != to
            && match self.kind {
                Kind::Split => (is_target(from) || is_other(from)) != (is_target(to) || is_other(to)),
                Kind::Cut => is_between,
                Kind::Reject => is_request && is_between,
                Kind::CutCalls | Kind::RejectCalls => {
                    is_request && is_cut(self.amount, self.machine.unwrap_or(1), from, to)
                }
                Kind::Mute => is_target(from),
                Kind::BlockOutgoing => is_request && is_target(from),
                Kind::BlockIncoming | Kind::FlapCalls => is_request && is_target(to),
                _ => is_target(from) || is_target(to),
            }
    }
}
