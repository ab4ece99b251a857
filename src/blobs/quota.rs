//! Makes room for a push when a quota is reached, by removing the blobs of pushes that were refused or abandoned.

use std::time::Duration;

use flotilla_raft::rules::Quota;
use flotilla_raft::{Command, Refusal, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use uuid::Uuid;

use super::{Blobs, RoomFor};
use crate::process::blocking::blocking;

/// How many blobs one log entry removes.
const BLOBS_PER_ENTRY: usize = 100;

/// The most log entries that are proposed for one request.
const ENTRIES_MAX: usize = 100;

/// How long to wait until this node has applied an entry.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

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
        let rules = self.consensus().rules();
        for _ in 0..ENTRIES_MAX {
            let refusal = consensus.registry().over_quota(&rules, repository, digest, size)?;
            let Some(Refusal::QuotaExceeded { repositories, limit_bytes, .. }) = refusal else { break };
            if size > limit_bytes {
                break;
            }

            let quota = Quota { repositories, bytes: limit_bytes };
            let registry = consensus.registry().clone();
            let now_ms = consensus.now_ms();
            let abandoned = blocking(move || registry.abandoned(&quota, now_ms, BLOBS_PER_ENTRY)).await??;
            let Some((oldest_repository, oldest_blob)) = abandoned.first().cloned() else { break };

            // Boxed, because this rarely needed future would otherwise enlarge the future of every push.
            let released = Box::pin(consensus.propose(Uuid::new_v4(), Command::ReleaseBlobs(abandoned)));
            let Ok(answer) = released.await else { break };
            consensus.wait_applied(answer.revision, APPLY_TIMEOUT).await;
            // If the oldest blob is still there, it is not old enough by the leader's clock, and a retry would not
            // help.
            if consensus.registry().link(&oldest_repository, &oldest_blob)?.is_some() {
                break;
            }
        }
        // A cache may share the quota.
        if consensus.registry().over_quota(&rules, repository, digest, size)?.is_some() {
            Box::pin(self.wait_for_room(size, RoomFor::Quota(repository.clone(), *digest))).await;
        }
        Ok(())
    }
}
