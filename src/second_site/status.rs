//! The status of `follow` documents. Every node shows the same, from the state and from what the supervisor reports.

use std::fmt;
use std::time::Duration;

use bytesize::ByteSize;
use flotilla_raft::WholeState as _;
use flotilla_raft::second_site::{FollowLag, FollowRecord, FollowRole, Lead, MissingTags};
use flotilla_storage::StorageError;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};

use super::{Declared, SecondSites};
use crate::peers::supervisor::WorkerFailure;
use crate::registry::other_clusters::contacts::{Aged, PrimaryContact, SILENT_AFTER};
use crate::values::timestamp::{duration, rfc3339};

/// What a site does with the repositories of a `follow` document.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FollowState {
    Comparing,
    Following,
    Stopped,
    HandingOver,
    Leading,
}

/// How far this site has followed another one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FollowStatus {
    /// The name of the document.
    pub(crate) name: String,
    pub(crate) state: FollowState,
    /// The revision of the primary at which its tags equal those here; null if there is none.
    pub(crate) revision: Option<u64>,
    /// The last revision of the primary up to which everything has arrived, also after a take-over.
    pub(crate) complete_revision: Option<u64>,
    /// Whether the primary may have changes that are missing here.
    pub(crate) is_behind: bool,
    /// For how long that has been so.
    pub(crate) lag_seconds: u64,
    /// About how much the known ones still have to transfer.
    pub(crate) lag_bytes: u64,
    /// When the primary last answered, in RFC 3339 format.
    pub(crate) last_contact: Option<String>,
    /// Why it does not continue.
    pub(crate) error: Option<String>,
    /// Whether clients can change the repositories here.
    #[serde(default)]
    pub(crate) takes_pushes: bool,
    /// The last switch between the sites that this one knows of; null if there was none.
    #[serde(default)]
    pub(crate) switch: Option<SiteSwitch>,
    /// Up to when all changes of the primary have arrived, in RFC 3339 format; null if that is not known.
    #[serde(default)]
    pub(crate) complete_until: Option<String>,
    /// Up to 20 tags that the primary is known to have changed since, also after a take-over. They need the permission `audit`.
    #[serde(default)]
    pub(crate) missing_tags: Vec<String>,
    /// The number of all of them.
    #[serde(default)]
    pub(crate) missing_total: u64,
    /// Always false.
    #[serde(default)]
    pub(crate) upgrade_pending: bool,
}

/// A take-over or a hand-over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SiteSwitch {
    /// Each one raises this number. It is 0 for one that was made with release 0.14.
    pub(crate) number: u64,
    /// Whether it was a take-over.
    pub(crate) is_take_over: bool,
    /// Whether it made this site lead.
    pub(crate) is_here: bool,
    /// The account that took over; empty if there was none, or without the permission `audit`.
    pub(crate) by: String,
    /// Its time, in RFC 3339 format.
    pub(crate) time: String,
}

impl SiteSwitch {
    /// The switch that began a lead; `None` for the first lead, which no switch began.
    pub(super) fn of(lead: &Lead, is_here: bool) -> Option<Self> {
        let Lead { number, is_take_over, time_ms, by, .. } = lead.clone();
        if !lead.is_after(&Lead::default()) {
            return None;
        }
        Some(Self { number, is_take_over, is_here, by, time: rfc3339(time_ms) })
    }
}

/// A part of a sentence, such as "the other site took over at … (by user:ann, switch 2)".
impl fmt::Display for SiteSwitch {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let site = if self.is_here { "this site" } else { "the other site" };
        let what = if self.is_take_over { "took over" } else { "accepted a hand-over" };
        let by = if self.by.is_empty() { String::new() } else { format!("by {}, ", self.by) };
        write!(out, "{site} {what} at {} ({by}switch {})", self.time, self.number)
    }
}

impl FollowStatus {
    /// Works out the status from a record and its stored lag. `reached` is a revision of the primary that the tags are
    /// known to equal, but that is only kept in memory.
    fn new(record: &FollowRecord, lag: &FollowLag, missing: MissingTags, reached: Option<u64>, now_ms: u64) -> Self {
        let stored = record.position.map(|position| position.revision);
        let reached = stored.map(|stored| stored.max(reached.unwrap_or(0)));
        let is_waiting = !record.is_exact || Some(lag.waiting_until) > stored;
        let behind_ms = behind_since_ms(record, lag, is_waiting, now_ms);
        let complete_ms = complete_until_ms(record, lag, is_waiting);
        let is_here = matches!(record.role, FollowRole::Leading | FollowRole::HandingOver);
        let is_following = record.role == FollowRole::Following;
        let missing = if is_waiting { missing } else { MissingTags::default() };
        Self {
            name: record.name.name().to_owned(),
            state: state_of(record, lag),
            // The revisions of a primary that was restored mean something else.
            revision: if record.is_exact && is_following { reached } else { None },
            complete_revision: if record.may_delete { reached } else { None },
            is_behind: behind_ms.is_some(),
            lag_seconds: behind_ms.map_or(0, |since_ms| now_ms.saturating_sub(since_ms) / 1000),
            lag_bytes: if is_waiting && is_following { lag.bytes } else { 0 },
            last_contact: last_contact_ms(record, lag).map(rfc3339),
            error: error_of(record, lag),
            takes_pushes: record.role.takes_pushes(),
            switch: SiteSwitch::of(&record.lead(), is_here),
            complete_until: complete_ms.map(rfc3339),
            missing_tags: missing.names,
            missing_total: missing.total,
            upgrade_pending: false,
        }
    }

