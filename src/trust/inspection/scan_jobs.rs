//! What the scanner should scan. Nothing is queued: each list is the difference between the images and their scans.

use std::collections::HashSet;
use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_storage::{Digest, StorageError};

use super::Examiner;
use super::release::visit_tags;
use crate::documents::images::ImageRules;
use crate::registry::image::{Artifact, ImageGraph};
use crate::registry::view::{Repository, View};
use crate::trust::scanning::protocol::{ScanJob, ScanOrder};
use crate::trust::scanning::stored::{PodSystem, ScanReadError, ScanTarget};
use crate::trust::scanning::summary::{RESCAN_AFTER_MS, RETRY_AWAITED_AFTER, ScanHead, is_due, predecessors};

/// When a round repeats a scan that is not settled.
const RETRY_AFTER: Duration = Duration::from_secs(60 * 60);

/// For how long a round makes up for a push that the scanner has missed, in milliseconds.
const MISSED_FOR_MS: u64 = 7 * RESCAN_AFTER_MS;

/// Once a list has this many jobs, the rest is left to a later page or round.
const JOBS_MAX: usize = 5000;

/// The most repositories on a page of a round.
const REPOSITORIES_MAX: usize = 500;

/// Why an image is wanted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ScanReason {
    /// All its platforms need a fresh scan, even if a cache has to fetch them.
    InUse,
    /// Its stored platforms need a fresh scan.
    Current,
    /// Its stored platforms need any scan.
    Pushed,
}

/// Collects the jobs for a scanner. Its methods block.
pub(crate) struct JobList<'a> {
    examiner: &'a Examiner,
    rules: &'a ImageRules,
    /// When the scanner's database was built.
    database_ms: u64,
    pub(crate) jobs: Vec<ScanJob>,
}

impl<'a> JobList<'a> {
    pub(crate) fn new(examiner: &'a Examiner, rules: &'a ImageRules, database_ms: u64) -> Self {
        Self { examiner, rules, database_ms, jobs: Vec::new() }
    }

    /// Adds the platforms of an image that are due.
    pub(crate) fn add(
        &mut self,
        repository: &RepositoryName,
        image: Digest,
        reason: ScanReason,
    ) -> Result<(), StorageError> {
        let registry = self.examiner.registry();
        let reader = self.examiner.scan_reader();
        if self.jobs.len() >= JOBS_MAX || repository.holds_scans() {
            return Ok(());
        }
        let targets = match reader.targets(self.rules, repository, image, PodSystem::Linux) {
            Ok(targets) => targets,
            Err(ScanReadError::Storage(error)) => return Err(error),
            // The scanner then gets the same error, and reports it.
            Err(ScanReadError::Unread(_)) => vec![ScanTarget { digest: image, platform: None }],
        };
        let now_ms = self.examiner.shared.consensus.now_ms();
        for ScanTarget { digest, .. } in targets {
            let scans = Vec::from_iter(reader.list(&digest)?.iter().map(|stored| stored.label.scan));
            let has_result = scans.iter().any(ScanHead::is_settled);
            if (reason == ScanReason::Pushed && has_result) || !is_due(&scans, self.database_ms, now_ms, RETRY_AFTER) {
                continue;
            }
            let is_stored = registry.manifest(repository, &digest)?.is_some();
            let is_wanted = match reason {
                ScanReason::InUse => is_stored || self.rules.is_cached(repository),
                _ => is_stored && ImageGraph::new(registry, repository).artifact(digest)? == Artifact::Image,
            };
            if is_wanted && registry.blocked_by(&digest)?.is_none() {
                self.jobs.push(ScanJob { repository: repository.clone(), digest });
            }
        }
        Ok(())
    }

    /// Adds the images of the repositories after a name. Returns the last one that was read, unless there are no more.
    pub(crate) fn add_repositories(&mut self, view: &View, after: &str) -> Result<Option<String>, StorageError> {
        let mut last = None;
        for name in view.catalog(Some(after), REPOSITORIES_MAX)? {
            last = Some(name.to_string());
            if let Some(repository) = view.repository(name) {
                self.add_repository(&repository)?;
            }
            if self.jobs.len() >= JOBS_MAX / 2 || !self.examiner.has_time() {
                break;
            }
        }
        Ok(last)
    }

    fn add_repository(&mut self, repository: &Repository) -> Result<(), StorageError> {
        let current = self.examiner.current_tags(repository)?;
        let mut seen = HashSet::new();
        for (_, record) in current.release.iter().chain(&current.others) {
            seen.insert(record.digest);
            self.add(repository.name(), record.digest, ScanReason::Current)?;
        }
        let since_ms = self.examiner.shared.consensus.now_ms().saturating_sub(MISSED_FOR_MS);
        visit_tags(repository, |_, record| {
            if record.time_ms >= since_ms && seen.insert(record.digest) {
                self.add(repository.name(), record.digest, ScanReason::Pushed)?;
            }
            Ok(())
        })?;
        Ok(())
    }

    /// What to do about a job now. Unlike the lists, this only trusts verified scans.
    pub(crate) fn order(&self, job: &ScanJob) -> Result<ScanOrder, ScanReadError> {
        let registry = self.examiner.registry();
        let reader = self.examiner.scan_reader();
        let targets = reader.targets(self.rules, &job.repository, job.digest, PodSystem::Linux)?;
        if targets.iter().any(|target| target.digest != job.digest) {
            let jobs = targets.iter().map(|target| ScanJob { digest: target.digest, ..job.clone() });
            return Ok(ScanOrder::Split(jobs.collect()));
        }
        let history = reader.history(&job.digest)?;
        let scans = Vec::from_iter(history.current.iter().map(|(_, summary)| summary.scan));
        let now_ms = self.examiner.shared.consensus.agreed_now_ms();
        let is_gone =
            !self.rules.is_cached(&job.repository) && registry.manifest(&job.repository, &job.digest)?.is_none();
        if is_gone
            || registry.blocked_by(&job.digest)?.is_some()
            || !is_due(&scans, self.database_ms, now_ms, RETRY_AWAITED_AFTER)
        {
            return Ok(ScanOrder::Skip);
        }
        let earlier = predecessors(&Vec::from_iter(history.current.iter().map(|(_, summary)| summary.clone())));
        let [shared, of_site] = RepositoryName::of_scans();
        let repository = if registry.follow_of(&shared)?.is_some() { of_site } else { shared };
        // Whatever the clocks do, a later finding must not pass for one of the first scan, and this scan must be the newest.
        let after = |scan: &ScanHead| {
            if scan.database_ms == self.database_ms {
                scan.scanned_ms.max(scan.first_scanned_ms)
            } else {
                scan.first_scanned_ms
            }
        };
        let time_ms = scans.iter().map(|scan| after(scan) + 1).fold(now_ms, u64::max);
        let oldest_ms = now_ms.saturating_sub(self.rules.scanning.max_database_age.as_millis() as u64);
        Ok(ScanOrder::Scan { time_ms, oldest_ms, earlier, repository })
    }
}
