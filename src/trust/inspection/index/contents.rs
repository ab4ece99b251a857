//! All that the index has, and its limit of memory.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};

use flotilla_raft::second_site::HistoryMark;
use flotilla_storage::{Algorithm, Digest};
use indexmap::IndexSet;
use roaring::RoaringBitmap;
use serde::{Deserialize, Serialize};

use super::changes::Touched;
use super::image::{ImageKey, IndexedImage, compacted};
use super::rows::Rows;
use crate::registry::image::digest_key;

/// The most new images that wait to be read. A sweep finds the others.
const CHANGED_MAX: usize = 100_000;

/// The most images of which it is remembered that they did not fit.
const LEFT_OUT_MAX: usize = 1_000_000;

const HOUR_MS: u64 = 60 * 60 * 1000;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct IndexContents {
    /// The changes up to here have marked the entries that they outdate.
    pub(super) position: HistoryMark,
    /// The [floor](Touched::floor) that all entries have been compared with.
    floor: u64,
    pub(super) rows: Rows,
    pub(super) images: HashMap<ImageKey, IndexedImage>,
    /// The memory of the `images`, in bytes.
    image_bytes: usize,
    /// The images that must be checked or read, the newest last.
    pub(super) changed: IndexSet<ImageKey>,
    /// Whether there may be tagged images that are neither in `images` nor in `changed`.
    pub(super) needs_sweep: bool,
    /// Whether a manifest could not be listed or read, in the last sweep or since.
    pub(super) has_failed: bool,
    /// The images that did not fit, by [`left_out_key`].
    left_out: HashSet<u64>,
}

impl IndexContents {
    /// About how much memory it uses.
    pub(super) fn bytes(&self) -> usize {
        self.rows.bytes + self.image_bytes
    }

    /// Takes note of changes. Returns whether images may have been missed, which only a new sweep can find.
    pub(super) fn follow(&mut self, mut touched: Touched) -> bool {
        let mut has_missed = touched.has_gap;
        for key in std::mem::take(&mut touched.images) {
            if self.changed.len() < CHANGED_MAX {
                self.changed.insert(key);
            } else {
                has_missed = true;
            }
        }
        if touched.has_manifests() || touched.has_gap || touched.floor > self.floor {
            for (key, image) in &mut self.images {
                if !touched.spares(image) {
                    image.checked_revision = 0;
                    self.changed.insert(key.clone());
                }
            }
        }
        self.position = touched.position;
        self.floor = touched.floor;
        self.needs_sweep |= has_missed;
        has_missed
    }

    pub(super) fn insert(&mut self, key: ImageKey, image: IndexedImage) {
        self.remove(&key);
        if self.is_full() {
            self.left_out.remove(&left_out_key(&key));
        }
        self.image_bytes += image.bytes();
        self.images.insert(key, image);
    }

    pub(super) fn remove(&mut self, key: &ImageKey) -> Option<IndexedImage> {
        let image = self.images.remove(key)?;
        self.image_bytes = self.image_bytes.saturating_sub(image.bytes());
        Some(image)
    }

    /// Whether an image was dropped because the index was full.
    pub(super) fn has_left_out(&self, key: &ImageKey) -> bool {
        self.is_full() && self.left_out.contains(&left_out_key(key))
    }

    /// Whether any image was dropped.
    pub(super) fn is_full(&self) -> bool {
        !self.left_out.is_empty()
    }

    /// Gives the images that did not fit another chance in the next sweep.
    pub(super) fn readmit(&mut self) {
        self.needs_sweep |= self.is_full();
        self.left_out = HashSet::new();
    }

    /// Frees the rows that no image has any more. If there is much room then, [readmits](Self::readmit) images.
    pub(super) fn tidy(&mut self, bytes_max: usize) {
        self.drop_unused_rows();
        if self.bytes() < bytes_max / 3 * 2 {
            self.readmit();
        }
    }

    /// If the index is too large, drops images until a tenth of it is free. Those without a tag go first, and those that run
    /// last. Among the others, the old and large ones go first, so that a few huge reports cannot displace everything else.
    pub(super) fn limit(&mut self, bytes_max: usize, now_ms: u64) {
        if self.bytes() <= bytes_max {
            return;
        }
        self.drop_unused_rows();
        let goal_bytes = bytes_max / 10 * 9;
        if self.bytes() > goal_bytes && !self.is_full() {
            tracing::warn!("the index of images is full, so searches leave out some images: raise `index_memory`");
        }
        while self.bytes() > goal_bytes && !self.images.is_empty() {
            let mut ranked = Vec::from_iter(self.images.iter().map(|(key, image)| {
                let hours = now_ms.saturating_sub(image.stored_ms.unwrap_or(now_ms)) / HOUR_MS;
                let burden = (image.bytes() + image.new_row_bytes) as u64 * (24 + hours);
                (image.has_run_lately(now_ms), image.reports.is_some(), Reverse(burden), key)
            }));
            ranked.sort_unstable_by_key(|(has_run, has_reports, burden, _)| (*has_run, *has_reports, *burden));
            let keys = Vec::from_iter(ranked.into_iter().map(|(.., key)| key.clone()));

            let mut excess_bytes = self.bytes() - goal_bytes;
            for key in keys {
                let Some(image) = self.remove(&key) else { continue };
                if self.left_out.len() < LEFT_OUT_MAX {
                    self.left_out.insert(left_out_key(&key));
                }
                excess_bytes = excess_bytes.saturating_sub(image.bytes() + image.new_row_bytes);
                if excess_bytes == 0 {
                    break;
                }
            }
            self.drop_unused_rows();
        }
    }

    fn drop_unused_rows(&mut self) {
        let mut findings = RoaringBitmap::new();
        let mut packages = RoaringBitmap::new();
        for report in self.images.values().flat_map(|image| image.reports.iter().flatten()) {
            findings |= &report.findings.rows;
            packages |= &report.packages.rows;
        }
        if self.rows.count() == findings.len() + packages.len() {
            return;
        }
        let numbers = self.rows.keep(&findings, &packages);
        let renumber =
            |rows: &RoaringBitmap, new: &[u32]| compacted(&rows.iter().map(|old| new[old as usize]).collect());
        self.image_bytes = 0;
        for image in self.images.values_mut() {
            for report in image.reports.iter_mut().flatten() {
                report.findings.rows = renumber(&report.findings.rows, &numbers.findings);
                report.packages.rows = renumber(&report.packages.rows, &numbers.packages);
            }
            self.image_bytes += image.bytes();
        }
    }
}

fn left_out_key(key: &ImageKey) -> u64 {
    let name = key.repository.as_ref().map_or("", |repository| repository.as_str());
    digest_key(&key.digest) ^ digest_key(&Digest::of(Algorithm::Sha256, name.as_bytes()))
}
