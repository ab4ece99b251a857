//! Copies images from the source: blobs first, then the manifests that name them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::command::{FollowAction, INLINE_BODY_MAX};
use flotilla_raft::{Answer, Body, Command, CopyOrigin, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use futures::future::BoxFuture;
use futures::{TryStreamExt as _, stream};
use reqwest::StatusCode;
use tokio::sync::OwnedMutexGuard;
use uuid::Uuid;

use super::backlog::FollowerTask;
use super::error::FollowError;
use super::follower::{Follower, PARALLEL, PartialBlob};
use super::link::{interrupted, whole};
use super::protocol::{EntryKey, SourceEntry, SourceManifest};
use crate::blobs::{ReplicaSource, Replication, StagingWriter};
use crate::process::blocking::blocking;
use crate::registry::oci::manifests;

/// How deeply indexes may be nested.
const DEPTH_MAX: usize = 64;

/// In how many steps of the backlog the change is looked for that has added a part of an index.
const ORIGIN_WITHIN: usize = 300;

/// How often the blobs of an image that is on its way are checked for their age.
const TOUCH_EVERY: Duration = Duration::from_secs(1);

/// A manifest, or a late blob, that has to be here.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) repository: RepositoryName,
    pub(super) digest: Digest,
    /// The size of a late blob in bytes; `None` for a manifest.
    blob_bytes: Option<u64>,
    origin: CopyOrigin,
    /// Whether to ask for the blobs of a manifest that is here without them.
    completes: bool,
}

impl Wanted {
    /// What an entry needs. `unknown` is its origin if it has none.
    pub(super) fn of(entry: &SourceEntry, unknown: CopyOrigin, completes: bool) -> Self {
        Self {
            repository: entry.repository.clone(),
            digest: entry.digest,
            blob_bytes: if entry.is_blob { Some(entry.bytes) } else { None },
            origin: entry.origin().unwrap_or(unknown),
            completes,
        }
    }

    /// Is content with a manifest that is here, even if it lacks blobs.
    pub(super) fn even_if_partial(self) -> Self {
        Self { completes: false, ..self }
    }

    pub(super) fn key(&self) -> EntryKey {
        (self.repository.clone(), None, Some(self.digest))
    }
}

