//! Which parts of an image are here.
//!
//! The state only lacks a part on purpose: a cache holds what was pulled, and `missing_content` allows gaps (invariants
//! I3 and I32). A part is lost if the state has it, but no node has its file.

use std::collections::HashSet;

use flotilla_raft::ManifestRecord;
use flotilla_storage::{Digest, StorageError};

use super::graph::ImageGraph;

/// The parts of some manifests.
#[derive(Debug, Default)]
pub(crate) struct ImageParts {
    /// The manifests and blobs that the repository holds. Only the nodes can say whether any of them is lost.
    pub(crate) held: Vec<Digest>,
    /// The parts that the manifests name, but that the repository does not hold.
    pub(crate) gaps: Vec<OmittedPart>,
}

/// A part that is missing on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OmittedPart {
    Manifest(Digest),
    Blob(Digest),
}

impl ImageGraph<'_> {
    /// The parts of some manifests: the manifests themselves, their configurations and their layers.
    pub(crate) fn parts(&self, manifests: impl IntoIterator<Item = Digest>) -> Result<ImageParts, StorageError> {
        let mut parts = ImageParts::default();
        for digest in manifests {
            let Some(record) = self.record(&digest)? else {
                parts.gaps.push(OmittedPart::Manifest(digest));
                continue;
            };
            parts.held.push(digest);
            for blob in record.blobs.iter().chain(&record.either) {
                if self.registry.link(self.repository, blob)?.is_some() {
                    parts.held.push(*blob);
                } else if record.blobs.contains(blob) {
                    parts.gaps.push(OmittedPart::Blob(*blob));
                }
            }
        }
        Ok(parts)
    }

    /// The manifests of a deleted image that are only kept for history, each before the indexes that list it.
    pub(crate) fn deleted_parts(&self, image: Digest) -> Result<Vec<(Digest, ManifestRecord)>, StorageError> {
        // A depth-first walk. A manifest is pushed again with its record, to be added after all its entries.
        let mut open = vec![(image, None)];
        let mut seen = HashSet::new();
        let mut found = Vec::new();
        while let Some((digest, finished)) = open.pop() {
            if let Some(record) = finished {
                found.push((digest, record));
            } else if seen.insert(digest)
                && self.record(&digest)?.is_none()
                && let Some(record) = self.with_deleted().record(&digest)?
            {
                let entries = self.with_deleted().entries(&record)?;
                open.push((digest, Some(record)));
                open.extend(entries.into_iter().map(|entry| (entry, None)));
            }
        }
        Ok(found)
    }

    /// Whether an image has all its blobs. For an index, one platform with all its blobs is enough.
    pub(crate) fn has_complete_platform(&self, image: Digest) -> Result<bool, StorageError> {
        for (digest, record) in self.manifests(image)? {
            if record.is_some_and(|record| record.manifests.is_empty()) && self.parts([digest])?.gaps.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
