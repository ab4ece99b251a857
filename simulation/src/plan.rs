//! What a run does: the cluster and its faults. The text form is that of the files in `scenarios/`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, bail, ensure};
use flotilla_raft::Levels;
use flotilla_raft::level::FLOOR;

/// The level of the newest release.
pub(crate) const NEWEST: u32 = Levels::SUPPORTED.highest;

/// The largest number of nodes. They are called `n1` to `n7`.
pub(crate) const NODES_MAX: usize = 7;

/// A cluster and its faults.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// Decides everything else: latencies, election timeouts, what clients do.
    pub(crate) seed: u64,
    /// The number of initial nodes.
    pub(crate) nodes: u64,
    pub(crate) max_voters: u64,
    /// The highest level of the release that all nodes begin with.
    pub(crate) level: u64,
    /// See `Options::upgrade_after`, in milliseconds; 0 if only an operator completes upgrades.
    pub(crate) upgrade_after: u64,
    pub(crate) snapshot_every: u64,
    pub(crate) keep: u64,
    /// When all faults end, in milliseconds.
    pub(crate) heal_at: u64,
    pub(crate) faults: Vec<Fault>,
}

/// Something that happens to a node, or that an operator does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Fault {
    pub(crate) at_ms: u64,
    pub(crate) kind: Kind,
    pub(crate) target: Target,
    pub(crate) for_ms: u64,
    /// Its unit depends on the kind.
    pub(crate) amount: i64,
}

/// The node that a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Target {
    /// Whichever node leads then.
    Leader,
    /// The node with this number, from 1.
    Node(usize),
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    /// The machine loses power after some more steps: messages sent and writes to its disk.
    Kill,
    /// The process dies, and its connections are closed.
    Crash,
    /// The node stops in an orderly way.
    Stop,
    /// The process gets no processor time.
    Freeze,
    SlowDisk,
    /// Nothing gets from or to the node.
    Isolate,
    /// The node and another one only reach each other.
    Split,
    /// The node and another one do not reach each other.
    Cut,
    /// A firewall closes the connections between the node and another one, and refuses new ones.
    Reject,
    /// Whatever the node sends is lost, answers as well.
    Mute,
    /// The node cannot call others, but answers their calls.
    BlockOutgoing,
    /// Others cannot call the node, but answer its calls.
    BlockIncoming,
    Lose,
    /// Each message gets its own delay, so they overtake each other.
    Delay,
    Repeat,
    /// The date is wrong.
    Jump,
    /// The clocks run too fast or too slowly.
    Drift,
    /// A new node starts under the first name that is free.
    Join,
    Drain,
    Remove,
    ForceRemove,
    /// The node returns with an empty disk.
    LoseDisk,
    /// The disk is copied, and put back at the end of the fault.
    OldDisk,
    /// Another machine starts with a copy of the disk. If the original is away, the copy may take its place.
    Twin,
    /// As [`Kind::Twin`], with the same name, which resolves to the copy itself on that machine. For the time of the fault,
    /// the copy answers calls but gets no answers.
    Clone,
    /// The node restarts with another IP address. DNS keeps the old one for some time.
    Move,
    /// The node restarts with another `peer_advertise`. Address 0 is the one that it began with.
    Readdress,
    /// An operator confirms that nodes have moved.
    Confirm,
    /// The node restarts with the release that supports this level.
    Release,
    /// An operator completes the upgrade.
    Upgrade,
    /// So many changes at once that the log is purged, and nodes that lack it need a copy of the state.
    Burst,
    /// Some calls among three nodes are lost. The amount is a set of [`LINKS`], with the target as node 0.
    CutCalls,
    /// As [`Kind::CutCalls`], but as by [`Kind::Reject`].
    RejectCalls,
    /// Others cannot call the node for two thirds of the time.
    FlapCalls,
    /// Every sync takes this long.
    ThrottleDisk,
    /// No sync ends.
    HangDisk,
    /// No sync ends for 2.5 of every 3 seconds.
    FlapDisk,
}

impl Kind {
    /// Whether the other nodes must go on working during the fault. No other fault may happen meanwhile.
    pub(crate) fn is_sickness(self) -> bool {
        self >= Self::CutCalls
    }

