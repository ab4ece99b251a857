//! Searches the audit log of this node.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::AuditLog;
use super::changes::ChangeReader;
use super::filter::{AuditAction, AuditFilter};
use super::lines::LineBlock;
use super::operation::abbreviated;
use super::paging::{AuditPage, NewestRecords};
use super::pruning::{CURRENT, files};
use super::record::time_in;
use super::writer::Log;
use crate::process::progress::{Amount, Progress, ProgressBar};
use crate::values::timestamp::rfc3339;

/// How long a search waits for others.
const SEARCH_WAIT: Duration = Duration::from_secs(10);

/// The most records that one search returns.
pub(crate) const FOUND_MAX: usize = 1000;

/// How much later than the last change of its file the time of a record may be. File systems use a coarse clock.
const FILE_TIME_SLACK: Duration = Duration::from_secs(2);

/// Why a search failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SearchError {
    #[error("other searches of the audit log take too long; try again later")]
    Busy,
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl AuditLog {
    /// The newest matching records of this node. Does blocking I/O.
    ///
    /// # Errors
    /// A file cannot be read, or other searches take too long.
    pub(crate) fn search(&self, wanted: &AuditFilter, limit: usize) -> Result<AuditPage, SearchError> {
        let mut newest = NewestRecords::new(limit);
        // The runs are read first, and the gaps last, so that neither claims more than was searched.
        let mut coverage = self.0.changes.coverage()?;
        let is_adopting = self.0.changes.adopt_after_ms()?.is_some();
        let digests = wanted.digests.iter().map(|digest| abbreviated(digest)).collect();
        self.0.changes.read(&mut ChangeSearch { wanted, digests, newest: &mut newest })?;
        if !wanted.only_changes || is_adopting {
            self.0.known.search(wanted, &mut newest)?;
            self.0.anonymous.search(wanted, &mut newest)?;
        }
        coverage.gaps = self.0.gaps.all();
        Ok(AuditPage { coverage: Some(coverage), ..newest.into_page() })
    }
}

struct ChangeSearch<'a> {
    wanted: &'a AuditFilter,
    /// The abbreviated digests of the filter.
    digests: HashSet<&'a str>,
    newest: &'a mut NewestRecords,
}

impl ChangeReader for ChangeSearch<'_> {
    fn wants(&self, oldest_ms: u64, newest_ms: u64) -> bool {
        self.wanted.action != Some(AuditAction::Read)
            && *rfc3339(newest_ms) >= *self.newest.begins_at().max(&self.wanted.since)
            && self.wanted.until.as_ref().is_none_or(|until| rfc3339(oldest_ms) < *until)
    }

    fn read(&mut self, json: &str) -> bool {
        if time_in(json).is_some_and(|time| time < self.newest.begins_at() || !self.wanted.includes_time(time)) {
            return true;
        }
        let Ok(found) = self.wanted.record_in(json, &self.digests) else { return false };
        if let Some(record) = found {
            self.newest.add(record);
        }
        true
    }
}

impl Log {
    /// A search reads up to all files, so there is only one at a time.
    fn search(&self, wanted: &AuditFilter, newest: &mut NewestRecords) -> Result<(), SearchError> {
        let mut index = self.0.searching.try_lock_for(SEARCH_WAIT).ok_or(SearchError::Busy)?;
        let digests = wanted.digests.iter().map(|digest| abbreviated(digest)).collect();
        let mut search = RequestSearch { wanted, digests, newest, oldest_seen: None };

        // The current file is opened before the others are listed, so that it is found if it is renamed in between.
        let current_path = self.0.dir.join(CURRENT);
        let current = open(&current_path)?;
        let mut current_inode = None;
        if let Some(file) = &current {
            current_inode = Some(file.metadata()?.ino());
            search.read(file, index.blocks(&current_path, file)?)?;
        }
        let files = files(&self.0.dir)?;
        let progress = ProgressBar::empty();
        // The size of the log would tell an owner about the requests of others.
        if wanted.scope.is_none() {
            progress.set(Some(Progress::new("searched", 0, Amount::Count(files.len() as u64, "file"))));
        }
        for (modified, path) in files.into_iter().rev() {
            progress.add(1);
            if path == current_path || (!index.contains(&path) && search.seems_too_old(modified)) {
                continue;
            }
            if let Some(file) = open(&path)?
                && Some(file.metadata()?.ino()) != current_inode
            {
                search.read(&file, index.blocks(&path, &file)?)?;
            }
        }
        Ok(())
    }

