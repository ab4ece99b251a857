//! Implements openraft's state machine with the rows of the storage crate. A separate thread ([`apply`]) applies the
//! entries in chunks. The resulting rows and the applied log id of each chunk are stored in one batch.
//!
//! The chunks are not synced one by one: after a crash, the log is replayed (`save_committed`). A background thread
//! syncs the rows from time to time, and they are synced before a snapshot (see [`snapshot`]).

mod apply;
mod checksum;
mod rewrite;
pub(crate) mod snapshot;
mod space;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use flotilla_storage::{Install, StorageError};
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use serde::{Deserialize, Serialize};
use tokio::sync::{broadcast, mpsc, oneshot, watch};

use crate::clock::ClockHistory;
use crate::level::{self, Incompatibility, Levels};
use crate::linked_file::LinkedFile;
use crate::machine::{StateRows, open_state, spawn_blocking, spawn_worker};
use crate::member::{Member, NodeId, NodeRecord};
use crate::promises::Promises;
use crate::rules::Rules;
use crate::state_machine::{ClusterLayout, keys, load_rules, long_rows};
use crate::types::{Entry, LogId, SnapshotMeta, StoredMembership, TypeConfig};
use crate::wire::forms::{LogIdForm, StoredMembershipForm};
use crate::wire::{self, Kind};
use apply::{Derived, Worker};
pub(crate) use checksum::Checksum;
use checksum::Checksums;
use snapshot::{Builder, Snapshot, SnapshotRows};
use space::SpaceGauge;
pub use space::StateSpace;

/// The largest number of entries in one batch.
const CHUNK_ENTRIES: usize = 256;

/// The size of the chunks in which a state is copied, in bytes.
const COPY_BYTES: usize = 256 << 10;

/// The capacity of the apply thread's queue, in chunks. openraft sends one at a time.
const QUEUED_JOBS_MAX: usize = 4;

/// The capacity of the channel for [`AppliedBlob`]s.
const APPLIED_BLOBS_MAX: usize = 4096;

/// A change of the blobs that this node should have.
#[derive(Debug, Clone)]
pub enum AppliedBlob {
    /// A command named this file, which this node may have to fetch. While a rule sets the number of copies, every file
    /// that enters a repository is announced, whatever the command.
    Linked(LinkedFile),
    /// A command collected files. [`Promises`] lists them.
    Collected,
    /// A snapshot replaced the whole state.
    Everything,
}

/// How far this node has applied the log, and the membership at that point.
#[derive(Debug, Clone, Default)]
pub(crate) struct Progress {
    /// The last applied log index; 0 before the first.
    pub(crate) index: u64,
    /// The members as of `index`.
    pub(crate) members: Arc<[Member]>,
    /// The log index of the entry that set `members`. A move changes this revision, but not `layout_revision`.
    pub(crate) members_revision: u64,
    /// The log index at which the membership, or the placement of blobs, last changed.
    pub(crate) layout_revision: u64,
    /// The level of the state.
    pub(crate) level: u32,
}

/// The point in the log that the rows correspond to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Applied {
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
    time_ms: u64,
}

/// The row that stores [`Applied`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct AppliedRow {
    pub(crate) log_id: Option<LogIdForm>,
    pub(crate) membership: StoredMembershipForm,
    pub(crate) time_ms: u64,
}

/// The gaps between the entries that this process has applied below [`level::CLOCKS`], until an entry records them.
pub(crate) type UnrecordedGaps = Arc<parking_lot::Mutex<ClockHistory>>;

/// What the rest of the crate sees of the state machine.
#[derive(Clone)]
pub(crate) struct StateWatches {
    pub(crate) progress: watch::Receiver<Progress>,
    pub(crate) blobs: broadcast::Sender<AppliedBlob>,
    pub(crate) promises: Promises,
    pub(crate) rules: watch::Receiver<Arc<Rules>>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) checksums: Checksums,
    pub(crate) space: SpaceGauge,
    pub(crate) unrecorded_gaps: UnrecordedGaps,
    /// Why this release cannot use the state, once that is known.
    pub(crate) incompatible: Incompatibility,
}

/// Counts the snapshots since the node started, for metrics.
#[derive(Default)]
pub(crate) struct Counters {
    pub(crate) built: AtomicU64,
    pub(crate) sent: AtomicU64,
    pub(crate) installed: AtomicU64,
}

/// The state machine of this node.
pub(crate) struct StateStore {
    store: StateRows,
    levels: Levels,
    incompatible: Incompatibility,
    applied: Applied,
    jobs: mpsc::Sender<Job>,
    progress: watch::Sender<Progress>,
    blobs: broadcast::Sender<AppliedBlob>,
    promises: Promises,
    rules: watch::Sender<Arc<Rules>>,
    counters: Arc<Counters>,
    space: SpaceGauge,
}