    /// Whether the amount is the number of another node.
    pub(crate) fn names_other_node(self) -> bool {
        matches!(self, Self::Split | Self::Cut | Self::Reject)
    }
}

/// The calls among three nodes, as the caller and the called node. Each is one bit of a set, beginning with the lowest.
pub(crate) const LINKS: [(usize, usize); 6] = [(0, 1), (1, 0), (0, 2), (2, 0), (1, 2), (2, 1)];

/// Whether a set of [`LINKS`] includes the calls from one machine to another. The machine `first` is node 0.
pub(crate) fn is_cut(links: i64, first: usize, from: usize, to: usize) -> bool {
    let node = |machine: usize| (machine + 3 - first % 3) % 3;
    LINKS.iter().position(|link| *link == (node(from), node(to))).is_some_and(|bit| links >> bit & 1 == 1)
}

/// Each kind with its name and the unit of its amount.
pub(crate) const KINDS: [(Kind, &str, &str); 37] = [
    (Kind::Kill, "kill", "steps"),
    (Kind::Crash, "crash", ""),
    (Kind::Stop, "stop", ""),
    (Kind::Freeze, "freeze", ""),
    (Kind::SlowDisk, "slow-disk", "ms"),
    (Kind::Isolate, "isolate", ""),
    (Kind::Split, "split", "with"),
    (Kind::Cut, "cut", "from"),
    (Kind::Reject, "reject", "from"),
    (Kind::Mute, "mute", ""),
    (Kind::BlockOutgoing, "block-outgoing", ""),
    (Kind::BlockIncoming, "block-incoming", ""),
    (Kind::Lose, "lose", "percent"),
    (Kind::Delay, "delay", "ms"),
    (Kind::Repeat, "repeat", "percent"),
    (Kind::Jump, "jump", "seconds"),
    (Kind::Drift, "drift", "percent"),
    (Kind::Join, "join", "level"),
    (Kind::Drain, "drain", ""),
    (Kind::Remove, "remove", ""),
    (Kind::ForceRemove, "force-remove", ""),
    (Kind::LoseDisk, "lose-disk", ""),
    (Kind::OldDisk, "old-disk", ""),
    (Kind::Twin, "twin", ""),
    (Kind::Clone, "clone", ""),
    (Kind::Move, "move", "stale-ms"),
    (Kind::Readdress, "readdress", "address"),
    (Kind::Confirm, "confirm", ""),
    (Kind::Release, "release", "level"),
    (Kind::Upgrade, "upgrade", ""),
    (Kind::Burst, "burst", "changes"),
    (Kind::CutCalls, "cut-calls", "links"),
    (Kind::RejectCalls, "reject-calls", "links"),
    (Kind::FlapCalls, "flap-calls", ""),
    (Kind::ThrottleDisk, "throttle-disk", "ms"),
    (Kind::HangDisk, "hang-disk", ""),
    (Kind::FlapDisk, "flap-disk", ""),
];

