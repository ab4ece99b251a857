//! Manifests in repositories: put and delete them, with their tags.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::blobs::{bytes_missing, record_body};
use super::quotas::Growth;
use super::{
    Applied, State, blobs, blocks, clock, condemned, history, keys, last_tags, listings, quota_counts, quotas,
    read_only, sizes, tags, uses,
};
use crate::answer::{Collected, Outcome, Refusal};
use crate::command::{Body, ManifestPut};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Changed, FormerManifest, LinkRecord, ManifestRecord, Referrer, Remains};
use crate::rules::MissingContent;

/// The largest number of tags that one entry removes with a manifest.
pub(crate) const TAGS_MAX: usize = 1000;

/// Stores a manifest if the repository holds its content, and points the tags at it (invariant I3).
///
/// `is_fetched` says that the manifest came from another registry. It can then be fetched again, unless a client pushes
/// it as well.
pub(super) fn put(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool) -> Applied {
    let allowed = state.rules().missing_content(&put.repository);
    store(state, put, is_fetched, allowed)
}

/// Stores a manifest and points the tags at it, even if the repository lacks some of its content.
pub(super) fn restore_partial(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool) -> Applied {
    store(state, put, is_fetched, MissingContent::All)
}

/// Stores a manifest and points the tags at it. `allowed` says which of its content may be missing.
fn store(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool, allowed: MissingContent) -> Applied {
    if let Some(refusal) = push_refusal(state, put, allowed)? {
        return Ok(Err(refusal));
    }
    let key = keys::manifest(&put.repository, &put.digest);
    let present = present_record(state, &key, &put.digest)?;
    // The meaning of a digest never changes, not even its media type: reads by digest rely on this, and the digests
    // that the document names were parsed according to its type.
    if let Some(present) = &present
        && present.media_type != put.media_type
    {
        return Ok(Err(Refusal::MediaTypeDiffers { media_type: present.media_type.clone() }));
    }
    let is_new = present.is_none();
    if is_new && let Some(refusal) = new_manifest_refusal(state, put, is_fetched)? {
        return Ok(Err(refusal));
    }

    let mut blob = record_body(state, &put.digest, put.size, &put.body)?;
    if is_new {
        blob.manifests += 1;
        state.holder_added(&put.repository, &put.digest, &blob);
        sizes::begin(state, &key, &put.repository, &mut blob)?;
    }
    uses::put_blob(state, &put.digest, blob, state.time_ms())?;

    if is_new {
        let record = new_record(put, state);
        add(state, &put.repository, &put.digest, &record, referrer_entry(put))?;
        if is_fetched {
            state.put_raw(keys::fetched(&put.repository, &put.digest), Vec::new());
        }
    } else {
        renew(state, put, is_fetched)?;
    }

    for tag in &put.tags {
        tags::put(state, &put.repository, tag, &put.digest)?;
    }
    if is_new && put.tags.is_empty() {
        quota_counts::review(state, &put.repository, [put.digest])?;
    }
    sizes::pushed(state, &put.repository, state.time_ms())?;
    Ok(Ok(Outcome::Done))
}

/// The refusal of a push, from the checks that apply whether or not the repository already holds the manifest.
fn push_refusal(
    state: &State<'_>,
    put: &ManifestPut,
    allowed: MissingContent,
) -> Result<Option<Refusal>, StorageError> {
    if let Some(refusal) = state.being_deleted(&put.repository)? {
        return Ok(Some(refusal));
    }
    for tag in &put.tags {
        if let Some(refusal) = tags::check(state, &put.repository, tag, Some(&put.digest), put.condition)? {
            return Ok(Some(refusal));
        }
    }
    let missing = missing_content(state, put, allowed)?;
    if !missing.is_empty() {
        return Ok(Some(Refusal::ContentMissing(missing)));
    }
    bytes_missing(state, &put.digest, &put.body)
}

/// The refusal of a push, from the checks that only apply if the repository does not hold the manifest yet.
fn new_manifest_refusal(
    state: &State<'_>,
    put: &ManifestPut,
    is_fetched: bool,
) -> Result<Option<Refusal>, StorageError> {
    if !is_fetched && let Some(refusal) = kept_type_refusal(state, put)? {
        return Ok(Some(refusal));
    }
    if state.rules().quotas(&put.repository).next().is_none() {
        return Ok(None);
    }
    let is_attached = put.subject.is_some() || put.tags.iter().any(|tag| tag.companion_of().is_some());
    let mut growth = Growth { may_be_signature: is_attached, ..Growth::of(put.digest, put.size) };
    // A cache has only made room for the manifest, and catches up with its next pull.
    if !is_fetched {
        let record = new_record(put, state);
        growth.add_held(record.named());
        if state.exists(&keys::dormant_size(put.repository.as_str()))? {
            growth.returning_bytes = quotas::dormant_bytes(state, &put.repository, &record)?;
        }
    }
    quotas::refusal(state, &put.repository, &growth)
}

