//! Searches the audit log of this node.

use std::collections::{HashSet, VecDeque};
use std::fs::File;
use std::io::{BufRead as _, BufReader, ErrorKind};
use std::time::Duration;

use flotilla_raft::rules::GlobMatcher;

use super::{AuditLog, AuditRecord, Log, abbreviated, files};

/// How long a search waits for others.
const SEARCH_WAIT: Duration = Duration::from_secs(10);

/// The most records that one search returns.
pub(crate) const FOUND_MAX: usize = 1000;

/// Why a search failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SearchError {
    #[error("other searches of the audit log take too long; try again later")]
    Busy,
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

impl AuditLog {
    /// The newest matching records of this node, the oldest first, at most [`FOUND_MAX`]. Does blocking I/O.
    ///
    /// # Errors
    /// A file cannot be read, or other searches take too long.
    pub(crate) fn search(&self, wanted: &AuditFilter) -> Result<Vec<AuditRecord<'static>>, SearchError> {
        let mut found = self.0.known.search(wanted)?;
        found.extend(self.0.anonymous.search(wanted)?);
        Ok(newest(found))
    }
}

/// Sorts records by time, and removes the oldest if there are too many.
pub(crate) fn newest(mut records: Vec<AuditRecord<'static>>) -> Vec<AuditRecord<'static>> {
    records.sort_by(|one, other| one.time.cmp(&other.time));
    let excess = records.len().saturating_sub(FOUND_MAX);
    records.drain(..excess);
    records
}

impl Log {
    /// A search reads up to all files, so there is only one at a time.
    fn search(&self, wanted: &AuditFilter) -> Result<Vec<AuditRecord<'static>>, SearchError> {
        let _turn = self.0.searching.try_lock_for(SEARCH_WAIT).ok_or(SearchError::Busy)?;
        let mut found: Vec<AuditRecord<'static>> = Vec::new();
        let digests: HashSet<&str> = wanted.digests.iter().map(|digest| abbreviated(digest)).collect();
        for (_, path) in files(&self.0.dir)?.into_iter().rev() {
            let room = FOUND_MAX - found.len();
            let mut matching = VecDeque::new();
            let mut is_older = false;
            // It may have been renamed or deleted since it was listed.
            let file = match File::open(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                opened => opened?,
            };
            for (number, line) in BufReader::new(file).split(b'\n').enumerate() {
                let line = line?;
                // The first record says whether older files matter.
                if number > 0 && !digests.is_empty() && !may_mention(&line, &digests) {
                    continue;
                }
                // After a crash, a line may be incomplete.
                let Ok(mut record) = serde_json::from_slice::<AuditRecord<'static>>(&line) else { continue };
                record.manifests.to_mut().retain(|manifest| digests.contains(manifest.as_str()));
                is_older |= *record.time < *wanted.since;
                if wanted.matches(&record) {
                    matching.push_back(record);
                    if matching.len() > room {
                        matching.pop_front();
                    }
                }
            }
            matching.extend(found);
            found = matching.into();
            if is_older || found.len() == FOUND_MAX {
                break;
            }
        }
        Ok(found)
    }
}

/// Whether a line may be about one of these abbreviated digests. That is much faster than parsing it.
fn may_mention(line: &[u8], digests: &HashSet<&str>) -> bool {
    let Ok(line) = str::from_utf8(line) else { return false };
    let mut named = line.match_indices("sha").filter_map(|(start, _)| line.get(start..start + 19));
    named.any(|digest| digests.contains(abbreviated(digest))) || line.contains("\"manifests\":")
}

/// The records that a search is for. `None` includes all.
#[derive(Debug, Clone, Default)]
pub(crate) struct AuditFilter {
    /// In RFC 3339 format, like the times of the records.
    pub(crate) since: String,
    pub(crate) until: Option<String>,
    pub(crate) who: Option<String>,
    pub(crate) repository: Option<GlobMatcher>,
    pub(crate) action: Option<Action>,
    /// A record must have one of these digests. An empty list includes all records.
    pub(crate) digests: Vec<String>,
}

/// A kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Action {
    /// Something was read.
    Read,
    /// Something was changed, or would have been.
    Write,
    /// The client had no permission, or could not log in. Requests without a login are left out, because clients send one to
    /// learn how to log in.
    Refused,
}

impl AuditFilter {
    fn matches(&self, record: &AuditRecord<'_>) -> bool {
        let is_repository = |glob: &GlobMatcher| {
            let also = record.also.iter().map(|name| name.rsplit_once(':').map_or(&**name, |(name, _)| name));
            record.repository.as_deref().into_iter().chain(also).any(|name| glob.is_match(name))
        };
        // Also somebody who tried to log in under this name.
        let is_who = |who: &String| {
            let user = who.strip_prefix("user:").unwrap_or(who);
            *who == record.who
                || record.who.strip_prefix("user:") == Some(user)
                || record.login.as_deref() == Some(user)
        };
        let reads = matches!(&*record.method, "GET" | "HEAD");
        *record.time >= *self.since
            && self.until.as_ref().is_none_or(|until| *record.time < **until)
            && self.who.as_ref().is_none_or(is_who)
            && self.repository.as_ref().is_none_or(is_repository)
            && (self.digests.is_empty() || self.digests.iter().any(|digest| record.is_about(digest)))
            && self.action.is_none_or(|action| match action {
                Action::Read => reads,
                Action::Write => !reads,
                Action::Refused => {
                    let is_login = record.login.is_some() || record.path.starts_with("/token");
                    record.status == 403 || (matches!(record.status, 401 | 429) && is_login)
                }
            })
    }
}

#[cfg(test)]
mod tests {
    use std::borrow::Cow;

    use flotilla_raft::rules::glob;

    use super::super::tests::{config, record};
    use super::*;

    fn found(log: &AuditLog, since: u64, who: Option<&str>, repository: Option<&str>) -> Vec<String> {
        let since = record(since).time.into_owned();
        let repository = repository.map(|pattern| glob(pattern).expect("a glob"));
        let wanted = AuditFilter { since, who: who.map(str::to_owned), repository, ..AuditFilter::default() };
        let found = log.search(&wanted).expect("read").into_iter();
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
        let repository = Some(glob("payments/**").expect("a glob"));
        let transaction = log.search(&AuditFilter { repository, ..AuditFilter::default() }).expect("read");
        assert!(transaction.len() == 1 && transaction[0].who == "robot:ci" && transaction[0].node == "n1");
        assert!(!log.is_broken());
    }

    #[test]
    fn an_action_is_a_kind_of_request() {
        for (method, status, login, actions) in [
            ("GET", 200, None, &[Action::Read][..]),
            ("HEAD", 403, None, &[Action::Read, Action::Refused]),
            ("PUT", 201, None, &[Action::Write]),
            ("GET", 401, None, &[Action::Read]),
            ("GET", 429, Some("alice"), &[Action::Read, Action::Refused]),
            ("DELETE", 401, Some("alice"), &[Action::Write, Action::Refused]),
        ] {
            let login = login.map(Into::into);
            let record = AuditRecord { method: method.into(), status, login, ..AuditRecord::default() };
            for action in [Action::Read, Action::Write, Action::Refused] {
                let wanted = AuditFilter { action: Some(action), ..AuditFilter::default() };
                assert_eq!(wanted.matches(&record), actions.contains(&action), "{method} {status} {action:?}");
            }
        }
    }
}
