//! Keeps the files of a log within their size and age.
//!
//! If one client has more than a quarter of the log, it loses its oldest records, and the others keep theirs. So a loop only
//! pushes out its own records. Otherwise, the oldest file is deleted.

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use serde::Deserialize;

use super::gaps::{Gap, GapCause, Gaps};
use super::lines::BlockIndex;
use crate::access::fairness::{Holder, PoolUsage, Shortage};
use crate::process::config::AuditConfig;
use crate::values::timestamp::rfc3339;

/// The file that is being written.
pub(super) const CURRENT: &str = "audit.jsonl";

/// The number of files that share the maximum size.
pub(super) const FILES: u64 = 10;

/// How the names of files begin from which the records of a client were removed.
const KEPT: &str = "kept-";

/// How far the time has to move before old files are looked for again.
const EXPIRED_EVERY: Duration = Duration::from_secs(60 * 60);

/// The time against which the age of files is measured. It is not the machine's clock, because one start with a date in
/// the future would then delete the whole log.
#[derive(Default)]
pub(super) struct ExpiryTime {
    /// The last time that was given. While there is none, no file is too old.
    pub(super) given: Option<SystemTime>,
    /// The time that the last pruning has used.
    used: Option<SystemTime>,
}

impl ExpiryTime {
    /// Whether the time has moved far enough for another pruning.
    pub(super) fn is_due(&self) -> bool {
        match (self.given, self.used) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some(given), Some(used)) => distance(given, used) > EXPIRED_EVERY,
        }
    }

    /// Records that a pruning begins, and returns the time for it.
    pub(super) fn begin_pruning(&mut self) -> Option<SystemTime> {
        self.used = self.given;
        self.given
    }
}

/// How far two times are apart, whichever is later.
pub(super) fn distance(one: SystemTime, other: SystemTime) -> Duration {
    one.duration_since(other).unwrap_or_else(|error| error.duration())
}

/// All files with the time of their last change, the oldest first.
pub(super) fn files(dir: &Path) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let modified = path.metadata().and_then(|metadata| metadata.modified());
        if let (Some("jsonl"), Ok(modified)) = (path.extension().and_then(OsStr::to_str), modified) {
            files.push((modified, path));
        }
    }
    files.sort();
    Ok(files)
}

/// What one directory of requests gets of the audit log, and where it reports what it loses.
#[derive(Clone)]
pub(super) struct LogShare {
    pub(super) config: AuditConfig,
    pub(super) node: String,
    /// Set if all records have this account.
    pub(super) account: Option<&'static str>,
    /// The size of the changes, in bytes.
    pub(super) changes_bytes: Arc<AtomicU64>,
    pub(super) gaps: Gaps,
    pub(super) shortage: Shortage,
}

impl LogShare {
    /// Half of what the changes leave, in bytes.
    pub(super) fn max_size(&self) -> u64 {
        let all = self.config.max_size.as_u64();
        (all - self.changes_bytes.load(Ordering::Relaxed).min(all / 2)) / 2
    }

    /// Notes that records are deleted from the file that was last written at this time.
    fn note_deletion(&self, modified: SystemTime) {
        let until_ms = modified.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        let gap = Gap::new(GapCause::ReadsDeleted, &self.node, 0, until_ms);
        self.gaps.add(Gap { account: self.account.map(str::to_owned), ..gap });
    }
}

/// Deletes old records of one log.
#[derive(Default)]
pub(super) struct Pruner {
    /// The bytes that the larger clients have in each finished file, so that it is only read once.
    written: HashMap<PathBuf, Vec<(Holder, usize)>>,
    /// The lock of searches. One that ran while records move would miss them, or find them twice.
    searching: Arc<Mutex<BlockIndex>>,
}

impl Pruner {
    pub(super) fn new(searching: Arc<Mutex<BlockIndex>>) -> Self {
        Self { searching, ..Self::default() }
    }