    /// Indexes the finished files, so that no search has to read them whole. Does blocking I/O.
    pub(super) fn index_files(&self) -> io::Result<()> {
        self.0.searching.lock().forget_deleted_files();
        for (_, path) in files(&self.0.dir)?.into_iter().rev().filter(|(_, path)| !path.ends_with(CURRENT)) {
            if let Some(file) = open(&path)? {
                self.0.searching.lock().blocks(&path, &file)?;
            }
        }
        Ok(())
    }
}

/// A search through the files of one log of requests.
struct RequestSearch<'a> {
    wanted: &'a AuditFilter,
    /// The abbreviated digests of the filter.
    digests: HashSet<&'a str>,
    newest: &'a mut NewestRecords,
    /// The earliest time in the files so far.
    oldest_seen: Option<String>,
}

impl RequestSearch<'_> {
    /// The time before which no record gets on the page.
    fn begins_at(&self) -> &str {
        self.newest.begins_at().max(&self.wanted.since)
    }

    /// Judges a file that has not been indexed yet. The records of later files and the file system must agree, because a
    /// clock may have jumped.
    fn seems_too_old(&self, modified: SystemTime) -> bool {
        let begins_at = self.begins_at();
        self.oldest_seen.as_deref().is_some_and(|time| time < begins_at) && *latest_time(modified) < *begins_at
    }

    fn read(&mut self, file: &File, blocks: &[LineBlock]) -> io::Result<()> {
        for block in blocks.iter().rev() {
            let Some(oldest) = &block.oldest else { continue };
            if self.oldest_seen.as_ref().is_none_or(|seen| oldest < seen) {
                self.oldest_seen = Some(oldest.clone());
            }
            if *block.newest < *self.begins_at() || self.wanted.until.as_ref().is_some_and(|until| oldest >= until) {
                continue;
            }
            for line in block.read(file)?.split(|byte| *byte == b'\n') {
                // After a crash, a line may be incomplete.
                let Ok(line) = std::str::from_utf8(line) else { continue };
                if time_in(line).is_some_and(|time| time < self.begins_at() || !self.wanted.includes_time(time)) {
                    continue;
                }
                if let Ok(Some(record)) = self.wanted.record_in(line, &self.digests) {
                    self.newest.add(record);
                }
            }
        }
        Ok(())
    }
}

/// `None` if the file has been renamed or deleted.
fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

