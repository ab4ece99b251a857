//! Counts the images of an import, and the bytes of their large blobs.

use std::collections::HashMap;

use flotilla_storage::Digest;
use parking_lot::Mutex;

use super::window::FIRST_PUSHES;
use crate::process::progress::{Amount, Progress, ProgressBar};

/// The total of the bytes is only known once all images have begun. So it is the measure for a few images, which begin together.
/// Many are counted, with the bytes beside them.
pub(super) struct ImportProgress {
    bar: ProgressBar,
    counts: Mutex<ImportCounts>,
}

#[derive(Default)]
struct ImportCounts {
    /// `None` unless images are being copied.
    images: Option<Progress>,
    /// How much of each blob has not been sent yet.
    left_bytes: HashMap<Digest, u64>,
    done_bytes: u64,
    total_bytes: u64,
}

impl ImportProgress {
    pub(super) fn new() -> Self {
        Self { bar: ProgressBar::empty(), counts: Mutex::default() }
    }

    /// Shows the progress of copying this many images.
    pub(super) fn start(&self, verb: &'static str, count: usize) {
        self.update(|counts| counts.images = Some(Progress::new(verb, 0, Amount::Count(count as u64, "image"))));
    }

    pub(super) fn end(&self) {
        self.update(|counts| counts.images = None);
    }

    pub(super) fn add_image(&self) {
        self.update(|counts| counts.images.iter_mut().for_each(|images| images.done += 1));
    }

    /// Adds a blob to the total, unless another image has it too.
    pub(super) fn expect_blob(&self, digest: Digest, size_bytes: u64) {
        self.update(|counts| {
            counts.left_bytes.entry(digest).or_insert_with(|| {
                counts.total_bytes = counts.total_bytes.saturating_add(size_bytes);
                size_bytes
            });
        });
    }

    /// Counts a part of a blob as sent. `u64::MAX` stands for all that is left.
    pub(super) fn add_bytes(&self, digest: &Digest, bytes: u64) {
        self.update(|counts| {
            let Some(left) = counts.left_bytes.get_mut(digest) else { return };
            let bytes = bytes.min(*left);
            *left -= bytes;
            counts.done_bytes = counts.done_bytes.saturating_add(bytes);
        });
    }

    fn update(&self, change: impl FnOnce(&mut ImportCounts)) {
        let mut counts = self.counts.lock();
        change(&mut counts);
        self.bar.set(counts.images.clone().map(|images| {
            if images.total <= Some(FIRST_PUSHES as u64) && counts.total_bytes > 0 {
                Progress::new("copied", counts.done_bytes, Amount::Bytes(counts.total_bytes))
            } else {
                Progress { bytes: counts.done_bytes, ..images }
            }
        }));
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;
    use crate::process::progress::ProgressWatcher;

    #[tokio::test]
    async fn few_images_are_measured_in_bytes_and_a_shared_or_repeated_blob_counts_once() {
        let watcher = ProgressWatcher::default();
        let work = async {
            let progress = ImportProgress::new();
            let shown = || watcher.progress().map(|progress| (progress.done, progress.total, progress.bytes));
            let digest = Digest::of(Algorithm::Sha256, b"");
            progress.start("imported", 2);
            progress.expect_blob(digest, 100);
            progress.expect_blob(digest, 100);
            progress.add_bytes(&digest, 60);
            assert_eq!(shown(), Some((60, Some(100), 0)));
            progress.start("imported", 50);
            progress.add_bytes(&digest, 60);
            progress.add_image();
            assert_eq!(shown(), Some((1, Some(50), 100)));
            progress.end();
            assert_eq!(shown(), None);
        };
        watcher.watch(work).await;
    }
}
