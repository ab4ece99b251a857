//! Manifests in repositories: put and delete them, with their tags.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, StorageError};

use super::blobs::{bytes_missing, record_body};
use super::{Applied, State, blobs, blocks, history, keys, listings, read_only, sizes, tags, uses};
use crate::answer::{Collected, Outcome, Refusal};
use crate::command::{Body, ManifestPut};
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Changed, FormerManifest, LinkRecord, ManifestRecord, Parents, Referrer, Remains};
use crate::rules::MissingContent;

/// The largest number of tags that one entry removes with a manifest.
pub(crate) const TAGS_MAX: usize = 1000;

/// Stores a manifest if the repository holds its content, and points the tags at it (invariant I3). `is_fetched`: it came
/// from another registry, so it can be fetched again, unless somebody pushes it as well.
pub(super) fn put(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool) -> Applied {
    let allowed = state.rules().missing_content(&put.repository);
    store(state, put, is_fetched, allowed)
}

/// As [`put`], whatever content is missing.
pub(super) fn restore_partial(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool) -> Applied {
    store(state, put, is_fetched, MissingContent::All)
}

fn store(state: &mut State<'_>, put: &ManifestPut, is_fetched: bool, allowed: MissingContent) -> Applied {
    if let Some(refusal) = state.being_deleted(&put.repository)? {
        return Ok(Err(refusal));
    }
    for tag in &put.tags {
        if let Some(refusal) = tags::check(state, &put.repository, tag, Some(&put.digest), put.condition)? {
            return Ok(Err(refusal));
        }
    }
    let missing = missing_content(state, put, allowed)?;
    if !missing.is_empty() {
        return Ok(Err(Refusal::ContentMissing(missing)));
    }
    if let Some(refusal) = bytes_missing(state, &put.digest, &put.body)? {
        return Ok(Err(refusal));
    }
    let key = keys::manifest(&put.repository, &put.digest);
    let present = present(state, &key, &put.digest)?;
    // The meaning of a digest never changes, not even its media type: reads by digest rely on this, and the digests
    // that the document names were parsed according to its type.
    if let Some(present) = present.as_ref().filter(|present| present.media_type != put.media_type) {
        return Ok(Err(Refusal::MediaTypeDiffers { media_type: present.media_type.clone() }));
    }
    let is_new = present.is_none();
    if is_new
        && !is_fetched
        && let Some(refusal) = other_kept_type(state, put)?
    {
        return Ok(Err(refusal));
    }
    let is_attached = put.subject.is_some() || put.tags.iter().any(|tag| tag.companion_of().is_some());
    if is_new && let Some(refusal) = sizes::over_quota(state, &put.repository, put.size, is_attached)? {
        return Ok(Err(refusal));
    }
    let mut blob = record_body(state, &put.digest, put.size, &put.body)?;
    if is_new {
        blob.manifests += 1;
        sizes::begin(state, &key, &put.repository, &mut blob)?;
    }
    uses::put_blob(state, &put.digest, blob, state.time_ms())?;
    if is_new {
        let record = record(put, state);
        add(state, &put.repository, &put.digest, &record, put.subject.map(|_| referrer(put)))?;
    } else if put.tags.is_empty()
        && state.level()? >= level::RETENTION
        && state.rules().untagged_due_ms(&put.repository, state.time_ms()).is_some()
    {
        // The client may be about to push an index that names it.
        state.put(keys::untagged(&put.repository, &put.digest), &state.time_ms())?;
    }
    let mark = keys::fetched(&put.repository, &put.digest);
    if is_new && is_fetched {
        state.put_raw(mark, Vec::new());
    } else if !is_new && !is_fetched && state.exists(&mark)? {
        state.delete(mark);
    }
    let postponed = keys::postponed(&put.repository, &put.digest);
    if !is_new && state.level()? >= level::SITES && state.exists(&postponed)? {
        state.delete(postponed);
    }
    for tag in &put.tags {
        tags::put(state, &put.repository, tag, &put.digest)?;
    }
    sizes::pushed(state, &put.repository)?;
    Ok(Ok(Outcome::Done))
}

