//! Blobs in repositories: link, mount, unlink.

use flotilla_storage::{Digest, StorageError};

use super::{Applied, State, history, keys, shelf, sizes, uses};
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
    if put_link(state, repository, digest, &mut blob, inline)? {
        note_if_late(state, repository, digest)?;
    }
    uses::put_blob(state, digest, blob, state.time_ms())?;
    Ok(Ok(Outcome::Done))
}

/// Makes a blob of another repository part of this one. `from` is the source; `None` allows any.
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
    if put_link(state, repository, digest, &mut blob, inline)? {
        state.put(keys::blob(digest), &blob)?;
        note_if_late(state, repository, digest)?;
    }
    Ok(Ok(Outcome::Mounted { size }))
}

/// Tells followers of a new blob if they have copied a manifest without it.
fn note_if_late(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if state.rules().missing_content(repository) != MissingContent::All || state.level()? < level::SITES {
        return Ok(());
    }
    if state.get::<LinkRecord>(&keys::link(repository, digest))?.is_some_and(|link| link.uses > link.former_uses) {
        history::manifest_changed(state, Changed::LateBlob, repository, digest)?;
    }
    Ok(())
}

/// The refusal if a repository does not hold the blob yet, and has no room for it.
fn over_quota(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    size: u64,
) -> Result<Option<Refusal>, StorageError> {
    // Only the manifest that follows shows whether a blob belongs to a signature.
    let refusal = sizes::over_quota(state, repository, size, true)?;
    Ok(if refusal.is_some() && state.exists(&keys::link(repository, digest))? { None } else { refusal })
}

/// Removes a blob from a repository. Its bytes stay until they are collected.
pub(super) fn unlink(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Applied {
    let link: Option<LinkRecord> = state.get(&keys::link(repository, digest))?;
    let is_used = link.as_ref().is_some_and(|link| link.uses > link.former_uses);
    if is_used
        && state.level()? >= level::WHOLE_IMAGES
        && state.rules().missing_content(repository) != MissingContent::All
    {
        return Ok(Err(Refusal::BlobInUse));
    }
    if let Some(link) = link.filter(|_| !is_used)
        && state.level()? >= level::UNDO
    {
        shelf::put(state, repository, digest, &link)?;
    }
    match remove_link(state, repository, digest, state.time_ms())? {
        true => Ok(Ok(Outcome::Done)),
        false => Ok(Err(state.unknown(repository, Refusal::BlobUnknown)?)),
    }
}

/// Removes a blob that no present manifest names from its repository, and keeps it for the deleted ones that do.
pub(super) fn shelve(state: &mut State<'_>, repository: &RepositoryName, digest: &Digest) -> Result<(), StorageError> {
    if let Some(link) = state.get(&keys::link(repository, digest))? {
        shelf::put(state, repository, digest, &link)?;
    }
    remove_link(state, repository, digest, state.time_ms()).map(drop)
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

/// Removes the blobs that no push can still need, without the rest of their grace time.
pub(super) fn release(state: &mut State<'_>, blobs: &[(RepositoryName, Digest)]) -> Applied {
    let now_ms = state.time_ms();
    // The bytes do not wait either, or a team could fill the disks with many times its quota.
    let since_ms = now_ms.saturating_sub(state.rules().garbage_grace_ms());
    for (repository, digest) in blobs {
        let link: Option<LinkRecord> = state.get(&keys::link(repository, digest))?;
        if link.is_some_and(|link| link.uses == 0 && link.unused_since_ms.saturating_add(PUSH_MS) <= now_ms) {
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
    state.count(repository, -1, 0)?;
    Ok(true)
}

/// Why the command may not rely on the bytes, if it may not (invariants I3 and I22).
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
            holders.iter().filter(|holder| state.may_hold(**holder)).count() >= *min_copies as usize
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

/// Creates a link, counts it in the blob's record, and returns `true`. If it already exists, it is only touched: its
/// revision stays the one at which the blob was added. The caller stores the record.
fn put_link(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    blob: &mut BlobRecord,
    inline: bool,
) -> Result<bool, StorageError> {
    let key = keys::link(repository, digest);
    // If no repository holds the digest, neither does this one, so the lookup can be skipped.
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
    let link = LinkRecord { size: blob.size, inline, revision, uses, unused_since_ms, former_uses };
    state.put(key, &link)?;
    state.count(repository, 1, 0)?;
    Ok(true)
}
