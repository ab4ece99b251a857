//! Deletes the images that have had no tag for longer than the rules allow.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use flotilla_raft::{Actor, Command, RepositoryName, actor};
use flotilla_storage::{Digest, StorageError};

use super::retention::{self, ExpiredTag, FOUND_MAX, RunBy};
use super::{CollectError, Maintenance};
use crate::process::blocking::blocking;
use crate::process::progress::{Amount, ProgressBar};

/// The most manifests that one log entry deletes, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// The manifests and the tags that are due for deletion, up to [`FOUND_MAX`] of each.
#[derive(Default)]
struct DueImages {
    manifests: BTreeSet<(RepositoryName, Digest)>,
    /// The signatures of deleted images in repositories that only `collect_untagged` covers.
    orphans: HashSet<ExpiredTag>,
}

impl Maintenance {
    /// Deletes the untagged images that are due, and returns how many manifests were deleted. The leader leaves out
    /// repositories whose retention rules are new, and all of them after a switch of sites.
    pub(super) async fn collect_untagged(&self, by: RunBy) -> Result<u64, CollectError> {
        let notice = by.notice();
        let mut count = 0;
        while self.consensus.rules().collects_untagged() {
            let DueImages { mut manifests, mut orphans } = self.due_images(notice).await?;
            let is_all = manifests.len() < FOUND_MAX;
            if manifests.len() + orphans.len() > 0 && self.renew_reports(by.max_wait()).await? {
                let still_due = self.due_images(notice).await?;
                manifests = &manifests & &still_due.manifests;
                orphans = &orphans & &still_due.orphans;
            }
            if !self.may_continue(by)? {
                break;
            }
            for tags in Vec::from_iter(orphans).chunks(retention::ONE_ENTRY) {
                self.delete_tags(tags.to_vec()).await?;
            }
            let deleted =
                actor::on_behalf_of(Actor::Retention.into(), self.delete_untagged(Vec::from_iter(manifests))).await?;
            count += deleted;
            if is_all || deleted == 0 {
                break;
            }
        }
        Ok(count)
    }

    async fn due_images(&self, notice: Duration) -> Result<DueImages, CollectError> {
        self.report_pulls().await?;
        let (noticed, in_use) = futures::try_join!(self.rules_older_than(notice), self.kept_from_rules())?;
        let is_noticed = noticed.is_some();
        let in_force = match noticed {
            Some(rules) => rules,
            None => self.current_rules().await?,
        };
        let maintenance = self.clone();
        let found = blocking(move || {
            let mut due = DueImages::default();
            let rules = maintenance.consensus.rules();
            let now_ms = maintenance.consensus.agreed_now_ms();
            if Duration::from_millis(now_ms.saturating_sub(maintenance.last_switch_ms()?)) < notice {
                return Ok(due);
            }
            maintenance.each_repository(&in_force.content, |repository, kept| {
                if kept.is_none() {
                    maintenance.each_expired(repository, None, &in_use, &BTreeMap::new(), |tag| {
                        if due.orphans.len() < FOUND_MAX {
                            due.orphans.insert(tag);
                        }
                        Ok(())
                    })?;
                }
                if kept.is_none() || is_noticed {
                    let untagged = maintenance.untagged(repository, &rules, kept, &in_use)?;
                    let room = FOUND_MAX - due.manifests.len();
                    for image in untagged.into_iter().filter(|image| image.due_ms <= now_ms).take(room) {
                        due.manifests.insert((repository.clone(), image.digest));
                    }
                }
                Ok(())
            })?;
            Ok::<_, StorageError>(due)
        });
        Ok(found.await??)
    }

    async fn delete_untagged(&self, manifests: Vec<(RepositoryName, Digest)>) -> Result<u64, CollectError> {
        let mut count = 0;
        let progress = ProgressBar::start("deleted", Amount::Count(manifests.len() as u64, "untagged image"));
        let by_repository = manifests.chunk_by(|(repository, _), (next, _)| repository == next);
        for batch in by_repository.flat_map(|of_repository| of_repository.chunks(ONE_ENTRY)) {
            let (repository, _) = &batch[0];
            let command = Command::CollectUntagged {
                repository: repository.clone(),
                digests: batch.iter().map(|(_, digest)| *digest).collect(),
            };
            loop {
                let (collected, _) = self.propose(command.clone()).await?;
                count += collected.untagged;
                if !collected.more {
                    break;
                }
            }
            progress.add(batch.len() as u64);
        }
        Ok(count)
    }
}
