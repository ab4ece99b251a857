//! What a rule protects keeps every part that it had, signatures included.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};

use crate::life::documents::GRACE;
use crate::life::inventory::Place;
use crate::life::model::{Model, Pod};
use crate::life::names::{Manifest, Reference, Repository, Tag};
use crate::life::operation::Operation;

pub(super) fn check(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    check_tags(before, operation, after)?;
    let protected = protected(before, operation, after);
    for place @ (repository, manifest) in before.held.manifests.difference(&after.held.manifests) {
        ensure!(!protected.contains(place), "{repository}@{manifest:?} was deleted");
    }
    check_history(before, operation, after)?;
    check_parts(before, after)
}

fn check_tags(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    for (&(repository, tag), tagged) in &before.held.tags {
        let old = tagged.manifest;
        let new = after.held.tag(repository, tag);
        let is_allowed = match new {
            Some(new) if new == old => true,
            _ if before.documents.is_immutable(tag) && after.documents.is_immutable(tag) => false,
            // The rule `undone` says what an undo may change.
            _ if operation.is_undo() && !repository.is_cached() => true,
            None if operation.deleted_repository() == Some(repository) => true,
            Some(new) => may_move(before, operation, (repository, tag), new),
            None => may_delete(before, operation, after, (repository, tag), old),
        };
        ensure!(is_allowed, "{repository}:{tag:?} pointed at {old:?}, and now points at {new:?}");
    }
    if let Operation::Push(repository, tag, manifest) = *operation
        && !repository.is_cached()
        && !tag.is_some_and(|tag| before.documents.is_immutable(tag))
    {
        ensure!(after.held.manifests.contains(&(repository, manifest)), "the pushed manifest is missing");
        let is_newest = |tag| after.held.releases(repository).first() == Some(&tag);
        // A push that only repeats one of a moment ago writes nothing.
        let is_repeated = |tag| {
            before.held.tag(repository, tag) == Some(manifest)
                && before.past.moved.get(&(repository, tag)) == Some(&before.now)
        };
        ensure!(
            tag.is_none_or(|tag| after.held.tag(repository, tag) == Some(manifest)),
            "the pushed tag points elsewhere"
        );
        ensure!(tag.is_none_or(|tag| is_newest(tag) || is_repeated(tag)), "the pushed tag is not the newest");
    }
    Ok(())
}

fn may_move(before: &Model, operation: &Operation, (repository, tag): (Repository, Tag), new: Manifest) -> bool {
    before.upstream.tags.get(&(repository, tag)) == Some(&new)
        || matches!(operation, Operation::Import)
        || *operation == Operation::Push(repository, Some(tag), new)
        || matches!(*operation, Operation::Promote(_, target, moved) if (target, moved) == (repository, tag))
        || *operation == Operation::Rollback(repository, tag)
}

fn may_delete(
    before: &Model,
    operation: &Operation,
    after: &Model,
    (repository, tag): (Repository, Tag),
    manifest: Manifest,
) -> bool {
    let place = (repository, manifest);
    let is_named = before.pods.iter().any(|pod| pod.spec == Reference::by_tag(repository, tag));
    // A pod that only names another tag of the image does not need this one.
    let has_digest = |pod: &Pod| pod.spec.repository == repository && pod.runs.or(pod.spec.manifest) == Some(manifest);
    let is_kept = before.rule_keeps(repository, tag)
        || (before.documents.selects(tag) && before.was_pulled(&before.past.pulled, place));
    match (operation, tag) {
        (Operation::Untag(..), _) => *operation == Operation::Untag(repository, tag) && !repository.is_cached(),
        // Its manifest is checked by itself.
        (Operation::Delete(..) | Operation::Evict, _) => !after.held.manifests.contains(&place),
        (Operation::Retain, Tag::Release(_)) => !is_kept && !is_named && !before.pods.iter().any(has_digest),
        (Operation::Retain | Operation::Collect, Tag::Of(attachment)) => {
            let image = attachment.subject().unwrap_or(attachment);
            let has_image = Repository::ALL.iter().any(|any| after.held.keeps((*any, image)));
            let has_image = has_image || !may_be_orphan(before, after, place);
            let is_new = before.is_within(before.past.moved.get(&(repository, tag)), GRACE);
            let is_used = before.running().contains(&(repository, image)) || is_of_signer(before, place);
            before.documents.untagged_for().is_some() && !(is_kept || has_image || is_new || is_used)
        }
        _ => false,
    }
}