/// An entry to apply, and the channel for its answer if a client of this node waits for it.
type Work = (Entry, Option<ApplyResponder<TypeConfig>>);

/// Work for the apply thread. Only this thread writes rows.
pub(crate) enum Job {
    /// Apply these entries, and answer with the new [`Applied`].
    Apply { work: Vec<Work>, applied: Applied, done: oneshot::Sender<Result<Applied, StorageError>> },
    /// Write the marker that a snapshot exists.
    MarkSnapshot { done: oneshot::Sender<Result<(), StorageError>> },
}

impl StateStore {
    /// Opens the state in `dir`, for a release that supports these levels. Rewrites an oversized state if that leaves
    /// `min_free_bytes` of the disk free. Does blocking I/O.
    ///
    /// # Errors
    /// Fails if the data is damaged. Returns `Incompatible` if this release cannot use the state.
    pub(crate) fn open(
        dir: &Path,
        levels: Levels,
        min_free_bytes: u64,
    ) -> Result<(Self, StateRows, StateWatches), StorageError> {
        let store = open_state(dir)?;
        levels.check(stored_level(|key| store.get(key))?)?;
        let applied = Applied::load(|key| store.get(key))?;
        tracing::info!("verifying the state; this takes longer the more tags there are");
        let totals = Checksum::verify(&store)?;
        let rewrite_failure = rewrite::rewrite_if_oversized(&store, totals, min_free_bytes)?;
        let space = SpaceGauge::new(totals.bytes, rewrite_failure);

        let (progress, progress_seen) = watch::channel(progress_of(&applied, &store)?);
        let (blobs, _) = broadcast::channel(APPLIED_BLOBS_MAX);
        let (jobs, queue) = mpsc::channel(QUEUED_JOBS_MAX);
        let promises = Promises::default();
        promises.replaced(progress_seen.borrow().index);
        let checksums = Checksums::default();
        let derived = Derived::of(&store, &checksums)?;
        let (rules, rules_seen) = watch::channel(derived.rules.clone());

        let unrecorded_gaps = UnrecordedGaps::default();
        let mut worker = Worker {
            unrecorded_gaps: unrecorded_gaps.clone(),
            store: store.clone(),
            levels,
            progress: progress.clone(),
            blobs: blobs.clone(),
            promises: promises.clone(),
            rules: rules.clone(),
            flushing: Arc::default(),
            checksums: checksums.clone(),
            space: space.clone(),
            derived,
        };
        spawn_worker("apply", queue, move |job| worker.run(job))
            .map_err(|problem| StorageError::Corrupt { what: format!("no thread for apply: {problem}") })?;

        let counters = Arc::new(Counters::default());
        let incompatible = Incompatibility::default();
        let watches = StateWatches {
            unrecorded_gaps,
            progress: progress_seen,
            blobs: blobs.clone(),
            promises: promises.clone(),
            rules: rules_seen,
            counters: counters.clone(),
            checksums,
            space: space.clone(),
            incompatible: incompatible.clone(),
        };
        let state = Self {
            store: store.clone(),
            levels,
            incompatible,
            applied,
            jobs,
            progress,
            blobs,
            promises,
            rules,
            counters,
            space,
        };
        Ok((state, store, watches))
    }

    /// Returns a problem. openraft passes errors on only as text, so an incompatible state is remembered first, and
    /// damaged data closes the state, so that the node reports the damage.
    fn noted(&self, problem: StorageError) -> StorageError {
        if matches!(problem, StorageError::Corrupt { .. }) {
            self.store.close(&problem);
        }
        self.incompatible.noted(problem)
    }

    async fn apply_chunk(&mut self, work: Vec<Work>) -> Result<(), io::Error> {
        let (done, result) = oneshot::channel();
        let job = Job::Apply { work, applied: self.applied.clone(), done };
        self.jobs.send(job).await.map_err(|_| StorageError::Closed)?;
        self.applied = result.await.map_err(|_| StorageError::Closed)?.map_err(|problem| self.noted(problem))?;
        Ok(())
    }
}

impl Applied {
    /// Loads the applied position with `get`, which looks up single rows.
    pub(crate) fn load(get: impl Fn(&[u8]) -> Result<Option<Vec<u8>>, StorageError>) -> Result<Self, StorageError> {
        let key = keys::applied();
        let Some(stored) = get(&key)? else { return Ok(Self::default()) };
        let bytes = long_rows::join(&key, stored, get)?;
        let row: AppliedRow = wire::decode(Kind::Row, &bytes)?;
        Ok(Self { log_id: row.log_id.map(LogId::from), membership: row.membership.try_into()?, time_ms: row.time_ms })
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.log_id, last_membership: self.membership.clone() }
    }
}