impl Plan {
    fn settings(&mut self) -> [(&'static str, &mut u64); 8] {
        [
            ("seed", &mut self.seed),
            ("nodes", &mut self.nodes),
            ("max-voters", &mut self.max_voters),
            ("level", &mut self.level),
            ("upgrade-after", &mut self.upgrade_after),
            ("snapshot-every", &mut self.snapshot_every),
            ("keep", &mut self.keep),
            ("heal-at", &mut self.heal_at),
        ]
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.clone().settings().iter().try_for_each(|(name, value)| writeln!(out, "{name} {value}"))?;
        self.faults.iter().try_for_each(|fault| writeln!(out, "at {} {fault}", fault.at_ms))
    }
}

impl FromStr for Plan {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut plan = Self::default();
        let mut given = Vec::new();
        // With a number, a scenario would turn into one of an upgrade as soon as there is another level.
        let text = text.replace("level newest", &format!("level {NEWEST}"));
        let text = text.replace("level previous", &format!("level {FLOOR}"));
        for (number, line) in (1..).zip(text.lines()) {
            let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_whitespace().collect();
            let read = match words[..] {
                [] => Ok(()),
                ["at", at, kind, target, ref rest @ ..] => {
                    fault(at, kind, target, rest).map(|fault| plan.faults.push(fault))
                }
                [name, value] => setting(&mut plan, name, value).map(|()| given.push(name)),
                _ => Err(anyhow::anyhow!("expected `SETTING NUMBER` or `at MILLISECONDS FAULT NODE`")),
            };
            read.with_context(|| format!("line {number}: {line}"))?;
        }
        if let Some((missing, _)) = plan.settings().iter().find(|(name, _)| !given.contains(name)) {
            bail!("`{missing}` is missing: `simulation plan 1` prints an example");
        }
        ensure!((1..=NODES_MAX as u64).contains(&plan.nodes), "`nodes` must be 1 to {NODES_MAX}");
        ensure!(plan.max_voters % 2 == 1, "`max-voters` must be odd");
        ensure!(plan.snapshot_every > 0, "`snapshot-every` must be at least 1");
        let releases = plan.faults.iter().filter(|fault| matches!(fault.kind, Kind::Join | Kind::Release));
        let mut levels = releases.map(|fault| fault.amount).chain([plan.level as i64]);
        ensure!(
            levels.all(|level| (FLOOR.into()..=NEWEST.into()).contains(&level)),
            "a `level` must be {FLOOR} to {NEWEST}"
        );
        Ok(plan)
    }
}

fn setting(plan: &mut Plan, name: &str, value: &str) -> Result<()> {
    let names = plan.settings().map(|(name, _)| name).join(", ");
    let found = plan.settings().into_iter().find(|(known, _)| *known == name);
    *found.with_context(|| format!("the settings are: {names}"))?.1 = value.parse()?;
    Ok(())
}

fn fault(at: &str, kind: &str, target: &str, rest: &[&str]) -> Result<Fault> {
    let found = KINDS.into_iter().find(|(_, name, _)| *name == kind);
    let (kind, _, unit) = found.with_context(|| format!("the faults are: {}", KINDS.map(|kind| kind.1).join(", ")))?;
    let target = match (target, target.strip_prefix('n').and_then(|number| number.parse().ok())) {
        ("leader", _) => Target::Leader,
        ("all", _) => Target::All,
        (_, Some(number @ 1..=NODES_MAX)) => Target::Node(number),
        _ => bail!("a node is `leader`, `all` or `n1` to `n{NODES_MAX}`"),
    };
    let mut fault = Fault { at_ms: at.parse()?, kind, target, for_ms: 0, amount: 0 };
    for pair in rest.chunks(2) {
        match pair {
            ["for", value] => fault.for_ms = value.parse()?,
            [word, value] if *word == unit => {
                let number = if kind.names_other_node() { value.trim_start_matches('n') } else { value };
                fault.amount = number.parse().with_context(|| format!("`{unit}` needs a number"))?;
            }
            _ if unit.is_empty() => bail!("only `for MILLISECONDS` may follow"),
            _ => bail!("only `for MILLISECONDS` and `{unit} NUMBER` may follow"),
        }
    }
    Ok(fault)
}

impl fmt::Display for Fault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (_, name, unit) = KINDS[self.kind as usize];
        match self.target {
            Target::Leader => write!(out, "{name} leader")?,
            Target::Node(number) => write!(out, "{name} n{number}")?,
            Target::All => write!(out, "{name} all")?,
        }
        if self.for_ms > 0 {
            write!(out, " for {}", self.for_ms)?;
        }
        match self.kind {
            _ if unit.is_empty() => Ok(()),
            kind if kind.names_other_node() => write!(out, " {unit} n{}", self.amount),
            _ => write!(out, " {unit} {}", self.amount),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_is_reported_with_its_line_and_the_alternatives() {
        let error = |text: &str| format!("{:#}", text.parse::<Plan>().unwrap_err());
        assert!(error("seed 1\nat 5 kil n1").starts_with("line 2: at 5 kil n1: the faults are: kill, crash"));
        assert!(error("at 5 kill n8").contains("`n1` to `n7`"));
        assert!(error("at 5 kill n1 percent 3").contains("`steps NUMBER`"));
        assert!(error("seed 1").contains("`nodes` is missing"));
    }
}
