//! Undoes changes. The plan was made from an earlier state, so each step checks again that it still applies.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::{Digest, StorageError};

use super::manifests::Keep;
use super::quotas::Growth;
use super::{Applied, State, blobs, blocks, history, keys, manifests, quotas, repositories, sizes, tags};
use crate::answer::{Outcome, Refusal};
use crate::command::{UnchangedRepository, UndoAction, UndoStep};
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{BlobRecord, FormerManifest, Lineage, ManifestRecord, TagPush, TagRecord, TagVersion};
use crate::rules::{MissingContent, Rules};

/// Takes the steps of an undo in order, and skips any step that is no longer possible.
pub(super) fn take(state: &mut State<'_>, steps: &[UndoStep]) -> Applied {
    for UndoStep { repository, action } in steps {
        if state.is_full() {
            return Ok(Ok(Outcome::Unfinished));
        }
        if state.being_deleted(repository)?.is_some() {
            continue;
        }
        match action {
            UndoAction::Revive(digest) => {
                if let Some(former) = state.get(&keys::former(repository, digest))? {
                    revive(state, repository, digest, former)?;
                }
            }
            UndoAction::Revert { tag, from, to } => revert(state, repository, tag, *from, *to, Reverter::Undo)?,
            UndoAction::Withdraw(digest) => withdraw(state, repository, digest)?,
            UndoAction::ForgetDeletion(began) => repositories::forget_deletion(state, repository, *began)?,
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Does the same as [`take`], if a repository meets the condition.
pub(super) fn take_if_unchanged(state: &mut State<'_>, condition: &UnchangedRepository, steps: &[UndoStep]) -> Applied {
    if !history::is_unchanged(state, condition)? {
        return Ok(Err(Refusal::RepositoryChanged));
    }
    take(state, steps)
}

/// Does the same as [`take`], unless the images that would return exceed a quota.
pub(super) fn take_within_quotas(state: &mut State<'_>, steps: &[UndoStep]) -> Applied {
    if let Some(refusal) = quota_refusal(state, steps)? {
        return Ok(Err(refusal));
    }
    take(state, steps)
}

/// The refusal if the manifests that some steps revive, together with their deleted blobs, do not fit into a quota.
fn quota_refusal(state: &State<'_>, steps: &[UndoStep]) -> Result<Option<Refusal>, StorageError> {
    let mut needed = BTreeMap::<&RepositoryName, BTreeSet<Digest>>::new();
    let mut returning = BTreeMap::<&RepositoryName, BTreeSet<Digest>>::new();
    for UndoStep { repository, action } in steps {
        let UndoAction::Revive(digest) = action else { continue };
        if state.rules().quotas(repository).next().is_none() {
            continue;
        }
        let Some(former) = state.get::<FormerManifest>(&keys::former(repository, digest))? else { continue };
        let needed = needed.entry(repository).or_default();
        let returning = returning.entry(repository).or_default();
        returning.insert(*digest);
        for blob in former.record.named() {
            if needed.insert(blob) && quotas::is_set_aside(state, repository, &blob)? {
                returning.insert(blob);
            }
        }
    }

    // Several repositories can share a quota.
    let mut growths = BTreeMap::<&str, Growth>::new();
    for (repository, digests) in returning {
        let bytes = sizes::total_bytes(state, &digests)?;
        for quota in state.rules().quotas(repository) {
            let growth = growths.entry(quota.repositories.as_str()).or_default();
            growth.add_held(digests.iter().chain(needed.get(repository).into_iter().flatten()).copied());
            let has_allowance = state.level()? >= level::TEAM_QUOTAS;
            let sum = if has_allowance { &mut growth.returning_bytes } else { &mut growth.new_bytes };
            *sum = sum.saturating_add(bytes);
            if let Some(refusal) = quotas::exceeded(state, [quota], growth)? {
                return Ok(Some(refusal));
            }
        }
    }
    Ok(None)
}

/// Brings a deleted manifest back with its blobs, unless there is a [`revival_refusal`].
pub(super) fn revive(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    former: FormerManifest,
) -> Result<(), StorageError> {
    if revival_refusal(state.rules(), repository, digest, &former, |key| state.exists(key))?.is_some() {
        return Ok(());
    }

    let record = former.record;
    let remains = former.remains.unwrap_or_default();
    let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))? else { return Ok(()) };
    blob.manifests += 1;
    state.holder_added(repository, digest, &blob);
    sizes::begin(state, &keys::manifest(repository, digest), repository, &mut blob)?;
    state.put(keys::blob(digest), &blob)?;
    for blob in record.named() {
        blobs::unshelve(state, repository, &blob)?;
    }

    // The manifest keeps its original time, from which policies compute its age.
    let record = ManifestRecord { revision: state.index(), ..record };
    manifests::add(state, repository, digest, &record, remains.referrer)?;
    // Without this row, it would count as untagged since that time, and could be collected before its tag is back.
    state.put(keys::untagged(repository, digest), &state.time_ms())?;
    if let Some(pulled_ms) = remains.pulled_ms {
        state.put(keys::pulled(repository, digest), &pulled_ms)?;
    }
    if remains.is_fetched {
        state.put_raw(keys::fetched(repository, digest), Vec::new());
    }
    let pushed_ms = if state.level()? >= level::RESTORED_PUSH_TIMES { record.time_ms } else { state.time_ms() };
    sizes::pushed(state, repository, pushed_ms)
}

/// The refusal if a deleted manifest cannot be brought back. The manifest needs everything that a push would need
/// (invariant I3), unless it was already incomplete when it was deleted. `exists` says whether a key has a row.
pub(crate) fn revival_refusal(
    rules: &Rules,
    repository: &RepositoryName,
    digest: &Digest,
    former: &FormerManifest,
    exists: impl Fn(&[u8]) -> Result<bool, StorageError>,
) -> Result<Option<Refusal>, StorageError> {
    let record = &former.record;
    if !exists(&keys::blob(digest))? {
        return Ok(Some(Refusal::ManifestUnknown));
    }
    if !former.can_be_listed() {
        return Ok(Some(Refusal::ReferrerNotKept));
    }
    let allowed = rules.missing_content(repository);
    let was_partial = former.remains.as_ref().is_some_and(|remains| remains.is_partial);
    if allowed == MissingContent::All || was_partial {
        return Ok(None);
    }

    let has_manifest = |digest: &Digest| exists(&keys::manifest(repository, digest));
    let has_blob = |digest: &Digest| -> Result<bool, StorageError> {
        Ok(exists(&keys::link(repository, digest))? || exists(&keys::shelved(repository, digest))?)
    };
    let mut missing = Vec::new();
    for blob in &record.blobs {
        if !has_blob(blob)? {
            missing.push(*blob);
        }
    }
    if allowed == MissingContent::Reject {
        for child in &record.manifests {
            if !has_manifest(child)? {
                missing.push(*child);
            }
        }
        for entry in &record.either {
            if !has_blob(entry)? && !has_manifest(entry)? {
                missing.push(*entry);
            }
        }
    }
    Ok(if missing.is_empty() { None } else { Some(Refusal::ContentMissing(missing)) })
}

/// Who returns a tag to an earlier version.
#[derive(Clone, Copy)]
pub(super) enum Reverter {
    /// A later undo looks through this change, to the version that it repeats.
    Undo,
    /// Somebody has chosen this tag, so a later undo of another account's changes leaves it alone.
    Person,
}

/// Returns a tag to its version of revision `to`, if its newest version is still that of revision `from`. A `to` of 0
/// removes the tag.
pub(super) fn revert(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    from: u64,
    to: u64,
    reverter: Reverter,
) -> Result<(), StorageError> {
    let newest = state.first_after(&keys::history(repository, tag), None)?;
    let version: Option<TagVersion> = state.get(&keys::version(repository, tag, to))?;
    let has_changed = newest.is_none_or(|(key, _)| key != keys::version(repository, tag, from));
    let is_forgotten = to > 0 && version.is_none();
    if has_changed || is_forgotten {
        return Ok(());
    }

    let record = if let Some(version) = version
        && let Some(digest) = version.digest
    {
        let TagPush { time_ms, revision, actor } = version.push(to);
        Some(TagRecord {
            digest,
            revision: state.index(),
            time_ms,
            actor,
            restored_from: Some(revision),
            imported_ms: 0,
        })
    } else {
        None
    };

    let current: Option<TagRecord> = state.get(&keys::tag(repository, tag))?;
    let digest = record.as_ref().map(|record| &record.digest);
    let is_possible = match digest {
        Some(digest) => state.exists(&keys::manifest(repository, digest))?,
        None => current.is_some(),
    };
    if !is_possible || tags::check(state, repository, tag, digest, None)?.is_some() {
        return Ok(());
    }

    // A manifest only has the time of its first push.
    if let Some(record) = &record
        && state.level()? >= level::RESTORED_PUSH_TIMES
    {
        sizes::pushed(state, repository, record.time_ms)?;
    }

    let repeats = match reverter {
        Reverter::Person if state.level()? >= level::RESTORING_ROLLBACKS => None,
        Reverter::Person | Reverter::Undo => Some(to),
    };
    let lineage = Lineage { push: record.as_ref().map(TagRecord::push), repeats, ..Lineage::default() };
    tags::replace(state, repository, tag, current.as_ref(), record.as_ref(), lineage)
}

/// Deletes a manifest, unless a tag, an index or a block needs it.
pub(super) fn withdraw(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<(), StorageError> {
    let Some(record) = state.get(&keys::manifest(repository, digest))? else { return Ok(()) };
    if is_needed(state, repository, digest)? {
        return Ok(());
    }
    manifests::remove(state, repository, digest, record, Keep::Always)?;
    let key = keys::former(repository, digest);
    let Some(mut former) = state.get::<FormerManifest>(&key)? else { return Ok(()) };
    former.remains.get_or_insert_default().is_withdrawn = true;
    state.put(key, &former)
}

/// Whether a tag, an index or a block needs a manifest.
pub(super) fn is_needed(state: &State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<bool, StorageError> {
    Ok(state.is_tagged(repository, digest)?
        || state.is_in_index(repository, digest)?
        || blocks::refusal_below(state, repository, digest)?.is_some())
}
