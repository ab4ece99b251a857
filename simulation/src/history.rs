//! Everything that happened in a run, in order. The checkers read nothing else.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_raft::NodeId;
use flotilla_raft::network::Call;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::plan::Fault;

/// The date at which a run begins, in milliseconds since the Unix epoch.
pub(crate) const EPOCH_MS: u64 = 1_800_000_000_000;

/// A node id that shows its machine. It is printed as `n3`, or as `n3.2` for the second disk of that machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(pub(crate) NodeId);

impl Id {
    /// `rank` decides the order of ids, which openraft uses to break ties.
    pub(crate) fn new(rank: u8, machine: usize, disk: u8) -> Self {
        Self(u64::from(rank) << 16 | (machine as u64) << 8 | u64::from(disk))
    }

    /// The number of its machine, from 1.
    pub(crate) fn machine(self) -> usize {
        (self.0 >> 8 & 0xff) as usize
    }
}

impl fmt::Display for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 & 0xff {
            1 => write!(out, "n{}", self.machine()),
            disk => write!(out, "n{}.{disk}", self.machine()),
        }
    }
}

/// The number of a client's request: its place in the history. It is also the value that a push gives to its tag.
pub(crate) type Number = u32;

/// What a tag points at: the request that pushed it.
pub(crate) type Value = Option<Number>;

/// What a client asks for. Changes may be made on the condition that the tag has this value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Request {
    Push { tag: char, condition: Option<Value> },
    Delete { tag: char, condition: Option<Value> },
    Read { tag: char },
}

/// What a client is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    Done {
        revision: u64,
    },
    Refused {
        revision: u64,
    },
    Found(Value),
    /// There is no quorum, and nothing was changed.
    NotDone,
    Unknown,
    /// The node did not answer within its own time limits.
    Hung,
}

/// A change of a tag, as a watch reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TagChange {
    pub(crate) revision: u64,
    pub(crate) request: Number,
    pub(crate) tag: char,
    pub(crate) value: Value,
    pub(crate) time_ms: u64,
}

/// The members of the cluster. During a joint change, only those that vote in both configurations are voters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Members {
    pub(crate) voters: BTreeSet<Id>,
    pub(crate) learners: BTreeSet<Id>,
}

impl Members {
    pub(crate) fn all(&self) -> BTreeSet<Id> {
        &self.voters | &self.learners
    }
}

/// One thing that happened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// A line of a node's log. No checker reads it.
    Note(String),
    /// The run begins.
    Began {
        max_voters: usize,
    },
    Fault(Fault),
    /// A fault of the plan did not happen: its node does not exist, or Flotilla does not promise to survive it then.
    LeftOut(Fault),
    /// A process starts. Its release supports levels up to `highest`.
    Started {
        node: Id,
        highest: u32,
    },
    /// A fault has ended a process.
    Down(Id),
    /// A process has ended by itself.
    Exited {
        node: Id,
        reason: String,
    },
    /// A process with a copy of another one's disk starts. It has no other events.
    TwinStarted(Id),
    TwinExited(Id),
    /// The cluster has the address of the twin now, so its original is the twin from here on.
    TwinAccepted(Id),
    /// The cluster has another address for a node.
    Moved(Id),
    /// An operator has confirmed the move of this many nodes.
    Confirmed(usize),
    /// A call for the original has reached its twin.
    TwinCalled {
        node: Id,
        call: Call,
    },
    /// For the first time, a process sends its log to an IP address instead of a name.
    FollowsHint(Id),
    Panicked(String),
    /// The node's disk is lost, or replaced by an older copy.
    DiskLost(Id),
    Leads {
        node: Id,
        term: u64,
        process: Uuid,
    },
    /// The node learns that the leader hands over.
    HandOver(Id),
    /// The node has become unfit, or is no longer so.
    Readiness {
        node: Id,
        is_ready: bool,
    },
    InstalledCopy(Id),
    /// The node has confirmed a vote or entries that are not on its disk.
    Unsynced {
        node: Id,
        what: String,
    },
    Applied {
        node: Id,
        revision: u64,
        checksum: u64,
    },
    /// The first node has applied a change of the members.
    Members {
        revision: u64,
        members: Members,
    },
    /// A process has applied this level.
    Level {
        node: Id,
        level: u32,
    },
    Asked {
        node: Id,
        number: Number,
        request: Request,
    },
    Answered {
        number: Number,
        reply: Reply,
    },
    RemovalAsked(Id),
    RemovalRefused {
        node: Id,
        reason: String,
    },
    /// All faults have ended.
    Healing,
    /// What the cluster still lacks when the run ends; `None` if it has healed.
    Ended(Option<String>),
    /// The state of a member at the end.
    Final {
        node: Id,
        changes: Vec<TagChange>,
        damage: Option<String>,
    },
}

/// The events with their times in milliseconds.
pub(crate) type Events = [(u64, Event)];

/// The time of a run, and what has happened until then. Clones share both.
#[derive(Clone, Default)]
pub(crate) struct History {
    now_ms: Arc<AtomicU64>,
    events: Arc<Mutex<Vec<(u64, Event)>>>,
}

