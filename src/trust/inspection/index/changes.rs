//! Tells which entries the latest changes of the state may have outdated.

use std::collections::HashMap;

use flotilla_raft::second_site::HistoryMark;
use flotilla_raft::{Change, Changed, DocumentKind, Place, Registry};
use flotilla_storage::StorageError;

use super::image::{ImageKey, IndexedImage};
use crate::registry::image::digest_key;
use crate::registry::view::{has_history, history_mark};
use crate::trust::inspection::Examiner;

/// The most changes that are read to catch up. After more, every entry is checked again.
const CHANGES_MAX: usize = 20_000;

/// What has changed since a position.
pub(super) struct Touched {
    /// The position after these changes.
    pub(super) position: HistoryMark,
    /// Whether it is not known what has changed.
    pub(super) has_gap: bool,
    /// Whether the state has another history than before, as after a return to older disks.
    pub(super) is_other_history: bool,
    /// The last revision that may have changed every image.
    pub(super) floor: u64,
    /// The last revision at which each manifest, or something attached to it, has changed.
    manifests: HashMap<u64, u64>,
    /// The images that have arrived, or have got or lost a tag.
    pub(super) images: Vec<ImageKey>,
}

impl Touched {
    pub(super) fn since(examiner: &Examiner, since: HistoryMark) -> Result<Self, StorageError> {
        let registry = examiner.registry();
        let applied = examiner.shared.consensus.applied_index();
        let revision = since.position.revision;
        let mut touched = Self {
            position: history_mark(registry, applied)?,
            has_gap: false,
            is_other_history: revision > applied || (revision > 0 && !has_history(registry, since)?),
            floor: trust_revision(registry)?,
            manifests: HashMap::new(),
            images: Vec::new(),
        };
        // A new index has nothing that could be outdated, and finds the images by a sweep.
        let changes =
            if revision > 0 { registry.all_changes(Place::after(revision), CHANGES_MAX)? } else { Vec::new() };
        // This is read after the changes, so that those which are forgotten in between are noticed.
        let are_forgotten = registry.forgotten_until()? > revision;
        touched.has_gap = revision == 0 || touched.is_other_history || are_forgotten || changes.len() >= CHANGES_MAX;
        if touched.has_gap {
            touched.floor = applied;
            return Ok(touched);
        }
        for (place, change) in changes {
            touched.add(registry, place.revision, change)?;
        }
        Ok(touched)
    }

    fn add(&mut self, registry: &Registry, revision: u64, change: Change) -> Result<(), StorageError> {
        let mut manifests = Vec::new();
        match change.what {
            Changed::TagRenew | Changed::LateBlob => {}
            Changed::TagPut | Changed::TagDelete => {
                manifests.extend(change.tag.and_then(|tag| tag.companion_of()));
                for digest in change.digest.into_iter().chain(change.previous) {
                    self.images.push(ImageKey { repository: Some(change.repository.clone()), digest });
                }
            }
            Changed::ManifestPut | Changed::ManifestDelete => {
                let Some(digest) = change.digest else { return Ok(()) };
                manifests.push(digest);
                if let Some(record) = registry.manifest(&change.repository, &digest)? {
                    if record.subject.is_none() && !change.repository.holds_scans() {
                        self.images.push(ImageKey { repository: Some(change.repository), digest });
                    }
                    manifests.extend(record.subject.into_iter().chain(record.manifests).chain(record.either));
                }
            }
        }
        self.manifests.extend(manifests.iter().map(|digest| (digest_key(digest), revision)));
        Ok(())
    }

    /// Whether any manifest has changed.
    pub(super) fn has_manifests(&self) -> bool {
        !self.manifests.is_empty()
    }

    /// Whether an entry is still up to date.
    pub(super) fn spares(&self, image: &IndexedImage) -> bool {
        let checked = image.checked_revision;
        let is_later = |manifest: &u64| self.manifests.get(manifest).is_some_and(|revision| *revision > checked);
        !self.is_other_history && checked >= self.floor.max(1) && !image.inputs.manifests.iter().any(is_later)
    }
}

/// The last revision that has changed whose reports are trusted.
pub(super) fn trust_revision(registry: &Registry) -> Result<u64, StorageError> {
    Ok(registry.kind_revision(DocumentKind::Signer)?.max(registry.kind_revision(DocumentKind::Scanner)?))
}
