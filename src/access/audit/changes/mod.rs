//! The records of changes, of all nodes (docs/adr/0039). Each node keeps all of them in `audit/changes`, apart from reads.
//!
//! A node numbers its records anew after each start. Only it adds to such a run, so two copies never conflict, and the
//! longer one is the better one.

mod copies;
mod files;
mod limits;
mod segment;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_storage::durable_file;
use parking_lot::{Mutex, MutexGuard};
use uuid::Uuid;

use super::coverage::{LogCoverage, NodeRun};
use super::gaps::{Gap, GapCause, Gaps};
use super::record::{AuditRecord, Lines};
use crate::access::fairness::{Holder, Shortage};
use crate::values::timestamp::now_ms;
pub(crate) use copies::{ChangeOffer, HeldChanges};
use files::ChangeFiles;
use limits::SegmentUsage;
use segment::{NumberedLine, Segment};

/// The directory below that of the audit log.
const DIR: &str = "changes";

/// How long to wait for the files. If the disk hangs, threads must not pile up.
const LOCK_TIMEOUT: Duration = Duration::from_secs(4);

/// The most bytes that wait in memory while the files cannot be written.
const UNWRITTEN_MAX: usize = 8 << 20;

/// How often the files are checked and the index is saved, if there is no other reason.
const CHECKED_EVERY: Duration = Duration::from_secs(60);

/// The most files that one round of pruning rewrites.
const REWRITES_MAX: usize = 100;

/// The changes that this node has. Its methods do blocking I/O, unless they say otherwise.
pub(crate) struct ChangeStore {
    dir: PathBuf,
    run_file: PathBuf,
    node: String,
    gaps: Gaps,
    bytes_max: u64,
    files: Mutex<ChangeFiles>,
    /// Locked before `files`.
    unwritten: Mutex<UnwrittenChanges>,
    /// Held while files are searched or deleted, and locked before `files`.
    usage: Mutex<SegmentUsage>,
    checked: Mutex<Instant>,
    /// The size of the files, in bytes.
    pub(super) bytes: Arc<AtomicU64>,
    /// Records up to this time are too old, in milliseconds since the Unix epoch.
    pub(super) expired_ms: AtomicU64,
    is_failing: AtomicBool,
    /// The last run of this node with these files.
    pub(super) previous: Option<NodeRun>,
    pub(super) began_ms: u64,
}

#[derive(Default)]
struct UnwrittenChanges {
    lines: String,
    /// The number of the last record of this run.
    last: u64,
}

/// Makes the next start with an audit log in this directory report a gap.
pub(crate) fn note_interruption(audit_dir: &Path) -> io::Result<()> {
    durable_file::remove(&run_file(audit_dir)).map_err(io::Error::other)
}

/// The file with the id of the node's last run. It is outside the directory, so that an older copy of that is noticed.
fn run_file(audit_dir: &Path) -> PathBuf {
    audit_dir.with_extension("run")
}

impl ChangeStore {
    /// Opens the files, and begins a run.
    pub(super) fn open(audit_dir: &Path, node: &str, bytes_max: u64, gaps: Gaps) -> Self {
        let dir = audit_dir.join(DIR);
        let mut files = ChangeFiles::open(dir.clone(), node, gaps.clone(), (bytes_max / 256).clamp(4 << 10, 8 << 20));
        let began_ms = now_ms();
        let previous = files.index.runs.get(&files.index.own).cloned();
        let through_ms = previous.as_ref().map_or(0, |run| run.through_ms);
        let run_file = run_file(audit_dir);
        if previous.is_some() && !std::fs::read(&run_file).is_ok_and(|id| id == files.index.own.as_bytes()) {
            gaps.add(Gap::new(GapCause::NotRecorded, node, through_ms, began_ms));
        }
        files.index.adopt_after_ms.get_or_insert(through_ms);
        files.index.own = Uuid::new_v4();
        let disk = previous.as_ref().map_or(files.index.own, |run| run.disk);
        *files.own_run() =
            NodeRun { node: node.to_owned(), disk, began_ms, through_ms: began_ms, ..NodeRun::default() };
        Self {
            dir,
            run_file,
            node: node.to_owned(),
            gaps,
            bytes_max,
            bytes: Arc::new(files.bytes().into()),
            files: Mutex::new(files),
            unwritten: Mutex::default(),
            usage: Mutex::default(),
            checked: Mutex::new(Instant::now()),
            expired_ms: AtomicU64::new(0),
            is_failing: AtomicBool::new(false),
            previous,
            began_ms,
        }
    }

    /// Saves that the run has begun, so that a crash is noticed. `has_state` says whether the node has run before.
    pub(crate) fn begin(&self, has_state: bool) -> io::Result<()> {
        if has_state && self.previous.is_none() {
            self.gaps.add(Gap::new(GapCause::NotRecorded, &self.node, 0, self.began_ms));
        }
        let mut files = self.files()?;
        files.save()?;
        durable_file::write_atomically(&self.run_file, files.index.own.as_bytes()).map_err(io::Error::other)
    }

