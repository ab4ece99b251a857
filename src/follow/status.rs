//! Where a follower is. Every node shows the same, from the state and from what the supervisor says.

use std::time::Duration;

use bytesize::ByteSize;
use flotilla_raft::WholeState as _;
use flotilla_raft::follow::{FollowLag, FollowRecord, FollowRole};
use flotilla_storage::StorageError;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Declared, Follows};
use crate::problems::{Problem, ProblemKind};
use crate::supervisor::WorkerFailure;
use crate::timestamp::{duration, rfc3339};

/// After this long without a recorded answer, a follower no longer counts as up to date, in milliseconds.
const CONTACT_LASTS_MS: u64 = 20_000;

/// From which lag on a failure is a problem, and from which a follower is too slow, in seconds.
const FAILS_AFTER: u64 = 10;
const LAGS_AFTER: u64 = 5 * 60;

/// What a site does with the repositories of a `follow` document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FollowState {
    Comparing,
    Following,
    Stopped,
    HandingOver,
    Leading,
}

/// How far this site has followed another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub(crate) struct FollowStatus {
    /// The name of the document.
    pub(crate) name: String,
    pub(crate) state: FollowState,
    /// The revision of the source at which its tags equal those here; null if there is none.
    pub(crate) revision: Option<u64>,
    /// The last revision of the source up to which everything has arrived, also after a take-over.
    pub(crate) complete_revision: Option<u64>,
    /// Whether the source may have changes that are missing here.
    pub(crate) is_behind: bool,
    /// For how long that has been so.
    pub(crate) lag_seconds: u64,
    /// About how much the known ones still have to transfer.
    pub(crate) lag_bytes: u64,
    /// When the source last answered, to ten seconds, in RFC 3339 format.
    pub(crate) last_contact: Option<String>,
    /// Why it does not continue.
    pub(crate) error: Option<String>,
}

impl FollowStatus {
    pub(super) fn new(record: &FollowRecord, lag: &FollowLag, now_ms: u64) -> Self {
        let reached = record.position.map(|position| position.revision);
        let is_waiting = !record.is_exact || Some(lag.waiting_until) > reached;
        let contact_ms = if lag.contact_ms > 0 { lag.contact_ms } else { record.since_ms };
        let behind_ms = match record.role {
            FollowRole::Leading => None,
            FollowRole::HandingOver => Some(record.since_ms),
            _ if !record.is_exact => Some(if record.reached_ms > 0 { record.reached_ms } else { record.since_ms }),
            _ if is_waiting => Some(lag.waiting_since_ms),
            FollowRole::Following if lag.error.is_none() && now_ms < contact_ms + CONTACT_LASTS_MS => None,
            _ => Some(contact_ms),
        };
        let (state, error) = match &record.role {
            FollowRole::Leading => (FollowState::Leading, lag.error.clone()),
            FollowRole::HandingOver => (FollowState::HandingOver, None),
            FollowRole::Stopped(reason) => (FollowState::Stopped, Some(reason.clone())),
            FollowRole::Following if lag.is_denied => (FollowState::Stopped, lag.error.clone()),
            FollowRole::Following if record.is_exact => (FollowState::Following, lag.error.clone()),
            FollowRole::Following => (FollowState::Comparing, lag.error.clone()),
        };
        let is_following = record.role == FollowRole::Following;
        Self {
            name: record.name.name().to_owned(),
            state,
            // The revisions of a source that was restored mean something else.
            revision: reached.filter(|_| record.is_exact && is_following),
            complete_revision: reached.filter(|_| record.may_delete),
            is_behind: behind_ms.is_some(),
            lag_seconds: behind_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms) / 1000),
            lag_bytes: if is_waiting && is_following { lag.bytes } else { 0 },
            last_contact: Some(lag.contact_ms.max(record.reached_ms)).filter(|time_ms| *time_ms > 0).map(rfc3339),
            error,
        }
    }

    /// The status of a document that has not taken effect since `since_ms`.
    fn pending(name: &str, since_ms: u64, now_ms: u64) -> Self {
        Self {
            name: name.to_owned(),
            state: FollowState::Comparing,
            revision: None,
            complete_revision: None,
            is_behind: true,
            lag_seconds: now_ms.saturating_sub(since_ms) / 1000,
            lag_bytes: 0,
            last_contact: None,
            error: None,
        }
    }

    /// Adds that its worker keeps failing, and so has not kept the rest up to date.
    fn failing(self, failure: WorkerFailure, now_ms: u64) -> Self {
        let lag_seconds = self.lag_seconds.max(now_ms.saturating_sub(failure.since_ms) / 1000);
        Self { is_behind: true, lag_seconds, error: Some(failure.reason), ..self }
    }

    /// Its name, state, revision, lag and error, for people.
    pub(crate) fn cells(&self) -> [String; 5] {
        let state = serde_json::json!(self.state).as_str().unwrap_or_default().to_owned();
        let lag = format!("{}, {}", duration(Duration::from_secs(self.lag_seconds)), ByteSize(self.lag_bytes));
        let revision = self.revision.map_or("-".to_owned(), |revision| revision.to_string());
        [
            self.name.clone(),
            state,
            revision,
            if self.is_behind { lag } else { "none".to_owned() },
            self.error.clone().unwrap_or_default(),
        ]
    }

    fn problem(&self, role: &FollowRole) -> Option<Problem> {
        let (name, reason) = (&self.name, self.error.as_deref().unwrap_or_default());
        let (kind, what, remedy) = match (self.state, role) {
            (_, FollowRole::Stopped(_)) => (
                ProblemKind::FollowStopped,
                format!("has stopped: {reason}"),
                format!("`flotilla follow resume {name}` names what only this site has, and asks. To keep it, run `flotilla follow take-over {name}`"),
            ),
            (FollowState::Stopped, _) => (
                ProblemKind::FollowStopped,
                format!("has stopped: {reason}"),
                "Correct the credentials or the access rules at the source, or narrow `repositories`. It then continues".to_owned(),
            ),
            (FollowState::Leading, _) if self.error.is_some() => (
                ProblemKind::FollowStopped,
                format!("copies nothing: {reason}"),
                "Run `flotilla follow resume` at the site that is to follow, or delete this document".to_owned(),
            ),
            _ if self.lag_seconds < FAILS_AFTER => return None,
            (FollowState::HandingOver, _) => (
                ProblemKind::FollowStopped,
                "has paused pushes, but the other site has not taken over".to_owned(),
                "Run `flotilla follow status` at both sites, and see docs/site-loss.md".to_owned(),
            ),
            _ if self.error.is_some() => (
                ProblemKind::FollowBehind,
                format!("cannot continue: {reason}"),
                "It keeps trying. If the other site is lost, see docs/site-loss.md".to_owned(),
            ),
            _ if self.lag_seconds < LAGS_AFTER => return None,
            _ => (
                ProblemKind::FollowBehind,
                "is more than five minutes behind".to_owned(),
                "`flotilla follow status` shows how much is left. If that does not shrink, raise `rate`, or follow fewer repositories".to_owned(),
            ),
        };
        Some(Problem::new(kind, name, format!("follow/{name} {what}"), remedy))
    }
}

