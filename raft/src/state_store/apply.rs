//! The thread that applies entries. Only this thread writes rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::vec::IntoIter;

use flotilla_storage::StorageError;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use tokio::sync::{broadcast, watch};

use super::checksum::{Checksum, Checksums};
use super::space::SpaceGauge;
use super::{Applied, AppliedBlob, AppliedRow, Job, Progress, UnrecordedGaps, Work, progress_at};
use crate::answer::{Answer, Outcome};
use crate::clock::{ClockGap, ClockHistory};
use crate::command::{Body, Content};
use crate::command::{Command, Proposal};
use crate::level::{self, Levels};
use crate::linked_file::LinkedFile;
use crate::machine::{StateRows, spawn_thread};
use crate::promises::{File, Promises};
use crate::row_cache::{Cached, RowCache};
use crate::rules::Rules;
use crate::state_machine::{self, ClusterLayout, Reader as _, Requests, State, keys, load_rules, long_rows};
use crate::types::StoredMembership;
use crate::wire::forms::LogIdForm;
use crate::wire::{self, Kind};

/// A batch ends with the entry that brings it to this many rows.
const CHUNK_ROWS: usize = 20_000;

/// The state is synced in the background when this many bytes of it are not on disk.
const FLUSH_EACH_BYTES: u64 = 8 << 20;

/// The state of the apply thread.
pub(super) struct Worker {
    pub(super) store: StateRows,
    pub(super) levels: Levels,
    pub(super) progress: watch::Sender<Progress>,
    pub(super) blobs: broadcast::Sender<AppliedBlob>,
    pub(super) promises: Promises,
    pub(super) rules: watch::Sender<Arc<Rules>>,
    pub(super) flushing: Arc<AtomicBool>,
    pub(super) checksums: Checksums,
    pub(super) space: SpaceGauge,
    pub(super) unrecorded_gaps: UnrecordedGaps,
    pub(super) derived: Derived,
}

/// What apply keeps in memory in addition to the rows. Valid for one generation, because a snapshot replaces all rows.
pub(super) struct Derived {
    generation: u64,
    cache: RowCache,
    pub(super) rules: Arc<Rules>,
    requests: Requests,
    checksum: Checksum,
}

impl Derived {
    pub(super) fn of(store: &StateRows, checksums: &Checksums) -> Result<Self, StorageError> {
        let generation = store.generation();
        let cache = RowCache::default();
        let rules = Arc::new(load_rules(store)?);
        let index = Applied::load(|key| store.get(key))?.log_id.map_or(0, |log_id| log_id.index);
        let checksum = Checksum::load(store, index)?;
        // Checksums of the former rows may be wrong.
        checksums.lock().clear();
        checksum.publish(index, checksums);
        Ok(Self { generation, cache, rules, requests: Requests::load(store)?, checksum })
    }
}

impl Worker {
    pub(super) fn run(&mut self, job: Job) {
        match job {
            Job::Apply { work, applied, done } => {
                // The receiver is only dropped when the node stops.
                let _ = done.send(self.apply_all(work, applied));
                self.flush_in_background();
            }
            Job::MarkSnapshot { done } => {
                let marker = vec![(keys::snapshot_marker(), Some(vec![1]))];
                let _ = done.send(self.store.write(&marker));
            }
        }
    }

    /// Applies entries in one batch, or in several if they write many rows.
    fn apply_all(&mut self, work: Vec<Work>, mut applied: Applied) -> Result<Applied, StorageError> {
        let mut work = work.into_iter();
        while work.len() > 0 {
            applied = self.apply(&mut work, applied)?;
        }
        Ok(applied)
    }

