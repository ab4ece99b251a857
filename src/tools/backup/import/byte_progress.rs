//! Counts the bytes of an import's large blobs. Their total is only known once the last images have begun, so until then the
//! bar of the images is shown.

use std::collections::HashMap;

use flotilla_storage::Digest;
use parking_lot::Mutex;

use crate::process::progress::{Amount, Progress, ProgressBar};

/// Takes the place of any bar that is started later, while it is shown.
pub(super) struct ByteProgress {
    bar: ProgressBar,
    counts: Mutex<ByteCounts>,
}

#[derive(Default)]
struct ByteCounts {
    /// How much of each blob has not been sent yet.
    left: HashMap<Digest, u64>,
    done: u64,
    total: u64,
    is_shown: bool,
}

impl ByteProgress {
    pub(super) fn new() -> Self {
        Self { bar: ProgressBar::empty(), counts: Mutex::default() }
    }

    /// Shows the bytes while some are left, or hides them.
    pub(super) fn show(&self, is_shown: bool) {
        self.update(|counts| counts.is_shown = is_shown);
    }

    /// Adds a blob to the total, unless another image has it too.
    pub(super) fn expect(&self, digest: Digest, size_bytes: u64) {
        self.update(|counts| {
            counts.left.entry(digest).or_insert_with(|| {
                counts.total = counts.total.saturating_add(size_bytes);
                size_bytes
            });
        });
    }

    /// Counts a part of a blob as sent. `u64::MAX` stands for all that is left.
    pub(super) fn add(&self, digest: &Digest, bytes: u64) {
        self.update(|counts| {
            let Some(left) = counts.left.get_mut(digest) else { return };
            let bytes = bytes.min(*left);
            *left -= bytes;
            counts.done = counts.done.saturating_add(bytes);
        });
    }

    fn update(&self, change: impl FnOnce(&mut ByteCounts)) {
        let mut counts = self.counts.lock();
        change(&mut counts);
        let is_shown = counts.is_shown && counts.done < counts.total;
        self.bar.set(is_shown.then(|| Progress::new("copied", counts.done, Amount::Bytes(counts.total))));
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;
    use crate::process::progress::ProgressWatcher;

    #[tokio::test]
    async fn a_shared_or_repeated_blob_counts_once_and_the_images_return_when_it_is_done() {
        let watcher = ProgressWatcher::default();
        let work = async {
            let bytes = ByteProgress::new();
            let _images = ProgressBar::start("imported", Amount::Count(2, "image"));
            let shown = || watcher.progress().map(|progress| (progress.done, progress.total));
            let digest = Digest::of(Algorithm::Sha256, b"");
            bytes.expect(digest, 100);
            bytes.expect(digest, 100);
            bytes.add(&digest, 60);
            assert_eq!(shown(), Some((0, Some(2))));
            bytes.show(true);
            assert_eq!(shown(), Some((60, Some(100))));
            bytes.add(&digest, 60);
            assert_eq!(shown(), Some((0, Some(2))));
        };
        watcher.watch(work).await;
    }
}
