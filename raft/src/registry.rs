//! Reads from the applied state of this node: local and fast. If the state must be up to date, call
//! [`crate::Consensus::read_barrier`] first.

mod accounts;
mod blob_uses;
mod caches;
mod deleted;
mod documents;
mod follows;
mod garbage;
mod listings;
mod other_clusters;
mod past;
mod pulls;
mod quotas;
mod replicas;
mod restores;
mod room;
mod sizes;
mod space;
mod verify;
mod walks;

use std::ops::ControlFlow;
use std::str::FromStr;

use bytes::Bytes;
use flotilla_storage::{Digest, Keyspace, PresentRows, StorageError};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use crate::clock::ClockHistory;
use crate::machine::{StateRows, may_block};
use crate::member::SurplusRecords;
use crate::names::{RepositoryName, Tag};
use crate::records::{BlobRecord, LinkRecord, ManifestRecord, Referrer, TagRecord};
use crate::state_machine::{RowSource, keys, long_rows};
use crate::state_store::AppliedRow;
use crate::wire::{self, Kind};

pub use blob_uses::BlockedUsesVersion;
pub use follows::PostponedManifest;
pub use garbage::{Holding, Untagged, Whereabouts};
pub use replicas::Replicas;
pub use room::{FreedContent, RoomGain};
pub use space::{PathSpace, Space};

/// A page of the digests that are stored as files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileBlobs {
    /// Digests with their sizes in bytes.
    pub blobs: Vec<(Digest, u64)>,
    /// The last digest of the page, to continue after; `None` on the last page.
    pub next: Option<Digest>,
}

/// How many times a row that looks damaged is read again if there are writes in the meantime.
const REREADS_MAX: usize = 4;

/// How many referrers one scan reads.
const REFERRERS_PAGE: usize = 50;

/// How many rows one scan of a walk reads.
const WALK_PAGE: usize = 1000;

/// The applied state of this node. Cheap to clone. Reading single rows takes microseconds, from memory. Lists must be
/// read on a blocking thread.
#[derive(Clone)]
pub struct Registry {
    store: StateRows,
}

impl RowSource for Registry {
    fn read<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        self.row(key)
    }

    fn first_rows(&self, prefix: &[u8], limit: usize) -> Result<PresentRows, StorageError> {
        self.stored_rows(prefix, None, limit)
    }
}

impl Registry {
    pub(crate) fn new(store: StateRows) -> Self {
        Self { store }
    }

    /// Makes all applied changes durable. Does blocking I/O.
    pub(crate) fn flush(&self) -> Result<(), StorageError> {
        self.store.flush()
    }

    /// The members that are recorded as surplus.
    pub fn surplus(&self) -> Result<SurplusRecords, StorageError> {
        Ok(self.row(&keys::surplus())?.unwrap_or_default())
    }

    fn stored(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        self.reading(|| self.store.get(key))
    }

    fn stored_rows(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        self.reading(|| self.store.scan(prefix, after, limit))
    }

    /// The names with which the keys of [`Self::stored_rows`] end.
    fn stored_names<N: FromStr>(
        &self,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<N>, StorageError> {
        let rows = self.stored_rows(prefix, after, limit)?;
        rows.iter().map(|(key, _)| keys::text_after(key, prefix.len())).collect()
    }

    /// sled makes all reads wait while it writes a batch, which may have to load pages from the disk.
    fn reading<T>(&self, read: impl FnOnce() -> T) -> T {
        if self.store.busy_for().is_ok_and(|busy| !busy.is_zero()) { may_block(read) } else { read() }
    }

    /// Reads and decodes a row.
    ///
    /// The parts of a long row are read one after the other, so the row looks damaged if the state machine replaces it
    /// in the meantime. It is really damaged only if nothing was written during the read.
    fn row<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        let mut read = self.row_once(key);
        for _ in 0..REREADS_MAX {
            if !matches!(read, Err(StorageError::Corrupt { .. })) {
                break;
            }
            let before = self.store.write_position();
            read = self.row_once(key);
            if self.store.write_position() == before {
                return self.close_if_damaged(read);
            }
        }
        read
    }