    /// Applies entries from `work` until their rows fill a batch, stores the batch, and publishes the results.
    fn apply(&mut self, work: &mut IntoIter<Work>, mut applied: Applied) -> Result<Applied, StorageError> {
        if self.derived.generation != self.store.generation() {
            self.derived = Derived::of(&self.store, &self.checksums)?;
        }
        let Derived { cache, rules: stored_rules, requests, checksum, .. } = &mut self.derived;
        let reader = Cached::new(&self.store, cache);
        let members = applied.membership.membership().nodes().map(|(id, _)| *id).collect();
        let mut state = State::new(
            &reader,
            members,
            applied.time_ms,
            stored_rules.clone(),
            ClusterLayout::load(&reader)?,
            requests,
        );

        let mut answers = Vec::new();
        let mut applied_blobs = Vec::new();
        let mut files = Vec::new();
        let mut are_same_members = true;
        for (entry, responder) in work {
            let log_id = entry.log_id();
            state.set_index(log_id.index);
            let answer = match entry.payload {
                EntryPayload::Blank => {
                    state_machine::eras::end(&mut state)?;
                    done_at(log_id.index)
                }
                EntryPayload::Membership(membership) => {
                    state.set_members(membership.nodes().map(|(id, _)| *id).collect())?;
                    applied.membership = StoredMembership::new(Some(log_id), membership);
                    are_same_members = false;
                    done_at(log_id.index)
                }
                EntryPayload::Normal(proposal) => {
                    note_gap(&self.unrecorded_gaps, &state, &proposal)?;
                    let answer = state_machine::apply(&mut state, &proposal)?;
                    let collected = state.take_collected().into_iter();
                    files.extend(collected.map(|(index, digest)| File::Collected { index, digest }));
                    let mut linked = state.take_linked();
                    if answer.result.is_ok()
                        && let Some(Content { repository, digest, size, body: Body::File { .. } }) =
                            proposal.command.content()
                    {
                        files.push(File::Named { digest });
                        if !linked.iter().any(|file| file.digest == digest) {
                            linked.push(LinkedFile::new(state.rules(), repository, digest, size));
                        }
                    }
                    applied_blobs.extend(linked.into_iter().map(AppliedBlob::Linked));
                    answer
                }
            };
            applied.log_id = Some(log_id);
            if let Some(responder) = responder {
                answers.push((responder, answer));
            }
            if state.rows() >= CHUNK_ROWS {
                break;
            }
        }

        // Checked before anything is stored: if these entries raised the level too far, everything computed here is
        // discarded.
        let level = state.level()?;
        self.levels.check(level)?;
        applied.time_ms = state.time_ms();
        let rules = state.current_rules();
        let layout = state.layout().clone();
        if files.iter().any(|file| matches!(file, File::Collected { .. })) {
            applied_blobs.push(AppliedBlob::Collected);
        }

        // One batch stores the changed rows, the applied position and the checksum.
        let mut rows = Vec::new();
        let mut new_checksum = *checksum;
        for (key, value) in state.into_rows() {
            let former = reader.get(&key)?;
            // Putting a manifest again, for example under another tag, writes the row with its content again.
            if former != value {
                new_checksum.replace(&key, former.as_deref(), value.as_deref());
                self.space.replace_row(&key, former.as_deref(), value.as_deref());
                rows.push((key, value));
            }
        }
        let row = AppliedRow {
            log_id: applied.log_id.map(LogIdForm::from),
            membership: (&applied.membership).into(),
            time_ms: applied.time_ms,
        };
        let applied_rows = long_rows::split(keys::applied(), wire::encode(Kind::Row, &row)?)?;
        rows.extend(applied_rows.into_iter().map(|(key, value)| (key, Some(value))));
        let index = applied.log_id.map_or(0, |log_id| log_id.index);
        let (key, value) = new_checksum.row(index)?;
        rows.push((key, Some(value)));
        self.store.write(&rows)?;

        *checksum = new_checksum;
        new_checksum.publish(index, &self.checksums);
        cache.written(&rows);
        *stored_rules = rules.clone();

        let former = self.progress.borrow().clone();
        let progress = if are_same_members && former.layout_revision == layout.revision {
            Progress { index, level, ..former }
        } else {
            progress_at(&applied, &layout, level)
        };
        // This comes before the entries count as applied, because a promise with their index must take them into
        // account.
        self.promises.applied(progress.index, files);
        self.rules.send_if_modified(|published| {
            let is_modified = !Arc::ptr_eq(published, &rules);
            *published = rules.clone();
            is_modified
        });
        for blob in applied_blobs {
            // There is no receiver until the node has started. The node then compares all blobs.
            let _ = self.blobs.send(blob);
        }
        self.progress.send_replace(progress);
        for (responder, answer) in answers {
            responder.send(answer);
        }
        Ok(applied)
    }

    /// Starts a thread that syncs the state, if enough bytes are unsynced and no such thread is running.
    fn flush_in_background(&self) {
        if self.store.unflushed_bytes() < FLUSH_EACH_BYTES || self.flushing.swap(true, Ordering::AcqRel) {
            return;
        }
        let store = self.store.clone();
        let flushing = self.flushing.clone();
        let spawned = spawn_thread("flush", move || {
            if let Err(problem) = store.flush() {
                tracing::error!(error = %problem, "could not sync the state");
            }
            flushing.store(false, Ordering::Release);
        });
        if spawned.is_err() {
            self.flushing.store(false, Ordering::Release);
        }
    }
}

/// Remembers the gap before a proposal if the state cannot record it yet, and forgets the gaps that the proposal records.
fn note_gap(unrecorded: &UnrecordedGaps, state: &State<'_>, proposal: &Proposal) -> Result<(), StorageError> {
    if matches!(proposal.command, Command::ChangeClock(_)) {
        *unrecorded.lock() = ClockHistory::default();
    } else if let Some(gap) = ClockGap::between(state.time_ms(), proposal.time_ms)
        && state.level()? < level::CLOCKS
    {
        unrecorded.lock().add_gap(gap);
    }
    Ok(())
}

/// The answer to an entry without a command.
fn done_at(revision: u64) -> Answer {
    Answer { revision, result: Ok(Outcome::Done) }
}
