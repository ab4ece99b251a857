//! The manifests that an incident has added.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::incident::Touched;
use super::summary::{PushedKind, PushedManifest};
use crate::registry::image::ImageGraph;

/// How many present and former tags of a manifest are read to tell whether it is an attachment.
const TAGS_READ: usize = 20;

/// Lists them, without their tags and users. Those that were only brought back from the history are left out. Does blocking I/O.
pub(super) fn list(registry: &Registry, touched: &Touched) -> Result<Vec<PushedManifest>, StorageError> {
    let mut pushed = Vec::new();
    let mut parts = BTreeSet::new();
    let mut copies = BTreeMap::new();
    for (digest, repositories) in &touched.spread {
        let mut holders = 0;
        for repository in repositories {
            holders += u64::from(ImageGraph::new(registry, repository).with_deleted().record(digest)?.is_some());
        }
        copies.insert(*digest, registry.manifest_holders(digest)? > holders);
    }
    for ((repository, digest), history) in &touched.manifests {
        let record = ImageGraph::new(registry, repository).with_deleted().record(digest)?;
        if history.added_ms.is_none_or(|added_ms| record.as_ref().is_some_and(|record| record.time_ms < added_ms)) {
            continue;
        }
        parts.extend(record.into_iter().flat_map(|record| record.manifests).map(|child| (repository.clone(), child)));
        let kind =
            if is_attachment(registry, repository, digest)? { PushedKind::Attachment } else { PushedKind::Image };
        let is_copy = copies.get(digest).copied().unwrap_or_default();
        pushed.push(PushedManifest {
            repository: repository.clone(),
            digest: *digest,
            kind,
            is_copy,
            tags: Vec::new(),
            used_by: Vec::new(),
        });
    }
    for one in pushed
        .iter_mut()
        .filter(|one| parts.contains(&(one.repository.clone(), one.digest)) && one.kind == PushedKind::Image)
    {
        one.kind = PushedKind::Part;
    }
    Ok(pushed)
}

/// An image does not become an attachment by naming a subject, or by one more tag.
fn is_attachment(registry: &Registry, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    let images = ImageGraph::new(registry, repository).with_deleted();
    let tags = [
        registry.tags_of(repository, digest, None, TAGS_READ)?,
        registry.former_tags_of(repository, digest, TAGS_READ)?,
    ]
    .concat();
    for tag in &tags {
        if !images.is_attachment_tag(tag, digest)? {
            return Ok(false);
        }
    }
    Ok(tags.len() < TAGS_READ && (!tags.is_empty() || images.subject_of(digest)?.is_some()))
}
