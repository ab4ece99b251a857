//! The measurements of a drill: how operations end, how long they take in each phase, and the longest time without a
//! success.

use std::time::Duration;

use flotilla_raft::named_enum;
use registry_client::Outcome;

use super::failover::Trouble;
use super::report::{Latency, LongestGap, MAX_EXAMPLES, Operations, TroubleSeen, millis};

named_enum! {
    /// The kinds of operations.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub(crate) enum OperationKind {
        Push = "push",
        PullByTag = "pull by tag",
        PullByDigest = "pull by digest",
        List = "list tags",
        MoveTag = "move a tag",
        ReadTag = "read that tag",
    }
}

impl OperationKind {
    pub(crate) fn is_pull(self) -> bool {
        matches!(self, Self::PullByTag | Self::PullByDigest)
    }
}

/// The phases of a drill. The first one is not measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Phase {
    #[default]
    WarmUp,
    Before,
    During,
    After,
}

/// The start of an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Begun {
    phase: Phase,
    at: Duration,
}

/// All measurements. Times are measured from the start of the drill.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    phase: Phase,
    tallies: [OperationTally; OperationKind::ALL.len()],
    push_gap: GapWatch,
    pull_gap: GapWatch,
    /// The first operations that did not succeed.
    pub(crate) troubles: Vec<TroubleSeen>,
    calm: Calm,
}

/// The results of all operations of one kind.
#[derive(Debug, Default)]
struct OperationTally {
    ok: u64,
    failed: u64,
    unknown: u64,
    /// The durations of successful operations: before, during and after the failure.
    took: [Vec<Duration>; 3],
}

/// The time since the last failed operation, and the successes since then.
#[derive(Debug, Default)]
struct Calm {
    since: Duration,
    pushes: u64,
    pulls: u64,
    last_trouble: Option<String>,
    /// Whether that was a refusal by a rule, such as one for immutable tags.
    is_refused: bool,
}

impl Figures {
    /// Starts the next phase. Measuring starts with [`Phase::Before`].
    pub(crate) fn enter(&mut self, phase: Phase, now: Duration) {
        if phase == Phase::Before {
            self.push_gap.open(now);
            self.pull_gap.open(now);
        }
        self.phase = phase;
    }

    /// Ends the measurement of gaps, unless it has ended already.
    pub(crate) fn close(&mut self, now: Duration) {
        self.push_gap.close(now);
        self.pull_gap.close(now);
    }

    pub(crate) fn begin(&self, now: Duration) -> Begun {
        Begun { phase: self.phase, at: now }
    }

    /// Records the result of an operation.
    pub(crate) fn end(&mut self, kind: OperationKind, begun: Begun, result: Result<(), &Trouble>, now: Duration) {
        self.note_calm(kind, result, now);
        let Some(phase) = attributed(begun.phase, self.phase) else { return };
        let tally = &mut self.tallies[kind as usize];
        match result {
            Ok(()) => {
                tally.ok += 1;
                tally.took[phase].push(now.saturating_sub(begun.at));
                self.gap_of(kind).into_iter().for_each(|gap| gap.success(now));
            }
            Err(trouble) => {
                match trouble.outcome {
                    Outcome::Unknown => tally.unknown += 1,
                    Outcome::Failed | Outcome::Wrong | Outcome::Ok => tally.failed += 1,
                }
                if self.troubles.len() < MAX_EXAMPLES {
                    let seen =
                        TroubleSeen { at_ms: millis(now), kind: kind.name().into(), reason: trouble.reason.clone() };
                    self.troubles.push(seen);
                }
            }
        }
    }

    /// How long all operations have succeeded. Zero until there was at least one push and one pull.
    pub(crate) fn calm_for(&self, now: Duration) -> Duration {
        let both = self.calm.pushes > 0 && self.calm.pulls > 0;
        if both { now.saturating_sub(self.calm.since) } else { Duration::ZERO }
    }

    /// The last failure.
    pub(crate) fn last_trouble(&self) -> Option<&str> {
        self.calm.last_trouble.as_deref()
    }

    /// Whether the last failure would not go away by waiting.
    pub(crate) fn is_refused(&self) -> bool {
        self.calm.is_refused
    }

