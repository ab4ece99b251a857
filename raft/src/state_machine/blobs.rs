//! Blobs in repositories: link, mount, unlink.

use flotilla_storage::{Digest, StorageError};

use super::quotas::Growth;
use super::{Applied, State, clock, history, keys, quotas, shelf, sizes, uses};
use crate::answer::{Outcome, Refusal};
use crate::command::Body;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Changed, LinkRecord, ShelvedBlob};
use crate::rules::{MissingContent, PUSH_MS};

/// Makes an uploaded blob part of a repository.
pub(super) fn link(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    size: u64,
    body: &Body,
) -> Applied {
    if let Some(refusal) = state.being_deleted(repository)? {
        return Ok(Err(refusal));
    }
    if let Some(refusal) = bytes_missing(state, digest, body)? {
        return Ok(Err(refusal));
    }
    if let Some(refusal) = over_quota(state, repository, digest, size)? {
        return Ok(Err(refusal));
    }

    let mut blob = record_body(state, digest, size, body)?;
    let inline = matches!(body, Body::Inline(_));
    let is_new = put_link(state, repository, digest, &mut blob, inline)?;
    if is_new {
        note_if_late(state, repository, digest)?;
    }
    uses::put_blob(state, digest, blob, state.time_ms())?;
    Ok(Ok(Outcome::Done))
}

/// Adds a blob of another repository to `repository`. `from` is the source repository; `None` allows any.
pub(super) fn mount(
    state: &mut State<'_>,
    repository: &RepositoryName,
    from: Option<&RepositoryName>,
    digest: &Digest,
) -> Applied {
    if let Some(refusal) = state.being_deleted(repository)? {
        return Ok(Err(refusal));
    }
    let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))?.filter(|blob| blob.links > 0) else {
        return Ok(Err(Refusal::BlobUnknown));
    };
    let inline = match from {
        Some(from) => match state.get::<LinkRecord>(&keys::link(from, digest))? {
            Some(source) => source.inline,
            None => return Ok(Err(Refusal::BlobUnknown)),
        },
        None => blob.body.is_some(),
    };
    let size = blob.size;
    if let Some(refusal) = over_quota(state, repository, digest, size)? {
        return Ok(Err(refusal));
    }

    let is_new = put_link(state, repository, digest, &mut blob, inline)?;
    if is_new {
        state.put(keys::blob(digest), &blob)?;
        note_if_late(state, repository, digest)?;
    }
    Ok(Ok(Outcome::Mounted { size }))
}

/// Records a change for replicas if a present manifest already names a new blob: they may have copied that manifest
/// without the blob.
fn note_if_late(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if state.rules().missing_content(repository) != MissingContent::All || state.level()? < level::SITES {
        return Ok(());
    }
    let link: Option<LinkRecord> = state.get(&keys::link(repository, digest))?;
    if link.as_ref().is_some_and(has_present_uses) {
        history::manifest_changed(state, Changed::LateBlob, repository, digest)?;
    }
    Ok(())
}

/// Whether a manifest that has not been deleted names the blob.
fn has_present_uses(link: &LinkRecord) -> bool {
    link.uses > link.former_uses
}

/// The refusal if a repository does not hold the blob yet, and has no room for it.
fn over_quota(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    size: u64,
) -> Result<Option<Refusal>, StorageError> {
    // Only the manifest that follows shows whether a blob belongs to a signature.
    let growth = Growth { may_be_signature: true, ..Growth::of(*digest, size) };
    let refusal = quotas::refusal(state, repository, &growth)?;
    if refusal.is_some() && state.exists(&keys::link(repository, digest))? {
        return Ok(None);
    }
    Ok(refusal)
}

/// Removes a blob from a repository. Its bytes stay until they are collected.
pub(super) fn unlink(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let link: Option<LinkRecord> = state.get(&keys::link(repository, digest))?;
    let is_used = link.as_ref().is_some_and(has_present_uses);
    if is_used
        && state.level()? >= level::WHOLE_IMAGES
        && state.rules().missing_content(repository) != MissingContent::All
    {
        return Ok(Err(Refusal::BlobInUse));
    }

    if let Some(link) = link
        && !is_used
        && state.level()? >= level::UNDO
    {
        shelf::put(state, repository, digest, &link)?;
    }
    let was_linked = remove_link(state, repository, digest, state.time_ms())?;
    if !was_linked {
        return Ok(Err(state.unknown(repository, Refusal::BlobUnknown)?));
    }
    Ok(Ok(Outcome::Done))
}

/// Removes a blob that no present manifest names from its repository, and shelves it if deleted manifests name it.
pub(super) fn shelve(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if let Some(link) = state.get(&keys::link(repository, digest))? {
        shelf::put(state, repository, digest, &link)?;
    }
    remove_link(state, repository, digest, state.time_ms())?;
    Ok(())
}

