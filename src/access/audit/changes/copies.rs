//! What nodes exchange so that each has the changes of all runs. The receiver answers with the last number that it has of
//! each run, so the sender remembers nothing, and a node with a new or an older disk catches up by itself.
//!
//! Every start of a node adds a run. So an exchange begins with a [`RunSummary`], and only lists all runs if the receiver
//! has something else of the ended ones.

use std::collections::BTreeMap;
use std::io;

use flotilla_storage::{Algorithm, Digest};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::files::ChangeFiles;
use super::segment::NumberedLine;
use crate::access::audit::coverage::{LogCoverage, NodeRun};
use crate::access::audit::gaps::{Gap, GapCause};

/// An offer ends with the line that brings it to this many bytes.
const OFFER_BYTES: usize = 1 << 20;

/// The number of the last change that a node has of each run. A node that agrees with a [`RunSummary`] names its
/// fingerprint in place of the ended runs.
pub(crate) type HeldChanges = BTreeMap<Uuid, u64>;

/// What a node has, and some changes that the receiver lacks.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChangeOffer {
    /// Has no runs if there is a summary.
    coverage: LogCoverage,
    /// Nodes of the previous release ignore it, and answer with all their runs.
    summary: Option<RunSummary>,
    batches: Vec<OfferedBatch>,
}

/// The runs of a node in short.
#[derive(Serialize, Deserialize)]
struct RunSummary {
    /// The runs that may still get changes.
    current: BTreeMap<Uuid, NodeRun>,
    /// The fingerprint of all other runs.
    ended: Uuid,
}

/// The changes of a run in a range of numbers. Those that the sender has deleted are among its gaps.
#[derive(Serialize, Deserialize)]
struct OfferedBatch {
    run: Uuid,
    after: u64,
    last: u64,
    lines: String,
}

impl ChangeOffer {
    /// Whether a node with these changes has all that the sender had.
    pub(crate) fn is_covered_by(&self, held: &HeldChanges) -> bool {
        let runs = match &self.summary {
            Some(summary) if !held.contains_key(&summary.ended) => return false,
            Some(summary) => &summary.current,
            None => &self.coverage.runs,
        };
        runs.iter().all(|(id, run)| held.get(id).is_none_or(|last| *last >= run.last))
    }
}

impl ChangeFiles {
    pub(super) fn offer(&self, held: &HeldChanges) -> ChangeOffer {
        let mut runs = Vec::from_iter(&self.index.runs);
        // Nobody else has the newest changes of this node.
        runs.sort_by_key(|(id, _)| **id != self.index.own);
        let mut batches = Vec::new();
        let mut room = OFFER_BYTES;
        for (id, run) in runs {
            if let Some(&after) = held.get(id)
                && after < run.last
                && room > 0
            {
                let mut batch = OfferedBatch { run: *id, after, last: run.last, lines: String::new() };
                self.fill(&mut batch, room);
                room = room.saturating_sub(batch.lines.len());
                batches.push(batch);
            }
        }
        let summary = self.summary();
        if held.is_empty() || held.contains_key(&summary.ended) {
            let coverage = LogCoverage { runs: BTreeMap::new(), ..self.coverage() };
            return ChangeOffer { coverage, summary: Some(summary), batches };
        }
        ChangeOffer { coverage: self.coverage(), summary: None, batches }
    }

    /// Takes the newest run of each member for current. A wrong guess only makes the fingerprints differ.
    fn summary(&self) -> RunSummary {
        let mut oldest_first = Vec::from_iter(&self.index.runs);
        oldest_first.sort_by_key(|(id, run)| (**id == self.index.own, run.began_ms));
        let newest_by_node = BTreeMap::from_iter(oldest_first.into_iter().map(|(id, run)| (&run.node, (id, run))));
        let mut current = BTreeMap::new();
        for (id, run) in newest_by_node.into_values() {
            if *id == self.index.own || (!run.is_closed && run.removed_ms.is_none()) {
                current.insert(*id, run.clone());
            }
        }
        RunSummary { ended: self.fingerprint_without(&current), current }
    }

