//! Deletes the images that have had no tag for longer than the rules allow.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::Duration;

use flotilla_raft::{Command, RepositoryName, actor};
use flotilla_storage::{Digest, StorageError};

use super::retention::{self, ExpiredTag, FOUND_MAX, RETENTION_ACTOR};
use super::{CollectError, Maintenance};
use crate::process::blocking::blocking;

/// The most manifests that one log entry deletes, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// What is due, up to [`FOUND_MAX`] of each.
#[derive(Default)]
struct DueImages {
    manifests: BTreeSet<(RepositoryName, Digest)>,
    /// The signatures of deleted images in repositories that only `collect_untagged` covers.
    orphans: HashSet<ExpiredTag>,
}

impl Maintenance {
    /// Leaves out repositories with retention rules that have not been in force for the time `notice`. `max_wait` is for the
    /// reports of other clusters. Returns how many manifests were deleted.
    pub(super) async fn collect_untagged(&self, notice: Duration, max_wait: Duration) -> Result<u64, CollectError> {
        let mut count = 0;
        while self.consensus.rules().collects_untagged() {
            let DueImages { mut manifests, mut orphans } = self.due_images(notice).await?;
            let is_all = manifests.len() < FOUND_MAX;
            if manifests.len() + orphans.len() > 0 && self.renew_reports(max_wait).await? {
                let still = self.due_images(notice).await?;
                (manifests, orphans) = (&manifests & &still.manifests, &orphans & &still.orphans);
            }
            for tags in Vec::from_iter(orphans).chunks(retention::ONE_ENTRY) {
                self.delete_tags(tags.to_vec()).await?;
            }
            let deleted =
                actor::on_behalf_of(RETENTION_ACTOR.into(), self.delete_untagged(Vec::from_iter(manifests))).await?;
            count += deleted;
            if is_all || deleted == 0 {
                break;
            }
        }
        Ok(count)
    }

    async fn due_images(&self, notice: Duration) -> Result<DueImages, CollectError> {
        self.report_pulls().await?;
        let (in_force, in_use) = futures::try_join!(self.current_rules(), self.in_use())?;
        let maintenance = self.clone();
        let is_noticed = self.is_in_force_for(&in_force, notice);
        let found = blocking(move || {
            let mut due = DueImages::default();
            let rules = maintenance.consensus.rules();
            let now_ms = maintenance.consensus.now_ms();
            maintenance.each_repository(&in_force.content, |repository, kept| {
                if kept.is_none() {
                    maintenance.each_expired(repository, None, &in_use, &BTreeMap::new(), |tag| {
                        due.orphans.extend((due.orphans.len() < FOUND_MAX).then_some(tag));
                        Ok(())
                    })?;
                }
                if kept.is_none() || is_noticed {
                    let found = maintenance
                        .untagged(repository, &rules, kept, &in_use)?
                        .into_iter()
                        .filter(|it| it.due_ms <= now_ms);
                    due.manifests
                        .extend(found.take(FOUND_MAX - due.manifests.len()).map(|it| (repository.clone(), it.digest)));
                }
                Ok(())
            })?;
            Ok::<_, StorageError>(due)
        });
        Ok(found.await??)
    }

    async fn delete_untagged(&self, manifests: Vec<(RepositoryName, Digest)>) -> Result<u64, CollectError> {
        let mut count = 0;
        for some in manifests.chunk_by(|one, next| one.0 == next.0).flat_map(|same| same.chunks(ONE_ENTRY)) {
            let command = Command::CollectUntagged {
                repository: some[0].0.clone(),
                digests: some.iter().map(|(_, digest)| *digest).collect(),
            };
            loop {
                let (collected, _) = self.propose(command.clone()).await?;
                count += collected.untagged;
                if !collected.more {
                    break;
                }
            }
        }
        Ok(count)
    }
}