    /// The number of operations that succeeded, and the number of those that did not.
    pub(crate) fn count(&self, of: impl Fn(OperationKind) -> bool) -> (u64, u64) {
        let of = OperationKind::ALL.iter().filter(|kind| of(**kind)).map(|kind| &self.tallies[*kind as usize]);
        of.fold((0, 0), |(ok, not), tally| (ok + tally.ok, not + tally.failed + tally.unknown))
    }

    /// The longest times without a successful push, and without a successful pull.
    pub(crate) fn gaps(&self) -> (LongestGap, LongestGap) {
        (self.push_gap.longest.clone(), self.pull_gap.longest.clone())
    }

    /// The 99th percentile of successful operations in all phases; `None` if there were none.
    pub(crate) fn p99(&self, of: impl Fn(OperationKind) -> bool) -> Option<Duration> {
        let kinds = OperationKind::ALL.into_iter().filter(|kind| of(*kind));
        let mut all: Vec<_> = kinds.flat_map(|kind| self.tallies[kind as usize].took.concat()).collect();
        all.sort_unstable();
        quantile(&all, 0.99)
    }

    /// The results for each kind of operation, for the report.
    pub(crate) fn operations(&self) -> Vec<Operations> {
        OperationKind::ALL.into_iter().map(|kind| self.tallies[kind as usize].shown(kind)).collect()
    }

    fn gap_of(&mut self, kind: OperationKind) -> Option<&mut GapWatch> {
        match kind {
            OperationKind::Push => Some(&mut self.push_gap),
            OperationKind::PullByTag | OperationKind::PullByDigest => Some(&mut self.pull_gap),
            OperationKind::List | OperationKind::MoveTag | OperationKind::ReadTag => None,
        }
    }

    fn note_calm(&mut self, kind: OperationKind, result: Result<(), &Trouble>, now: Duration) {
        match result {
            Ok(()) => {
                self.calm.pushes += u64::from(kind == OperationKind::Push);
                self.calm.pulls += u64::from(kind.is_pull());
            }
            Err(trouble) => {
                self.calm = Calm {
                    since: now,
                    last_trouble: Some(format!("{}: {}", kind.name(), trouble.reason)),
                    is_refused: trouble.status == Some(403),
                    ..Calm::default()
                };
            }
        }
    }
}

impl OperationTally {
    fn shown(&self, kind: OperationKind) -> Operations {
        let [before, during, after] = self.took.each_ref().map(|took| {
            let mut sorted = took.clone();
            sorted.sort_unstable();
            let (p50, p99) = quantile(&sorted, 0.5).zip(quantile(&sorted, 0.99))?;
            Some(Latency { p50_ms: millis(p50), p99_ms: millis(p99) })
        });
        let Self { ok, failed, unknown, .. } = *self;
        Operations { kind: kind.name().to_owned(), ok, failed, unknown, before, during, after }
    }
}

/// A quantile of sorted durations; `None` if there are none.
fn quantile(sorted: &[Duration], at: f64) -> Option<Duration> {
    let place = (sorted.len() as f64 * at).ceil() as usize;
    sorted.get(place.saturating_sub(1)).copied()
}

/// The phase that an operation is counted in (0 to 2). If any part of it was during the failure, it is counted there.
fn attributed(begun: Phase, ended: Phase) -> Option<usize> {
    match (begun, ended) {
        (Phase::WarmUp, _) => None,
        (Phase::During, _) | (_, Phase::During) => Some(1),
        (_, Phase::After) => Some(2),
        (_, Phase::Before | Phase::WarmUp) => Some(0),
    }
}

/// Finds the longest time without a success between `open` and `close`. The times before the first and after the last
/// success count, too.
#[derive(Debug, Default)]
struct GapWatch {
    last: Duration,
    longest: LongestGap,
    is_closed: bool,
}

impl GapWatch {
    fn open(&mut self, now: Duration) {
        *self = Self { last: now, ..Self::default() };
    }

    fn success(&mut self, now: Duration) {
        let length_ms = millis(now.saturating_sub(self.last));
        if !self.is_closed && length_ms > self.longest.longest_ms {
            self.longest = LongestGap { longest_ms: length_ms, began_at_ms: millis(self.last) };
        }
        self.last = now;
    }