    /// Deletes what is too much, or too old at the time `as_of`, and reports the clients whose records were deleted first.
    /// Does blocking I/O.
    pub(super) fn prune(&mut self, dir: &Path, share: &LogShare, as_of: Option<SystemTime>) -> io::Result<()> {
        for (modified, path) in files(dir)? {
            let age = as_of.and_then(|as_of| as_of.duration_since(modified).ok());
            if age.is_some_and(|age| age > share.config.max_age) && !begins_with(&path, CURRENT) {
                share.note_deletion(modified);
                fs::remove_file(path)?;
            }
        }
        self.written.retain(|path, _| path.exists());
        let max_size = share.max_size();
        // Each round removes a file, or at least a hundredth of one.
        loop {
            let mut all = files(dir)?;
            // In a flood, the current file outgrows its part before it is finished. Others must not pay for that.
            let counted =
                |path: &Path| size(path).min(if begins_with(path, CURRENT) { max_size / FILES } else { u64::MAX });
            if all.iter().map(|(_, path)| counted(path)).sum::<u64>() <= max_size {
                return Ok(());
            }
            all.retain(|(_, path)| !begins_with(path, CURRENT));
            let Some((modified, oldest)) = all.first() else { return Ok(()) };
            match self.remove_from_largest(&all, share) {
                Ok(Some(holder)) => share.shortage.note(&holder),
                other => {
                    if let Err(error) = other {
                        tracing::warn!(%error, dir = %dir.display(), "cannot keep the audit records of smaller clients");
                    }
                    share.note_deletion(*modified);
                    fs::remove_file(oldest)?;
                }
            }
        }
    }

    /// If a client has more than a quarter of these files, removes its records from the oldest one, and returns it.
    fn remove_from_largest(&mut self, all: &[(SystemTime, PathBuf)], share: &LogShare) -> io::Result<Option<Holder>> {
        let mut pool_usage = PoolUsage::default();
        let mut total = 0;
        for (_, path) in all {
            if !self.written.contains_key(path) {
                self.written.insert(path.clone(), larger_clients(path)?);
            }
            self.written[path].iter().for_each(|(holder, bytes)| pool_usage.add(holder, *bytes));
            total += size(path);
        }
        let Some(largest) = pool_usage.largest().filter(|holder| pool_usage.of(holder) as u64 > total / 4) else {
            return Ok(None);
        };
        let has_records = |path: &PathBuf| self.written[path].iter().any(|(holder, _)| holder == largest);
        let Some(position) = all.iter().position(|(_, path)| has_records(path)) else { return Ok(None) };
        let (modified, path) = &all[position];
        let before = position.checked_sub(1).map(|position| all[position].1.as_path());
        let target = kept_file(path, before, *modified, share.max_size() / FILES);
        share.note_deletion(*modified);
        self.written.remove(path);
        self.written.remove(&target);
        let _searching = self.searching.lock();
        keep_others(path, &target, largest, *modified)?;
        Ok(Some(largest.clone()))
    }
}

