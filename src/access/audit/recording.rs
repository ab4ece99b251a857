//! Completes the records of changes with their effects, and writes them to both parts of the log.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::time::{Duration, UNIX_EPOCH};

use flotilla_raft::command::FollowAction;
use flotilla_raft::{Actor, Command, Consensus, Receipt, WholeState as _};
use uuid::Uuid;

use super::AuditLog;
use super::gaps::{Gap, GapCause};
use super::operation::AuditVerb;
use super::pending::{EffectSearch, PendingRecord, RequestReceipts};
use super::pruning::files;
use super::record::{AuditRecord, is_read, time_in};
use crate::values::timestamp::{now_ms, rfc3339};

/// The account for what the nodes do in nobody's name, such as garbage collection.
const NODES: &str = "flotilla";

/// With this many changes waiting for their effects, further ones are recorded as a gap.
const PENDING_MAX: usize = 20_000;

/// The most effects that one round reads.
const ROUND_EFFECTS: usize = 10_000;

/// How many earlier records are adopted at a time.
const ADOPTED_TOGETHER: usize = 1000;

impl AuditLog {
    /// Takes the receipt of a proposal. Never waits for the disk.
    pub(crate) fn add_receipt(&self, actor: &str, command: &Command, receipt: Receipt) {
        if is_left_out(actor, command) || RequestReceipts::add_to_current(actor, receipt) {
            return;
        }
        let record = AuditRecord {
            time: rfc3339(now_ms()).into(),
            node: self.node().to_owned().into(),
            request_id: Uuid::new_v4().to_string().into(),
            who: if actor.is_empty() { NODES } else { actor }.to_owned().into(),
            ..AuditRecord::default()
        };
        self.add_change(record, vec![receipt]);
    }

    /// Adds the record of a request with the receipts of its proposals. Never waits for the disk.
    pub(crate) fn add_request(&self, record: AuditRecord<'_>, receipts: Vec<Receipt>) {
        if receipts.is_empty() && !record.is_change() {
            return self.add(&record);
        }
        if record.status < 400 && record.operations().iter().any(|it| it.verb == AuditVerb::BeginRestore) {
            self.note_restored(record.time_ms());
        }
        self.add_change(record.into_owned(), receipts);
    }

    /// Notes that the cluster has gone back to a backup or to older disks, so that any earlier record may be missing.
    pub(crate) fn note_restored(&self, time_ms: u64) {
        self.0.gaps.add(Gap::new(GapCause::Restored, "", 0, time_ms));
    }

    fn add_change(&self, record: AuditRecord<'static>, receipts: Vec<Receipt>) {
        let mut arrived = self.0.arrived.lock();
        if arrived.len() < PENDING_MAX {
            arrived.push(PendingRecord::new(record, receipts));
            self.0.has_arrivals.notify_one();
            return;
        }
        self.note_unwritten(record.time_ms());
        if record.is_request() {
            self.add(&record);
        }
    }

    fn note_unwritten(&self, time_ms: u64) {
        self.0.gaps.add(Gap::new(GapCause::Unwritten, self.node(), time_ms, time_ms));
    }

    /// Notes that another member keeps no records of its changes.
    pub(crate) fn note_not_recording(&self, node: &str) -> io::Result<()> {
        let runs = self.0.changes.coverage()?.runs.into_values();
        let from_ms = runs.filter(|run| run.node == node).map(|run| run.through_ms).max().unwrap_or(0);
        self.0.gaps.add(Gap::new(GapCause::NotRecorded, node, from_ms, now_ms()));
        Ok(())
    }

    /// Notes until when other sites have led. Does blocking I/O.
    fn note_other_sites(&self, consensus: &Consensus) -> anyhow::Result<()> {
        for record in consensus.registry().follows()? {
            if record.has_taken_over() {
                self.0.gaps.add(Gap::new(GapCause::OtherSite, "", 0, record.since_ms));
            } else if record.role.copies() || record.advanced > 0 {
                self.0.gaps.add(Gap::new(GapCause::OtherSite, "", 0, record.reached_ms));
            }
        }
        Ok(())
    }

    /// Waits until a change has been added since the last call.
    pub(crate) async fn next_change(&self) {
        self.0.has_arrivals.notified().await;
    }

