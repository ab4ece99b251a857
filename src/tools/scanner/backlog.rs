//! The jobs that the scanner has been told about. They are only in memory: a round finds whatever is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use flotilla_storage::Digest;

use crate::trust::scanning::protocol::{ScanJob, ScannerReport};

/// The most jobs that wait. Beyond that, only those that somebody waits for are added, up to twice as many.
const WAITING_MAX: usize = 20_000;

/// The pauses before a job is tried again. After the last, it is left to the next round.
const RETRY_PAUSES: [Duration; 3] = [Duration::from_secs(2), Duration::from_secs(15), Duration::from_secs(120)];

/// How many jobs that keep failing are reported, and for how long.
const FAILURES_MAX: usize = 20;
const FAILURE_REPORTED_FOR: Duration = Duration::from_secs(20 * 60);

/// For how long a scan that has met a limit is reported. By then, a round has repeated it.
const LIMIT_REPORTED_FOR: Duration = Duration::from_secs(90 * 60);

/// The most urgent comes last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum JobUrgency {
    Round,
    Pushed,
    Awaited,
}

/// Two scans run at a time, so that neither the round nor a large image holds up a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScanLane {
    /// Only for new images that are not large.
    Quick,
    Any,
}

/// A job with its place among the others.
#[derive(Debug, Clone)]
pub(super) struct WaitingJob {
    pub(super) job: ScanJob,
    pub(super) urgency: JobUrgency,
    pub(super) is_large: bool,
    since: Instant,
    not_before: Instant,
    pub(super) failures: usize,
}

#[derive(Default)]
pub(super) struct ScanBacklog {
    waiting: BTreeMap<ScanJob, WaitingJob>,
    /// The manifests that are being scanned.
    active: BTreeSet<Digest>,
    failures: BTreeMap<ScanJob, (Instant, String)>,
    /// The jobs whose last scan has met a limit of the scanner, with the reasons.
    limited: BTreeMap<ScanJob, (Instant, String)>,
}

impl ScanBacklog {
    pub(super) fn add(&mut self, jobs: Vec<ScanJob>, urgency: JobUrgency) {
        let room = if urgency == JobUrgency::Awaited { 2 * WAITING_MAX } else { WAITING_MAX };
        let now = Instant::now();
        for job in jobs {
            if self.waiting.len() < room {
                self.put(WaitingJob { job, urgency, is_large: false, since: now, not_before: now, failures: 0 });
            }
        }
    }

    /// Adds a job, or merges it with the same one.
    pub(super) fn put(&mut self, new: WaitingJob) {
        let known = self.waiting.entry(new.job.clone()).or_insert_with(|| new.clone());
        if known.urgency == JobUrgency::Round {
            known.since = new.since;
        }
        known.urgency = known.urgency.max(new.urgency);
        known.is_large |= new.is_large;
        known.failures = known.failures.max(new.failures);
        known.not_before = known.not_before.max(new.not_before);
    }

    /// Takes the most urgent job. Among equals, that is the newest, so that a push does not wait for a large import.
    pub(super) fn begin(&mut self, lane: ScanLane) -> Option<WaitingJob> {
        let now = Instant::now();
        let can_begin = |it: &&WaitingJob| {
            let fits = lane == ScanLane::Any || (it.urgency != JobUrgency::Round && !it.is_large);
            fits && it.not_before <= now && !self.active.contains(&it.job.digest)
        };
        let job = self.waiting.values().filter(can_begin).max_by_key(|it| (it.urgency, it.since))?.job.clone();
        self.active.insert(job.digest);
        self.waiting.remove(&job)
    }