    /// Removes what may name repositories or accounts.
    pub(crate) fn hide_names(&mut self) {
        if let Some(error) = &mut self.error {
            "an administrator can see why".clone_into(error);
        }
        if let Some(switch) = &mut self.switch {
            switch.by.clear();
        }
        self.missing_tags.clear();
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
            takes_pushes: true,
            switch: None,
            complete_until: None,
            missing_tags: Vec::new(),
            missing_total: 0,
            upgrade_pending: false,
        }
    }

    /// Adds the failure of the document's worker. A worker that keeps failing has not kept the stored lag up to date.
    fn failing(self, failure: WorkerFailure, now_ms: u64) -> Self {
        let lag_seconds = self.lag_seconds.max(now_ms.saturating_sub(failure.since_ms) / 1000);
        Self { is_behind: true, lag_seconds, error: Some(failure.reason), ..self }
    }

    /// The cells of a table row for people: name, state, revision, lag and error.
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
}

/// Since when changes of the primary may be missing here; `None` if this site is not behind. `is_waiting` says whether
/// changes or a comparison are still to be applied.
fn behind_since_ms(record: &FollowRecord, lag: &FollowLag, is_waiting: bool, now_ms: u64) -> Option<u64> {
    let contact_ms = if lag.contact_ms > 0 { lag.contact_ms } else { record.since_ms };
    let is_in_contact = lag.error.is_none() && now_ms < contact_ms + SILENT_AFTER.as_millis() as u64;
    match record.role {
        FollowRole::Leading | FollowRole::Released => None,
        FollowRole::HandingOver | FollowRole::Joining(_) | FollowRole::Superseded { .. } => Some(record.since_ms),
        _ if !record.is_exact => Some(if record.reached_ms > 0 { record.reached_ms } else { record.since_ms }),
        _ if is_waiting => Some(lag.waiting_since_ms),
        FollowRole::Following if is_in_contact => None,
        FollowRole::Following | FollowRole::Stopped(_) => Some(contact_ms),
    }
}

/// Up to when all changes of the primary have arrived; `None` if that is not known.
fn complete_until_ms(record: &FollowRecord, lag: &FollowLag, is_waiting: bool) -> Option<u64> {
    if record.position.is_none() || !record.may_delete {
        None
    } else if !record.is_exact {
        Some(record.reached_ms)
    } else if is_waiting {
        Some(lag.waiting_since_ms)
    } else {
        last_contact_ms(record, lag)
    }
}

/// When the primary was last known to answer; `None` if it never has.
fn last_contact_ms(record: &FollowRecord, lag: &FollowLag) -> Option<u64> {
    let time_ms = lag.contact_ms.max(record.reached_ms);
    if time_ms > 0 { Some(time_ms) } else { None }
}

/// The state to show. Several roles share a state.
fn state_of(record: &FollowRecord, lag: &FollowLag) -> FollowState {
    match &record.role {
        FollowRole::Leading => FollowState::Leading,
        FollowRole::HandingOver => FollowState::HandingOver,
        FollowRole::Stopped(_) | FollowRole::Joining(Some(_)) | FollowRole::Superseded { .. } => FollowState::Stopped,
        FollowRole::Following | FollowRole::Joining(None) if lag.is_denied => FollowState::Stopped,
        FollowRole::Following if record.is_exact => FollowState::Following,
        FollowRole::Following | FollowRole::Joining(None) | FollowRole::Released => FollowState::Comparing,
    }
}

/// The error to show: why the role waits for a person, or else the last error of the worker.
fn error_of(record: &FollowRecord, lag: &FollowLag) -> Option<String> {
    match &record.role {
        FollowRole::Stopped(reason) | FollowRole::Joining(Some(reason)) => Some(reason.clone()),
        FollowRole::Superseded { by, .. } => {
            let reason = match SiteSwitch::of(by, false) {
                Some(switch) => switch.to_string(),
                None => "the other site leads as well".to_owned(),
            };
            Some(format!("{reason}, so this one takes no pushes"))
        }
        _ => lag.error.clone(),
    }
}