impl History {
    /// The true time since the run began.
    pub(crate) fn now_ms(&self) -> u64 {
        self.now_ms.load(Ordering::Relaxed)
    }

    /// Lets a millisecond pass.
    pub(crate) fn tick(&self) {
        self.now_ms.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record(&self, event: Event) {
        self.events.lock().push((self.now_ms(), event));
    }

    /// Records a request, and returns its number.
    pub(crate) fn ask(&self, node: Id, request: Request) -> Number {
        let mut events = self.events.lock();
        let number = events.len() as Number;
        events.push((self.now_ms(), Event::Asked { node, number, request }));
        number
    }

    pub(crate) fn read<T>(&self, read: impl FnOnce(&Events) -> T) -> T {
        read(&self.events.lock())
    }
}

/// The ids, separated by spaces.
pub(crate) fn names(ids: &BTreeSet<Id>) -> String {
    let mut names: Vec<String> = ids.iter().map(Id::to_string).collect();
    names.sort();
    if names.is_empty() { "none".into() } else { names.join(" ") }
}

/// A value as it is printed.
pub(crate) fn shown(value: Value) -> String {
    value.map_or("nothing".into(), |number| format!("#{number}"))
}

impl fmt::Display for Request {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (verb, tag, condition) = match *self {
            Self::Push { tag, condition } => ("push", tag, condition),
            Self::Delete { tag, condition } => ("delete", tag, condition),
            Self::Read { tag } => ("read", tag, None),
        };
        write!(out, "{verb} {tag}")?;
        condition.map_or(Ok(()), |value| write!(out, " if it is {}", shown(value)))
    }
}

impl fmt::Display for Reply {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done { revision } => write!(out, "done at revision {revision}"),
            Self::Refused { revision } => write!(out, "refused at revision {revision}"),
            Self::Found(value) => write!(out, "found {}", shown(*value)),
            Self::NotDone => write!(out, "not done"),
            Self::Unknown => write!(out, "unknown"),
            Self::Hung => write!(out, "no answer"),
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Note(text) => write!(out, "{text}"),
            Self::Began { max_voters } => write!(out, "== up to {max_voters} nodes may vote"),
            Self::LeftOut(fault) => write!(out, "== left out: at {} {fault}", fault.at_ms),
            Self::Fault(fault) => write!(out, "== {fault}"),
            Self::Started { node, highest } => write!(out, "{node} starts as {:012x}, up to level {highest}", node.0),
            Self::Down(node) => write!(out, "{node} is down"),
            Self::Exited { node, reason } => write!(out, "{node} exits: {reason}"),
            Self::TwinStarted(node) => write!(out, "a twin of {node} starts"),
            Self::TwinExited(node) => write!(out, "the twin of {node} exits"),
            Self::TwinAccepted(node) => write!(out, "the twin of {node} takes its place"),
            Self::Moved(node) => write!(out, "{node} has another address"),
            Self::Confirmed(nodes) => write!(out, "the move of {nodes} nodes is confirmed"),
            Self::TwinCalled { node, call } => write!(out, "the twin of {node} gets the call {}", call.name()),
            Self::FollowsHint(node) => write!(out, "{node} sends its log to an IP address that DNS lacks"),
            Self::Panicked(text) => write!(out, "{text}"),
            Self::DiskLost(node) => write!(out, "{node} has lost its disk, or has an older copy of it"),
            Self::Leads { node, term, .. } => write!(out, "{node} leads in term {term}"),
            Self::HandOver(node) => write!(out, "{node} learns that the leader hands over"),
            Self::Readiness { node, is_ready: true } => write!(out, "{node} is ready again"),
            Self::Readiness { node, is_ready: false } => write!(out, "{node} is not ready"),
            Self::InstalledCopy(node) => write!(out, "{node} installs a copy of the state"),
            Self::Unsynced { node, what } => write!(out, "{node} confirms {what}, which is not on its disk"),
            Self::Applied { node, revision, checksum } => write!(out, "{node} applies {revision}: {checksum:016x}"),
            Self::Members { revision, members: Members { voters, learners } } => {
                write!(out, "members at revision {revision}: voters {}, learners {}", names(voters), names(learners))
            }
            Self::Level { node, level } => write!(out, "{node} is at level {level}"),
            Self::Asked { node, number, request } => write!(out, "#{number} asks {node}: {request}"),
            Self::Answered { number, reply } => write!(out, "#{number}: {reply}"),
            Self::RemovalAsked(node) => write!(out, "an operator removes {node}"),
            Self::RemovalRefused { node, reason } => write!(out, "the removal of {node} is refused: {reason}"),
            Self::Healing => write!(out, "== all faults end"),
            Self::Ended(None) => write!(out, "== the cluster has healed"),
            Self::Ended(Some(reason)) => write!(out, "== the cluster has not healed: {reason}"),
            Self::Final { node, changes, .. } => write!(out, "{node} ends with {} changes of tags", changes.len()),
        }
    }
}
