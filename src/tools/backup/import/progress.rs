//! Counts the images of an import, and the bytes of their blobs.

use std::collections::{HashMap, HashSet};

use flotilla_storage::Digest;
use parking_lot::Mutex;

use crate::process::progress::{Amount, Progress, ProgressBar};
use crate::tools::backup::inventory::ImageKey;
use crate::tools::backup::layout::WantedImage;

/// Counts an image once, however many tags it has.
#[derive(Default)]
pub(super) struct DistinctImages(HashSet<ImageKey>);

impl DistinctImages {
    /// A tag whose image is not known yet always counts.
    pub(super) fn is_new(&mut self, (to, image): &WantedImage) -> bool {
        image.as_ref().is_none_or(|image| self.0.insert((to.repository.clone(), image.digest)))
    }
}

/// The total of the bytes is only known once all images have begun. Until then, images are counted, with the bytes beside them.
pub(super) struct ImportProgress {
    bar: ProgressBar,
    /// At least this many images are copied at a time.
    at_once: usize,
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
    pub(super) fn new(at_once: usize) -> Self {
        Self { bar: ProgressBar::empty(), at_once, counts: Mutex::default() }
    }

    /// Shows the progress of copying these images.
    pub(super) fn start<'a>(&self, verb: &'static str, images: impl IntoIterator<Item = &'a WantedImage>) {
        let mut distinct = DistinctImages::default();
        let count = images.into_iter().filter(|image| distinct.is_new(image)).count();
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
            let have_all_begun = images.total <= Some(images.done + self.at_once as u64);
            if have_all_begun && counts.total_bytes > 0 {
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
    use crate::tools::backup::layout::{Descriptor, Destination};

    #[tokio::test]
    async fn images_and_blobs_count_once_and_the_last_images_are_measured_in_bytes() {
        let wanted = |number: u8| {
            let image =
                serde_json::json!({"mediaType": "a", "digest": Digest::of(Algorithm::Sha256, &[number]), "size": 1});
            let image: Descriptor = serde_json::from_value(image).unwrap();
            (Destination { repository: "app".parse().unwrap(), tag: None }, Some(image))
        };
        let watcher = ProgressWatcher::default();
        let work = async {
            let progress = ImportProgress::new(2);
            let shown = || watcher.progress().map(|progress| (progress.done, progress.total, progress.bytes));
            let digest = Digest::of(Algorithm::Sha256, b"");
            progress.start("imported", &[1, 1, 2, 2, 3].map(wanted));
            progress.expect_blob(digest, 100);
            progress.expect_blob(digest, 100);
            progress.add_bytes(&digest, 60);
            assert_eq!(shown(), Some((0, Some(3), 60)));
            progress.add_image();
            assert_eq!(shown(), Some((60, Some(100), 0)));
            progress.add_bytes(&digest, 60);
            assert_eq!(shown(), Some((100, Some(100), 0)));
            progress.end();
            assert_eq!(shown(), None);
        };
        watcher.watch(work).await;
    }
}