    fn files(&self) -> io::Result<MutexGuard<'_, ChangeFiles>> {
        locked(&self.files)
    }

    /// Whether the last records could not be written. Does not block.
    pub(super) fn is_failing(&self) -> bool {
        self.is_failing.load(Ordering::Relaxed)
    }

    /// Adds records of this node. If that fails, the next call tries again.
    pub(super) fn add(&self, records: &[AuditRecord<'_>]) -> io::Result<()> {
        let mut unwritten = self.unwritten.lock();
        for record in records {
            if self.is_failing() && unwritten.lines.len() >= UNWRITTEN_MAX {
                self.gaps.add(Gap::new(GapCause::Unwritten, &self.node, record.time_ms(), record.time_ms()));
                continue;
            }
            let mut json = Lines::default();
            json.push(record);
            unwritten.last += 1;
            let line = format!("{}\t{}", unwritten.last, String::from_utf8_lossy(&json.text));
            unwritten.lines.push_str(&line);
        }
        if unwritten.lines.is_empty() {
            return Ok(());
        }
        let mut files = self.files.lock();
        let own = files.index.own;
        let written = files.append(own, &unwritten.lines);
        self.is_failing.store(written.is_err(), Ordering::Relaxed);
        if written.is_ok() {
            unwritten.lines = String::new();
        }
        written
    }

    /// Notes that all changes of this node before a time have been added.
    pub(super) fn set_through(&self, time_ms: u64) -> io::Result<()> {
        if !self.is_failing() {
            let mut files = self.files()?;
            files.own_run().through_ms = time_ms;
            files.own_run().updates += 1;
        }
        Ok(())
    }

    /// Ends the run.
    pub(super) fn close(&self) -> io::Result<()> {
        self.set_through(now_ms())?;
        let mut files = self.files()?;
        files.own_run().is_closed = !self.is_failing();
        files.save()
    }

    /// Syncs the files, and notes which nodes are no longer among the `members`.
    pub(crate) fn sync(&self, members: &[String]) -> io::Result<()> {
        let mut files = self.files()?;
        // A node that has not joined yet knows no members.
        for run in files.index.runs.values_mut().filter(|run| !run.is_closed && !members.is_empty()) {
            run.removed_ms = if members.contains(&run.node) { None } else { run.removed_ms.or(Some(now_ms())) };
        }
        let mut checked = self.checked.lock();
        if checked.elapsed() >= CHECKED_EVERY {
            *checked = Instant::now();
            files.check();
            files.must_save = true;
        }
        self.bytes.store(files.bytes().min(self.bytes_max), Ordering::Relaxed);
        if files.must_save || files.index.gaps != self.gaps.all() { files.save() } else { files.sync() }
    }

    /// Deletes what is too old or too much, and reports the accounts that have to give way.
    pub(super) fn prune(&self, shortage: &Shortage) -> io::Result<()> {
        for _ in 0..REWRITES_MAX {
            let mut usage = self.usage.lock();
            let mut files = self.files()?;
            files.expire(self.expired_ms.load(Ordering::Relaxed))?;
            if files.bytes() <= self.bytes_max {
                break;
            }
            let segments = files.index.segments.clone();
            drop(files);
            usage.update(&self.dir, &segments)?;
            let Some((account, segment)) = usage.next_to_delete(segments) else { break };
            self.files()?.delete_from(&segment, &account)?;
            shortage.note(&Holder::Account(account.into()));
        }
        Ok(())
    }

    /// The next offer for a node that has these changes.
    pub(crate) fn offer(&self, held: &HeldChanges) -> io::Result<ChangeOffer> {
        Ok(self.files()?.offer(held))
    }

    /// Stores what another node offers, and says what this one has now.
    pub(crate) fn accept(&self, offer: ChangeOffer) -> io::Result<HeldChanges> {
        self.files()?.accept(offer, self.expired_ms.load(Ordering::Relaxed))
    }

    pub(super) fn coverage(&self) -> io::Result<LogCoverage> {
        Ok(self.files()?.coverage())
    }

    /// The time after which the log of requests may have changes that are not here.
    pub(super) fn adopt_after_ms(&self) -> io::Result<Option<u64>> {
        Ok(self.files()?.index.adopt_after_ms)
    }

    pub(super) fn finish_adoption(&self) -> io::Result<()> {
        let mut files = self.files()?;
        files.index.adopt_after_ms = None;
        files.save()
    }

    /// Shows records to a reader, roughly the newest first.
    pub(super) fn read(&self, reader: &mut dyn ChangeReader) -> io::Result<()> {
        let _turn = locked(&self.usage)?;
        let mut segments: Vec<Segment> = self.files()?.index.segments.clone();
        segments.sort_by_key(|segment| std::cmp::Reverse(segment.newest_ms));
        for segment in segments {
            if !reader.wants(segment.oldest_ms, segment.newest_ms) {
                continue;
            }
            let text = segment.read(&self.dir)?;
            let mut is_intact = text.len() as u64 >= segment.bytes;
            for line in text.lines().rev() {
                is_intact &= NumberedLine::parse(line).is_some_and(|line| reader.read(line.json));
            }
            if !is_intact {
                self.gaps.add(Gap::new(GapCause::Damaged, &self.node, segment.oldest_ms, segment.newest_ms));
            }
        }
        Ok(())
    }
}

/// Looks at stored changes.
pub(super) trait ChangeReader {
    /// Whether records between these times are of interest, in milliseconds since the Unix epoch.
    fn wants(&self, oldest_ms: u64, newest_ms: u64) -> bool;

    /// Takes a record as JSON. Returns `false` if it is damaged.
    fn read(&mut self, json: &str) -> bool;
}

fn locked<T>(mutex: &Mutex<T>) -> io::Result<MutexGuard<'_, T>> {
    let busy = || io::Error::new(io::ErrorKind::TimedOut, "the files of the audit log are busy");
    mutex.try_lock_for(LOCK_TIMEOUT).ok_or_else(busy)
}
