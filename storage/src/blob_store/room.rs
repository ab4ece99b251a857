//! Limits the disk space for blobs: the log and the state need the last free space, and other programs may share the
//! disk. The space of [passing files](super::passing) counts as free, because they are deleted when it is needed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::passing::PassingFiles;
use crate::error::StorageError;
use crate::reserve;

/// How long a nearly full store counts as full after it refused a blob, unless room is made. The refused bytes are
/// deleted at once, so the size of the store alone does not show that pushes fail.
const FULL_FOR: Duration = Duration::from_secs(5 * 60);

/// The disk space that blobs may use.
#[derive(Debug)]
pub(super) struct Room {
    folder: PathBuf,
    min_free: u64,
    usage: Mutex<Usage>,
    passing: Arc<PassingFiles>,
}

/// How much space the blobs use, and their limit. All sizes are in bytes.
#[derive(Debug, Default)]
struct Usage {
    limit: Option<u64>,
    /// The size of all sealed blobs. Until they have been measured, this is only the change since the start.
    sealed: i64,
    /// The size of all unfinished blobs.
    staged: u64,
    /// When the limit last caused a blob to be refused.
    refused_at: Option<Instant>,
    /// The free space that passing files leave to other programs.
    passing_floor: u64,
}

impl Usage {
    fn used(&self) -> u64 {
        self.staged.saturating_add(self.sealed.try_into().unwrap_or(0))
    }

    /// As many of `bytes` as the limit allows in addition.
    fn within_limit(&self, bytes: u64) -> u64 {
        self.limit.map_or(bytes, |limit| bytes.min(limit.saturating_sub(self.used())))
    }
}

impl Room {
    pub(super) fn new(folder: PathBuf, min_free: u64) -> Self {
        Self { folder, min_free, usage: Mutex::default(), passing: Arc::default() }
    }

    /// The space that is available to this process, in bytes.
    pub(super) fn free(&self) -> Result<u64, StorageError> {
        Ok(reserve::free_bytes(&self.folder)?.saturating_add(self.passing.bytes()))
    }

    pub(super) fn passing(&self) -> &Arc<PassingFiles> {
        &self.passing
    }

    pub(super) fn set_passing_floor(&self, bytes: u64) {
        self.usage.lock().passing_floor = bytes;
    }

    /// Deletes passing files until they use at most half of the room that is left for blobs. Returns the free space.
    pub(super) fn trim_passing(&self) -> Result<u64, StorageError> {
        let free = self.free()?;
        let room = {
            let usage = self.usage.lock();
            usage.within_limit(free.saturating_sub(self.min_free.max(usage.passing_floor)))
        };
        self.passing.shrink_to(room / 2);
        Ok(free)
    }

    /// How many more bytes of blobs fit.
    pub(super) fn left(&self) -> Result<u64, StorageError> {
        let on_disk = self.free()?.saturating_sub(self.min_free);
        Ok(self.usage.lock().within_limit(on_disk))
    }

    /// How many more bytes the limit allows.
    pub(super) fn left_within_limit(&self) -> u64 {
        self.usage.lock().within_limit(u64::MAX)
    }

    /// The size of the file system, in bytes.
    pub(super) fn capacity(&self) -> Result<u64, StorageError> {
        let disk = rustix::fs::statvfs(&self.folder).map_err(|error| StorageError::io(&self.folder, error.into()))?;
        Ok(disk.f_blocks.saturating_mul(disk.f_frsize))
    }

    /// Precedes every write, so that passing files give way before their space is needed.
    pub(super) fn require_free(&self) -> Result<(), StorageError> {
        let free = self.trim_passing()?;
        let min_free = self.min_free;
        if free < min_free {
            return Err(self.full(format!("has {free} bytes free, but {min_free} must stay free for the log")));
        }
        Ok(())
    }

    /// Checks that `bytes` more would be within the limit.
    pub(super) fn require_within_limit(&self, bytes: u64) -> Result<(), StorageError> {
        self.check(&mut self.usage.lock(), bytes)
    }

    /// Counts more staged bytes, if they are within the limit.
    pub(super) fn stage(&self, bytes: u64) -> Result<(), StorageError> {
        let mut usage = self.usage.lock();
        self.check(&mut usage, bytes)?;
        usage.staged += bytes;
        Ok(())
    }

    /// Records that staged bytes were deleted.
    pub(super) fn unstage(&self, bytes: u64) {
        self.usage.lock().staged -= bytes;
    }

    /// Records that staged bytes became a blob, which replaced a file of `replaced` bytes.
    pub(super) fn seal(&self, bytes: u64, replaced: u64) {
        let mut usage = self.usage.lock();
        usage.staged -= bytes;
        usage.sealed = usage.sealed.saturating_add_unsigned(bytes).saturating_sub_unsigned(replaced);
    }

    /// Records that a blob was moved back into the store.
    pub(super) fn add(&self, bytes: u64) {
        let mut usage = self.usage.lock();
        usage.sealed = usage.sealed.saturating_add_unsigned(bytes);
    }

    /// Records that a blob left the store.
    pub(super) fn remove(&self, bytes: u64) {
        let mut usage = self.usage.lock();
        usage.sealed = usage.sealed.saturating_sub_unsigned(bytes);
        usage.refused_at = None;
    }

    /// Corrects the size of all blobs with the result of `sum`. A blob that is added or removed in the meantime may
    /// count twice.
    pub(super) fn measure(&self, sum: impl FnOnce() -> Result<u64, StorageError>) -> Result<(), StorageError> {
        let before = self.usage.lock().sealed;
        let found = sum()?;
        let mut usage = self.usage.lock();
        usage.sealed = (usage.sealed - before).saturating_add_unsigned(found);
        Ok(())
    }

    pub(super) fn set_limit(&self, limit: Option<u64>) {
        let mut usage = self.usage.lock();
        if usage.limit != limit {
            usage.limit = limit;
            usage.refused_at = None;
        }
    }

    pub(super) fn used(&self) -> u64 {
        self.usage.lock().used()
    }

    pub(super) fn is_at_limit(&self) -> bool {
        let usage = self.usage.lock();
        let Some(limit) = usage.limit else { return false };
        let has_refused = usage.refused_at.is_some_and(|at| at.elapsed() < FULL_FOR);
        // A refusal counts only within the last tenth of the limit. With more room left, the refused blob was just too
        // large, and other pushes succeed.
        let threshold = if has_refused { limit - limit / 10 } else { limit };
        usage.used() >= threshold
    }

    fn check(&self, usage: &mut Usage, bytes: u64) -> Result<(), StorageError> {
        let used = usage.used();
        let Some(limit) = usage.limit else { return Ok(()) };
        if used.saturating_add(bytes) <= limit {
            return Ok(());
        }
        usage.refused_at = Some(Instant::now());
        Err(self.full(format!("has {used} bytes of blobs, and {bytes} more would exceed the limit of {limit}")))
    }

    fn full(&self, reason: String) -> StorageError {
        StorageError::Full { folder: self.folder.clone(), reason }
    }
}