/// The refusal if the history keeps the manifest with another media type. The push would replace what an undo has to bring back.
fn other_kept_type(state: &State<'_>, put: &ManifestPut) -> Result<Option<Refusal>, StorageError> {
    let Some(former) = state.get::<FormerManifest>(&keys::former(&put.repository, &put.digest))? else {
        return Ok(None);
    };
    let is_refused = former.record.media_type != put.media_type
        && state.level()? >= level::KEPT_MEDIA_TYPES
        && !read_only::is_copy(state, &put.repository)?;
    Ok(is_refused.then_some(Refusal::MediaTypeDiffers { media_type: former.record.media_type }))
}

/// Writes the rows of a manifest that the repository did not hold. The caller has counted it in the record of its digest.
pub(super) fn add(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
    referrer: Option<Referrer>,
) -> Result<(), StorageError> {
    state.count(repository, 0, 1)?;
    uses::begin_uses(state, repository, record)?;
    uses::count_children(state, repository, record, |parents| parents.present += 1)?;
    listings::add(state, repository, digest, record)?;
    // Only now, so that the blobs that both versions name stay in use throughout.
    uses::drop_former(state, repository, digest)?;
    state.put(keys::manifest(repository, digest), record)?;
    if let Some((subject, referrer)) = record.subject.zip(referrer) {
        state.put(keys::referrer(repository, &subject, digest), &referrer)?;
    }
    history::manifest_changed(state, Changed::ManifestPut, repository, digest)
}

/// The manifest's record in the repository. If no repository holds the manifest, the lookup is skipped.
fn present(state: &State<'_>, key: &[u8], digest: &Digest) -> Result<Option<ManifestRecord>, StorageError> {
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
    // Without this rule, images would lose platforms, even those with an immutable tag.
    let is_child = state.get::<Parents>(&keys::child(repository, digest))?.is_some_and(|parents| parents.present > 0);
    if is_child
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

/// Removes a manifest that the retention rules of `retention_revision` do not keep, unless something has come to need it.
pub(super) fn delete_unneeded(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    retention_revision: u64,
) -> Applied {
    let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else {
        return Ok(Err(state.unknown(repository, Refusal::ManifestUnknown)?));
    };
    // The attachments of a blocked image are evidence, too.
    for manifest in [*digest].iter().chain(&record.subject) {
        if let Some(refusal) = blocks::refusal_below(state, repository, manifest)? {
            return Ok(Err(refusal));
        }
    }
    let is_needed = state.get(&keys::kind_revision(DocumentKind::Retention))?.unwrap_or(0) != retention_revision
        || state.first_after(&keys::tags_of(repository, digest), None)?.is_some()
        || state.get::<Parents>(&keys::child(repository, digest))?.is_some_and(|parents| parents.present > 0)
        || state.exists(&keys::fetched(repository, digest))?;
    if is_needed {
        return Ok(Err(Refusal::ManifestNeeded));
    }
    remove(state, repository, digest, record, Keep::Always)?;
    Ok(Ok(Outcome::Done))
}

/// Removes a manifest that can be fetched again, with everything that only it needs. Makes room at once. Others are
/// refused as unknown.
pub(super) fn evict(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let is_fetched = state.exists(&keys::fetched(repository, digest))?;
    let record = state.get::<ManifestRecord>(&keys::manifest(repository, digest))?;
    let Some(record) = record.filter(|_| is_fetched) else {
        return Ok(Err(state.unknown(repository, Refusal::ManifestUnknown)?));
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
    let since_ms = state.time_ms().saturating_sub(state.rules().garbage_grace_ms());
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
    /// If the history of a tag needs it.
    ForTags,
    /// From [`level::UNDO`] on, also if it never had a tag.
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
    if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))?.filter(|blob| blob.holders.count > 0) {
        sizes::end(state, &key, repository, &mut blob)?;
        state.put(keys::blob(digest), &blob)?;
    }
    state.delete_long(key)?;
    state.delete(keys::untagged(repository, digest));
    for row in
        [keys::pulled(repository, digest), keys::fetched(repository, digest), keys::postponed(repository, digest)]
    {
        if state.exists(&row)? {
            state.delete(row);
        }
    }
    history::manifest_changed(state, Changed::ManifestDelete, repository, digest)?;
    state.count(repository, 0, -1)?;
    if is_kept {
        uses::keep_former(state, repository, digest, record, remains)
    } else {
        uses::release(state, repository, digest, &record)
    }
}

