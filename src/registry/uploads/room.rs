//! Refuses a size that a client announces and that cannot fit, before the bytes are sent.

use flotilla_raft::WholeState as _;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_storage::{Algorithm, Digest, StorageError};

use super::Uploads;
use super::session::{SessionGuard, UploadError};
use crate::blobs::RoomFor;
use crate::process::blocking::blocking;

/// The smallest announced size for which it is worth asking the disk for its free space.
const DISK_CHECK_MIN_BYTES: u64 = 1 << 20;

impl SessionGuard {
    /// Checks that `length` more bytes can become part of the blob. `digest` is given for a closing request. The same
    /// limits apply again while the bytes arrive, because other uploads use the room as well.
    ///
    /// # Errors
    /// `TooLarge` if the blob would exceed its size limit, `NoRoom` if this node has no space for the bytes, and
    /// `Refused` if they exceed a quota. A refusal ends the session.
    pub(crate) async fn check_room(&self, length: u64, digest: Option<Digest>) -> Result<(), UploadError> {
        let size = self.offset().saturating_add(length);
        let uploads = &self.session.uploads;
        let limit = uploads.blobs().config().max_blob_size.as_u64();
        if size > limit {
            return Err(UploadError::TooLarge { limit });
        }
        if length <= INLINE_BODY_MAX {
            return Ok(());
        }
        self.check_quota(size, digest).await?;
        self.check_disk(length).await.inspect_err(|error| uploads.note_failure(error))
    }

    async fn check_quota(&self, size: u64, digest: Option<Digest>) -> Result<(), UploadError> {
        let blobs = self.session.uploads.blobs();
        let repository = &self.session.repository;
        let registry = blobs.consensus().registry();
        let rules = blobs.consensus().rules();
        // If the digest is not known yet, use a placeholder that no repository holds.
        let named = digest.unwrap_or_else(|| Digest::of(Algorithm::Sha256, self.session.id.as_bytes()));
        blobs.make_room(repository, &named, size).await?;
        let Some(refusal) = registry.over_quota(&rules, repository, &named, size)? else { return Ok(()) };
        if registry.has_room_for_signature(&rules, repository, &named, size)? {
            return Ok(());
        }

        // A blob that a quota already counts needs no room. Without the digest, the upload may be any blob that is
        // large enough.
        if digest.is_none() {
            let registry = registry.clone();
            let repository = repository.clone();
            let may_fit = blocking(move || {
                for quota in rules.quotas(&repository) {
                    if !registry.fits(quota, &named, size)? && !registry.may_hold_already(quota, &repository, size)? {
                        return Ok(false);
                    }
                }
                Ok::<_, StorageError>(true)
            });
            if may_fit.await?? {
                return Ok(());
            }
        }
        self.session.cancel();
        Err(UploadError::Refused(Box::pin(blobs.consensus().explained(refusal)).await))
    }

    async fn check_disk(&self, length: u64) -> Result<(), UploadError> {
        let uploads = &self.session.uploads;
        let blobs = uploads.blobs();
        if uploads.has_disk_room(length).await? {
            return Ok(());
        }
        Box::pin(blobs.wait_for_room(length, RoomFor::Push)).await;
        if !blobs.is_within_limit(length) {
            return Err(UploadError::NoRoom { length, limit: "`storage_limit`, or the size of its volume" });
        }
        if !uploads.fits_on_disk(length).await? {
            return Err(UploadError::NoRoom { length, limit: "the free space of its disk, less `min_free`" });
        }
        Ok(())
    }
}

impl Uploads {
    /// Whether this node can store so many more bytes without making room.
    pub(crate) async fn has_disk_room(&self, length: u64) -> Result<bool, StorageError> {
        Ok(self.blobs().disk().room_within_limit() >= length && self.fits_on_disk(length).await?)
    }

    async fn fits_on_disk(&self, length: u64) -> Result<bool, StorageError> {
        if length < DISK_CHECK_MIN_BYTES {
            return Ok(true);
        }
        let blobs = self.blobs();
        let disk = blobs.disk().clone();
        let free = blocking(move || disk.free_bytes()).await??;
        Ok(free.saturating_sub(blobs.config().min_free.as_u64()) >= length)
    }
}