fn size(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

fn begins_with(path: &Path, start: &str) -> bool {
    path.file_name().and_then(OsStr::to_str).is_some_and(|name| name.starts_with(start))
}

/// The file for what is left of the one at `path`. That is the one before it if possible, so that a flood does not leave
/// countless small files. It covers at most a day, like the others, because it expires as a whole.
fn kept_file(path: &Path, before: Option<&Path>, time: SystemTime, size_max: u64) -> PathBuf {
    let time = rfc3339(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64).replace(':', "-");
    let day = format!("{KEPT}{}", time.split('T').next().unwrap_or_default());
    let before = before.filter(|before| begins_with(before, &day) && size(before) < size_max);
    let new = || path.with_file_name(format!("{KEPT}{time}-{:.8}.jsonl", uuid::Uuid::new_v4().to_string()));
    before.map_or_else(new, Path::to_owned)
}

fn lines(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Vec<u8>>>> {
    Ok(BufReader::new(File::open(path)?).split(b'\n'))
}

/// The clients that have more than a hundredth of a file, with their bytes.
fn larger_clients(path: &Path) -> io::Result<Vec<(Holder, usize)>> {
    let mut written = HashMap::<Holder, usize>::new();
    for line in lines(path)? {
        let line = line?;
        if let Some(holder) = holder(&line) {
            *written.entry(holder).or_default() += line.len();
        }
    }
    let least = size(path) / 100;
    Ok(written.into_iter().filter(|(_, bytes)| *bytes as u64 > least).collect())
}

/// Appends the records of all clients but one to `target`, and deletes the file.
fn keep_others(path: &Path, target: &Path, largest: &Holder, modified: SystemTime) -> io::Result<()> {
    let mut kept = BufWriter::new(OpenOptions::new().create(true).append(true).open(target)?);
    for line in lines(path)? {
        let line = line?;
        if !line.is_empty() && holder(&line).as_ref() != Some(largest) {
            kept.write_all(&line)?;
            kept.write_all(b"\n")?;
        }
    }
    let kept = kept.into_inner()?;
    // Searches and the limit of age rely on the time of a file.
    kept.set_modified(modified)?;
    kept.sync_all()?;
    if kept.metadata()?.len() == 0 {
        fs::remove_file(target)?;
    }
    fs::remove_file(path)
}

/// The client of a record; `None` for one that reports a gap, or an incomplete line.
fn holder(line: &[u8]) -> Option<Holder> {
    #[derive(Deserialize)]
    struct Sender<'a> {
        #[serde(borrow)]
        who: Cow<'a, str>,
        address: &'a str,
        authenticated_by: Option<&'a str>,
    }
    let record: Sender<'_> = serde_json::from_slice(line).ok()?;
    sender(&record.who, record.authenticated_by.is_some(), record.address)
}

/// The client of a record with these fields.
pub(super) fn sender(who: &str, has_login: bool, address: &str) -> Option<Holder> {
    if has_login { Some(Holder::Account(who.into())) } else { address.parse().ok().map(Holder::Address) }
}

#[cfg(test)]
mod tests {
    use super::super::tests::share;
    use super::*;

    const MAX_SIZE: u64 = 20_000;

    /// Writes 50 files of 20 records, whose accounts `who` chooses by these two numbers. Returns what is left, and the
    /// subjects of the problems.
    fn left(who: impl Fn(u64, u64) -> String) -> (String, Vec<String>) {
        let folder = tempfile::tempdir().expect("a folder");
        let share = share(MAX_SIZE);
        let mut pruner = Pruner::default();
        let began = SystemTime::now() - Duration::from_secs(60);
        for number in 0..50 {
            let mut file = File::create(folder.path().join(format!("audit-{number}.jsonl"))).expect("created");
            for line in 0..20 {
                let who = who(number, line);
                let record =
                    format!(r#"{{"who":"{who}","address":"::1","authenticated_by":"password","file":{number}}}"#);
                writeln!(file, "{record}").expect("written");
            }
            file.set_modified(began + Duration::from_secs(number)).expect("dated");
            pruner.prune(folder.path(), &share, None).expect("pruned");
        }
        let files = files(folder.path()).expect("listed");
        let text: String = files.iter().map(|(_, path)| fs::read_to_string(path).expect("read")).collect();
        assert!((MAX_SIZE * 3 / 4..=MAX_SIZE).contains(&(text.len() as u64)), "{} bytes", text.len());
        (text, share.shortage.problems().into_iter().map(|problem| problem.subject).collect())
    }

    #[test]
    fn a_loop_only_pushes_out_its_own_records() {
        let (text, problems) = left(|_, line| if line == 7 { "user:alice" } else { "robot:ci" }.into());
        assert_eq!(text.matches("user:alice").count(), 50);
        assert_eq!(problems, ["robot:ci (audit log)"]);
    }

    #[test]
    fn a_flood_in_the_current_file_pushes_out_no_older_records() {
        let folder = tempfile::tempdir().expect("a folder");
        let share = share(MAX_SIZE);
        let record = |who| format!("{}\n", serde_json::json!({"who": who, "address": "::1", "authenticated_by": "a"}));
        let older = folder.path().join("audit-1.jsonl");
        fs::write(&older, record("user:alice")).expect("written");
        fs::write(folder.path().join(CURRENT), record("robot:ci").repeat(1000)).expect("written");
        Pruner::default().prune(folder.path(), &share, None).expect("pruned");
        assert!(older.exists() && share.shortage.problems().is_empty());
    }

    #[test]
    fn records_from_before_a_loop_are_kept() {
        let (text, problems) = left(|file, _| if file < 3 { "user:alice" } else { "robot:ci" }.into());
        assert_eq!(text.matches("user:alice").count(), 60);
        assert_eq!(problems, ["robot:ci (audit log)"]);
    }

    #[test]
    fn a_loop_shares_a_full_log_with_the_client_that_had_filled_it() {
        let (text, _) = left(|file, _| if file < 20 { "user:alice" } else { "robot:ci" }.into());
        assert!(["user:alice", "robot:ci"].iter().all(|who| text.matches(who).count() >= 100), "{text}");
    }

    #[test]
    fn an_evenly_filled_log_loses_its_oldest_records_without_a_problem() {
        let (text, problems) = left(|_, line| format!("user:u{line}"));
        assert!(problems.is_empty() && text.contains("\"file\":40}") && !text.contains("\"file\":30}"));
    }
}