    /// Writes the changes whose effects are known; all of them if this `is_last` round. Returns whether none is left.
    /// Does blocking I/O.
    pub(crate) fn record_changes(&self, consensus: &Consensus, is_last: bool) -> anyhow::Result<bool> {
        let Some(mut pending) = self.0.pending.try_lock_for(Duration::from_secs(1)) else { return Ok(false) };
        let began_ms = now_ms();
        if pending.len() < PENDING_MAX || is_last {
            let arrived = std::mem::take(&mut *self.0.arrived.lock());
            let registry_ms = consensus.agreed_now_ms().max(consensus.registry().last_change_ms().unwrap_or_default());
            for mut change in arrived {
                if let Some(time_ms) = change.correct_time(registry_ms) {
                    self.0.gaps.add(Gap::new(GapCause::WrongClock, self.node(), time_ms, time_ms));
                }
                pending.push(change);
            }
        }
        let read = read_effects(consensus, &mut pending, if is_last { usize::MAX } else { ROUND_EFFECTS });
        let mut records = Vec::new();
        for change in pending.iter_mut() {
            if is_last {
                change.give_up();
            }
            if change.has_lost_effects {
                self.note_unwritten(change.time_ms);
            }
            records.append(&mut change.take_parts());
        }
        pending.retain(|change| !change.is_done());
        records.iter().for_each(|record| self.add(record));
        records.retain(AuditRecord::is_change);
        self.0.changes.add(&records)?;
        self.0.changes.set_through(pending.iter().map(|change| change.time_ms).fold(began_ms, u64::min))?;
        read?;
        self.note_other_sites(consensus)?;
        Ok(pending.is_empty())
    }

    /// Copies the changes that only the log of requests has, because an earlier release wrote them, or the node crashed.
    /// Does blocking I/O.
    pub(crate) fn adopt_earlier_changes(&self) -> io::Result<()> {
        let changes = &self.0.changes;
        let Some(after_ms) = changes.adopt_after_ms()? else { return Ok(()) };
        let period = rfc3339(after_ms + 1)..rfc3339(changes.began_ms);
        let mut records = Vec::new();
        let mut has_any = false;
        for log in [&self.0.known, &self.0.anonymous] {
            let is_recent =
                |modified| modified + Duration::from_secs(2) >= UNIX_EPOCH + Duration::from_millis(after_ms);
            for (_, path) in files(&log.0.dir)?.into_iter().filter(|(modified, _)| is_recent(*modified)) {
                for line in BufReader::new(File::open(path)?).split(b'\n') {
                    let Ok(line) = String::from_utf8(line?) else { continue };
                    if !time_in(&line).is_some_and(|time| period.contains(&time.to_owned())) {
                        continue;
                    }
                    has_any = true;
                    if !is_read(&line) {
                        records.extend(serde_json::from_str(&line).ok().filter(AuditRecord::is_change));
                    }
                    if records.len() >= ADOPTED_TOGETHER {
                        changes.add(&std::mem::take(&mut records))?;
                    }
                }
            }
        }
        changes.add(&records)?;
        if has_any && changes.previous.as_ref().is_none_or(|run| run.is_closed) {
            self.0.gaps.add(Gap::new(GapCause::NotRecorded, self.node(), after_ms, changes.began_ms));
        }
        changes.finish_adoption()
    }
}

/// Caches are left out, and so are the images of a followed site. Its documents are not: they also reach the site that leads.
fn is_left_out(actor: &str, command: &Command) -> bool {
    match (Actor::parse(actor), command) {
        (Actor::Replica(_), Command::Follow(follow)) => !matches!(follow.action, FollowAction::Documents { .. }),
        (actor, _) => matches!(actor, Actor::Upstream(_) | Actor::Eviction | Actor::Replica(_)),
    }
}

fn read_effects(consensus: &Consensus, pending: &mut [PendingRecord], budget: usize) -> anyhow::Result<()> {
    let registry = consensus.registry();
    // Read before the answers, which then reach at least this far.
    let applied = consensus.applied_index();
    let answers = match pending.iter().filter_map(PendingRecord::unanswered_after).min() {
        Some(after) => registry.answers_after(after)?,
        None => None,
    };
    let mut search = EffectSearch { registry, applied, is_in_touch: consensus.is_in_touch(), answers, budget };
    Ok(pending.iter_mut().try_for_each(|change| change.read_effects(&mut search))?)
}
