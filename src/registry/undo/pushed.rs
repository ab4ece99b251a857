//! The manifests that an incident has added.

use std::collections::BTreeSet;

use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::incident::{Incident, Touched};
use super::summary::{PushedKind, PushedManifest};
use crate::registry::image::ImageGraph;

/// How many current tags, and how many former tags, of a manifest are read to decide whether it is an attachment.
const TAGS_READ: usize = 20;

/// Lists the manifests that an incident has pushed, without their tags and the workloads that use them. Manifests that
/// the incident has only restored from the history are left out. Does blocking I/O.
pub(super) fn list(
    registry: &Registry,
    incident: &Incident,
    touched: &Touched,
) -> Result<Vec<PushedManifest>, StorageError> {
    // An owner cannot block, and must not learn which images other repositories have.
    let copies = if incident.owned.is_some() { BTreeSet::new() } else { copies(registry, touched)? };
    let mut pushed = Vec::new();
    let mut index_entries = BTreeSet::new();
    for ((repository, digest), history) in &touched.manifests {
        let record = ImageGraph::new(registry, repository).with_deleted().record(digest)?;
        let Some(added_ms) = history.added_ms else { continue };
        if let Some(record) = record {
            // The images of a copy have the times of their originals.
            let is_restored = record.time_ms < added_ms && !registry.is_whole_copy(repository)?;
            if is_restored {
                continue;
            }
            index_entries.extend(record.manifests.into_iter().map(|entry| (repository.clone(), entry)));
        }
        let kind =
            if is_attachment(registry, repository, digest)? { PushedKind::Attachment } else { PushedKind::Image };
        pushed.push(PushedManifest {
            repository: repository.clone(),
            digest: *digest,
            kind,
            is_copy: copies.contains(digest),
            tags: Vec::new(),
            used_by: Vec::new(),
        });
    }

    for manifest in &mut pushed {
        let is_in_index = index_entries.contains(&(manifest.repository.clone(), manifest.digest));
        if is_in_index && manifest.kind == PushedKind::Image {
            manifest.kind = PushedKind::Part;
        }
    }
    Ok(pushed)
}

/// Finds the manifests that an incident has added, and that another repository already had before.
fn copies(registry: &Registry, touched: &Touched) -> Result<BTreeSet<Digest>, StorageError> {
    let mut copies = BTreeSet::new();
    for (digest, repositories) in &touched.spread {
        let mut new_holders: u64 = 0;
        for repository in repositories {
            if ImageGraph::new(registry, repository).with_deleted().record(digest)?.is_some() {
                new_holders += 1;
            }
        }
        if registry.manifest_holders(digest)? > new_holders {
            copies.insert(*digest);
        }
    }
    Ok(copies)
}

/// Whether a manifest is only an attachment: all its current and former tags are attachment tags, or it has no tags and
/// names a subject. An image cannot pass for an attachment by naming a subject, or by getting an additional tag.
fn is_attachment(registry: &Registry, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    let images = ImageGraph::new(registry, repository).with_deleted();
    let mut tags = registry.tags_of(repository, digest, None, TAGS_READ)?;
    tags.extend(registry.former_tags_of(repository, digest, TAGS_READ)?);
    for tag in &tags {
        if !images.is_attachment_tag(tag, digest)? {
            return Ok(false);
        }
    }
    if tags.is_empty() {
        return Ok(images.subject_of(digest)?.is_some());
    }
    // At the limit, there may be ordinary tags that were not read.
    Ok(tags.len() < TAGS_READ)
}