/// Makes a blob on the shelf part of its repository again. That needs no new space, so no quota prevents it.
pub(super) fn unshelve(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<(), StorageError> {
    if let Some(shelved) = state.get::<ShelvedBlob>(&keys::shelved(repository, digest))?
        && let Some(mut blob) = state.get(&keys::blob(digest))?
    {
        put_link(state, repository, digest, &mut blob, shelved.inline)?;
        state.put(keys::blob(digest), &blob)?;
    }
    Ok(())
}

/// Removes those of the given blobs that no push can still need, without waiting for the end of their grace time.
pub(super) fn release(state: &mut State<'_>, blobs: &[(RepositoryName, Digest)]) -> Applied {
    let now_ms = clock::deletion_time_ms(state)?;
    // The bytes skip their grace time too. Otherwise a team could fill the disks with many times its quota.
    let since_ms = now_ms.saturating_sub(state.rules().garbage_grace_ms());
    for (repository, digest) in blobs {
        let Some(link) = state.get::<LinkRecord>(&keys::link(repository, digest))? else { continue };
        let is_abandoned = link.uses == 0 && link.unused_since_ms.saturating_add(PUSH_MS) <= now_ms;
        if is_abandoned {
            remove_link(state, repository, digest, since_ms)?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// Removes a link. If nothing else holds the bytes, they count as unused since `since_ms`. Returns `false` if there is
/// no link.
pub(super) fn remove_link(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    since_ms: u64,
) -> Result<bool, StorageError> {
    let key = keys::link(repository, digest);
    let Some(link) = state.get::<LinkRecord>(&key)? else { return Ok(false) };
    uses::link_ends(state, repository, digest, &link)?;
    if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(digest))? {
        blob.links = blob.links.saturating_sub(1);
        sizes::end(state, &key, repository, &mut blob)?;
        uses::put_blob(state, digest, blob, since_ms)?;
    }
    state.delete(key);
    state.count_blobs(repository, -1)?;
    Ok(true)
}

/// The refusal if a command cannot rely on the bytes being stored (invariants I3 and I22).
pub(super) fn bytes_missing(state: &State<'_>, digest: &Digest, body: &Body) -> Result<Option<Refusal>, StorageError> {
    if !holders_remain(state, body) {
        return Ok(Some(Refusal::HoldersGone));
    }
    Ok(uses::promise_expired(state, digest, body)?.then_some(Refusal::PromiseExpired))
}

/// Whether enough of the nodes that promised the bytes are still members, and not draining.
fn holders_remain(state: &State<'_>, body: &Body) -> bool {
    match body {
        Body::Inline(_) => true,
        Body::File { holders, min_copies, .. } => {
            let copies = holders.iter().filter(|holder| state.may_hold(**holder)).count();
            copies >= *min_copies as usize
        }
    }
}

/// Records where the digest's bytes are stored. The caller counts the use and stores the record.
pub(super) fn record_body(
    state: &mut State<'_>,
    digest: &Digest,
    size: u64,
    body: &Body,
) -> Result<BlobRecord, StorageError> {
    let mut blob = uses::take_blob(state, digest)?.unwrap_or_default();
    blob.size = size;
    match body {
        Body::File { .. } if !blob.file => {
            blob.file = true;
            state.put(keys::file(digest), &size)?;
        }
        Body::Inline(bytes) if blob.body.is_none() => blob.body = Some(bytes.clone()),
        Body::File { .. } | Body::Inline(_) => {}
    }
    Ok(blob)
}

/// Creates a link, counts it in the blob's record, and returns `true`. An existing link is only touched, and keeps the
/// revision at which the blob was added. The caller stores the blob's record.
fn put_link(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    blob: &mut BlobRecord,
    inline: bool,
) -> Result<bool, StorageError> {
    let key = keys::link(repository, digest);
    // If no repository holds the digest, this repository has no link to it, so the lookup can be skipped.
    if blob.links > 0 && state.exists(&key)? {
        // `touch` only refuses if there is no link.
        let _touched = uses::touch(state, repository, digest)?;
        return Ok(false);
    }

    let uses = uses::link_begins(state, repository, digest)?;
    let revision = state.index();
    let unused_since_ms = state.time_ms();
    blob.links += 1;
    sizes::begin(state, &key, repository, blob)?;
    let former_uses = shelf::take(state, repository, digest, blob)?.map_or(0, |shelved| shelved.uses);
    state.holder_added(repository, digest, blob);
    let link = LinkRecord { size: blob.size, inline, revision, uses, unused_since_ms, former_uses };
    state.put(key, &link)?;
    state.count_blobs(repository, 1)?;
    Ok(true)
}
