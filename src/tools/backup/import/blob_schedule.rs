//! Where the blobs of an import are, and how many are on their way.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use parking_lot::Mutex;
use quick_cache::unsync::Cache;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};

use super::progress::ImportProgress;
use crate::registry::image::Manifest;

/// How many small blobs are pushed at a time. Their time is spent on round trips.
pub(super) const TRANSFERS: usize = 64;

/// How many large blobs are pushed at a time. More would only take bandwidth from other clients.
const LARGE_TRANSFERS: usize = 16;

/// The largest blob that counts as small, in bytes.
const SMALL_BYTES_MAX: u64 = 1 << 20;

/// For how many blobs of repositories the last attempt is remembered. Forgetting one costs a request.
const LINKS_MAX: usize = 10_000;

/// What became of a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PushedBlob {
    Uploaded,
    /// The registry had it.
    Present,
    /// Neither the registry nor the source has it.
    Nowhere,
}

/// Whether round trips or bandwidth limit the transfer of a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum BlobSize {
    Small,
    Large,
}

impl BlobSize {
    /// The sizes of the config and the layers of a manifest. They are added to `progress`.
    pub(super) fn all_in(manifest: &[u8], progress: &ImportProgress) -> HashMap<Digest, Self> {
        let Manifest { config, layers, .. } = Manifest::read(manifest);
        let mut sizes = HashMap::new();
        for blob in config.iter().chain(&layers) {
            let size = if blob.size <= SMALL_BYTES_MAX { Self::Small } else { Self::Large };
            progress.expect_blob(blob.digest, blob.size);
            sizes.insert(blob.digest, size);
        }
        sizes
    }
}

/// What an import has done about a blob. The task that holds the lock makes the others wait for its attempt.
type SharedAttempt<T> = Arc<tokio::sync::Mutex<PushAttempt<T>>>;

#[derive(Default)]
pub(super) enum PushAttempt<T> {
    #[default]
    Untried,
    Done(T),
    /// Further attempts do not wait for each other, because each may take a minute to fail.
    Failed,
}

impl<T> PushAttempt<T> {
    pub(super) fn after(pushed: &anyhow::Result<PushedBlob>, done: T) -> Self {
        match pushed {
            Ok(PushedBlob::Nowhere) => Self::Untried,
            Ok(_) => Self::Done(done),
            Err(_) => Self::Failed,
        }
    }
}

/// The blobs of all repositories together.
pub(super) struct BlobSchedule {
    /// For each blob that the images of the registry had before the import, one of its repositories.
    pub(super) holders: HashMap<Digest, RepositoryName>,
    /// The repository that has got each blob last.
    uploads: Mutex<HashMap<Digest, SharedAttempt<RepositoryName>>>,
    proofs: Mutex<HashMap<Digest, Arc<OnceCell<bool>>>>,
    /// When a repository was known to have a blob.
    links: Mutex<Cache<(RepositoryName, Digest), SharedAttempt<Instant>>>,
    transfers: Semaphore,
    pub(super) traffic: UploadTraffic,
}

/// When any upload has last moved. On a slow link, one can wait in the buffers of the network for minutes while others move.
#[derive(Clone)]
pub(super) struct UploadTraffic(Arc<Mutex<tokio::time::Instant>>);

impl UploadTraffic {
    fn new() -> Self {
        Self(Arc::new(Mutex::new(tokio::time::Instant::now())))
    }

    /// Notes that an upload has sent a piece, or got its response.
    pub(super) fn note(&self) {
        *self.0.lock() = tokio::time::Instant::now();
    }

    /// Returns once no upload has moved for this long, counted from now at the earliest.
    pub(super) async fn silence(&self, length: Duration) {
        let mut left = length;
        while !left.is_zero() {
            tokio::time::sleep(left).await;
            left = length.saturating_sub(self.0.lock().elapsed());
        }
    }
}

impl BlobSchedule {
    pub(super) fn new() -> Self {
        Self {
            holders: HashMap::new(),
            uploads: Mutex::default(),
            proofs: Mutex::default(),
            links: Mutex::new(Cache::new(LINKS_MAX)),
            transfers: Semaphore::new(TRANSFERS),
            traffic: UploadTraffic::new(),
        }
    }

    /// Waits until a blob may be pushed.
    pub(super) async fn turn(&self, size: BlobSize) -> SemaphorePermit<'_> {
        let share = match size {
            BlobSize::Small => 1,
            BlobSize::Large => TRANSFERS / LARGE_TRANSFERS,
        };
        self.transfers.acquire_many(share as u32).await.expect("the semaphore is never closed")
    }

    /// The attempt to bring a blob into the registry.
    pub(super) fn upload(&self, digest: &Digest) -> SharedAttempt<RepositoryName> {
        self.uploads.lock().entry(*digest).or_default().clone()
    }

    /// Whether the bytes that the source has for a blob match its digest, once they have been read.
    pub(super) fn proof(&self, digest: &Digest) -> Arc<OnceCell<bool>> {
        self.proofs.lock().entry(*digest).or_default().clone()
    }

    /// The attempt to bring a blob into one repository.
    pub(super) fn link(&self, repository: &RepositoryName, digest: &Digest) -> SharedAttempt<Instant> {
        let key = (repository.clone(), *digest);
        let mut links = self.links.lock();
        if let Some(known) = links.get(&key) {
            return known.clone();
        }
        let link = SharedAttempt::default();
        links.insert(key, link.clone());
        link
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_upload_is_not_silent_while_another_one_moves() {
        let traffic = UploadTraffic::new();
        let began = tokio::time::Instant::now();
        let other = async {
            tokio::time::sleep(Duration::from_secs(100)).await;
            traffic.note();
        };
        tokio::join!(traffic.silence(Duration::from_secs(120)), other);
        assert_eq!(began.elapsed().as_secs(), 220);
    }
}