/// Updates the rows of a manifest that the repository already holds, and that is stored again.
fn renew(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool) -> Result<(), StorageError> {
    if put.tags.is_empty()
        && state.level()? >= level::RETENTION
        && state.rules().untagged_after_ms(&put.repository).is_some()
    {
        // Restart the time until its collection: the client may be about to push an index that names the manifest.
        state.put(keys::untagged(&put.repository, &put.digest), &state.time_ms())?;
    }

    let fetched = keys::fetched(&put.repository, &put.digest);
    if !is_fetched && state.exists(&fetched)? {
        state.delete(fetched);
    }

    // The client may be about to push the image of this signature again.
    let orphaned = keys::orphaned(&put.repository, &put.digest);
    if state.exists(&orphaned)? {
        state.delete(orphaned);
    }

    let postponed = keys::postponed(&put.repository, &put.digest);
    if state.level()? >= level::SITES && state.exists(&postponed)? {
        state.delete(postponed);
    }
    Ok(())
}

/// The refusal if the history keeps the manifest with another media type. The push would replace the record that an
/// undo has to bring back.
fn kept_type_refusal(state: &State<'_>, put: &ManifestPut) -> Result<Option<Refusal>, StorageError> {
    let Some(former) = state.get::<FormerManifest>(&keys::former(&put.repository, &put.digest))? else {
        return Ok(None);
    };
    let is_refused = former.record.media_type != put.media_type
        && state.level()? >= level::KEPT_MEDIA_TYPES
        && !read_only::is_copy(state, &put.repository)?;
    Ok(is_refused.then_some(Refusal::MediaTypeDiffers { media_type: former.record.media_type }))
}

/// Writes the rows of a manifest that is new to the repository. The caller has already counted the manifest in the
/// record of its digest.
pub(super) fn add(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
    referrer: Option<Referrer>,
) -> Result<(), StorageError> {
    state.count_manifests(repository, 1)?;
    uses::begin_uses(state, repository, record)?;
    uses::count_children(state, repository, record, |parents| parents.present += 1)?;
    listings::add(state, repository, digest, record)?;
    state.put(keys::manifest(repository, digest), record)?;
    // The deleted version is dropped last, so that its pulls are kept, and blobs that both name stay in use.
    uses::drop_former(state, repository, digest)?;
    quota_counts::review(state, repository, record.children())?;
    if let Some(subject) = record.subject
        && let Some(referrer) = referrer
    {
        state.put(keys::referrer(repository, &subject, digest), &referrer)?;
    }
    history::manifest_changed(state, Changed::ManifestPut, repository, digest)
}

/// The manifest's record in the repository. If no repository holds the manifest, the lookup is skipped.
fn present_record(state: &State<'_>, key: &[u8], digest: &Digest) -> Result<Option<ManifestRecord>, StorageError> {
    let blob: Option<BlobRecord> = state.get(&keys::blob(digest))?;
    if blob.is_some_and(|blob| blob.manifests > 0) { state.get(key) } else { Ok(None) }
}

/// Removes a manifest and every tag that points at it. Its bytes stay until they are collected. If there may be more
/// tags than one entry removes, the manifest stays, and the command must be proposed again.
pub(super) fn delete(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else {
        return Ok(Err(state.unknown(repository, Refusal::ManifestUnknown)?));
    };
    if let Some(refusal) = blocks::refusal_below(state, repository, digest)? {
        return Ok(Err(refusal));
    }
    // Without this rule, images would lose platforms, even images with an immutable tag.
    if state.is_in_index(repository, digest)?
        && state.level()? >= level::WHOLE_IMAGES
        && state.rules().missing_content(repository) == MissingContent::Reject
    {
        return Ok(Err(Refusal::ManifestInIndex));
    }
    match tags::remove_of(state, repository, digest, TAGS_MAX)? {
        Err(refusal) => Ok(Err(refusal)),
        Ok(TAGS_MAX) => Ok(Ok(Outcome::Unfinished)),
        Ok(_) => {
            remove(state, repository, digest, record, Keep::Always)?;
            Ok(Ok(Outcome::Done))
        }
    }
}

