//! Copies images from the source: blobs first, then the manifests that name them.

use std::sync::Arc;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::command::{FollowAction, FollowCommand, INLINE_BODY_MAX};
use flotilla_raft::{Answer, Body, Command, RepositoryName};
use flotilla_storage::Digest;
use futures::future::BoxFuture;
use futures::{TryStreamExt as _, stream};
use reqwest::StatusCode;
use tokio::sync::OwnedMutexGuard;
use uuid::Uuid;

use super::error::FollowError;
use super::follower::{Duty, Follower, PARALLEL, PartialBlob};
use super::link::{interrupted, whole};
use super::protocol::SourceManifest;
use crate::blobs::{ReplicaSource, Replication, StagingWriter};
use crate::blocking::blocking;
use crate::oci::manifests;

/// How deeply indexes may be nested.
const DEPTH_MAX: usize = 64;

impl Follower {
    /// Makes sure that these manifests are here, each with everything below it.
    pub(super) async fn fetch_all(&self, manifests: Vec<(RepositoryName, Digest)>) -> Result<(), FollowError> {
        stream::iter(manifests.into_iter().map(Ok))
            .try_for_each_concurrent(PARALLEL, |(repository, digest)| async move {
                self.fetch_manifest(&repository, digest, 0).await.map_err(|error| match error {
                    FollowError::Gone(_) => FollowError::Gone(format!("{repository}@{digest}")),
                    other => other,
                })
            })
            .await
    }

    /// Waits until nothing else fetches a digest, even for another repository.
    async fn lock(&self, digest: Digest) -> OwnedMutexGuard<PartialBlob> {
        let lock = {
            let mut transfers = self.transfers.lock();
            transfers.retain(|_, lock| {
                Arc::strong_count(lock) > 1 || lock.try_lock().is_ok_and(|partial| partial.is_some())
            });
            transfers.entry(digest).or_default().clone()
        };
        lock.lock_owned().await
    }

