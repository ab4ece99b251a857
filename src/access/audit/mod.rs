//! The audit log: one JSON line for each request to the client port, also for refused ones, and for each change that the
//! nodes make by themselves.
//!
//! Each node's [`writer`] keeps its own records. Requests without a login have files of their own, because anyone can send
//! many of them. The [`changes`] among them are also kept apart, and on all nodes. Whatever is deleted or lost leaves one of
//! the [`gaps`], from which a search knows its [`coverage`].
//!
//! A record has the [`operation`]s that its handler has stated, or else [`requests`] finds them from its path. A change
//! also has its [`effects`]. Its [`sentence`], and what is in the [`scope`] of an owner, follow from these.

mod changes;
mod coverage;
mod csv;
mod effects;
mod filter;
mod gaps;
mod lines;
mod names;
mod operation;
mod paging;
mod pending;
mod pruning;
mod record;
mod recording;
mod requests;
mod scope;
mod search;
mod sentence;
mod writer;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, UNIX_EPOCH};

use flotilla_raft::actor::ANONYMOUS;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::access::fairness::{Holder, Pool, Shortage};
use crate::process::config::AuditConfig;
pub(crate) use changes::{ChangeOffer, ChangeStore, HeldChanges, note_interruption};
pub(crate) use coverage::{AuditCompleteness, AuditGap, ClusterCoverage};
pub(crate) use csv::{CSV_HEADER, csv_remark};
pub(crate) use effects::AccountEffects;
pub(crate) use filter::{AuditAction, AuditFilter};
use gaps::Gaps;
pub(crate) use names::{WantedAccount, WantedImages};
pub(crate) use operation::{AuditOperation, AuditVerb, abbreviated};
pub(crate) use paging::{AuditPage, NewestRecords};
use pending::PendingRecord;
pub(crate) use pending::RequestReceipts;
use pruning::LogShare;
pub(crate) use record::AuditRecord;
pub(crate) use scope::AuditScope;
pub(crate) use search::{FOUND_MAX, SearchError};
pub(crate) use sentence::with_rule_numbers;
use writer::{Log, WRITE_EVERY, start_printing};

/// How long a request waits at most when its client is slowed down.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The audit log of this node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct AuditLog(Arc<Logs>);

struct Logs {
    /// Requests of clients that logged in.
    known: Log,
    /// All others.
    anonymous: Log,
    shortage: Shortage,
    changes: ChangeStore,
    gaps: Gaps,
    max_age: Duration,
    /// The changes since the last round of [`AuditLog::record_changes`].
    arrived: Mutex<Vec<PendingRecord>>,
    has_arrivals: Notify,
    /// Those that earlier rounds could not finish. It is locked during a round, and before `arrived`.
    pending: Mutex<Vec<PendingRecord>>,
}

impl AuditLog {
    /// Starts the threads that write. Changes get up to half of the maximum size. Does blocking I/O.
    pub(crate) fn start(dir: &Path, node: &str, config: &AuditConfig) -> std::io::Result<Self> {
        let stdout = if config.stdout { Some(start_printing()?) } else { None };
        let shortage = Shortage::of(Pool::AuditLog);
        let gaps = Gaps::default();
        let changes = ChangeStore::open(dir, node, config.max_size.as_u64() / 2, gaps.clone());
        let share = LogShare {
            config: config.clone(),
            node: node.to_owned(),
            account: None,
            changes_bytes: changes.bytes.clone(),
            gaps: gaps.clone(),
            shortage: shortage.clone(),
        };
        Ok(Self(Arc::new(Logs {
            known: Log::start(dir.to_owned(), share.clone(), stdout.clone())?,
            anonymous: Log::start(dir.join("anonymous"), LogShare { account: Some(ANONYMOUS), ..share }, stdout)?,
            shortage,
            changes,
            gaps,
            max_age: config.max_age,
            arrived: Mutex::default(),
            has_arrivals: Notify::new(),
            pending: Mutex::default(),
        })))
    }

    /// The name of this node.
    pub(crate) fn node(&self) -> &str {
        &self.0.known.0.node
    }

    /// The changes of all nodes.
    pub(crate) fn changes(&self) -> &ChangeStore {
        &self.0.changes
    }