    /// Notes that a job has ended, with an error if it should be tried again.
    pub(super) fn end(&mut self, ended: WaitingJob, error: Option<String>) {
        self.active.remove(&ended.job.digest);
        self.failures.retain(|job, (at, _)| job.digest != ended.job.digest && at.elapsed() < FAILURE_REPORTED_FOR);
        let Some(error) = error else { return };
        // The first failures may only be those of an election.
        if ended.failures >= 2 && self.failures.len() < FAILURES_MAX {
            self.failures.insert(ended.job.clone(), (Instant::now(), error));
        }
        if let Some(pause) = RETRY_PAUSES.get(ended.failures) {
            self.put(WaitingJob { not_before: Instant::now() + *pause, failures: ended.failures + 1, ..ended });
        }
    }

    /// Notes that a scan was stored, with the reason if it has met a limit of the scanner.
    pub(super) fn note_scan(&mut self, scanned: &ScanJob, limit: Option<String>) {
        self.limited.retain(|job, (at, _)| job.digest != scanned.digest && at.elapsed() < LIMIT_REPORTED_FOR);
        if let Some(reason) = limit
            && self.limited.len() < FAILURES_MAX
        {
            self.limited.insert(scanned.clone(), (Instant::now(), reason));
        }
    }

    /// Lets the jobs that have failed begin again, for example because a missing database has arrived.
    pub(super) fn end_pauses(&mut self) {
        let now = Instant::now();
        self.waiting.values_mut().for_each(|job| job.not_before = now);
        self.failures.clear();
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.active.is_empty()
    }

    /// Whether a job of the round has not been tried yet.
    pub(super) fn has_round(&self) -> bool {
        self.waiting.values().any(|it| it.urgency == JobUrgency::Round && it.failures == 0)
    }

    /// Its part of the scanner's report.
    pub(super) fn report(&self) -> ScannerReport {
        let new = self.waiting.values().filter(|it| it.urgency != JobUrgency::Round);
        let failures = self.failures.iter().filter(|(_, (at, _))| at.elapsed() < FAILURE_REPORTED_FOR);
        let limited = self.limited.iter().filter(|(_, (at, _))| at.elapsed() < LIMIT_REPORTED_FOR);
        let failures = failures.chain(limited).take(FAILURES_MAX);
        ScannerReport {
            waiting: (self.waiting.len() + self.active.len()) as u64,
            longest_wait_seconds: new.map(|it| it.since.elapsed().as_secs()).max().unwrap_or_default(),
            unreachable: failures.map(|(job, (_, error))| format!("{job}: {error:.300}")).collect(),
            ..ScannerReport::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    fn job(name: &str) -> Vec<ScanJob> {
        vec![ScanJob { repository: name.parse().unwrap(), digest: Digest::of(Algorithm::Sha256, name.as_bytes()) }]
    }

    #[test]
    fn a_scan_that_has_met_a_limit_is_reported_until_one_succeeds() {
        let mut backlog = ScanBacklog::default();
        backlog.add(job("app"), JobUrgency::Awaited);
        let begun = backlog.begin(ScanLane::Any).unwrap();
        backlog.note_scan(&begun.job, Some("Trivy was killed".to_owned()));
        backlog.end(begun.clone(), None);
        assert!(backlog.report().unreachable[0].ends_with("Trivy was killed"));
        backlog.note_scan(&begun.job, None);
        assert!(backlog.report().unreachable.is_empty());
    }

    #[test]
    fn a_push_waits_neither_for_the_round_nor_for_a_large_image() {
        let mut backlog = ScanBacklog::default();
        backlog.add(job("large"), JobUrgency::Awaited);
        let large = backlog.begin(ScanLane::Quick).unwrap();
        backlog.put(WaitingJob { is_large: true, ..large.clone() });
        backlog.end(large, None);
        backlog.add(job("pushed"), JobUrgency::Pushed);
        backlog.add(job("old"), JobUrgency::Round);

        let mut next = |lane| backlog.begin(lane).map(|it| it.job.repository.to_string()).unwrap_or_default();
        assert_eq!(
            [ScanLane::Quick, ScanLane::Quick, ScanLane::Any, ScanLane::Any].map(&mut next),
            ["pushed", "", "large", "old"]
        );
    }
}