/// The level of a state, from its rows.
pub(crate) fn stored_level(get: impl Fn(&[u8]) -> Result<Option<Vec<u8>>, StorageError>) -> Result<u32, StorageError> {
    match get(&keys::level())? {
        Some(row) => wire::decode(Kind::Row, &row),
        None => Ok(level::FIRST),
    }
}

fn progress_of(applied: &Applied, store: &StateRows) -> Result<Progress, StorageError> {
    let layout = ClusterLayout::load(store)?;
    let level = stored_level(|key| store.get(key))?;
    Ok(progress_at(applied, &layout, level))
}

fn progress_at(applied: &Applied, layout: &ClusterLayout, level: u32) -> Progress {
    let membership = applied.membership.membership();
    // During a joint change, both majorities are needed. Only members that vote in both configurations count as voters:
    // the change may not succeed.
    let votes = |id: &NodeId| {
        let configs = membership.get_joint_config();
        !configs.is_empty() && configs.iter().all(|config| config.contains(id))
    };
    let member = |(id, record): (&NodeId, &NodeRecord)| Member {
        id: *id,
        record: record.clone(),
        voter: votes(id),
        seat: layout.seat(*id),
    };
    Progress {
        index: applied.log_id.as_ref().map_or(0, |log_id| log_id.index),
        members: membership.nodes().map(member).collect(),
        members_revision: applied.membership.log_id().as_ref().map_or(0, |log_id| log_id.index),
        layout_revision: layout.revision,
        level,
    }
}

/// Copies all rows of a state into a new generation of another store.
fn copy_rows(from: &StateRows, to: &StateRows) -> Result<Box<dyn Install>, StorageError> {
    let mut rows = from.stream()?;
    let mut install = to.begin_install()?;
    while let Some(chunk) = rows.next_chunk(COPY_BYTES)? {
        install.put(&chunk)?;
    }
    Ok(install)
}

impl RaftStateMachine<TypeConfig> for StateStore {
    type SnapshotData = SnapshotRows;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        Ok((self.applied.log_id, self.applied.membership.clone()))
    }

    async fn apply<Strm>(&mut self, entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let mut chunks = entries.ready_chunks(CHUNK_ENTRIES);
        while let Some(chunk) = chunks.next().await {
            let work: Vec<Work> = chunk.into_iter().collect::<Result<_, _>>()?;
            self.apply_chunk(work).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        let store = self.store.clone();
        let jobs = self.jobs.clone();
        let counters = self.counters.clone();
        Builder { store, jobs, meta: self.applied.meta(), counters }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotRows) -> Result<(), io::Error> {
        let store = self.store.clone();
        let levels = self.levels;
        let space = self.space.clone();
        let installed = spawn_blocking(move || {
            let install = match snapshot {
                SnapshotRows::Received(received) => received.into_install()?,
                SnapshotRows::State(from) => copy_rows(&from, &store)?,
            };
            // Checked before these rows replace a state that this release can read.
            levels.check(stored_level(|key| install.get(key))?)?;
            let rows_bytes = install.rows_bytes();
            install.finish()?;
            space.set_rows_bytes(rows_bytes);
            let applied = Applied::load(|key| store.get(key))?;
            let progress = progress_of(&applied, &store)?;
            Ok::<_, StorageError>((applied, progress))
        });
        let (applied, progress) = installed.await.map_err(io::Error::other)?.map_err(|problem| self.noted(problem))?;
        if applied.log_id != meta.last_log_id {
            return Err(StorageError::Corrupt {
                what: format!(
                    "the snapshot's rows end at {:?}, but its metadata says {:?}",
                    applied.log_id, meta.last_log_id
                ),
            }
            .into());
        }

        self.applied = applied;
        self.counters.installed.fetch_add(1, Ordering::Relaxed);
        self.promises.replaced(progress.index);
        let store = self.store.clone();
        let rules = spawn_blocking(move || load_rules(&store)).await.map_err(io::Error::other)??;
        self.rules.send_replace(Arc::new(rules));
        let _ = self.blobs.send(AppliedBlob::Everything);
        self.progress.send_replace(progress);
        tracing::info!(log_index = self.progress.borrow().index, "snapshot installed");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        let store = self.store.clone();
        let flush_if_marked = move || {
            let has_snapshot = store.get(&keys::snapshot_marker())?.is_some();
            if has_snapshot {
                store.flush()?;
            }
            Ok::<_, StorageError>(has_snapshot)
        };
        let has_snapshot = spawn_blocking(flush_if_marked).await.map_err(io::Error::other)??;
        if !has_snapshot {
            return Ok(None);
        }
        Ok(Some(Snapshot { meta: self.applied.meta(), snapshot: SnapshotRows::State(self.store.clone()) }))
    }
}
