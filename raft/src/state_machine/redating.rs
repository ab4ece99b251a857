//! Resets the clock of the state, and corrects the rows that have times in the future (docs/adr/0033).
//!
//! Whatever such a row records has happened by now, so it gets the time of the reset. That is never too early for a
//! rule that deletes by age. Three kinds of times stay as they are. Revocations must remain later than the tokens that
//! they have ended. Other sites have copies of the times of leads, and recognize this history by the times in the
//! journal of changes, which is corrected when it is read.

use flotilla_storage::{Keyspace, StorageError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Applied, State, clock, documents, history, keys, read_only, uses};
use crate::answer::Outcome;
use crate::clock::{AHEAD_MAX_MS, ClockAction, ClockReset};
use crate::level;
use crate::member::SurplusRecords;
use crate::names::RepositoryName;
use crate::other_clusters::ReportHead;
use crate::pull_counts::{DAY_MS, PullCounts};
use crate::records::{
    BlobRecord, Candidate, DocumentVersion, FormerManifest, LinkRecord, ManifestRecord, RepositoryDeletion,
    RepositoryRecord, RulesRecord, SpaceRecord, TagRecord, TagVersion,
};
use crate::restore::RestoreRecord;
use crate::rules::LaterPatterns;
use crate::second_site::{FollowLag, ReplicaRecord};
use crate::second_site_records::FollowRecords;

/// How many rows one entry reads.
const STEP_ROWS: usize = 1000;

/// How far the correction has got. The row only exists until it is finished.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Redating {
    /// The clock of the state before the reset.
    pub(crate) from_ms: u64,
    /// The last time before the clock jumped; 0 if that is not known.
    pub(crate) right_until_ms: u64,
    /// The position of the current table in [`TABLES`].
    pub(crate) table: u32,
    /// The last key that was corrected in that table.
    pub(crate) after: Option<Vec<u8>>,
}

/// Rows of one kind that have times.
#[derive(Debug, Clone, Copy)]
enum DatedTable {
    Reports,
    Replicas,
    FollowLags,
    Deletions,
    EarlierDeletions,
    Documents,
    Tags,
    TagVersions,
    Manifests,
    Untagged,
    Pulled,
    DeletedManifests,
    Links,
    UnusedBytes,
    Repositories,
    PullCounts,
}

/// All nodes must take the same steps, so this order can only change with a new level. A deletion copies times from one
/// table to another, so the table that gets them comes later.
const TABLES: [DatedTable; 16] = [
    DatedTable::Reports,
    DatedTable::Replicas,
    DatedTable::FollowLags,
    DatedTable::Deletions,
    DatedTable::EarlierDeletions,
    DatedTable::Documents,
    DatedTable::Tags,
    DatedTable::TagVersions,
    DatedTable::Manifests,
    DatedTable::Untagged,
    DatedTable::Pulled,
    DatedTable::DeletedManifests,
    DatedTable::Links,
    DatedTable::UnusedBytes,
    DatedTable::Repositories,
    DatedTable::PullCounts,
];

impl DatedTable {
    fn prefix(self) -> Vec<u8> {
        let all_of = |space: Keyspace| vec![space.prefix()];
        match self {
            Self::Reports => keys::report_heads(),
            Self::Replicas => keys::replica(""),
            Self::FollowLags => keys::follow_lag(""),
            Self::Deletions => keys::all_deleted(),
            Self::EarlierDeletions => keys::all_earlier_deletions(),
            Self::Documents => keys::documents(),
            Self::Tags => all_of(Keyspace::Tag),
            Self::TagVersions => all_of(Keyspace::History),
            Self::Manifests => all_of(Keyspace::Manifest),
            Self::Untagged => all_of(Keyspace::Untagged),
            Self::Pulled => all_of(Keyspace::Pulled),
            Self::DeletedManifests => all_of(Keyspace::Former),
            Self::Links => all_of(Keyspace::Link),
            Self::UnusedBytes => keys::garbage(keys::Queue::Bytes),
            Self::Repositories => all_of(Keyspace::Repository),
            Self::PullCounts => all_of(Keyspace::PullCount),
        }
    }
}