/// Whether the image of an attachment was deleted from its repository. Otherwise, it may be in another registry.
fn may_be_orphan(before: &Model, after: &Model, place @ (repository, attachment): Place) -> bool {
    let has_just_expired = |image| before.held.keeps((repository, image)) && !after.held.keeps((repository, image));
    before.past.orphans.contains(&place) || attachment.subject().is_some_and(has_just_expired)
}

fn is_of_signer(model: &Model, (repository, _): Place) -> bool {
    repository == Repository::Signatures && model.documents.has_signer
}

/// The manifests that an operation must not delete.
fn protected(before: &Model, operation: &Operation, after: &Model) -> BTreeSet<Place> {
    let held = &before.held;
    let blocked = before.held.blocked();
    let is_blocked = |place: &Place| !held.tree(*place).is_disjoint(&blocked);
    let is_root = |place: &Place| match *operation {
        Operation::Collect => {
            let is_young = |limit| {
                [&before.past.arrived, &before.past.tagged]
                    .iter()
                    .any(|times| before.is_within(times.get(place), limit))
            };
            let had_no_version =
                place.1.subject().is_none() && !before.former_tags(*place).into_iter().any(Tag::is_version);
            before.documents.untagged_for().is_none_or(is_young)
                || (before.documents.collects_by_last_tag() && had_no_version)
                || after.held.is_tagged(*place)
                || before.was_pulled(&before.past.pulled, *place)
                || before.was_pulled_lately(&before.past.pulled, *place)
                || (place.1.is_referrer() && !may_be_orphan(before, after, *place))
                || (place.1.is_referrer() && is_of_signer(before, *place))
        }
        Operation::Evict => {
            let mut immutable = held.tags.iter().filter(|((_, tag), _)| before.documents.is_immutable(*tag));
            !place.0.is_cached() || immutable.any(|((repository, _), tagged)| (*repository, tagged.manifest) == *place)
        }
        _ => true,
    };
    let mut roots: BTreeSet<Place> =
        held.manifests.iter().copied().filter(|place| is_root(place) || is_blocked(place)).collect();
    if let Operation::Delete(repository, manifest) = *operation {
        let running = before.running();
        let is_deleted = |place: &Place| {
            let is_needed = after.held.is_tagged(*place) || after.held.is_part(*place) || running.contains(place);
            let is_platform = place.0 == repository && manifest.tree().contains(&place.1);
            *place == (repository, manifest) || (is_platform && !is_needed)
        };
        roots.retain(|place| !is_deleted(place) || repository.is_cached() || is_blocked(place));
        return roots;
    }
    if let Some(repository) = operation.deleted_repository() {
        roots.retain(|place| place.0 != repository || is_blocked(place));
        return roots;
    }
    if operation.is_undo() {
        roots.retain(|(repository, manifest)| repository.is_cached() || manifest.subject().is_none());
        return roots;
    }
    let running = before.running();
    // An attachment that has lost its tag is not found any more.
    let is_found = |(repository, one): Place| {
        held.manifests.contains(&(repository, one))
            && one.own_tag().is_none_or(|tag| held.tag(repository, tag).is_some())
    };
    // The signature of an index is what admits the manifests inside it.
    let signs_running = |&(repository, index): &Place| {
        index.attachments().any(|attachment| is_found((repository, attachment)))
            && held
                .tree((repository, index))
                .into_iter()
                .any(|part| running.contains(&(repository, part)) && held.manifests.contains(&(repository, part)))
    };
    roots.extend(held.manifests.iter().copied().filter(signs_running));
    roots.extend(running.iter().filter(|place| held.manifests.contains(place)));
    let parts = roots.into_iter().flat_map(|root| held.tree(root).into_iter().map(move |part| (root.0, part)));
    // Whatever stays, protected or not, keeps its attachments. Eviction does not look at history.
    let stays = |place: Place| {
        after.held.manifests.contains(&place) || (*operation != Operation::Evict && after.held.keeps(place))
    };
    let attachments = held
        .manifests
        .iter()
        .filter(|(repository, one)| one.subject().is_some_and(|image| stays((*repository, image))));
    parts.chain(attachments.copied().filter(|place| is_found(*place))).collect()
}

