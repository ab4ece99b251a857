//! Limits how many images an import copies at a time.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Semaphore;

/// The most images that are copied at a time, and the most manifests.
pub(super) const PUSHES: usize = 32;

/// How many are copied at first from another registry. With more, its limit on pulls could be used up before any is complete.
const FIRST_PUSHES: usize = 8;

/// After this many are complete, one more may be copied at a time. So a limit on pulls only interrupts a small part of a run.
const WIDENS_AFTER: usize = 4;

/// The turns for the images of all repositories together.
pub(super) struct Window {
    /// For tags and other images that the import has listed.
    pub(super) images: Semaphore,
    /// For their manifests, including those of platforms and signatures.
    pub(super) manifests: Semaphore,
    /// How many turns there are at first.
    pub(super) first_width: usize,
    completed: AtomicUsize,
}

impl Window {
    /// A window for an archive, which has no limit on pulls.
    pub(super) fn wide() -> Self {
        Self::with_width(PUSHES)
    }

    /// A window for another registry.
    pub(super) fn widening() -> Self {
        Self::with_width(FIRST_PUSHES)
    }

    fn with_width(first_width: usize) -> Self {
        let images = Semaphore::new(first_width);
        let manifests = Semaphore::new(first_width);
        Self { images, manifests, first_width, completed: AtomicUsize::new(0) }
    }

    /// Notes that an image or one of its platforms is complete.
    pub(super) fn note_completed(&self) {
        let completed = self.completed.fetch_add(1, Ordering::Relaxed) + 1;
        if completed.is_multiple_of(WIDENS_AFTER) && self.first_width + completed / WIDENS_AFTER <= PUSHES {
            self.images.add_permits(1);
            self.manifests.add_permits(1);
        }
    }
}