impl SecondSites {
    /// The status of a record, including the last contact, which is only kept in memory.
    pub(super) fn status(&self, record: &FollowRecord) -> Result<FollowStatus, StorageError> {
        let registry = self.consensus.registry();
        let now_ms = self.consensus.now_ms();
        let mut lag = registry.follow_lag(&record.name)?;
        let mut reached = None;
        if let Some(Aged { contact, age }) = self.contact(record) {
            lag.contact_ms = now_ms.saturating_sub(age.as_millis() as u64);
            reached = contact.reached;
        }
        let missing = registry.follow_missing(&record.name)?;
        Ok(FollowStatus::new(record, &lag, missing, reached, now_ms))
    }

    /// The last answer that a document has received in its current role.
    pub(super) fn contact(&self, record: &FollowRecord) -> Option<Aged<PrimaryContact>> {
        self.maintenance.contacts().primary(&record.name).filter(|heard| heard.contact.role_since == record.since)
    }

    /// The status of each document, by name, and of each replica that has stopped pushes here. Does blocking I/O.
    pub(crate) fn statuses(&self) -> Result<Vec<FollowStatus>, StorageError> {
        let declared = self.declared()?;
        let notices = self.consensus.registry().follows()?.into_iter().filter(FollowRecord::is_from_notice);
        let of_documents = declared.iter().map(|declared| self.status_of_document(declared));
        of_documents.chain(notices.map(|record| self.status(&record))).collect()
    }

    /// The status of a document, even if it has not taken effect or its worker keeps failing.
    pub(super) fn status_of_document(&self, declared: &Declared) -> Result<FollowStatus, StorageError> {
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

    /// Registers the metrics for the revision and the lag of each document. Does blocking I/O.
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
            |status| status.revision.unwrap_or(0),
        );
        add("follow_lag_seconds", "For how long changes of the other site may have been missing here", |status| {
            status.lag_seconds
        });
        add("follow_lag_bytes", "About how much is left to fetch from the other site", |status| status.lag_bytes);
    }
}

#[cfg(test)]
mod tests {
    use flotilla_raft::second_site::{FollowScope, PrimaryPosition};

    use super::*;

    const NOW_MS: u64 = 100_000;

    fn status(role: FollowRole, lag: FollowLag) -> FollowStatus {
        let mut record = FollowRecord::new("follow/a".parse().unwrap(), FollowScope::default(), role);
        record.position = Some(PrimaryPosition { revision: 7, changed_ms: 0 });
        record.is_exact = true;
        record.may_delete = true;
        let missing = MissingTags { names: vec!["app:v1".to_owned()], total: 1 };
        FollowStatus::new(&record, &lag, missing, None, NOW_MS)
    }

    #[test]
    fn a_replica_only_has_no_lag_while_its_source_answers_and_nothing_waits() {
        let heard = FollowLag { contact_ms: NOW_MS - 1000, ..FollowLag::default() };
        let idle = status(FollowRole::Following, heard.clone());
        assert!(!idle.is_behind && idle.missing_tags.is_empty() && idle.revision == Some(7));
        let silent = status(FollowRole::Following, FollowLag { contact_ms: NOW_MS - 30_000, ..heard.clone() });
        assert_eq!((silent.is_behind, silent.lag_seconds), (true, 30));
        let waiting = FollowLag { waiting_until: 9, waiting_since_ms: NOW_MS - 5000, ..heard };
        assert_eq!(status(FollowRole::Following, waiting).lag_seconds, 5);
    }

    #[test]
    fn a_site_that_has_taken_over_still_says_what_it_lacks() {
        let lag = FollowLag { contact_ms: 9000, waiting_until: 9, waiting_since_ms: 5000, ..FollowLag::default() };
        let leading = status(FollowRole::Leading, lag);
        assert_eq!((leading.complete_until, leading.missing_total), (Some(rfc3339(5000)), 1));
    }

    #[test]
    fn a_site_that_has_given_way_says_who_took_over_and_when() {
        let by = Lead { number: 2, is_take_over: true, time_ms: 5000, by: "user:ann".to_owned(), ..Lead::default() };
        let stopped = status(FollowRole::Superseded { scope: FollowScope::default(), by }, FollowLag::default());
        assert_eq!((stopped.state, stopped.takes_pushes, stopped.revision), (FollowState::Stopped, false, None));
        let reason =
            "the other site took over at 1970-01-01T00:00:05.000Z (by user:ann, switch 2), so this one takes no pushes";
        assert_eq!(stopped.error.unwrap(), reason);
    }
}
