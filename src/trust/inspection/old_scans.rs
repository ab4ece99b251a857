//! Deletes the scans that the retention rules do not keep, and the superseded ones of Flotilla's scanner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Actor, Command, DocumentKind, LONG_ROUND, RepositoryName, Tasks, WholeState as _, actor};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::attached_file::AttachedFile;
use super::search::{Search, SearchResult, Wanted};
use super::series::Series;
use super::{Examiner, Inspector};
use crate::documents::demand::short_type;
use crate::documents::in_force::Versioned;
use crate::documents::retention::RetentionRules;
use crate::http::error::{HttpError, blocking_http};
use crate::registry::image::ImageGraph;
use crate::trust::scanning::stored::StoredScan;

/// How often the leader looks for old scans.
const LOOK_EVERY: Duration = Duration::from_secs(10 * 60);

/// How long one search for old scans may read reports.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(45);

/// How long to wait until this node has applied a deletion.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// The most scans that one search returns.
const FOUND_MAX: usize = 50_000;

/// The scans that no rule keeps.
#[derive(Debug, Default)]
pub(crate) struct OldScans {
    /// The manifests that contain the scans.
    pub(crate) manifests: Vec<(RepositoryName, Digest)>,
    /// Whether there may be more old scans, because not all scans could be read.
    pub(crate) is_incomplete: bool,
}

impl Inspector {
    /// Starts the task that deletes old scans.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.every_within("old scans", LOOK_EVERY, LONG_ROUND, self, |this| async move {
            if this.0.maintenance.is_due_to_retain()?
                && let Some(rules) = this.0.maintenance.noticed_rules().await?
            {
                let deleted = this.delete_scans_by(rules).await?;
                if deleted > 0 {
                    tracing::info!(deleted, "deleted scans that no rule keeps");
                }
            }
            Ok::<_, HttpError>(())
        });
    }

    /// Finds the scans that `rules` do not keep. Without `rules`, the rules in force apply.
    pub(crate) async fn old_scans(&self, rules: Option<Arc<RetentionRules>>) -> Result<OldScans, HttpError> {
        let rules = match rules {
            Some(rules) => rules,
            None => self.0.maintenance.current_rules().await?.content,
        };
        let registry = self.0.consensus.registry().clone();
        let has_scanner = blocking_http(move || registry.kind_revision(DocumentKind::Scanner)).await? > 0;
        if !rules.limits_scans() && !has_scanner {
            return Ok(OldScans::default());
        }
        self.examine_for(None, SEARCH_TIMEOUT, move |examiner| Ok(examiner.old_scans(&rules)?)).await
    }

    /// Deletes the scans that the rules in force do not keep, and returns how many were deleted. Stops early if the
    /// rules change.
    ///
    /// # Errors
    /// Fails without a quorum.
    pub(crate) async fn delete_old_scans(&self) -> Result<u64, HttpError> {
        self.delete_scans_by(self.0.maintenance.current_rules().await?).await
    }

    async fn delete_scans_by(&self, rules: Versioned<RetentionRules>) -> Result<u64, HttpError> {
        let consensus = &self.0.consensus;
        let mut deleted = 0;
        for (repository, digest) in self.old_scans(Some(rules.content)).await?.manifests {
            if consensus.registry().kind_revision(DocumentKind::Retention)? != rules.revision {
                break;
            }
            let retention_revision = rules.revision;
            let command =
                Command::DeleteUnneededManifest { repository: repository.clone(), digest, retention_revision };
            let proposal = consensus.propose(Uuid::new_v4(), command);
            let answer = actor::on_behalf_of(Actor::Retention.into(), proposal).await?;
            consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
            if answer.result.is_ok() && consensus.registry().manifest(&repository, &digest)?.is_none() {
                deleted += 1;
            }
        }
        Ok(deleted)
    }
}