    fn row_once<T: DeserializeOwned>(&self, key: &[u8]) -> Result<Option<T>, StorageError> {
        let Some(stored) = self.stored(key)? else { return Ok(None) };
        let whole = long_rows::join(key, stored, |part| self.stored(part))?;
        wire::decode(Kind::Row, &whole).map(Some)
    }

    /// Decodes a row that a scan has found; `None` if it has been deleted since.
    fn scanned<T: DeserializeOwned>(&self, key: &[u8], stored: &[u8]) -> Result<Option<T>, StorageError> {
        if wire::is_kind(Kind::LongRow, stored) { self.row(key) } else { self.decoded(stored).map(Some) }
    }

    /// Decodes the complete value of a row.
    fn decoded<T: DeserializeOwned>(&self, stored: &[u8]) -> Result<T, StorageError> {
        self.close_if_damaged(wire::decode(Kind::Row, stored))
    }

    /// Returns the result of a read unchanged. If the data is damaged, closes the state, so that the node stops: all
    /// further answers might be wrong.
    fn close_if_damaged<T>(&self, read: Result<T, StorageError>) -> Result<T, StorageError> {
        read.inspect_err(|error| {
            if matches!(error, StorageError::Corrupt { .. }) {
                self.store.close(error);
            }
        })
    }

    /// The cluster's id; `None` before the cluster exists.
    pub fn cluster_id(&self) -> Result<Option<Uuid>, StorageError> {
        self.row(&keys::cluster_id())
    }

    /// When the state last changed, by the leader's clock, in milliseconds since the Unix epoch.
    pub fn last_change_ms(&self) -> Result<u64, StorageError> {
        Ok(self.row::<AppliedRow>(&keys::applied())?.unwrap_or_default().time_ms)
    }

    /// The recorded gaps and resets of the clock.
    pub fn clock_history(&self) -> Result<ClockHistory, StorageError> {
        Ok(self.row(&keys::clock())?.unwrap_or_default())
    }