/// Removes a manifest that the retention rules of `retention_revision` do not keep, unless the rules have changed or
/// the manifest is needed again.
pub(super) fn delete_unneeded(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    retention_revision: u64,
) -> Applied {
    let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else {
        return Ok(Err(state.unknown(repository, Refusal::ManifestUnknown)?));
    };
    if let Some(refusal) = blocks::refusal_below(state, repository, digest)? {
        return Ok(Err(refusal));
    }
    // The attachments of a blocked image are evidence, too.
    if let Some(subject) = &record.subject
        && let Some(refusal) = blocks::refusal_below(state, repository, subject)?
    {
        return Ok(Err(refusal));
    }

    let current_revision: u64 = state.get(&keys::kind_revision(DocumentKind::Retention))?.unwrap_or(0);
    let is_needed = current_revision != retention_revision
        || state.is_tagged(repository, digest)?
        || state.is_in_index(repository, digest)?
        || state.exists(&keys::fetched(repository, digest))?;
    if is_needed {
        return Ok(Err(Refusal::ManifestNeeded));
    }
    remove(state, repository, digest, record, Keep::Always)?;
    Ok(Ok(Outcome::Done))
}

/// Removes a manifest that can be fetched again, with the blobs that only it needs. Their grace time is skipped, to
/// make room at once. A manifest that was not fetched is refused as unknown.
pub(super) fn evict(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let is_fetched = state.exists(&keys::fetched(repository, digest))?;
    let record = match state.get::<ManifestRecord>(&keys::manifest(repository, digest))? {
        Some(record) if is_fetched => record,
        _ => return Ok(Err(state.unknown(repository, Refusal::ManifestUnknown)?)),
    };
    if let Some(refusal) = blocks::refusal_below(state, repository, digest)? {
        return Ok(Err(refusal));
    }
    match tags::remove_of(state, repository, digest, TAGS_MAX)? {
        Err(refusal) => return Ok(Err(refusal)),
        Ok(TAGS_MAX) => return Ok(Ok(Outcome::Unfinished)),
        Ok(_) => {}
    }
    // Otherwise the manifest would be kept for the history of these tags.
    if !history::forget_pairs(state, repository, digest)? {
        return Ok(Ok(Outcome::Unfinished));
    }

    let named = record.named();
    remove(state, repository, digest, record, Keep::ForTags)?;
    // Backdate the bytes, so that the next collection deletes them.
    let since_ms = clock::deletion_time_ms(state)?.saturating_sub(state.rules().garbage_grace_ms());
    for blob in named {
        let link: Option<LinkRecord> = state.get(&keys::link(repository, &blob))?;
        if link.is_some_and(|link| link.uses == 0) {
            blobs::remove_link(state, repository, &blob, since_ms)?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// When a removed manifest is kept for history.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keep {
    /// The manifest is kept if the history of a tag needs it.
    ForTags,
    /// From [`level::UNDO`] on, the manifest is kept even if it never had a tag.
    Always,
}

/// Removes a manifest that has no tags.
pub(super) fn remove(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: ManifestRecord,
    keep: Keep,
) -> Result<(), StorageError> {
    let can_undo = state.level()? >= level::UNDO;
    let is_kept = (can_undo && keep == Keep::Always) || uses::has_history(state, repository, digest)?;
    let remains = if can_undo && is_kept { Some(remains(state, repository, digest, &record)?) } else { None };

    if let Some(subject) = &record.subject {
        state.delete_long(keys::referrer(repository, subject, digest))?;
    }
    uses::count_children(state, repository, &record, |parents| parents.present = parents.present.saturating_sub(1))?;
    listings::remove(state, repository, digest, &record)?;

    let key = keys::manifest(repository, digest);
    if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))?
        && blob.holders.count > 0
    {
        sizes::end(state, &key, repository, &mut blob)?;
        state.put(keys::blob(digest), &blob)?;
    }
    state.delete_long(key)?;
    state.delete(keys::untagged(repository, digest));
    last_tags::pass_on(state, repository, digest, &record)?;
    condemned::forget(state, repository, digest, &record)?;
    quota_counts::review(state, repository, record.children())?;
    let optional_rows =
        [keys::pulled, keys::fetched, keys::postponed, keys::orphaned].map(|key| key(repository, digest));
    for row in optional_rows {
        if state.exists(&row)? {
            state.delete(row);
        }
    }

    history::manifest_changed(state, Changed::ManifestDelete, repository, digest)?;
    state.count_manifests(repository, -1)?;
    if is_kept {
        uses::keep_former(state, repository, digest, record, remains)
    } else {
        uses::release(state, repository, digest, &record)?;
        state.forget_visibility_if_gone(repository)
    }
}