/// A manifest that had a tag within `history`, or that a client or a rule deleted, can be restored, unless it was evicted or erased.
fn check_history(before: &Model, operation: &Operation, after: &Model) -> Result<()> {
    let history = before.documents.history().min(after.documents.history());
    let is_erased = |repository| *operation == Operation::EraseRepository(repository);
    for &place @ (repository, manifest) in before.held.manifests.union(&before.held.former) {
        let is_promised =
            after.is_within(after.past.journal.deleted_by_client(place), history) && !is_erased(repository);
        ensure!(
            !is_promised || after.held.keeps(place),
            "{repository}@{manifest:?} is gone, although a client deleted it within history"
        );
        let is_evicted = *operation == Operation::Evict && repository.is_cached();
        let is_promised =
            after.is_within(after.past.collected.get(&place), history) && !is_erased(repository) && !is_evicted;
        ensure!(
            !is_promised || after.held.keeps(place),
            "{repository}@{manifest:?} is gone, although a rule deleted it within history"
        );
    }
    for (&(repository, manifest), time) in &before.past.tagged {
        let is_evicted = *operation == Operation::Evict && repository.is_cached();
        if !after.is_within(Some(time), history)
            || !before.held.keeps((repository, manifest))
            || is_evicted
            || is_erased(repository)
        {
            continue;
        }
        for part in manifest.tree_through(&|index| before.held.keeps((repository, index))) {
            let is_lost = before.held.keeps((repository, part)) && !after.held.keeps((repository, part));
            ensure!(!is_lost, "{repository}@{part:?} is gone, although {manifest:?} had a tag within history");
        }
    }
    let blocked = after.held.blocked();
    for place @ (repository, manifest) in
        before.held.former.iter().filter(|(_, manifest)| before.held.blocked().contains(manifest))
    {
        ensure!(
            after.held.keeps(*place) || !blocked.contains(manifest),
            "the blocked {repository}@{manifest:?} is gone"
        );
    }
    Ok(())
}

/// Pushed images are complete, and cached ones keep the blobs that they had.
fn check_parts(before: &Model, after: &Model) -> Result<()> {
    for &place @ (repository, manifest) in
        after.held.manifests.union(&after.held.former).filter(|place| !after.past.withheld.contains(place))
    {
        let is_stored = after.held.manifests.contains(&place);
        for blob in manifest.blobs() {
            let had_it =
                is_stored && before.held.manifests.contains(&place) && before.held.blobs.contains(&(repository, blob));
            let is_missing = (had_it || !repository.is_cached()) && !after.held.blobs.contains(&(repository, blob));
            ensure!(!is_missing, "{repository}@{manifest:?} has lost {blob:?}");
        }
        for child in manifest.children().into_iter().filter(|_| is_stored && !repository.is_cached()) {
            ensure!(
                after.held.manifests.contains(&(repository, child)),
                "{repository}@{manifest:?} has lost {child:?}"
            );
        }
    }
    Ok(())
}