    /// Deletes the changes that are too old or too many. Does blocking I/O.
    pub(crate) fn prune_changes(&self) -> std::io::Result<()> {
        self.0.changes.prune(&self.0.shortage)
    }

    /// Adds a record to this node's own files. Never waits for the disk.
    fn add(&self, record: &AuditRecord<'_>) {
        if record.authenticated_by.is_some() || record.address.is_empty() { &self.0.known } else { &self.0.anonymous }
            .add(record);
    }

    /// Whether this client adds records faster than the disk takes them, so that those of others could be lost.
    pub(crate) fn is_behind_with(&self, holder: &Holder) -> bool {
        let log = if matches!(holder, Holder::Account(_)) { &self.0.known } else { &self.0.anonymous };
        log.is_behind_with(holder)
    }

    /// Waits for a moment until that is no longer the case.
    pub(crate) async fn catch_up_with(&self, holder: &Holder) {
        let began = Instant::now();
        while self.is_behind_with(holder) && began.elapsed() < DELAY_MAX {
            tokio::time::sleep(WRITE_EVERY / 2).await;
        }
    }

    /// The clients that have lately filled the log.
    pub(crate) fn shortage(&self) -> &Shortage {
        &self.0.shortage
    }

    /// Whether changes, or records of clients that logged in, are being lost.
    pub(crate) fn is_broken(&self) -> bool {
        self.0.known.is_broken() || self.0.changes.is_failing()
    }

    /// Sets the time against which `audit.max_age` is measured. Until the first call, no record is deleted for its age.
    /// Old files are deleted soon after the first call, and whenever the time has moved by more than an hour. Never waits
    /// for the disk.
    pub(crate) fn expire_as_of(&self, time_ms: u64) {
        let time = UNIX_EPOCH + Duration::from_millis(time_ms);
        self.0.changes.expired_ms.store(time_ms.saturating_sub(self.0.max_age.as_millis() as u64), Ordering::Relaxed);
        self.0.known.expire_as_of(time);
        self.0.anonymous.expire_as_of(time);
    }

    /// Writes and syncs the remaining records. Does blocking I/O.
    pub(crate) fn close(&self) {
        self.0.known.close();
        self.0.anonymous.close();
        if let Err(error) = self.0.changes.close() {
            tracing::error!(%error, "cannot complete the audit log, so searches will report a gap");
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(super) fn record(number: u64) -> AuditRecord<'static> {
        AuditRecord {
            time: format!("2026-12-17T00:00:{number:02}.000Z").into(),
            who: if number.is_multiple_of(2) { "user:alice" } else { "anonymous" }.into(),
            repository: Some(format!("team/app-{number}").into()),
            ..AuditRecord::default()
        }
    }

    /// The record of `METHOD PATH` by a user. The only repository that it knows is `team/app`.
    pub(super) fn request(line: &str, status: u16) -> AuditRecord<'static> {
        let (method, path) = line.split_once(' ').expect("a method and a path");
        AuditRecord {
            who: "user:alice".into(),
            authenticated_by: Some("password".into()),
            method: method.to_owned().into(),
            path: path.to_owned().into(),
            repository: path.contains("/team/app").then(|| "team/app".into()),
            status,
            ..AuditRecord::default()
        }
    }

    /// What belongs to the team `team`.
    pub(super) fn scope() -> AuditScope {
        AuditScope {
            paths: ["team"].into_iter().collect(),
            teams: ["team".to_owned()].into(),
            documents: ["access/team".to_owned()].into(),
        }
    }

    pub(super) fn config(max_size: u64) -> AuditConfig {
        AuditConfig {
            without_auth: false,
            stdout: false,
            max_size: bytesize::ByteSize::b(max_size),
            max_age: Duration::from_secs(24 * 60 * 60),
        }
    }

    /// The share of a log of requests that may have `max_size` bytes.
    pub(super) fn share(max_size: u64) -> LogShare {
        LogShare {
            config: config(2 * max_size),
            node: "n1".to_owned(),
            account: None,
            changes_bytes: Arc::default(),
            gaps: Gaps::default(),
            shortage: Shortage::of(Pool::AuditLog),
        }
    }
}
