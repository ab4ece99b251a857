//! Deletes the scans that the retention rules do not keep.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{
    Command, DocumentKind, LONG_ROUND, RepositoryName, Tasks, UndoAction, UndoStep, WholeState as _, actor, level,
};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::attached_file::AttachedFile;
use super::search::{Search, SearchResult, Wanted};
use super::series::Series;
use super::{Examiner, Inspector};
use crate::documents::demand::short_type;
use crate::documents::retention::RetentionRules;
use crate::http::error::HttpError;
use crate::registry::image::ImageGraph;
use crate::registry::maintenance::RETENTION_ACTOR;

/// How often the leader looks for old scans, and how long one search may read reports.
const LOOK_EVERY: Duration = Duration::from_secs(10 * 60);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(45);

/// How long to wait until this node has applied a deletion.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// The most scans that one search returns.
const FOUND_MAX: usize = 50_000;

/// The scans that no rule keeps.
#[derive(Debug, Default)]
pub(crate) struct OldScans {
    /// Their manifests.
    pub(crate) manifests: Vec<(RepositoryName, Digest)>,
    /// Whether there may be more, because not all could be read.
    pub(crate) is_incomplete: bool,
}

impl Inspector {
    /// Starts the task that deletes old scans.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.every_within("old scans", LOOK_EVERY, LONG_ROUND, self, |this| async move {
            if this.0.maintenance.is_due_to_retain().await? {
                let deleted = this.delete_old_scans().await?;
                if deleted > 0 {
                    tracing::info!(deleted, "deleted scans that no rule keeps");
                }
            }
            Ok::<_, HttpError>(())
        });
    }

    /// The scans that these rules, or else those in force, do not keep.
    pub(crate) async fn old_scans(&self, rules: Option<Arc<RetentionRules>>) -> Result<OldScans, HttpError> {
        let rules = match rules {
            Some(rules) => rules,
            None => self.0.maintenance.current_rules().await?.content,
        };
        if !rules.limits_scans() {
            return Ok(OldScans::default());
        }
        self.examine_for(None, SEARCH_TIMEOUT.into(), move |examiner| Ok(examiner.old_scans(&rules)?)).await
    }

    /// Deletes the scans that the rules in force do not keep, unless these change in the meantime. Returns how many.
    ///
    /// # Errors
    /// There is no quorum.
    pub(crate) async fn delete_old_scans(&self) -> Result<u64, HttpError> {
        let consensus = &self.0.consensus;
        let rules = self.0.maintenance.current_rules().await?;
        let blocks_revision = consensus.registry().kind_revision(DocumentKind::Block)?;
        let mut deleted = 0;
        for (repository, digest) in self.old_scans(Some(rules.content)).await?.manifests {
            if consensus.registry().kind_revision(DocumentKind::Retention)? != rules.revision {
                break;
            }
            let command = if consensus.level() >= level::PRECONDITIONS {
                let repository = repository.clone();
                Command::DeleteUnneededManifest { repository, digest, retention_revision: rules.revision }
            } else if consensus.registry().kind_revision(DocumentKind::Block)? == blocks_revision {
                // This spares a scan that has got a tag, but does not notice a block of its image.
                Command::Undo(vec![UndoStep { repository: repository.clone(), action: UndoAction::Withdraw(digest) }])
            } else {
                break;
            };
            let answer =
                actor::on_behalf_of(RETENTION_ACTOR.into(), consensus.propose(Uuid::new_v4(), command)).await?;
            consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
            deleted +=
                u64::from(answer.result.is_ok() && consensus.registry().manifest(&repository, &digest)?.is_none());
        }
        Ok(deleted)
    }
}

impl Examiner {
    fn old_scans(&self, rules: &RetentionRules) -> Result<OldScans, StorageError> {
        let mut old = OldScans::default();
        for repository in self.registry().walk_repositories() {
            let repository = &repository?;
            let Some(kept) = rules.kept_scans(repository) else { continue };
            if self.registry().follow_of(repository)?.is_some() {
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

    /// The manifests that have more than this many referrers in a repository.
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

    /// A scan only competes with those of its [`Series`].
    fn add_old_scans(
        &self,
        repository: &RepositoryName,
        subject: Digest,
        kept: usize,
        old: &mut OldScans,
    ) -> Result<(), StorageError> {
        let mut result = SearchResult::default();
        Search::new(self, (repository, subject), Wanted::AllReferrers, 1, &mut result).run();
        old.is_incomplete |= result.unread.is_some();
        result.files.sort_by_key(|file| Reverse((file.time_ms(), file.arrived_ms)));
        let mut counts = HashMap::new();
        let mut unneeded = HashMap::<Digest, usize>::new();
        for file in result.files.iter().filter(|file| is_scan(file)) {
            let count = counts.entry(Series::of(file)).or_insert(0);
            *count += 1;
            *unneeded.entry(file.manifest).or_default() += usize::from(*count > kept);
        }
        let registry = self.registry();
        let images = ImageGraph::new(self.registry(), repository);
        for (digest, layers) in unneeded.into_iter().filter(|(_, layers)| *layers > 0) {
            let is_whole =
                self.manifest(repository, &digest).is_ok_and(|it| it.is_some_and(|it| it.layers.len() == layers));
            let is_needed = !registry.tags_of(repository, &digest, None, 1)?.is_empty()
                || images.is_listed(&digest)?
                || images.has_blocked(subject)?
                || images.has_blocked(digest)?
                || registry.is_fetched(repository, &digest)?;
            old.manifests.extend((is_whole && !is_needed).then(|| (repository.clone(), digest)));
        }
        Ok(())
    }
}

fn is_scan(file: &AttachedFile) -> bool {
    let Some(report) = file.report.as_ref().filter(|_| file.objection.is_none()) else { return false };
    report.findings.is_some() || short_type(file.kind()) == "vuln"
}