impl Follower {
    /// Makes sure that these things are here, each with everything below it.
    pub(super) async fn fetch_all(&self, wanted: Vec<Wanted>) -> Result<(), FollowError> {
        let fetch = |wanted: Wanted| async move {
            let Wanted { repository, digest, .. } = &wanted;
            let result = match wanted.blob_bytes {
                Some(size) => self.fetch_blob(repository, *digest, size).await,
                None => self.fetch_manifest(&wanted, 0).await,
            };
            match result {
                Err(FollowError::Gone(_)) if wanted.blob_bytes.is_some() => Ok(()),
                Err(FollowError::Gone(_)) => {
                    Err(FollowError::Gone(format!("the source no longer has {repository}@{digest}")))
                }
                Err(error @ (FollowError::Temporary(_) | FollowError::Refused(_))) => {
                    Err(FollowError::Temporary(format!("cannot copy {repository}@{digest}: {error}")))
                }
                other => other,
            }
        };
        stream::iter(wanted.into_iter().map(Ok)).try_for_each_concurrent(PARALLEL, fetch).await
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

    fn fetch_manifest<'a>(&'a self, wanted: &'a Wanted, depth: usize) -> BoxFuture<'a, Result<(), FollowError>> {
        Box::pin(async move {
            let Wanted { repository, digest, .. } = wanted;
            let _turn = self.lock(*digest).await;
            let registry = &self.here.registry;
            // What a cache has left behind may lack platforms and layers.
            let is_here =
                registry.manifest(repository, digest)?.is_some() && !registry.is_fetched(repository, digest)?;
            if is_here && !(wanted.completes && self.lacks_blobs(wanted).await?) {
                return Ok(());
            }
            let query = [("repository", repository.to_string()), ("digest", digest.to_string())];
            let SourceManifest { media_type, content, time_ms, blobs, children, is_partial } =
                match self.link.ask("manifest", None, &query).await {
                    Err(FollowError::Gone(_)) if registry.manifest(repository, digest)?.is_some() => return Ok(()),
                    answer => answer?,
                };
            if depth < DEPTH_MAX {
                for child in children {
                    self.fetch_manifest(&self.part_of(wanted, child), depth + 1).await?;
                }
            }
            let fetches = stream::iter(blobs.clone().into_iter().map(Ok))
                .try_for_each_concurrent(PARALLEL, |(blob, size)| self.fetch_blob(repository, blob, size));
            tokio::select! {
                result = fetches => result?,
                error = self.keep_touching(repository, &blobs) => return error.map(|never| match never {}),
            }
            if is_here {
                return Ok(());
            }
            let bytes = STANDARD.decode(content).context("the source has sent a damaged manifest")?;
            let command = |put| {
                let action = FollowAction::StoreCopy { put, time_ms, is_partial, origin: wanted.origin.clone() };
                self.site.command(&self.record.name, self.record.since, action)
            };
            let answer = manifests::store_with(&self.site.oci, repository, *digest, media_type, bytes.into(), command);
            self.site.applied(answer.await?).await.map(drop)
        })
    }

    async fn lacks_blobs(&self, wanted: &Wanted) -> Result<bool, StorageError> {
        let here = self.here.clone();
        let Wanted { repository, digest, .. } = wanted.clone();
        blocking(move || here.lacks_blobs(&repository, &digest)).await?
    }

    /// A manifest that an index lists. It may have been pushed a little earlier, by somebody else.
    fn part_of(&self, index: &Wanted, digest: Digest) -> Wanted {
        let backlog = self.backlog.lock();
        let mut entries = backlog.steps.iter().take(ORIGIN_WITHIN).flat_map(|step| &step.entries);
        let pushed = entries.find(|it| it.digest == digest && it.repository == index.repository && !it.is_deleted);
        let origin = pushed.and_then(SourceEntry::origin).unwrap_or_else(|| index.origin.clone());
        Wanted { digest, origin, ..index.clone() }
    }

    /// Keeps the blobs that have arrived from being collected. On a slow link, the others may take longer than any push.
    async fn keep_touching(
        &self,
        repository: &RepositoryName,
        blobs: &BTreeMap<Digest, u64>,
    ) -> Result<Infallible, FollowError> {
        let consensus = &self.site.consensus;
        loop {
            let due_ms = consensus.now_ms().saturating_sub(consensus.rules().garbage_grace_ms() / 2);
            let registry = self.here.registry.clone();
            let name = repository.clone();
            let digests = Vec::from_iter(blobs.keys().copied());
            let old = blocking(move || {
                let mut old = Vec::new();
                for digest in digests {
                    if registry
                        .link(&name, &digest)?
                        .is_some_and(|link| link.uses == 0 && link.unused_since_ms < due_ms)
                    {
                        old.push(digest);
                    }
                }
                Ok::<_, StorageError>(old)
            });
            for digest in old.await?? {
                consensus
                    .propose(Uuid::new_v4(), Command::TouchBlob { repository: repository.clone(), digest })
                    .await?;
            }
            tokio::time::sleep(TOUCH_EVERY).await;
        }
    }

    async fn fetch_blob(&self, repository: &RepositoryName, digest: Digest, size: u64) -> Result<(), FollowError> {
        let mut partial = self.lock(digest).await;
        let registry = &self.here.registry;
        if registry.link(repository, &digest)?.is_some() {
            return Ok(());
        }
        // Below level 8, quotas apply. This is checked before the transfer, or each attempt would repeat it.
        let rules = self.site.consensus.rules();
        if !self.record.knows_caches()
            && let Some(refusal) = registry.over_quota(&rules, repository, &digest, size)?
            && !registry.has_room_for_signature(&rules, repository, size)?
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
        let blobs = &self.site.blobs;
        let disk = blobs.disk().clone();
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
        self.show(FollowerTask::Applying, None);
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
