//! Makes a fetched blob part of its repository.

use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{Answer, Body, Command, Member, Refusal, WholeState as _};
use flotilla_storage::{SealError, StorageError};
use uuid::Uuid;

use super::{BlobDownload, PAUSE};
use crate::blobs::{ReplicaSource, Replication, StagingWriter};
use crate::cache::client::RemoteError;
use crate::http::error::HttpError;
use crate::process::blocking::blocking;

/// How long the node that fetches a blob may take to store it, after all others have it.
const STORED_WITHIN: Duration = Duration::from_secs(30);

impl BlobDownload {
    /// Links a blob that another repository has here, if the upstream has it in this one, too: a client may only see what it
    /// could pull there. Returns whether that worked.
    pub(super) async fn mount(&self) -> Result<bool, RemoteError> {
        let Self { fetcher, cached, digest, .. } = self;
        let consensus = &fetcher.0.consensus;
        let inline = consensus.registry().body(digest)?.map(|body| body.len() as u64);
        let Some(size) = inline.or(consensus.registry().file_blob(digest)?) else { return Ok(false) };
        if !fetcher.0.blobs.is_available(digest).await? {
            return Ok(false);
        }
        // The manifest that needs the blob may have been stored through another node a moment ago.
        if consensus.read_barrier().await.is_err() || !self.is_at_upstream().await || !self.can_keep(size).await? {
            return Ok(false);
        }
        let command = Command::MountBlob { repository: cached.repository.clone(), from: None, digest: *digest };
        Ok(self.record(command).await.is_ok_and(|answer| answer.result.is_ok()))
    }

    /// Whether to store a blob: some image must need it, and there must be room.
    pub(super) async fn can_keep(&self, size: u64) -> Result<bool, StorageError> {
        let Self { fetcher, cached, digest, .. } = self;
        let registry = fetcher.0.consensus.registry();
        let is_linked = registry.link(&cached.repository, digest)?.is_some();
        let is_needed = is_linked || registry.lacks_blob(&cached.repository, digest)?;
        Ok(is_needed && (is_linked || fetcher.make_room(&cached.repository, digest, size).await?))
    }

    /// Verifies a blob, and stores it for good. Only the node that asked the upstream names it in the log: `peer`, or this one
    /// if there is none.
    pub(super) async fn keep(&self, writer: StagingWriter, peer: Option<&Member>) -> Result<(), RemoteError> {
        let kept = self.verify_and_store(writer, peer).await;
        if kept.is_err() && peer.is_none() {
            // Otherwise a file that nothing names would stay for as long as one of an unfinished push.
            let command = Command::Collect { orphans: vec![self.digest], limit: 0 };
            let _ = self.fetcher.0.consensus.propose(Uuid::new_v4(), command).await;
        }
        kept
    }

    async fn verify_and_store(&self, mut writer: StagingWriter, peer: Option<&Member>) -> Result<(), RemoteError> {
        let Self { fetcher, cached, progress, .. } = self;
        let digest = self.digest;
        let blobs = &fetcher.0.blobs;
        let size = writer.len();
        let actual = writer.digests(digest.algorithm()).await?.content;
        if actual != digest {
            let message = format!("{} sent something other than {digest}", cached.upstream.registry());
            return Err(RemoteError::invalid(message));
        }
        let file = progress.borrow().file.clone();
        progress.send_modify(|progress| progress.readable = size);
        if !progress.borrow().is_kept {
            return Ok(());
        }
        if !fetcher.0.consensus.is_in_touch() {
            return Err(RemoteError::unavailable("no quorum, so the blob was not kept"));
        }
        if size <= INLINE_BODY_MAX {
            if self.is_stored_by(peer).await? {
                return Ok(());
            }
            if peer.is_some() {
                self.log_takeover();
            }
            let file = file.ok_or_else(|| RemoteError::unavailable("the blob did not arrive"))?;
            let read = blocking(move || {
                let mut body = vec![0; usize::try_from(size).unwrap_or_default()];
                file.read_exact_at(&mut body, 0).map(|()| Bytes::from(body))
            });
            let body = read.await?.map_err(|error| RemoteError::unavailable(error.to_string()))?;
            return self.link(size, Body::Inline(body)).await?.result.map(drop).map_err(refused);
        }
        // Its pin keeps the file, so a node that only waits for another one must not have it.
        let replication =
            || Replication::new(blobs, digest, size, ReplicaSource::File, blobs.redundancy(&cached.repository));
        let own = peer.is_none().then(replication);
        writer.seal(digest).await.map_err(|error| match error {
            SealError::Storage(error) => error.into(),
            SealError::DigestMismatch { .. } => RemoteError::unavailable("the blob changed on this node's disk"),
        })?;
        blobs.local_blobs().stored(&digest);
        let replication = match own {
            Some(own) => own,
            None if self.is_stored_by(peer).await? => {
                blobs.note_stored_elsewhere(&digest, blobs.redundancy(&cached.repository));
                return Ok(());
            }
            None => {
                // Pin first, then look: the file is collected if a quota refused the blob, or if it was evicted meanwhile.
                let replication = replication();
                let disk = blobs.disk().clone();
                if blocking(move || disk.size(&digest)).await??.is_none() {
                    tracing::debug!(repository = %cached.repository, %digest, "a fetched blob was not kept");
                    return Ok(());
                }
                self.log_takeover();
                replication
            }
        };
        replication.commit(|body| self.link(size, body)).await?.result.map(drop).map_err(refused)
    }

    /// Waits for the node that fetched a blob. Until then, clients read it from the arrival. Returns whether it stored the
    /// blob: if it was stopped, this node has to.
    async fn is_stored_by(&self, peer: Option<&Member>) -> Result<bool, StorageError> {
        let Self { fetcher, cached, digest, .. } = self;
        let Some(peer) = peer else { return Ok(false) };
        let consensus = &fetcher.0.consensus;
        let began = Instant::now();
        while began.elapsed() < STORED_WITHIN {
            let was_reachable = consensus.reachable(peer.id);
            if consensus.read_barrier().await.is_ok()
                && consensus.registry().link(&cached.repository, digest)?.is_some()
            {
                return Ok(true);
            }
            if !was_reachable {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        Ok(false)
    }

    fn log_takeover(&self) {
        let Self { cached, digest, .. } = self;
        tracing::info!(repository = %cached.repository, %digest, "storing a blob in place of the node that fetched it");
    }

    async fn link(&self, size: u64, body: Body) -> Result<Answer, HttpError> {
        let repository = self.cached.repository.clone();
        let digest = self.digest;
        self.record(Command::LinkBlob { repository, digest, size, body }).await
    }

    /// Proposes a command, and waits until this node has applied it. Otherwise, the next client would make it fetch the
    /// blob again.
    async fn record(&self, command: Command) -> Result<Answer, HttpError> {
        let consensus = &self.fetcher.0.consensus;
        let answer = consensus.propose(Uuid::new_v4(), command).await?;
        consensus.wait_applied(answer.revision, STORED_WITHIN).await;
        Ok(answer)
    }
}

fn refused(refusal: Refusal) -> RemoteError {
    HttpError::from(refusal).into()
}