impl Examiner {
    fn old_scans(&self, rules: &RetentionRules) -> Result<OldScans, StorageError> {
        let mut old = OldScans::default();
        for repository in RepositoryName::of_scans() {
            if self.registry().follow_of(&repository)?.is_none() {
                self.add_superseded(&repository, &mut old)?;
            }
        }
        for repository in self.registry().walk_repositories() {
            let repository = &repository?;
            let Some(kept) = rules.kept_scans(repository) else { continue };
            if repository.holds_scans() || self.registry().follow_of(repository)?.is_some() {
                continue;
            }
            for subject in self.subjects_with_more(repository, kept)? {
                self.add_old_scans(repository, subject, kept, &mut old)?;
                if old.manifests.len() >= FOUND_MAX {
                    return Ok(OldScans { is_incomplete: true, ..old });
                }
            }
        }
        Ok(old)
    }

    /// Adds the scanner's superseded scans in one of its repositories, and those that `forget_after` lets go.
    fn add_superseded(&self, repository: &RepositoryName, old: &mut OldScans) -> Result<(), StorageError> {
        let registry = self.registry();
        let forget_after = self.scanning.forget_after;
        let now_ms = self.shared.consensus.agreed_now_ms();
        let is_old = |stored: &StoredScan| {
            !forget_after.is_zero()
                && Duration::from_millis(now_ms.saturating_sub(stored.label.scan.scanned_ms)) > forget_after
        };
        for subject in self.subjects_with_more(repository, usize::from(forget_after.is_zero()))? {
            if registry.blocked_by(&subject)?.is_some() {
                continue;
            }
            let mut scans = self.scan_reader().list(&subject)?;
            if !scans.iter().all(is_old) || registry.manifest_exists(&subject)? {
                if scans.len() < 2 {
                    continue;
                }
                let history = self.scan_reader().history(&subject);
                old.is_incomplete |= history.is_err();
                scans = history.unwrap_or_default().superseded;
            }
            scans.retain(|scan| scan.repository == *repository);
            old.manifests.extend(scans.into_iter().map(|scan| (scan.repository, scan.manifest)));
            if old.manifests.len() >= FOUND_MAX {
                old.is_incomplete = true;
                break;
            }
        }
        Ok(())
    }

    /// The manifests that have more than `count` referrers in a repository.
    fn subjects_with_more(&self, repository: &RepositoryName, count: usize) -> Result<Vec<Digest>, StorageError> {
        let mut counts = BTreeMap::<Digest, usize>::new();
        for manifest in self.registry().walk_manifests(repository) {
            let (_, record) = manifest?;
            if let Some(subject) = record.and_then(|record| record.subject) {
                *counts.entry(subject).or_default() += 1;
            }
        }
        counts.retain(|_, found| *found > count);
        Ok(counts.into_keys().collect())
    }

    /// Adds the scans of `subject` to `old`, except for the newest `kept` scans of each [`Series`].
    fn add_old_scans(
        &self,
        repository: &RepositoryName,
        subject: Digest,
        kept: usize,
        old: &mut OldScans,
    ) -> Result<(), StorageError> {
        let mut result = SearchResult::default();
        Search::new(self, repository, subject, Wanted::AllReferrers, 1, &mut result).run();
        old.is_incomplete |= result.unread.is_some();
        result.files.sort_by_key(|file| Reverse((file.time_ms(), file.arrived_ms)));

        let mut scans_in_series = HashMap::new();
        let mut old_layers = HashMap::<Digest, usize>::new();
        for file in result.files.iter().filter(|file| is_scan(file)) {
            let count = scans_in_series.entry(Series::of(file)).or_insert(0);
            *count += 1;
            if *count > kept {
                *old_layers.entry(file.manifest).or_default() += 1;
            }
        }

        let registry = self.registry();
        let images = ImageGraph::new(registry, repository);
        for (digest, count) in old_layers {
            let manifest = self.manifest(repository, &digest).ok().flatten();
            let has_only_old_scans = manifest.is_some_and(|manifest| manifest.layers.len() == count);
            let is_needed = !registry.tags_of(repository, &digest, None, 1)?.is_empty()
                || images.is_listed(&digest)?
                || images.has_blocked(subject)?
                || images.has_blocked(digest)?
                || registry.is_fetched(repository, &digest)?;
            if has_only_old_scans && !is_needed {
                old.manifests.push((repository.clone(), digest));
            }
        }
        Ok(())
    }
}

fn is_scan(file: &AttachedFile) -> bool {
    if file.objection.is_some() {
        return false;
    }
    let Some(report) = &file.report else { return false };
    report.findings.is_some() || short_type(file.kind()) == "vuln"
}