impl Follows {
    pub(super) fn status(&self, record: &FollowRecord) -> Result<FollowStatus, StorageError> {
        Ok(FollowStatus::new(record, &self.consensus.registry().follow_lag(&record.name)?, self.consensus.now_ms()))
    }

    /// The status of each document, by name. Blocks.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn statuses(&self) -> Result<Vec<FollowStatus>, StorageError> {
        self.declared()?.iter().map(|declared| self.status_of_document(declared)).collect()
    }

    fn status_of_document(&self, declared: &Declared) -> Result<FollowStatus, StorageError> {
        let now_ms = self.consensus.now_ms();
        let status = match &declared.record {
            Some(record) => self.status(record)?,
            None => FollowStatus::pending(declared.name.name(), declared.follow.since_ms, now_ms),
        };
        Ok(match self.supervisor.failure(&declared.name) {
            Some(failure) => status.failing(failure, now_ms),
            None => status,
        })
    }

    /// The problems of all of them. Blocks.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn problems(&self) -> Result<Vec<Problem>, StorageError> {
        let mut problems = Vec::new();
        for record in self.consensus.registry().follows()? {
            problems.extend(self.status(&record)?.problem(&record.role));
        }
        for declared in self.declared()? {
            let name = &declared.name;
            if declared.record.is_some() && self.supervisor.failure(name).is_none() {
                continue;
            }
            let status = self.status_of_document(&declared)?;
            if status.lag_seconds < FAILS_AFTER {
                continue;
            }
            let reason = status.error.as_deref().unwrap_or("it has not taken effect");
            let remedy = "Fix the cause, or correct the document. The leader keeps trying";
            let problem =
                Problem::new(ProblemKind::FollowBehind, name.name(), format!("{name} cannot run: {reason}"), remedy);
            // This is why it is behind.
            problems.retain(|other| other.key() != problem.key());
            problems.push(problem);
        }
        Ok(problems)
    }

    /// Registers the revision and the lag of each. Blocks.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let statuses = self.statuses().unwrap_or_default();
        let mut add = |name: &str, help: &str, value: fn(&FollowStatus) -> u64| {
            let family = Family::<[(&str, String); 1], Gauge>::default();
            for status in &statuses {
                family.get_or_create(&[("follow", status.name.clone())]).set(value(status) as i64);
            }
            registry.register(name, help, family);
        };
        add(
            "follow_revision",
            "The revision of the other site that the followed tags equal; 0 if there is none",
            |it| it.revision.unwrap_or(0),
        );
        add("follow_lag_seconds", "For how long changes of the other site may have been missing here", |it| {
            it.lag_seconds
        });
        add("follow_lag_bytes", "About how much is left to fetch from the other site", |it| it.lag_bytes);
    }
}
