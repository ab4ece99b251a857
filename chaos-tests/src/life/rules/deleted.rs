//! What a rule for deletion covers, and nothing protects, is gone after its time.
//!
//! Each stage is checked by itself, from the time at which the test saw the stage before it end. Where the manual leaves open
//! whether something is protected, it may stay.

use anyhow::{Result, ensure};

use crate::life::documents::{Clause, GRACE, Hours};
use crate::life::inventory::Place;
use crate::life::model::Model;
use crate::life::names::{Reference, Repository, Tag};
use crate::life::operation::Operation;

pub(super) fn check(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    match *operation {
        Operation::Retain if !before.is_paused() => check_tags(before, after),
        Operation::Collect => check_manifests(before, after).and_then(|()| check_blobs(before, after)),
        Operation::Evict => check_eviction(before, after),
        Operation::Delete(repository, index) if !before.is_paused() => {
            check_platforms(before, (repository, index), after)
        }
        Operation::Untag(repository, tag) if !repository.is_cached() && !before.documents.is_immutable(tag) => {
            ensure!(after.held.tag(repository, tag).is_none(), "the tag is still there");
            Ok(())
        }
        _ => Ok(()),
    }
}

fn check_tags(before: &Model, after: &Model) -> Result<()> {
    let Some(untagged_for) = before.documents.untagged_for() else { return Ok(()) };
    for (&(repository, tag), tagged) in before.held.tags.iter().filter(|(key, _)| after.held.tags.contains_key(key)) {
        let place = (repository, tagged.manifest);
        let is_named = before.pods.iter().any(|pod| pod.spec.repository == repository && pod.spec.tag == Some(tag));
        let is_kept = before.rule_keeps(repository, tag)
            || is_named
            || may_be_used_anywhere(before, place)
            || may_be_pulled(before, place);
        let is_due = match tag {
            Tag::Release(_) => true,
            Tag::Of(_) => {
                is_over(before, before.past.moved.get(&(repository, tag)), untagged_for)
                    && !before.documents.collects_by_last_tag()
                    && !before.held.releases(repository).is_empty()
                    && !may_have_image(before, place)
            }
        };
        ensure!(is_kept || !is_due, "nothing keeps {repository}:{tag:?}, but it is still there");
    }
    Ok(())
}

fn check_manifests(before: &Model, after: &Model) -> Result<()> {
    for &place @ (repository, manifest) in before.held.manifests.intersection(&after.held.manifests) {
        let needed = before.past.needed.get(&place);
        let had_only_versions = before.past.tagged.get(&place) > before.past.arrived.get(&place)
            && before.former_tags(place).into_iter().all(Tag::is_version);
        let is_selected = had_only_versions || !before.documents.collects_by_last_tag();
        let is_due = is_selected && before.documents.untagged_for().is_some_and(|limit| is_over(before, needed, limit));
        let is_pulled = may_be_pulled(before, place)
            || before.was_pulled_lately(&before.past.requested, place)
            || (before.documents.has(Clause::Pulled) && before.is_within_keep_pulled(needed));
        let is_kept =
            before.is_paused() || is_pulled || may_be_used_anywhere(before, place) || may_have_image(before, place);
        ensure!(is_kept || !is_due, "{repository}@{manifest:?} has no tag and nothing keeps it, but it is still there");
    }
    for place @ (repository, manifest) in before.held.former.intersection(&after.held.former) {
        let is_due = is_over(before, before.past.needed.get(place), before.documents.history());
        ensure!(!is_due, "{repository}@{manifest:?} is kept for longer than history");
    }
    Ok(())
}

fn check_platforms(before: &Model, index @ (repository, _): Place, after: &Model) -> Result<()> {
    if !before.held.manifests.contains(&index) || after.held.manifests.contains(&index) {
        return Ok(());
    }
    for part in before.held.tree(index) {
        let place = (repository, part);
        let is_kept = after.held.is_tagged(place)
            || after.held.is_part(place)
            || may_be_used(before, place)
            || part.subject().is_some();
        ensure!(is_kept || !after.held.manifests.contains(&place), "{repository}@{part:?} has outlasted its index");
    }
    Ok(())
}

fn check_blobs(before: &Model, after: &Model) -> Result<()> {
    for key @ (repository, blob) in before.held.blobs.intersection(&after.held.blobs) {
        ensure!(
            !is_over(before, before.past.blob_needed.get(key), GRACE),
            "nothing in {repository} needs {blob:?}, but it is served"
        );
    }
    Ok(())
}

/// Only tagged images are checked: their parts and attachments are evicted after them, when there may be room already.
fn check_eviction(before: &Model, after: &Model) -> Result<()> {
    let has_immutable_tag = |place: Place| {
        let mut immutable = before.held.tags.iter().filter(|((_, tag), _)| before.documents.is_immutable(*tag));
        immutable.any(|((repository, _), tagged)| (*repository, tagged.manifest) == place)
    };
    for (&(repository, tag), tagged) in &after.held.tags {
        let place = (repository, tagged.manifest);
        let is_kept = may_be_used(before, place) || has_immutable_tag(place) || before.held.is_listed(place);
        let is_evictable = repository.is_cached() && matches!(tag, Tag::Release(_)) && !is_kept;
        ensure!(!is_evictable, "{repository}:{tag:?} stays, while an image that was pulled later is evicted");
    }
    Ok(())
}

/// Whether a time limit has passed, also since the rules last changed.
fn is_over(model: &Model, since: Option<&Hours>, limit: Hours) -> bool {
    !model.is_within(since, limit) && !model.is_within(Some(&model.past.rules_changed), limit)
}

/// Whether a manifest has anything in common with one that is blocked or that a pod uses.
fn may_be_used(model: &Model, (repository, manifest): Place) -> bool {
    let by_tag = model
        .pods
        .iter()
        .filter_map(|pod| Some((pod.spec.repository, model.held.resolve(Reference { manifest: None, ..pod.spec })?)));
    let running =
        model.running().into_iter().chain(by_tag).filter(|(of, _)| *of == repository).map(|(_, running)| running);
    let tree = manifest.subject().unwrap_or(manifest).tree();
    running.chain(model.held.blocked()).any(|used| !used.tree().is_disjoint(&tree))
}

/// Whether a manifest [may be used](may_be_used) in any repository, which is enough for retention.
fn may_be_used_anywhere(model: &Model, place @ (_, manifest): Place) -> bool {
    may_be_used(model, place) || model.pods.iter().any(|pod| may_be_used(model, (pod.spec.repository, manifest)))
}

fn may_be_pulled(model: &Model, place: Place) -> bool {
    let has_record = model.past.first_retention.is_some_and(|since| !model.is_within_keep_pulled(Some(&since)));
    let is_requested =
        place.1.tree().into_iter().any(|part| model.is_within_keep_pulled(model.past.requested.get(&(place.0, part))));
    model.documents.has(Clause::Pulled) && (!has_record || is_requested)
}

/// Whether it is attached to an image that is anywhere, or may be in another registry.
fn may_have_image(model: &Model, (repository, manifest): Place) -> bool {
    manifest.subject().is_some_and(|image| {
        (repository == Repository::Signatures && model.documents.has_signer)
            || !model.past.orphans.contains(&(repository, manifest))
            || Repository::ALL.iter().any(|any| model.held.keeps((*any, image)) || model.held.is_listed((*any, image)))
    })
}