/// Gathers what other rows say about a manifest that is being deleted, so that an undo can restore them.
fn remains(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<Remains, StorageError> {
    let mut is_partial = false;
    for blob in &record.blobs {
        if !state.exists(&keys::link(repository, blob))? {
            is_partial = true;
        }
    }
    // A deleted child is not missing, because the deletion of a repository removes its manifests in any order.
    for child in &record.manifests {
        if !state.exists(&keys::manifest(repository, child))? && !state.exists(&keys::former(repository, child))? {
            is_partial = true;
        }
    }

    let referrer: Option<Referrer> = match &record.subject {
        Some(subject) => state.get(&keys::referrer(repository, subject, digest))?,
        None => None,
    };
    Ok(Remains {
        referrer,
        pulled_ms: state.get(&keys::pulled(repository, digest))?,
        is_fetched: state.exists(&keys::fetched(repository, digest))?,
        is_partial,
        is_withdrawn: false,
    })
}

/// Removes manifests that have been untagged for long enough. A child is kept as long as its index, a referrer as long
/// as its subject.
pub(super) fn collect_untagged(state: &mut State<'_>, repository: &RepositoryName, digests: &[Digest]) -> Applied {
    let now_ms = clock::deletion_time_ms(state)?;
    let is_careful = state.level()? >= level::UNTAGGED_HISTORY;
    let keep = if is_careful || state.rules().is_retained_by_team(repository) { Keep::Always } else { Keep::ForTags };
    let mut collected = Collected::default();
    for digest in digests {
        if state.is_full() {
            collected.more = true;
            break;
        }
        let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else { continue };
        if state.is_tagged(repository, digest)? || blocks::refusal_below(state, repository, digest)?.is_some() {
            continue;
        }

        let since_ms = state.get(&keys::untagged(repository, digest))?.unwrap_or(record.time_ms);
        let since_ms = state.restore()?.restored_ms().max(since_ms);
        let last_tag = state.get(&keys::last_tag(repository, digest))?;
        let due_ms = state.rules().untagged_due_ms(repository, since_ms, last_tag.as_ref());
        let pulled_ms: Option<u64> = state.get(&keys::pulled(repository, digest))?;
        let pull_keeps_ms = state.rules().pull_keeps_ms(repository);
        let was_pulled =
            is_careful && pulled_ms.is_some_and(|pulled_ms| now_ms.saturating_sub(pulled_ms) < pull_keeps_ms);
        let is_due = !was_pulled && due_ms.is_some_and(|due_ms| due_ms <= now_ms);
        let has_subject = match &record.subject {
            Some(subject) => state.exists(&keys::manifest(repository, subject))?,
            None => false,
        };
        let is_in_index = state.is_in_index(repository, digest)?;
        if is_due && !has_subject && !is_in_index {
            remove(state, repository, digest, record, keep)?;
            collected.untagged += 1;
        }
    }
    Ok(Ok(Outcome::Collected(collected)))
}

/// The digests that a manifest names and its repository lacks, except for content that is `allowed` to be missing.
fn missing_content(state: &State<'_>, put: &ManifestPut, allowed: MissingContent) -> Result<Vec<Digest>, StorageError> {
    if allowed == MissingContent::All {
        return Ok(Vec::new());
    }
    let has_blob = |digest: &Digest| state.exists(&keys::link(&put.repository, digest));
    let has_manifest = |digest: &Digest| state.exists(&keys::manifest(&put.repository, digest));

    let mut missing = BTreeSet::new();
    for digest in &put.blobs {
        if !has_blob(digest)? {
            missing.insert(*digest);
        }
    }
    if allowed == MissingContent::Children {
        return Ok(missing.into_iter().collect());
    }
    for digest in &put.manifests {
        if !has_manifest(digest)? {
            missing.insert(*digest);
        }
    }
    for digest in &put.either {
        if !has_blob(digest)? && !has_manifest(digest)? {
            missing.insert(*digest);
        }
    }
    Ok(missing.into_iter().collect())
}

/// The manifest's entry among the referrers of its subject; `None` if it has no subject.
fn referrer_entry(put: &ManifestPut) -> Option<Referrer> {
    if put.subject.is_some() {
        Some(Referrer {
            media_type: put.media_type.clone(),
            size: put.size,
            artifact_type: put.artifact_type.clone(),
            annotations: put.annotations.clone(),
        })
    } else {
        None
    }
}

fn new_record(put: &ManifestPut, state: &State<'_>) -> ManifestRecord {
    ManifestRecord {
        media_type: put.media_type.clone(),
        size: put.size,
        inline: matches!(put.body, Body::Inline(_)),
        revision: state.index(),
        blobs: put.blobs.clone(),
        manifests: put.manifests.clone(),
        either: put.either.clone(),
        subject: put.subject,
        time_ms: state.time_ms(),
        mentions: put.mentions.clone(),
    }
}
