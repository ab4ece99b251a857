//! The sizes of repositories, kept current as they change: nothing ever walks the state to add them up.
//!
//! A digest counts in full in each repository that holds it, and also as shared if there is another one. When a second
//! repository begins to hold it, or the last but one stops, the size of the other one changes as well. [`Holders`]
//! finds it.
//!
//! States from before level 2 have no sizes. There, collections go through all links and manifests once, some in each
//! entry. Whatever lies before that position is included and kept current.

use flotilla_storage::planted::Bug;
use flotilla_storage::{Keyspace, StorageError};

use super::{State, keys, read_only};
use crate::answer::Refusal;
use crate::document_kind::DocumentKind;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, Holders, RepositoryRecord, TotalSize};
use crate::rules::{QUOTA_DEPTH, Quota, Rules};

/// How many links and manifests one entry measures. Few in tests, so that they see states that are measured in part.
const MEASURED_MAX: usize = if cfg!(test) { 5 } else { 200 };

/// What is measured, in the order of the keys.
const HELD: [Keyspace; 2] = [Keyspace::Manifest, Keyspace::Link];

/// By how much signatures may exceed a quota, and the largest part of one that may do so, in bytes.
const SIGNATURES_ROOM: u64 = 16 << 20;
const SIGNATURE_MAX: u64 = 256 << 10;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The time of the last push is this exact, so that a tag that moves all the time does not write one more row each time.
const PUSHED_STEP_MS: u64 = 60 * 1000;

impl Holders {
    /// Adds or removes a name.
    fn toggle(&mut self, repository: &RepositoryName) {
        let name = repository.as_str().as_bytes();
        self.names.resize(self.names.len().max(name.len()), 0);
        self.names.iter_mut().zip(name).for_each(|(all, one)| *all ^= one);
        // Names contain no zero bytes.
        let end = self.names.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        self.names.truncate(end);
    }

    /// The name of the only holder.
    fn only(&self) -> Result<RepositoryName, StorageError> {
        let name = std::str::from_utf8(&self.names).ok().and_then(|name| name.parse().ok());
        name.ok_or_else(|| StorageError::Corrupt { what: "the repository that holds a digest".into() })
    }
}

/// A repository begins to hold a digest. `key` is that of the link or the manifest. The caller stores the blob's record.
pub(super) fn begin(
    state: &mut State<'_>,
    key: &[u8],
    repository: &RepositoryName,
    blob: &mut BlobRecord,
) -> Result<(), StorageError> {
    if !is_measured(state, key)? {
        return Ok(());
    }
    grow(state, repository, size_of(blob))?;
    add(state, repository, blob)
}

fn add(state: &mut State<'_>, repository: &RepositoryName, blob: &mut BlobRecord) -> Result<(), StorageError> {
    let size = size_of(blob);
    match blob.holders.count {
        0 => resize_total(state, size, 0)?,
        1 => {
            resize_total(state, 0, size)?;
            resize(state, &blob.holders.only()?, 0, size)?;
        }
        _ => {}
    }
    resize(state, repository, size, if blob.holders.count > 0 { size } else { 0 })?;
    blob.holders.toggle(repository);
    blob.holders.count += 1;
    Ok(())
}

/// A repository no longer holds a digest. `key` is that of the former link or manifest. The caller stores the blob's
/// record.
pub(super) fn end(
    state: &mut State<'_>,
    key: &[u8],
    repository: &RepositoryName,
    blob: &mut BlobRecord,
) -> Result<(), StorageError> {
    if !is_measured(state, key)? || blob.holders.count == 0 {
        return Ok(());
    }
    let size = size_of(blob);
    grow(state, repository, -size)?;
    blob.holders.toggle(repository);
    blob.holders.count -= 1;
    resize(state, repository, -size, if blob.holders.count > 0 { -size } else { 0 })?;
    match blob.holders.count {
        0 => resize_total(state, -size, 0),
        1 => {
            resize_total(state, 0, -size)?;
            resize(state, &blob.holders.only()?, 0, -size)
        }
        _ => Ok(()),
    }
}