impl Redating {
    /// The new time of a push. Retention keeps the tags that were pushed last, so their order must survive.
    fn pushed_ms(&self, state: &State<'_>, repository: &RepositoryName, time_ms: u64) -> Result<u64, StorageError> {
        let now_ms = state.time_ms();
        if time_ms <= now_ms {
            return Ok(time_ms);
        }
        if time_ms > self.from_ms {
            // The clock here never had this time, so the tag is a copy. If this site has taken over since, its own
            // pushes are newer.
            let records = read_only::records(state)?;
            let leading = records.iter().filter(|record| record.role.takes_pushes() && record.covers(repository));
            return Ok(leading.map(|record| record.since_ms.saturating_sub(1)).fold(now_ms, u64::min));
        }
        let earlier_by_ms = shrunk_ms(self.from_ms - time_ms);
        let earliest_ms = self.right_until_ms.saturating_add(1).min(now_ms);
        Ok(now_ms.saturating_sub(earlier_by_ms).max(earliest_ms))
    }
}

/// Shrinks the age of a push to at most a minute, and keeps the order: exactly for ten seconds, to the second for hours,
/// and to the minute for weeks. Beyond that, revisions decide. They only miss that a tag was pushed again.
fn shrunk_ms(age_ms: u64) -> u64 {
    let milliseconds = age_ms.min(10_000);
    let seconds = (age_ms / 1000).min(10_000);
    let minutes = (age_ms / 60_000).min(40_000);
    milliseconds + seconds + minutes
}

/// Executes a command for the clock.
pub(super) fn change(state: &mut State<'_>, action: &ClockAction) -> Applied {
    match action {
        ClockAction::RecordGaps(gaps) => {
            clock::record_gaps(state, gaps)?;
            Ok(Ok(Outcome::Done))
        }
        ClockAction::Reset if !state.exists(&keys::redating())? => {
            reset(state)?;
            resume(state)
        }
        ClockAction::Reset | ClockAction::Resume => resume(state),
    }
}

/// Notices that the source of a replica has been reset: it has dated a tag back from the future. The manifests that
/// were copied from there have such dates as well, so the rows here are corrected, too.
pub(super) fn tag_dated_back(state: &mut State<'_>, before_ms: u64, after_ms: u64) -> Result<(), StorageError> {
    let future_ms = state.time_ms().saturating_add(AHEAD_MAX_MS);
    let has_left_future = before_ms > future_ms && after_ms <= future_ms;
    if has_left_future && state.level()? >= level::CLOCKS && !state.exists(&keys::redating())? {
        begin(state, state.time_ms(), 0)?;
    }
    Ok(())
}

fn reset(state: &mut State<'_>) -> Result<(), StorageError> {
    let reset = ClockReset { revision: state.index(), from_ms: state.time_ms(), to_ms: state.proposed_ms() };
    let mut history = clock::history(state)?;
    let jump = history.gaps().iter().find(|gap| gap.until_ms > reset.to_ms);
    let right_until_ms = jump.map_or(0, |jump| jump.from_ms);
    history.add_reset(reset);
    state.replace(keys::clock(), &history)?;
    state.set_time_ms(reset.to_ms);
    begin(state, reset.from_ms, right_until_ms)
}