    fn fetch_manifest<'a>(
        &'a self,
        repository: &'a RepositoryName,
        digest: Digest,
        depth: usize,
    ) -> BoxFuture<'a, Result<(), FollowError>> {
        Box::pin(async move {
            let _turn = self.lock(digest).await;
            if !self.here.has(repository)? {
                let reason =
                    format!("{repository} is a cache here: give that upstream another path, or narrow `repositories`");
                return Err(FollowError::Temporary(reason));
            }
            if self.here.registry.manifest(repository, &digest)?.is_some() {
                return Ok(());
            }
            let wanted = [("repository", repository.to_string()), ("digest", digest.to_string())];
            let SourceManifest { media_type, content, time_ms, blobs, children, is_partial } =
                self.link.ask("manifest", None, &wanted).await?;
            for child in children.into_iter().filter(|_| depth < DEPTH_MAX) {
                self.fetch_manifest(repository, child, depth + 1).await?;
            }
            stream::iter(blobs.into_iter().map(Ok))
                .try_for_each_concurrent(PARALLEL, |(blob, size)| self.fetch_blob(repository, blob, size))
                .await?;
            let bytes = STANDARD.decode(content).context("the source has sent a damaged manifest")?;
            let command = |put| {
                let action = FollowAction::Store { put, time_ms, is_partial };
                Command::Follow(Box::new(FollowCommand {
                    name: self.record.name.clone(),
                    since: self.record.since,
                    action,
                }))
            };
            let answer =
                manifests::store_with(&self.site.oci, repository, digest, media_type, bytes.into(), command).await?;
            self.site.applied(answer).await.map(drop)
        })
    }

    async fn fetch_blob(&self, repository: &RepositoryName, digest: Digest, size: u64) -> Result<(), FollowError> {
        let mut partial = self.lock(digest).await;
        let (consensus, registry) = (&self.site.consensus, &self.here.registry);
        if registry.link(repository, &digest)?.is_some() {
            return Ok(());
        }
        // Before the transfer, or each attempt would repeat it.
        if let Some(refusal) = registry.over_quota(&consensus.rules(), repository, &digest, size)?
            && !registry.has_room_for_signature(&consensus.rules(), repository, size)?
        {
            return Err(refusal.into());
        }
        let link = |body| self.link_blob(repository, digest, size, body);
        let answer = if size <= INLINE_BODY_MAX {
            link(Body::Inline(self.small_blob(repository, digest, size).await?)).await?
        } else {
            self.large_blob(repository, digest, size, &mut partial).await?.commit(link).await?
        };
        self.site.applied(answer).await.map(drop)
    }

    async fn link_blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
        body: Body,
    ) -> Result<Answer, FollowError> {
        let command = Command::LinkBlob { repository: repository.clone(), digest, size, body };
        Ok(self.site.consensus.propose(Uuid::new_v4(), command).await?)
    }

    async fn small_blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
    ) -> Result<bytes::Bytes, FollowError> {
        let body = match self.here.registry.body(&digest)? {
            Some(body) => body,
            None => {
                self.count(size as usize).await;
                whole(self.link.blob(repository, &digest, 0).await?).await?.into()
            }
        };
        if body.len() as u64 == size && Digest::of(digest.algorithm(), &body) == digest {
            Ok(body)
        } else {
            Err(damaged(digest))
        }
    }

    /// Brings a blob onto this node's disk: from another node if one has it, and otherwise from the source.
    async fn large_blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
        partial: &mut PartialBlob,
    ) -> Result<Replication, FollowError> {
        let (blobs, disk) = (&self.site.blobs, self.site.blobs.disk().clone());
        let pin = || Replication::new(blobs, digest, size, ReplicaSource::File, blobs.redundancy(repository));
        let mut replication = pin();
        if blocking(move || disk.size(&digest)).await?? != Some(size) || blobs.disk().is_unreadable(&digest) {
            if self.here.registry.file_blob(&digest)? == Some(size) && blobs.is_available(&digest).await? {
                return Ok(blobs.store_again(repository, digest, size).await?);
            }
            self.download(repository, digest, size, partial).await?;
            // The first promise may be hours old.
            replication = pin();
            let (writer, _) = partial.take().filter(|(_, written)| *written == size).ok_or_else(|| damaged(digest))?;
            writer.seal(digest).await?;
            blobs.tally().stored(&digest);
        }
        replication.count_or_send(Vec::new());
        Ok(replication)
    }

    /// Continues a transfer until it has `size` bytes.
    async fn download(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
        partial: &mut PartialBlob,
    ) -> Result<(), FollowError> {
        let _stream = self.streams.acquire().await;
        // If the disk has failed, the file is dropped here.
        let (writer, written) = match partial.take() {
            Some((mut writer, written)) => {
                writer.flush().await?;
                // The last attempt may have been cancelled in the middle of a piece.
                writer.truncate(written).await?;
                partial.insert((writer, written))
            }
            None => {
                let disk = self.site.blobs.disk().clone();
                let staging = blocking(move || disk.require_within_limit(size).and_then(|()| disk.stage())).await??;
                partial.insert((StagingWriter::new(staging), 0))
            }
        };
        if *written >= size {
            return Ok(());
        }
        let mut response = self.link.blob(repository, &digest, *written).await?;
        if response.status() != StatusCode::PARTIAL_CONTENT && *written > 0 {
            *written = 0;
            writer.truncate(0).await?;
        }
        self.show(Duty::Applying, None);
        while *written <= size
            && let Some(piece) = response.chunk().await.map_err(interrupted)?
        {
            let length = piece.len();
            writer.write(piece).await?;
            *written += length as u64;
            self.count(length).await;
        }
        Ok(())
    }

    /// Counts bytes that cross the link, and waits as long as the rate demands.
    async fn count(&self, bytes: usize) {
        self.backlog.lock().received += bytes as u64;
        if let Some(rate) = &self.rate {
            rate.wait(bytes).await;
        }
    }
}

fn damaged(digest: Digest) -> FollowError {
    FollowError::Temporary(format!("the source has sent something other than {digest}"))
}
