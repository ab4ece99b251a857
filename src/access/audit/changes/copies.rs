//! What nodes exchange so that each has the changes of all runs. The receiver answers with the last number that it has of
//! each run, so the sender remembers nothing, and a node with a new or an older disk catches up by itself.

use std::collections::BTreeMap;
use std::io;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::files::ChangeFiles;
use super::segment::NumberedLine;
use crate::access::audit::coverage::{LogCoverage, NodeRun};
use crate::access::audit::gaps::{Gap, GapCause};

/// An offer ends with the line that brings it to this many bytes.
const OFFER_BYTES: usize = 1 << 20;

/// The number of the last change that a node has of each run.
pub(crate) type HeldChanges = BTreeMap<Uuid, u64>;

/// What a node has, and some changes that the receiver lacks.
#[derive(Serialize, Deserialize)]
pub(crate) struct ChangeOffer {
    coverage: LogCoverage,
    batches: Vec<OfferedBatch>,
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
        self.coverage.runs.iter().all(|(id, run)| held.get(id).is_none_or(|last| *last >= run.last))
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
        ChangeOffer { coverage: self.coverage(), batches }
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
        let ChangeOffer { coverage, batches } = offer;
        coverage.gaps.into_iter().for_each(|gap| self.gaps.add(gap));
        for (id, run) in &coverage.runs {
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
        for (id, offered) in coverage.runs.iter().filter(|(id, _)| **id != self.index.own) {
            if let Some(run) = self.index.runs.get_mut(id)
                && run.last >= offered.last
            {
                self.must_save |= offered.is_closed && !run.is_closed;
                run.catch_up_with(offered);
            }
        }
        Ok(self.index.runs.iter().map(|(id, run)| (*id, run.last)).collect())
    }
}