/// Corrects the single rows, and prepares the steps through the tables. The clock has just been set back from
/// `from_ms`.
fn begin(state: &mut State<'_>, from_ms: u64, right_until_ms: u64) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    let limit = |time_ms: &mut u64| *time_ms = now_ms.min(*time_ms);
    edit(state, &keys::rules(), |record: &mut RulesRecord| limit(&mut record.time_ms))?;
    edit(state, &keys::space_rules(), |record: &mut SpaceRecord| limit(&mut record.time_ms))?;
    edit(state, &keys::later_patterns(), |patterns: &mut LaterPatterns| patterns.values_mut().for_each(limit))?;
    documents::put_rules_in_force(state)?;
    edit(state, &keys::restore(), |record: &mut RestoreRecord| {
        limit(&mut record.founded_ms);
        limit(&mut record.time_ms);
    })?;
    edit(state, &keys::pulls_recorded(), limit)?;
    edit(state, &keys::pulls_counted(), limit)?;
    edit(state, &keys::surplus(), |records: &mut SurplusRecords| {
        for record in records.values_mut() {
            limit(&mut record.since_ms);
        }
    })?;
    edit(state, &keys::follows(), |FollowRecords(records): &mut FollowRecords| {
        for record in records {
            limit(&mut record.since_ms);
            limit(&mut record.reached_ms);
        }
    })?;
    state.put(keys::redating(), &Redating { from_ms, right_until_ms, table: 0, after: None })
}

/// Corrects the next rows, if a reset has left any.
fn resume(state: &mut State<'_>) -> Applied {
    let Some(mut redating) = state.get::<Redating>(&keys::redating())? else { return Ok(Ok(Outcome::Done)) };
    let mut rows_left = STEP_ROWS;
    while let Some(&table) = TABLES.get(redating.table as usize) {
        for (key, _) in state.scan_some(&table.prefix(), redating.after.as_deref(), rows_left)? {
            correct(state, &redating, table, &key)?;
            redating.after = Some(key);
            rows_left -= 1;
            if rows_left == 0 || state.is_full() {
                state.replace(keys::redating(), &redating)?;
                return Ok(Ok(Outcome::Unfinished));
            }
        }
        redating.table += 1;
        redating.after = None;
    }
    state.delete_long(keys::redating())?;
    Ok(Ok(Outcome::Done))
}

/// Corrects one row of a table.
fn correct(state: &mut State<'_>, redating: &Redating, table: DatedTable, key: &[u8]) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    let limit = |time_ms: &mut u64| *time_ms = now_ms.min(*time_ms);
    match table {
        DatedTable::Reports => edit(state, key, |head: &mut ReportHead| limit(&mut head.time_ms)),
        DatedTable::Replicas => edit(state, key, |record: &mut ReplicaRecord| limit(&mut record.time_ms)),
        DatedTable::FollowLags => edit(state, key, |lag: &mut FollowLag| {
            limit(&mut lag.contact_ms);
            limit(&mut lag.waiting_since_ms);
        }),
        DatedTable::Deletions | DatedTable::EarlierDeletions => {
            edit(state, key, |deletion: &mut RepositoryDeletion| limit(&mut deletion.time_ms))
        }
        DatedTable::Documents => edit(state, key, |version: &mut DocumentVersion| limit(&mut version.time_ms)),
        DatedTable::Tags => {
            edit(state, key, |record: &mut TagRecord| limit(&mut record.imported_ms))?;
            correct_tag(state, redating, key)
        }
        DatedTable::TagVersions => correct_tag_version(state, redating, key),
        DatedTable::Manifests => edit(state, key, |record: &mut ManifestRecord| limit(&mut record.time_ms)),
        DatedTable::Untagged | DatedTable::Pulled => edit(state, key, limit),
        DatedTable::DeletedManifests => correct_deleted_manifest(state, key),
        DatedTable::Links => correct_link(state, key),
        DatedTable::UnusedBytes => correct_unused_bytes(state, key),
        DatedTable::Repositories => edit(state, key, |record: &mut RepositoryRecord| {
            limit(&mut record.size.pushed_ms);
            record.size.day = record.size.day.min(now_ms / DAY_MS);
        }),
        DatedTable::PullCounts => edit(state, key, |counts: &mut PullCounts| counts.limit_to(now_ms)),
    }
}