fn remains(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    record: &ManifestRecord,
) -> Result<Remains, StorageError> {
    let mut is_partial = false;
    for blob in &record.blobs {
        is_partial |= !state.exists(&keys::link(repository, blob))?;
    }
    // The deletion of a repository removes its manifests in any order.
    for child in &record.manifests {
        is_partial |=
            !state.exists(&keys::manifest(repository, child))? && !state.exists(&keys::former(repository, child))?;
    }
    Ok(Remains {
        referrer: record
            .subject
            .map_or(Ok(None), |subject| state.get(&keys::referrer(repository, &subject, digest)))?,
        pulled_ms: state.get(&keys::pulled(repository, digest))?,
        is_fetched: state.exists(&keys::fetched(repository, digest))?,
        is_partial,
        is_withdrawn: false,
    })
}

/// Removes manifests that have been untagged for long enough. A child is kept as long as its index, a referrer as long
/// as its subject.
pub(super) fn collect_untagged(state: &mut State<'_>, repository: &RepositoryName, digests: &[Digest]) -> Applied {
    let mut collected = Collected::default();
    for digest in digests {
        if state.is_full() {
            collected.more = true;
            break;
        }
        let Some(record) = state.get::<ManifestRecord>(&keys::manifest(repository, digest))? else { continue };
        if state.first_after(&keys::tags_of(repository, digest), None)?.is_some()
            || blocks::refusal_below(state, repository, digest)?.is_some()
        {
            continue;
        }
        let since_ms = state.get(&keys::untagged(repository, digest))?.unwrap_or(record.time_ms);
        let due_ms = state.rules().untagged_due_ms(repository, since_ms);
        let has_subject = match &record.subject {
            Some(subject) => state.exists(&keys::manifest(repository, subject))?,
            None => false,
        };
        let parents: Parents = state.get(&keys::child(repository, digest))?.unwrap_or_default();
        let is_child = parents.present > 0;
        if due_ms.is_some_and(|due_ms| due_ms <= state.time_ms()) && !has_subject && !is_child {
            remove(state, repository, digest, record, Keep::ForTags)?;
            collected.untagged += 1;
        }
    }
    Ok(Ok(Outcome::Collected(collected)))
}

fn missing_content(state: &State<'_>, put: &ManifestPut, allowed: MissingContent) -> Result<Vec<Digest>, StorageError> {
    let blob = |digest: &Digest| state.exists(&keys::link(&put.repository, digest));
    let manifest = |digest: &Digest| state.exists(&keys::manifest(&put.repository, digest));
    let mut missing = BTreeSet::new();
    if allowed == MissingContent::All {
        return Ok(Vec::new());
    }
    for digest in &put.blobs {
        if !blob(digest)? {
            missing.insert(*digest);
        }
    }
    if allowed == MissingContent::Children {
        return Ok(missing.into_iter().collect());
    }
    for digest in &put.manifests {
        if !manifest(digest)? {
            missing.insert(*digest);
        }
    }
    for digest in &put.either {
        if !blob(digest)? && !manifest(digest)? {
            missing.insert(*digest);
        }
    }
    Ok(missing.into_iter().collect())
}

fn referrer(put: &ManifestPut) -> Referrer {
    Referrer {
        media_type: put.media_type.clone(),
        size: put.size,
        artifact_type: put.artifact_type.clone(),
        annotations: put.annotations.clone(),
    }
}

fn record(put: &ManifestPut, state: &State<'_>) -> ManifestRecord {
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
