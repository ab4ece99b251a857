//! The copies that others have made of what an incident has pushed, as a promotion does. An undo leaves the work of others
//! alone, so it names them. Everything here does blocking I/O.

use std::collections::BTreeSet;

use flotilla_raft::{Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::incident::{CompanionChange, PAGE, Touched};
use super::summary::{PushedKind, PushedManifest, UndoLeftover, UndoReport};
use crate::registry::image::{ImageGraph, Manifest};

/// The copies that a report does not name yet.
pub(super) fn leftovers(
    registry: &Registry,
    touched: &Touched,
    report: &UndoReport,
) -> Result<Vec<UndoLeftover>, StorageError> {
    let mut found = Vec::new();
    let mut own = BTreeSet::new();
    for manifest in report.pushed.iter().filter(|manifest| !manifest.is_copy && own.insert(manifest.digest)) {
        for repository in touched.spread.get(&manifest.digest).into_iter().flatten() {
            let history = touched.manifests.get(&(repository.clone(), manifest.digest));
            if history.is_none_or(|history| history.added_ms.is_none() || history.added_again_ms.is_some()) {
                found.extend(copy_in(registry, repository, manifest)?);
                if manifest.kind == PushedKind::Image {
                    found.extend(promoted_tags(registry, touched, repository, manifest.digest)?);
                }
            }
        }
    }
    for (tag, changes) in &touched.companions {
        found.extend(merged_signatures(registry, tag, changes, &own)?);
    }
    let undone = BTreeSet::from_iter(report.tags.iter().map(|tag| tag.name()).chain(report.removed.iter().cloned()));
    found.retain(|leftover| !undone.contains(&leftover.name));
    Ok(found)
}

fn copy_in(
    registry: &Registry,
    repository: &RepositoryName,
    manifest: &PushedManifest,
) -> Result<Option<UndoLeftover>, StorageError> {
    let images = ImageGraph::new(registry, repository);
    let Some(record) = images.record(&manifest.digest)? else { return Ok(None) };
    let name = format!("{repository}@{}", manifest.digest);
    if record.subject.is_none() {
        let is_named =
            *repository == manifest.repository || !registry.tags_of(repository, &manifest.digest, None, 1)?.is_empty();
        if is_named || manifest.kind != PushedKind::Image {
            return Ok(None);
        }
        return Ok(Some(UndoLeftover { name, reason: "it is a copy of a pushed image".to_owned(), command: None }));
    }
    // An index keeps what it lists from being deleted.
    let mut names = vec![name.clone()];
    for index in images.containers(manifest.digest, PAGE)? {
        if !images.is_index_of_referrers(&index)? {
            let reason = "it is a copy of the account's attachment, and part of an image".to_owned();
            return Ok(Some(UndoLeftover { name, reason, command: None }));
        }
        names.insert(0, format!("{repository}@{index}"));
    }
    let command = Some(format!("flotilla tag delete {} --yes", names.join(" ")));
    Ok(Some(UndoLeftover { name, reason: "it is a copy of the account's attachment".to_owned(), command }))
}

fn promoted_tags(
    registry: &Registry,
    touched: &Touched,
    repository: &RepositoryName,
    image: Digest,
) -> Result<Vec<UndoLeftover>, StorageError> {
    let mut found = Vec::new();
    for tag in registry.tags_of(repository, &image, None, PAGE)? {
        let name = format!("{repository}:{tag}");
        let mut command = format!("flotilla tag delete {name}");
        let versions = registry.tag_history(repository, &tag, None, PAGE)?;
        for ((replaced_at, _), (_, earlier)) in versions.iter().zip(versions.iter().skip(1)) {
            if earlier.digest.is_some_and(|digest| !touched.spread.contains_key(&digest)) {
                command = format!("flotilla tag rollback {name} --to {}", replaced_at - 1);
                break;
            }
        }
        found.push(UndoLeftover { name, reason: "it points at a pushed image".to_owned(), command: Some(command) });
    }
    Ok(found)
}

/// The tags with this name that have a signature of the incident. cosign keeps all signatures of an image in one manifest, so
/// theirs may have another digest. `own` are the manifests that the incident has not merely copied.
fn merged_signatures(
    registry: &Registry,
    tag: &Tag,
    changes: &[CompanionChange],
    own: &BTreeSet<Digest>,
) -> Result<Vec<UndoLeftover>, StorageError> {
    let mut added = BTreeSet::new();
    for change in changes.iter().filter(|change| change.pushed.is_some_and(|digest| own.contains(&digest))) {
        added.extend(&signatures(registry, change.pushed)? - &signatures(registry, change.previous)?);
    }
    let mut found = Vec::new();
    let mut finished = BTreeSet::new();
    for CompanionChange { repository, revision, previous, .. } in changes.iter().rev() {
        if !signatures(registry, *previous)?.is_disjoint(&added) || !finished.insert(repository) {
            continue;
        }
        let current = registry.tag(repository, tag)?.map(|record| record.digest);
        if signatures(registry, current)?.is_disjoint(&added) {
            continue;
        }
        let name = format!("{repository}:{tag}");
        let command = match previous {
            Some(_) => format!("flotilla tag rollback {name} --to {}", revision - 1),
            None => format!("flotilla tag delete {name}"),
        };
        let reason = "it has the account's signature; afterwards, promote or sign the image again".to_owned();
        found.push(UndoLeftover { name, reason, command: Some(command) });
    }
    Ok(found)
}

/// The layers of a manifest, each with its annotations. Those have the signature itself.
fn signatures(registry: &Registry, manifest: Option<Digest>) -> Result<BTreeSet<String>, StorageError> {
    let Some(body) = manifest.map(|digest| registry.body(&digest)).transpose()?.flatten() else {
        return Ok(BTreeSet::new());
    };
    Ok(Manifest::read(&body).layers.iter().map(|layer| format!("{} {:?}", layer.digest, layer.annotations)).collect())
}