fn size_of(blob: &BlobRecord) -> i64 {
    i64::try_from(blob.size).unwrap_or(i64::MAX)
}

/// An image was pushed to a repository.
pub(super) fn pushed(state: &mut State<'_>, repository: &RepositoryName) -> Result<(), StorageError> {
    if state.level()? < level::PUSH_TIMES {
        return Ok(());
    }
    let key = keys::repository(repository);
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    if state.time_ms() < record.size.pushed_ms.saturating_add(PUSHED_STEP_MS) {
        return Ok(());
    }
    record.size.pushed_ms = state.time_ms();
    state.put(key, &record)
}

fn resize_total(state: &mut State<'_>, bytes: i64, shared: i64) -> Result<(), StorageError> {
    let mut total: TotalSize = state.get(&keys::total_size())?.unwrap_or_default();
    total.bytes = total.bytes.saturating_add_signed(bytes);
    total.shared_bytes = total.shared_bytes.saturating_add_signed(shared);
    state.put(keys::total_size(), &total)
}

/// Adds to the growth of the current day.
fn grow(state: &mut State<'_>, repository: &RepositoryName, bytes: i64) -> Result<(), StorageError> {
    let key = keys::repository(repository);
    let day = state.time_ms() / DAY_MS;
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    let size = &mut record.size;
    if size.day != day {
        size.earlier_growth_bytes = if size.day + 1 == day { size.growth_bytes } else { 0 };
        (size.day, size.growth_bytes) = (day, 0);
    }
    size.growth_bytes = size.growth_bytes.saturating_add(bytes);
    state.put(key, &record)
}

fn resize(state: &mut State<'_>, repository: &RepositoryName, bytes: i64, shared: i64) -> Result<(), StorageError> {
    let key = keys::repository(repository);
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    record.size.bytes = record.size.bytes.saturating_add_signed(bytes);
    record.size.shared_bytes = record.size.shared_bytes.saturating_add_signed(shared);
    state.put(key, &record)?;
    if bytes != 0 {
        for path in folders(repository) {
            let key = keys::folder(path);
            let size: u64 = state.get(&key)?.unwrap_or(0);
            match size.saturating_add_signed(bytes) {
                0 => state.delete(key),
                size => state.put(key, &size)?,
            }
        }
    }
    Ok(())
}

/// Changes the size of what a repository keeps beside its own size: shelved blobs and deleted manifests.
pub(super) fn count_deleted(
    state: &mut State<'_>,
    repository: &RepositoryName,
    change: impl Fn(u64) -> u64,
) -> Result<(), StorageError> {
    for repositories in folders(repository).map(|path| format!("{path}/**")).chain([repository.to_string()]) {
        let key = keys::deleted_size(&repositories);
        match change(state.get(&key)?.unwrap_or(0)) {
            0 => state.delete(key),
            bytes => state.put(key, &bytes)?,
        }
    }
    Ok(())
}

/// The paths above a repository that may have a quota: `a` and `a/b` for `a/b/c`.
fn folders(repository: &RepositoryName) -> impl Iterator<Item = &str> {
    let name = repository.as_str();
    name.match_indices('/').take(QUOTA_DEPTH).map(|(end, _)| &name[..end])
}

/// The refusal if a repository may not hold `bytes` more. The source of a follower has decided that for its copies.
pub(super) fn over_quota(
    state: &State<'_>,
    repository: &RepositoryName,
    bytes: u64,
    may_be_signature: bool,
) -> Result<Option<Refusal>, StorageError> {
    let refusal =
        exceeded(state.rules(), repository, bytes, may_be_signature, |key| state.get(key), |key| state.get(key))?;
    if refusal.is_some() && read_only::is_copy(state, repository)? && !Bug::QuotaStopsCopies.is_planted() {
        return Ok(None);
    }
    Ok(refusal)
}

