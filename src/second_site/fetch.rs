//! Copies images from the primary: blobs first, then the manifests that name them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::command::{FollowAction, INLINE_BODY_MAX};
use flotilla_raft::{Answer, Body, Command, CopyOrigin, RepositoryName};
use flotilla_raft::{CacheNotes, UpstreamVisibility};
use flotilla_storage::{Digest, StorageError};
use futures::future::BoxFuture;
use futures::{TryStreamExt as _, stream};
use reqwest::StatusCode;
use tokio::sync::OwnedMutexGuard;
use uuid::Uuid;

use super::backlog::ReplicaTask;
use super::error::FollowError;
use super::link::{interrupted, read_response};
use super::protocol::{EntryKey, OfferedEntry, OfferedManifest};
use super::replica::{PARALLEL, PartialBlob, Replica};
use crate::blobs::{ReplicaSource, Replication, StagingWriter};
use crate::process::blocking::blocking;
use crate::registry::oci::manifests;

/// How many levels of nested indexes are fetched.
const DEPTH_MAX: usize = 64;

/// How many steps of the backlog are searched for the change that pushed a child of an index.
const ORIGIN_WITHIN: usize = 300;

/// How often to check whether the blobs of an image on its way have to be protected from garbage collection.
const TOUCH_EVERY: Duration = Duration::from_secs(1);

/// A manifest or blob that has to be here before a change can be applied.
#[derive(Clone)]
pub(super) struct Wanted {
    pub(super) repository: RepositoryName,
    pub(super) digest: Digest,
    kind: WantedKind,
    origin: CopyOrigin,
}

/// What is wanted under a digest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WantedKind {
    /// A manifest. If it is already here, nothing is fetched.
    Manifest,
    /// A manifest. If it is already here but lacks blobs, the primary is asked for them.
    CompleteManifest,
    /// A blob that reached the primary after the manifest that names it.
    LateBlob { size_bytes: u64 },
}

impl Wanted {
    /// What an entry needs. `default_origin` is used if the entry has no origin. With `needs_all_blobs`, a manifest
    /// that is here without some of its blobs is completed.
    pub(super) fn of(entry: &OfferedEntry, default_origin: CopyOrigin, needs_all_blobs: bool) -> Self {
        let kind = if entry.is_blob {
            WantedKind::LateBlob { size_bytes: entry.bytes }
        } else if needs_all_blobs {
            WantedKind::CompleteManifest
        } else {
            WantedKind::Manifest
        };
        Self {
            repository: entry.repository.clone(),
            digest: entry.digest,
            kind,
            origin: entry.origin().unwrap_or(default_origin),
        }
    }

    /// Accepts a manifest that is already here, even if it lacks blobs.
    pub(super) fn even_if_partial(mut self) -> Self {
        if self.kind == WantedKind::CompleteManifest {
            self.kind = WantedKind::Manifest;
        }
        self
    }

    pub(super) fn key(&self) -> EntryKey {
        EntryKey::of_manifest(self.repository.clone(), self.digest)
    }
}

impl Replica {
    /// Fetches the wanted manifests and blobs that are missing here, each manifest with its children and blobs.
    pub(super) async fn fetch_all(&self, wanted: Vec<Wanted>) -> Result<(), FollowError> {
        let fetch = |wanted: Wanted| async move {
            let Wanted { repository, digest, .. } = &wanted;
            let result = match wanted.kind {
                WantedKind::LateBlob { size_bytes } => self.fetch_blob(repository, *digest, size_bytes).await,
                WantedKind::Manifest | WantedKind::CompleteManifest => self.fetch_manifest(&wanted, 0).await,
            };
            match result {
                // No change depends on a late blob.
                Err(FollowError::Gone(_)) if matches!(wanted.kind, WantedKind::LateBlob { .. }) => Ok(()),
                Err(FollowError::Gone(_)) => {
                    Err(FollowError::Gone(format!("the primary no longer has {repository}@{digest}")))
                }
                Err(error @ (FollowError::Temporary(_) | FollowError::Refused(_))) => {
                    Err(FollowError::Temporary(format!("cannot copy {repository}@{digest}: {error}")))
                }
                other => other,
            }
        };
        stream::iter(wanted.into_iter().map(Ok)).try_for_each_concurrent(PARALLEL, fetch).await
    }

