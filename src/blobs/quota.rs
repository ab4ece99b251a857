//! Makes room for a push when a quota is reached: it finishes counting a new quota, and removes the blobs of pushes that
//! were refused or abandoned.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::rules::Quota;
use flotilla_raft::{Command, Outcome, Refusal, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use tokio::time::Instant;
use uuid::Uuid;

use super::{Blobs, RoomFor};
use crate::process::blocking::blocking;

/// How many blobs one log entry removes.
const BLOBS_PER_ENTRY: usize = 100;

/// The most log entries that remove blobs for one request.
const ENTRIES_MAX: usize = 100;

/// How long to wait until this node has applied an entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// How long one request, or one round of the leader, continues to count quotas.
const COUNT_TIMEOUT: Duration = Duration::from_secs(20);

impl Blobs {
    /// Tries to make room for a blob or a manifest of `size` bytes. The state machine decides later whether there is
    /// enough room.
    pub(crate) async fn make_room(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        size: u64,
    ) -> Result<(), StorageError> {
        let consensus = self.consensus();
        let rules = consensus.rules();
        for _ in 0..ENTRIES_MAX {
            let Some(refusal) = consensus.registry().over_quota(&rules, repository, digest, size)? else {
                return Ok(());
            };
            // Boxed, because this rarely needed future would otherwise enlarge the future of every push.
            if !Box::pin(self.relieve(&refusal)).await? {
                break;
            }
        }
        // A cache may share the quota.
        Box::pin(self.wait_for_room(size, RoomFor::Quota(repository.clone(), *digest))).await;
        Ok(())
    }

    /// The refusal if the quotas have no room for all of some blobs and manifests, each with its size in bytes. Evicts
    /// nothing from a cache.
    pub(crate) async fn check_quotas(
        &self,
        planned: BTreeMap<RepositoryName, BTreeMap<Digest, u64>>,
    ) -> Result<Option<Refusal>, StorageError> {
        let planned = Arc::new(planned);
        let mut attempts = 0;
        loop {
            let consensus = self.consensus().clone();
            let planned = planned.clone();
            let checked = blocking(move || consensus.registry().over_quotas(&consensus.rules(), &planned));
            let Some(refusal) = checked.await?? else { return Ok(None) };
            attempts += 1;
            if attempts > ENTRIES_MAX || !self.relieve(&refusal).await? {
                return Ok(Some(self.consensus().explained(refusal).await));
            }
        }
    }

    /// Counts what new quotas and rules have left to count, for a limited time. Returns whether that is finished for
    /// `wanted`, or else for all quotas.
    pub(crate) async fn count_quotas(&self, wanted: Option<&Quota>) -> Result<bool, StorageError> {
        let consensus = self.consensus();
        let began = Instant::now();
        while began.elapsed() < COUNT_TIMEOUT {
            let _turn = self.inner.counting.lock().await;
            if wanted.is_some() && !consensus.registry().is_counting(wanted)? {
                return Ok(true);
            }
            let step_began = Instant::now();
            let Ok(answer) = consensus.propose(Uuid::new_v4(), Command::CountQuotas).await else { break };
            consensus.wait_applied(answer.revision, APPLY_TIMEOUT).await;
            if answer.result != Ok(Outcome::Unfinished) {
                return Ok(answer.result.is_ok());
            }
            // Leave half of the time to other writes.
            tokio::time::sleep(step_began.elapsed()).await;
        }
        Ok(false)
    }

    /// Takes one step that may lower the use of the quota behind a refusal. Returns `false` if nothing helps.
    async fn relieve(&self, refusal: &Refusal) -> Result<bool, StorageError> {
        let Refusal::QuotaExceeded { repositories, limit_bytes, needed_bytes, .. } = refusal else { return Ok(false) };
        let consensus = self.consensus();
        let quota = Quota { repositories: repositories.clone(), bytes: *limit_bytes };
        let is_in_force = consensus.rules().all_quotas().contains(&quota);
        if is_in_force && consensus.registry().is_counting([&quota])? {
            return self.count_quotas(Some(&quota)).await;
        }
        if needed_bytes > limit_bytes {
            return Ok(false);
        }

        let registry = consensus.registry().clone();
        let now_ms = consensus.now_ms();
        let abandoned = blocking(move || registry.abandoned(&quota, now_ms, BLOBS_PER_ENTRY)).await??;
        let Some((oldest_repository, oldest_blob)) = abandoned.first().cloned() else { return Ok(false) };
        let Ok(answer) = consensus.propose(Uuid::new_v4(), Command::ReleaseBlobs(abandoned)).await else {
            return Ok(false);
        };
        consensus.wait_applied(answer.revision, APPLY_TIMEOUT).await;
        // If the oldest blob is still there, it is not old enough by the leader's clock, and a retry would not help.
        Ok(consensus.registry().link(&oldest_repository, &oldest_blob)?.is_none())
    }
}