/// The latest time that a record in a file can have.
fn latest_time(modified: SystemTime) -> String {
    let time = modified.duration_since(UNIX_EPOCH).unwrap_or_default() + FILE_TIME_SLACK;
    rfc3339(time.as_millis() as u64)
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use super::super::operation::AuditOperation;
    use super::super::tests::{config, record, request, scope};
    use super::*;
    use crate::access::audit::{AuditRecord, AuditVerb, WantedAccount, WantedImages};

    fn found(log: &AuditLog, since: u64, who: Option<&str>, repository: Option<&str>) -> Vec<String> {
        let since = record(since).time.into_owned();
        let repository = repository.map(|pattern| WantedImages::parse(pattern).expect("a glob"));
        let wanted = AuditFilter { since, who: who.map(WantedAccount::new), repository, ..AuditFilter::default() };
        let found = log.search(&wanted, FOUND_MAX).expect("read").records.into_iter();
        found.filter_map(|record| record.repository.map(Cow::into_owned)).collect()
    }

    #[test]
    fn records_are_found_by_time_client_and_repository() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = AuditLog::start(folder.path(), "n1", &config(1 << 20)).expect("started");
        (0..10).for_each(|number| log.add(&record(number)));
        let also = Cow::Owned(vec!["payments/app:v1".to_owned()]);
        let node = log.node().into();
        let authenticated_by = Some("robot token".into());
        log.add(&AuditRecord { node, also, authenticated_by, repository: None, who: "robot:ci".into(), ..record(10) });
        log.close();
        assert_eq!(found(&log, 7, None, None), ["team/app-7", "team/app-8", "team/app-9"]);
        assert_eq!(found(&log, 5, Some("user:alice"), None), ["team/app-6", "team/app-8"]);
        assert_eq!(found(&log, 0, None, Some("team/*-3")), ["team/app-3"]);
        let repository = Some(WantedImages::parse("payments/**").expect("a glob"));
        let wanted = AuditFilter { repository, ..AuditFilter::default() };
        let transaction = log.search(&wanted, FOUND_MAX).expect("read").records;
        assert!(transaction.len() == 1 && transaction[0].who == "robot:ci" && transaction[0].node == "n1");
        assert!(!log.is_broken());
    }

    #[test]
    fn a_record_from_before_the_clock_went_back_is_found_in_an_old_file() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit-1.jsonl");
        std::fs::write(&path, serde_json::to_string(&record(50)).expect("JSON") + "\n").expect("written");
        File::open(&path).and_then(|file| file.set_modified(UNIX_EPOCH)).expect("dated");
        let log = AuditLog::start(folder.path(), "n1", &config(1 << 20)).expect("started");
        log.add(&record(1));
        log.close();
        log.0.known.index_files().expect("indexed");
        assert_eq!(found(&log, 40, None, None), ["team/app-50"]);
    }

    #[test]
    fn what_an_owner_may_not_see_neither_fills_a_page_nor_matches_a_filter() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = AuditLog::start(folder.path(), "n1", &config(1 << 20)).expect("started");
        let [theirs, hidden] = ["a", "b"].map(|digit| format!("sha256:{}", digit.repeat(64)));
        let set = |name: &str, digest: &str| AuditOperation::new(AuditVerb::SetTag, name).with_manifest(digest);
        for number in 0..10 {
            let mut operations = vec![set("other/app:v1", &hidden)];
            if number == 5 {
                operations.push(set("team/app:v1", &theirs));
            }
            let time = record(number).time;
            let login = Some("bob".into());
            log.add(&AuditRecord { time, operations, login, ..request("POST /api/v1/transactions", 200) });
        }
        log.close();

        let owner = AuditFilter { scope: Some(scope()), only_changes: true, ..AuditFilter::default() };
        let page = log.search(&owner, 1).expect("read");
        assert!(page.records.len() == 1 && page.next_until.is_none(), "{page:?}");
        for (wanted, for_owner) in [
            (AuditFilter { digests: vec![theirs], ..owner.clone() }, 1),
            (AuditFilter { digests: vec![hidden], ..owner.clone() }, 0),
            (AuditFilter { repository: Some(WantedImages::parse("other/**").expect("a glob")), ..owner.clone() }, 0),
            (AuditFilter { who: Some(WantedAccount::new("bob")), ..owner.clone() }, 0),
        ] {
            assert_eq!(log.search(&wanted, 1).expect("read").records.len(), for_owner, "{wanted:?}");
            let auditor = AuditFilter { scope: None, ..wanted };
            assert_eq!(log.search(&auditor, 1).expect("read").records.len(), 1, "{auditor:?}");
        }
    }

    #[test]
    fn an_action_is_a_kind_of_request() {
        for (method, status, login, actions) in [
            ("GET", 200, None, &[AuditAction::Read][..]),
            ("HEAD", 403, None, &[AuditAction::Read, AuditAction::Refused]),
            ("PUT", 201, None, &[AuditAction::Write]),
            ("GET", 401, None, &[AuditAction::Read]),
            ("GET", 429, Some("alice"), &[AuditAction::Read, AuditAction::Refused]),
            ("DELETE", 401, Some("alice"), &[AuditAction::Write, AuditAction::Refused]),
        ] {
            let login = login.map(Into::into);
            let record = AuditRecord { method: method.into(), status, login, ..AuditRecord::default() };
            for action in [AuditAction::Read, AuditAction::Write, AuditAction::Refused] {
                let wanted = AuditFilter { action: Some(action), ..AuditFilter::default() };
                assert_eq!(wanted.matches(&record), actions.contains(&action), "{method} {status} {action:?}");
            }
        }
    }
}