/// Changes a row, and stores it if it differs afterwards.
fn edit<T>(state: &mut State<'_>, key: &[u8], change: impl FnOnce(&mut T)) -> Result<(), StorageError>
where
    T: Serialize + DeserializeOwned + Clone + PartialEq,
{
    let Some(before) = state.get::<T>(key)? else { return Ok(()) };
    let mut after = before.clone();
    change(&mut after);
    if after == before { Ok(()) } else { state.replace(key.to_vec(), &after) }
}

fn correct_tag(state: &mut State<'_>, redating: &Redating, key: &[u8]) -> Result<(), StorageError> {
    let Some(mut record) = state.get::<TagRecord>(key)? else { return Ok(()) };
    if record.time_ms <= state.time_ms() {
        return Ok(());
    }
    let (repository, tag) = keys::parse_tag(key)?;
    // The source corrects the tags that are still being followed.
    if read_only::records(state)?.iter().any(|follow| follow.role.copies() && follow.covers(&repository)) {
        return Ok(());
    }
    record.time_ms = redating.pushed_ms(state, &repository, record.time_ms)?;
    state.replace(key.to_vec(), &record)?;
    // Replicas have copied the time of the push. They copy it again when a tag is renewed.
    history::tag_renewed(state, &repository, &tag, record.digest)
}

fn correct_tag_version(state: &mut State<'_>, redating: &Redating, key: &[u8]) -> Result<(), StorageError> {
    let revision = keys::revision_of_version(key)?;
    let Some(before) = state.get::<TagVersion>(key)? else { return Ok(()) };
    let mut push = before.push(revision);
    push.time_ms = redating.pushed_ms(state, &keys::parse_repository_of(key)?, push.time_ms)?;

    let mut version = TagVersion { time_ms: before.time_ms.min(state.time_ms()), ..before.clone() };
    // An undo gives the tag this place among the others.
    if version.digest.is_some() && version.push(revision) != push {
        version.lineage.push = Some(push);
    }
    if version == before { Ok(()) } else { state.replace(key.to_vec(), &version) }
}

fn correct_deleted_manifest(state: &mut State<'_>, key: &[u8]) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    let (repository, digest) = keys::parse_held(key)?;
    let Some(before) = state.get::<FormerManifest>(key)? else { return Ok(()) };

    let mut former = before.clone();
    former.record.time_ms = former.record.time_ms.min(now_ms);
    if let Some(remains) = &mut former.remains {
        remains.pulled_ms = remains.pulled_ms.map(|pulled_ms| pulled_ms.min(now_ms));
    }
    former.deleted_ms = former.deleted_ms.min(now_ms);
    former.queued_ms = former.queued_ms.min(now_ms);
    if before.deleted_ms > now_ms && before.queued_ms > 0 {
        former.queued_ms = uses::queued_ms(state, &repository, now_ms);
    }
    if former == before {
        return Ok(());
    }

    let candidate = Candidate::Former(repository, digest);
    state.delete(keys::candidate(before.in_queue_ms(), &candidate));
    uses::enqueue(state, former.in_queue_ms(), &candidate);
    state.replace(key.to_vec(), &former)
}

fn correct_link(state: &mut State<'_>, key: &[u8]) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    let Some(link) = state.get::<LinkRecord>(key)? else { return Ok(()) };
    if link.unused_since_ms <= now_ms {
        return Ok(());
    }
    if link.uses == 0 {
        let (repository, digest) = keys::parse_held(key)?;
        let candidate = Candidate::Link(repository, digest);
        state.delete(keys::candidate(link.unused_since_ms, &candidate));
        uses::enqueue(state, now_ms, &candidate);
    }
    state.put(key.to_vec(), &LinkRecord { unused_since_ms: now_ms, ..link })
}

fn correct_unused_bytes(state: &mut State<'_>, key: &[u8]) -> Result<(), StorageError> {
    let now_ms = state.time_ms();
    if let (since_ms, Candidate::Bytes(digest)) = keys::parse_candidate(key)?
        && since_ms > now_ms
        && let Some(blob) = state.get::<BlobRecord>(&keys::blob(&digest))?
    {
        state.delete(key.to_vec());
        uses::put_blob(state, &digest, blob, now_ms)?;
    }
    Ok(())
}
