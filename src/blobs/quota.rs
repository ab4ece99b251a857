//! Makes room for a push where a quota is reached: the blobs of pushes that were refused or abandoned are removed.

use std::time::Duration;

use flotilla_raft::rules::Quota;
use flotilla_raft::{Command, Refusal, RepositoryName, WholeState as _, level};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::Blobs;
use crate::process::blocking::blocking;

/// How many blobs one log entry removes, and the most entries for one request.
const ONE_ENTRY: usize = 100;
const ENTRIES_MAX: usize = 100;

/// How long to wait until this node has applied an entry.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

impl Blobs {
    /// Tries to make room for a blob or a manifest of `size` bytes. Apply decides whether there is enough.
    pub(crate) async fn make_room(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        size: u64,
    ) -> Result<(), StorageError> {
        let consensus = self.consensus();
        let rules = self.consensus().rules();
        for _ in 0..ENTRIES_MAX {
            let refusal = consensus.registry().over_quota(&rules, repository, digest, size)?;
            let Some(Refusal::QuotaExceeded { repositories, limit_bytes, .. }) = refusal else { break };
            if consensus.level() < level::RELEASED_BLOBS || size > limit_bytes {
                break;
            }
            let quota = Quota { repositories, bytes: limit_bytes };
            let registry = consensus.registry().clone();
            let now_ms = consensus.now_ms();
            let abandoned = blocking(move || registry.abandoned(&quota, now_ms, ONE_ENTRY)).await??;
            let Some((first, blob)) = abandoned.first().cloned() else { break };
            // Boxed, because every push would carry this rare future.
            let released = Box::pin(consensus.propose(Uuid::new_v4(), Command::ReleaseBlobs(abandoned)));
            let Ok(answer) = released.await else { break };
            consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
            // By the leader's clock, it may not be old enough.
            if consensus.registry().link(&first, &blob)?.is_some() {
                break;
            }
        }
        Ok(())
    }
}