    /// Whether times are still being corrected after a reset of the clock.
    pub(crate) fn is_resetting_clock(&self) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::redating())?.is_some())
    }

    /// The record of a tag.
    pub fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<TagRecord>, StorageError> {
        self.row(&keys::tag(repository, tag))
    }

    /// A manifest by its digest.
    pub fn manifest(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
    ) -> Result<Option<ManifestRecord>, StorageError> {
        self.row(&keys::manifest(repository, digest))
    }

    /// Up to `limit` manifests of a repository whose digest, in its [key form](Digest::to_key), starts with
    /// `beginning`.
    pub fn manifests_beginning(
        &self,
        repository: &RepositoryName,
        beginning: &[u8],
        limit: usize,
    ) -> Result<Vec<Digest>, StorageError> {
        let prefix = keys::manifests(repository);
        let rows = self.stored_rows(&[&prefix, beginning].concat(), None, limit)?;
        rows.iter().map(|(key, _)| digest_after(key, prefix.len(), "key of a manifest")).collect()
    }

    /// A blob of the repository by its digest.
    pub fn link(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<LinkRecord>, StorageError> {
        self.row(&keys::link(repository, digest))
    }

    /// The bytes of a body that is stored in the state.
    pub fn body(&self, digest: &Digest) -> Result<Option<Bytes>, StorageError> {
        let record: Option<BlobRecord> = self.row(&keys::blob(digest))?;
        Ok(record.and_then(|blob| blob.body))
    }

    /// Whether the repository holds anything.
    pub fn repository_exists(&self, repository: &RepositoryName) -> Result<bool, StorageError> {
        Ok(self.stored(&keys::repository(repository))?.is_some())
    }

    /// Whether any repository holds the blob.
    pub fn blob_exists(&self, digest: &Digest) -> Result<bool, StorageError> {
        let record: Option<BlobRecord> = self.row(&keys::blob(digest))?;
        Ok(record.is_some_and(|blob| blob.links > 0))
    }

    /// Whether any repository holds the manifest, or keeps it for history.
    pub fn manifest_exists(&self, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.manifest_holders(digest)? > 0)
    }

    /// How many repositories hold the manifest, or keep it for history.
    pub fn manifest_holders(&self, digest: &Digest) -> Result<u64, StorageError> {
        Ok(self.row::<BlobRecord>(&keys::blob(digest))?.map_or(0, |blob| blob.manifests))
    }

    /// Up to `limit` tags after `after` in byte order. `after` need not exist.
    pub fn tags(
        &self,
        repository: &RepositoryName,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<Tag>, StorageError> {
        let prefix = keys::tags(repository);
        let after = after.map(|tag| [&prefix, tag.as_bytes()].concat());
        self.stored_names(&prefix, after.as_deref(), limit)
    }

    /// Up to `limit` tags after `after` in byte order, with what they point at.
    pub fn tag_records(
        &self,
        repository: &RepositoryName,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<Vec<(Tag, TagRecord)>, StorageError> {
        let prefix = keys::tags(repository);
        let after = after.map(|tag| keys::tag(repository, tag));
        let rows = self.stored_rows(&prefix, after.as_deref(), limit)?;
        let mut tags = Vec::with_capacity(rows.len());
        for (key, stored) in &rows {
            let tag: Tag = keys::text_after(key, prefix.len())?;
            let record: TagRecord = self.decoded(stored)?;
            tags.push((tag, record));
        }
        Ok(tags)
    }

    /// Up to `limit` tags that point at a manifest, after `after` in byte order.
    pub fn tags_of(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        after: Option<&Tag>,
        limit: usize,
    ) -> Result<Vec<Tag>, StorageError> {
        let after = after.map(|tag| keys::tag_of(repository, digest, tag));
        self.stored_names(&keys::tags_of(repository, digest), after.as_deref(), limit)
    }

    /// Calls `each` for every manifest of the repository that refers to `subject`, in key order after `after`, until
    /// `each` breaks. The referrers are passed one at a time, since each may have several MiB of annotations.
    pub fn referrers(
        &self,
        repository: &RepositoryName,
        subject: &Digest,
        after: Option<&Digest>,
        mut each: impl FnMut(Digest, Referrer) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        let prefix = keys::referrers(repository, subject);
        let mut after = after.map(|after| keys::referrer(repository, subject, after));
        loop {
            let rows = self.stored_rows(&prefix, after.as_deref(), REFERRERS_PAGE)?;
            let is_last = rows.len() < REFERRERS_PAGE;
            for (key, stored) in &rows {
                let digest = digest_after(key, prefix.len(), "key of a referrer")?;
                // A referrer that has been deleted since the scan is skipped.
                let Some(referrer) = self.scanned(key, stored)? else { continue };
                if each(digest, referrer).is_break() {
                    return Ok(());
                }
            }
            if is_last {
                return Ok(());
            }
            after = rows.into_iter().next_back().map(|(key, _)| key);
        }
    }

    /// Up to `limit` repositories after `after` in byte order.
    pub fn repositories(&self, after: Option<&str>, limit: usize) -> Result<Vec<RepositoryName>, StorageError> {
        let prefix = [Keyspace::Repository.prefix()];
        let after = after.map(|name| [&prefix, name.as_bytes()].concat());
        self.stored_names(&prefix, after.as_deref(), limit)
    }

    /// Up to `limit` digests that are stored as files, with their sizes in bytes, after `after` in key order.
    pub fn file_blobs(&self, after: Option<&Digest>, limit: usize) -> Result<FileBlobs, StorageError> {
        let prefix = keys::files();
        let after = after.map(keys::file);
        let rows = self.stored_rows(&prefix, after.as_deref(), limit)?;
        let mut blobs = Vec::with_capacity(rows.len());
        for (key, stored) in &rows {
            let digest = digest_after(key, prefix.len(), "key of a file")?;
            let size: u64 = self.decoded(stored)?;
            blobs.push((digest, size));
        }
        let is_full_page = rows.len() == limit;
        let next = if is_full_page { blobs.last().map(|(digest, _)| *digest) } else { None };
        Ok(FileBlobs { blobs, next })
    }

    /// The size in bytes of a digest that is stored as a file.
    pub fn file_blob(&self, digest: &Digest) -> Result<Option<u64>, StorageError> {
        self.row(&keys::file(digest))
    }
}

/// The digest that follows the first `prefix_len` bytes of a key. `what` names the key in the error if it is damaged.
fn digest_after(key: &[u8], prefix_len: usize, what: &str) -> Result<Digest, StorageError> {
    Digest::from_key(&key[prefix_len..]).ok_or_else(|| StorageError::corrupt(what))
}