    fn close(&mut self, now: Duration) {
        self.success(now);
        self.is_closed = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Records pushes that take 10 ms each and end at these times.
    fn pushed(figures: &mut Figures, ends: &[u64]) {
        for end in ends {
            let begun = figures.begin(at(end - 10));
            figures.end(OperationKind::Push, begun, Ok(()), at(*end));
        }
    }

    #[test]
    fn the_longest_gap_counts_from_the_opening_to_the_close() {
        let mut figures = Figures::default();
        pushed(&mut figures, &[50]);
        figures.enter(Phase::Before, at(100));
        pushed(&mut figures, &[400, 500, 600]);
        assert_eq!(figures.gaps().0, LongestGap { longest_ms: 300.0, began_at_ms: 100.0 });
        figures.enter(Phase::During, at(700));
        pushed(&mut figures, &[2_600]);
        assert_eq!(figures.gaps().0, LongestGap { longest_ms: 2_000.0, began_at_ms: 600.0 });
        figures.close(at(9_000));
        figures.close(at(99_000));
        assert_eq!(figures.gaps().0, LongestGap { longest_ms: 6_400.0, began_at_ms: 2_600.0 });
        assert_eq!(figures.gaps().1, LongestGap { longest_ms: 8_900.0, began_at_ms: 100.0 }, "nothing was pulled");
    }

    #[test]
    fn what_saw_the_fault_belongs_to_it() {
        use Phase::{After, Before, During, WarmUp};
        assert_eq!(attributed(WarmUp, Before), None);
        assert_eq!(attributed(Before, Before), Some(0));
        assert_eq!(attributed(Before, During), Some(1));
        assert_eq!(attributed(Before, After), Some(2), "phases are never that short, but it must be somewhere");
        assert_eq!(attributed(During, After), Some(1));
        assert_eq!(attributed(After, After), Some(2));
    }

    #[test]
    fn percentiles_are_those_of_the_phase() {
        let mut figures = Figures::default();
        for (phase, ms, count) in [(Phase::Before, 10, 98), (Phase::Before, 90, 2), (Phase::During, 2_000, 1)] {
            figures.enter(phase, at(0));
            for _ in 0..count {
                let begun = figures.begin(at(0));
                figures.end(OperationKind::Push, begun, Ok(()), at(ms));
            }
        }
        let push = &figures.operations()[0];
        assert_eq!((push.kind.as_str(), push.ok), ("push", 101));
        let near = |found: f64, wanted: f64| (found - wanted).abs() <= wanted / 500.0;
        let before = push.before.as_ref().expect("some");
        assert!(near(before.p50_ms, 10.0) && near(before.p99_ms, 90.0), "{before:?}");
        assert!(near(push.during.as_ref().expect("one").p50_ms, 2_000.0));
        assert_eq!(push.after, None);
        let p99 = figures.p99(|kind| kind == OperationKind::Push).expect("some").as_secs_f64() * 1_000.0;
        assert!(near(p99, 90.0), "{p99}");
        assert_eq!(figures.p99(OperationKind::is_pull), None);
    }

    #[test]
    fn trouble_is_counted_by_its_outcome_and_ends_the_calm() {
        let mut figures = Figures::default();
        pushed(&mut figures, &[20]);
        let pull = figures.begin(at(20));
        figures.end(OperationKind::PullByTag, pull, Ok(()), at(30));
        assert_eq!(figures.calm_for(at(1_000)), at(1_000));
        figures.enter(Phase::Before, at(1_000));
        for outcome in [Outcome::Failed, Outcome::Unknown] {
            let begun = figures.begin(at(1_000));
            let trouble = Trouble { outcome, status: None, reason: "no".to_owned() };
            figures.end(OperationKind::PullByDigest, begun, Err(&trouble), at(1_100));
        }
        assert_eq!(figures.calm_for(at(5_000)), Duration::ZERO);
        assert_eq!(figures.last_trouble(), Some("pull by digest: no"));
        assert_eq!(figures.count(OperationKind::is_pull), (0, 2));
        let pulls = &figures.operations()[2];
        assert_eq!((pulls.ok, pulls.failed, pulls.unknown), (0, 1, 1));
        assert_eq!(figures.troubles.len(), 2);
    }
}