    /// Waits until no other task fetches a digest, even for another repository. The guard holds the partial download,
    /// if any.
    async fn lock(&self, digest: Digest) -> OwnedMutexGuard<Option<PartialBlob>> {
        let lock = {
            let mut transfers = self.transfers.lock();
            transfers.retain(|_, lock| {
                let is_in_use = Arc::strong_count(lock) > 1;
                is_in_use || lock.try_lock().is_ok_and(|partial| partial.is_some())
            });
            transfers.entry(digest).or_default().clone()
        };
        lock.lock_owned().await
    }

    /// Fetches the children of a manifest, then its blobs, and then stores the manifest itself, without a tag.
    fn fetch_manifest<'a>(&'a self, wanted: &'a Wanted, depth: usize) -> BoxFuture<'a, Result<(), FollowError>> {
        Box::pin(async move {
            let Wanted { repository, digest, .. } = wanted;
            let _guard = self.lock(*digest).await;
            let registry = &self.here.registry;
            // A manifest that a cache has left behind does not count, because it may lack platforms and layers.
            let is_here =
                registry.manifest(repository, digest)?.is_some() && !registry.is_fetched(repository, digest)?;
            if is_here {
                let needs_blobs = wanted.kind == WantedKind::CompleteManifest && self.lacks_blobs(wanted).await?;
                if !needs_blobs {
                    return Ok(());
                }
            }
            let query = [("repository", repository.to_string()), ("digest", digest.to_string())];
            let OfferedManifest { media_type, content, time_ms, blobs, children, is_partial, is_private } =
                match self.link.get_json("manifest", None, &query).await {
                    Err(FollowError::Gone(_)) if registry.manifest(repository, digest)?.is_some() => return Ok(()),
                    answer => answer?,
                };

            if is_private && !registry.was_private(repository)? {
                self.keep_private(repository).await?;
            }
            if depth < DEPTH_MAX {
                for child in children {
                    self.fetch_manifest(&self.child_of(wanted, child), depth + 1).await?;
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

            let bytes = STANDARD.decode(content).context("the primary has sent a damaged manifest")?;
            let command = |put| {
                let action = FollowAction::StoreCopy { put, time_ms, is_partial, origin: wanted.origin.clone() };
                self.site.command(&self.record.name, self.record.since, action)
            };
            let answer =
                manifests::store_with(&self.site.oci, repository, *digest, media_type, bytes.into(), command).await?;
            self.site.applied(answer).await.map(drop)
        })
    }

    /// Keeps a repository from anonymous clients, as at the primary.
    async fn keep_private(&self, repository: &RepositoryName) -> Result<(), FollowError> {
        let consensus = &self.site.consensus;
        let notes = CacheNotes::for_repository(repository.clone(), UpstreamVisibility::private_at_primary());
        let answer = consensus.propose(uuid::Uuid::new_v4(), Command::AddCacheNotes(notes)).await?;
        self.site.applied(answer).await.map(drop)
    }

    async fn lacks_blobs(&self, wanted: &Wanted) -> Result<bool, StorageError> {
        let here = self.here.clone();
        let Wanted { repository, digest, .. } = wanted.clone();
        blocking(move || here.lacks_blobs(&repository, &digest)).await?
    }

    /// What is wanted for a manifest that an index lists. Somebody else may have pushed it a little earlier, so its own
    /// origin is used if the backlog has it.
    fn child_of(&self, index: &Wanted, digest: Digest) -> Wanted {
        let backlog = self.backlog.lock();
        let mut entries = backlog.steps.iter().take(ORIGIN_WITHIN).flat_map(|step| &step.entries);
        let pushed =
            entries.find(|entry| entry.digest == digest && entry.repository == index.repository && !entry.is_deleted);
        let origin = pushed.and_then(OfferedEntry::origin).unwrap_or_else(|| index.origin.clone());
        Wanted { digest, origin, ..index.clone() }
    }

    /// Keeps garbage collection from deleting the blobs of an image that have already arrived. On a slow link, the
    /// remaining blobs may take longer than any push.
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
                    let link = registry.link(&name, &digest)?;
                    if link.is_some_and(|link| link.uses == 0 && link.unused_since_ms < due_ms) {
                        old.push(digest);
                    }
                }
                Ok::<_, StorageError>(old)
            });
            for digest in old.await?? {
                let command = Command::TouchBlob { repository: repository.clone(), digest };
                consensus.propose(Uuid::new_v4(), command).await?;
            }
            tokio::time::sleep(TOUCH_EVERY).await;
        }
    }

    /// Adds a blob to a repository, unless it is already there. The bytes are durable on enough nodes before the link
    /// is committed.
    async fn fetch_blob(&self, repository: &RepositoryName, digest: Digest, size: u64) -> Result<(), FollowError> {
        let mut partial = self.lock(digest).await;
        let registry = &self.here.registry;
        if registry.link(repository, &digest)?.is_some() {
            return Ok(());
        }

        let link = |body| self.link_blob(repository, digest, size, body);
        let answer = if size <= INLINE_BODY_MAX {
            let body = self.small_blob(repository, digest, size).await?;
            link(Body::Inline(body)).await?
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

    /// Returns the verified bytes of a blob that fits into a log entry, from the state here or else from the primary.
    async fn small_blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
    ) -> Result<bytes::Bytes, FollowError> {
        let body = match self.here.registry.body(&digest)? {
            Some(body) => body,
            None => {
                self.count_received(size as usize).await;
                let response = self.link.blob(repository, &digest, 0).await?;
                read_response(response).await?.into()
            }
        };
        if body.len() as u64 == size && Digest::of(digest.algorithm(), &body) == digest {
            Ok(body)
        } else {
            Err(damaged(digest))
        }
    }

    /// Brings a blob onto this node's disk, from another node if one has it and otherwise from the primary, and starts
    /// copying it to the other nodes.
    async fn large_blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
        partial: &mut Option<PartialBlob>,
    ) -> Result<Replication, FollowError> {
        let blobs = &self.site.blobs;
        let disk = blobs.disk().clone();
        let pin = || Replication::new(blobs, digest, size, ReplicaSource::File, blobs.redundancy(repository));
        let mut replication = pin();
        let size_on_disk = blocking(move || disk.size(&digest)).await??;
        if size_on_disk != Some(size) || blobs.disk().is_unreadable(&digest) {
            if self.here.registry.file_blob(&digest)? == Some(size) && blobs.is_available(&digest).await? {
                return Ok(blobs.store_again(repository, digest, size).await?);
            }
            self.download(repository, digest, size, partial).await?;
            // The download may have taken hours, so this node renews its promise to keep the blob.
            replication = pin();
            let downloaded = partial.take().filter(|blob| blob.written == size).ok_or_else(|| damaged(digest))?;
            downloaded.writer.seal(digest).await?;
            blobs.local_blobs().stored(&digest);
        }
        replication.count_or_send(Vec::new());
        Ok(replication)
    }

    /// Starts or resumes the download of a blob into `partial`. The caller checks its size and digest.
    async fn download(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        size: u64,
        partial: &mut Option<PartialBlob>,
    ) -> Result<(), FollowError> {
        let _stream = self.streams.acquire().await;
        // The file is taken out of `partial`, so it is dropped if the disk has failed.
        let PartialBlob { writer, written } = match partial.take() {
            Some(mut blob) => {
                blob.writer.flush().await?;
                // The last attempt may have been cancelled in the middle of a piece.
                blob.writer.truncate(blob.written).await?;
                partial.insert(blob)
            }
            None => {
                let disk = self.site.blobs.disk().clone();
                let staging = blocking(move || disk.require_within_limit(size).and_then(|()| disk.stage())).await??;
                partial.insert(PartialBlob { writer: StagingWriter::new(staging), written: 0 })
            }
        };
        if *written >= size {
            return Ok(());
        }

        let mut response = self.link.blob(repository, &digest, *written).await?;
        // Unless the status is 206, the response begins at the first byte.
        if response.status() != StatusCode::PARTIAL_CONTENT && *written > 0 {
            *written = 0;
            writer.truncate(0).await?;
        }
        self.set_error(ReplicaTask::Applying, None);
        while *written <= size
            && let Some(piece) = response.chunk().await.map_err(interrupted)?
        {
            let length = piece.len();
            writer.write(piece).await?;
            *written += length as u64;
            self.count_received(length).await;
        }
        Ok(())
    }

    /// Counts bytes that cross the link, and waits for as long as the rate limit demands.
    async fn count_received(&self, bytes: usize) {
        self.backlog.lock().received += bytes as u64;
        if let Some(rate) = &self.rate {
            rate.wait(bytes).await;
        }
    }
}

fn damaged(digest: Digest) -> FollowError {
    FollowError::Temporary(format!("the primary has sent something other than {digest}"))
}