    /// A hash of everything that an exchange could change about the runs that are not `current`.
    fn fingerprint_without(&self, current: &BTreeMap<Uuid, NodeRun>) -> Uuid {
        let mut described = Vec::new();
        for (id, run) in self.index.runs.iter().filter(|(id, _)| !current.contains_key(id)) {
            described.extend(id.as_bytes());
            described.extend(run.last.to_be_bytes());
            described.extend(run.updates.to_be_bytes());
            described.push(u8::from(run.is_closed));
        }
        let hash = Digest::of(Algorithm::Sha256, &described).to_key();
        Uuid::from_bytes(hash.last_chunk().copied().unwrap_or_default())
    }

    /// Adds the lines to a batch, and ends it early once it has `room` bytes.
    fn fill(&self, batch: &mut OfferedBatch, room: usize) {
        for segment in self.index.segments.iter().filter(|it| it.run == batch.run && it.last > batch.after) {
            let text = self.read(segment);
            let is_new = |line: &&str| NumberedLine::parse(line).is_none_or(|line| line.number > batch.after);
            let newest_first = Vec::from_iter(text.lines().rev().take_while(is_new));
            for line in newest_first.into_iter().rev() {
                let Some(parsed) = NumberedLine::parse(line) else {
                    self.gaps.add(Gap::new(GapCause::Damaged, &self.node, segment.oldest_ms, segment.newest_ms));
                    continue;
                };
                batch.lines.push_str(line);
                batch.lines.push('\n');
                if batch.lines.len() >= room {
                    batch.last = parsed.number;
                    return;
                }
            }
        }
    }

    /// Stores what is new in an offer, except for the runs that had ended by `expired_ms`.
    pub(super) fn accept(&mut self, offer: ChangeOffer, expired_ms: u64) -> io::Result<HeldChanges> {
        let ChangeOffer { coverage, summary, batches } = offer;
        coverage.gaps.into_iter().for_each(|gap| self.gaps.add(gap));
        let Some(RunSummary { current, ended }) = summary else {
            self.store(&coverage.runs, batches, expired_ms)?;
            return Ok(self.held());
        };
        // A node that knew a run without the earlier ones would not report that it lacks their changes.
        if self.fingerprint_without(&current) != ended {
            return Ok(self.held());
        }
        self.store(&current, batches, expired_ms)?;
        let mut held = self.held();
        held.retain(|id, _| current.contains_key(id));
        held.insert(ended, 0);
        Ok(held)
    }

    fn held(&self) -> HeldChanges {
        self.index.runs.iter().map(|(id, run)| (*id, run.last)).collect()
    }

    fn store(&mut self, runs: &BTreeMap<Uuid, NodeRun>, batches: Vec<OfferedBatch>, expired_ms: u64) -> io::Result<()> {
        for (id, run) in runs {
            if !self.index.runs.contains_key(id) && run.through_ms > expired_ms {
                self.index.runs.insert(
                    *id,
                    NodeRun { last: 0, updates: 0, through_ms: run.began_ms, is_closed: false, ..run.clone() },
                );
                self.must_save = true;
            }
        }
        for batch in batches {
            if self.index.runs.get(&batch.run).is_some_and(|run| (batch.after..batch.last).contains(&run.last)) {
                self.append(batch.run, &batch.lines)?;
                self.index.runs.entry(batch.run).or_default().last = batch.last;
            }
        }
        for (id, offered) in runs.iter().filter(|(id, _)| **id != self.index.own) {
            if let Some(run) = self.index.runs.get_mut(id)
                && run.last >= offered.last
            {
                self.must_save |= offered.is_closed && !run.is_closed;
                run.catch_up_with(offered);
            }
        }
        Ok(())
    }
}
