//! One part of a passing copy: what its fetch has received, as its readers see it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Instant;

use flotilla_storage::{BlobStore, PassingFile};
use tokio::sync::watch;

use super::UNIT;
use crate::blobs::growing::GrowingFile;

/// A range of a blob. It begins and ends where a checksum does.
pub(super) struct PassingPart {
    /// Its offset in the blob.
    pub(super) start: u64,
    /// The length that it had at first.
    pub(super) planned: u64,
    pub(super) created: Instant,
    pub(super) readers: AtomicUsize,
    pub(super) progress: watch::Sender<PartProgress>,
}

/// Offsets count from the beginning of the part.
pub(super) struct PartProgress {
    /// The length that the part will have. It never grows.
    pub(super) length: u64,
    pub(super) bytes: GrowingFile,
    /// The file, once it exists.
    pub(super) file: Option<Arc<PassingFile>>,
    /// Why no more bytes arrive; `None` while they do.
    pub(super) end: Option<PartEnd>,
}

/// How the fetch of a part has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartEnd {
    /// A holder has sent the part, or its beginning. Another part can continue it.
    Received,
    /// The disk is too slow or has failed, or the part was deleted.
    Abandoned,
    /// No node provides the bytes together with their checksums.
    Unavailable,
}

impl PassingPart {
    pub(super) fn new(range: Range<u64>) -> Self {
        let length = range.end - range.start;
        let progress = PartProgress { length, bytes: GrowingFile::default(), file: None, end: None };
        let progress = watch::Sender::new(progress);
        Self { start: range.start, planned: length, created: Instant::now(), readers: AtomicUsize::new(0), progress }
    }

    /// The offset in the blob at which the part ends, or will end.
    pub(super) fn end(&self) -> u64 {
        self.start + self.progress.borrow().length
    }

    /// Whether nothing can be read from the part any more.
    pub(super) fn is_void(&self) -> bool {
        let progress = self.progress.borrow();
        progress.length == 0 || progress.file.as_ref().is_some_and(|file| file.is_deleted())
    }

    /// Ends the part with the bytes that it has. The first reason counts.
    pub(super) fn finish(&self, reason: PartEnd) {
        self.progress.send_modify(|progress| {
            progress.length = progress.length.min(progress.bytes.len());
            progress.end.get_or_insert(reason);
        });
    }

    /// Shortens the part if its fetch is far from an offset in the blob, so that another part can begin there.
    pub(super) fn leave_to_next(&self, offset: u64) {
        let length = (offset - offset % UNIT).saturating_sub(self.start);
        self.progress.send_if_modified(|progress| {
            let is_far = length > progress.bytes.len() + UNIT && length < progress.length;
            if is_far {
                progress.length = length;
            }
            is_far
        });
    }

    /// Deletes the part, even while it is being fetched. Does blocking I/O.
    pub(super) fn delete(&self, disk: &BlobStore) {
        self.progress.send_modify(|progress| {
            progress.length = 0;
            progress.end = Some(PartEnd::Abandoned);
        });
        self.delete_file(disk);
    }

    /// Deletes the file of a part that is void. Does blocking I/O.
    pub(super) fn delete_file(&self, disk: &BlobStore) {
        let file = self.progress.borrow().file.clone();
        if let Some(file) = file {
            disk.passing().delete(&file);
        }
    }
}