/// The refusal if a repository has no room for `bytes` that it keeps as deleted, and that would no longer count as such.
pub(super) fn over_quota_after_revival(
    state: &State<'_>,
    repository: &RepositoryName,
    bytes: u64,
    may_be_signature: bool,
) -> Result<Option<Refusal>, StorageError> {
    let number = |key: &[u8]| {
        let stored: Option<u64> = state.get(key)?;
        if key.starts_with(&keys::deleted_size("")) {
            return Ok(stored.map(|deleted| deleted.saturating_sub(bytes)));
        }
        Ok(stored)
    };
    exceeded(state.rules(), repository, bytes, may_be_signature, number, |key| state.get(key))
}

/// The refusal if a repository may not hold `bytes` more. `number` and `record` read a row.
///
/// Once the cluster has had a signer, signatures may exceed a quota a little: an image that just fits could not run otherwise.
pub(crate) fn exceeded(
    rules: &Rules,
    repository: &RepositoryName,
    bytes: u64,
    may_be_signature: bool,
    number: impl Fn(&[u8]) -> Result<Option<u64>, StorageError>,
    record: impl Fn(&[u8]) -> Result<Option<RepositoryRecord>, StorageError>,
) -> Result<Option<Refusal>, StorageError> {
    for quota in rules.quotas(repository) {
        let used_bytes = used(quota, repository, &number, &record)?;
        let excess = used_bytes.saturating_add(bytes).saturating_sub(quota.bytes);
        let is_small = may_be_signature && bytes <= SIGNATURE_MAX && excess <= SIGNATURES_ROOM;
        if excess > 0 && !(is_small && number(&keys::kind_revision(DocumentKind::Signer))?.is_some()) {
            return Ok(Some(Refusal::QuotaExceeded {
                repositories: quota.repositories.clone(),
                limit_bytes: quota.bytes,
                used_bytes,
                needed_bytes: bytes,
            }));
        }
    }
    Ok(None)
}

/// The size of what a quota covers, in bytes. `repository` is one of these. What was deleted only counts as far as it exceeds
/// the quota by itself.
pub(crate) fn used(
    quota: &Quota,
    repository: &RepositoryName,
    number: impl Fn(&[u8]) -> Result<Option<u64>, StorageError>,
    record: impl Fn(&[u8]) -> Result<Option<RepositoryRecord>, StorageError>,
) -> Result<u64, StorageError> {
    let held = match quota.folder() {
        Some(path) => number(&keys::folder(path))?.unwrap_or(0),
        None => record(&keys::repository(repository))?.unwrap_or_default().size.bytes,
    };
    let deleted = number(&keys::deleted_size(&quota.repositories))?.unwrap_or(0);
    Ok(held.saturating_add(deleted.saturating_sub(quota.bytes)))
}

/// Whether a link or a manifest is included in the size of its repository.
fn is_measured(state: &State<'_>, key: &[u8]) -> Result<bool, StorageError> {
    Ok(state.get::<Vec<u8>>(&keys::measured())?.is_some_and(|last| key <= last.as_slice()))
}

/// The position after all links and manifests.
pub(crate) fn all_measured() -> Vec<u8> {
    vec![u8::MAX]
}

/// Measures some links and manifests that are not included yet. Returns `false` if there are more.
pub(super) fn measure(state: &mut State<'_>) -> Result<bool, StorageError> {
    let mut last = state.get::<Vec<u8>>(&keys::measured())?.unwrap_or_default();
    if last == all_measured() {
        return Ok(true);
    }
    let mut left = MEASURED_MAX;
    for space in HELD {
        let prefix = [space.prefix()];
        if last.first().is_some_and(|reached| *reached > space.prefix()) {
            continue;
        }
        let after = last.starts_with(&prefix).then(|| last.clone());
        for (key, _) in state.scan_some(&prefix, after.as_deref(), left)? {
            let (repository, digest) = keys::parse_held(&key)?;
            if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(&digest))? {
                add(state, &repository, &mut blob)?;
                state.put(keys::blob(&digest), &blob)?;
            }
            (last, left) = (key, left - 1);
        }
        if left == 0 {
            state.put(keys::measured(), &last)?;
            return Ok(false);
        }
    }
    state.put(keys::measured(), &all_measured())?;
    Ok(true)
}
