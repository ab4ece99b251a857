//! The sizes of repositories. Each change updates them, so nothing ever walks the state to add them up.
//!
//! A digest counts in full in each repository that holds it, and also counts as shared if several repositories hold it.
//! When the number of holders goes from one to two, or from two to one, the shared size of the other repository changes
//! as well. [`Holders`] finds that repository.
//!
//! States from before level 2 have no sizes. In such a state, collections go through all links and manifests once, some
//! in each entry. Everything up to the position that they have reached is included in the sizes and kept up to date.

use std::collections::BTreeSet;

use flotilla_storage::{Digest, Keyspace, StorageError};
use serde::de::DeserializeOwned;

use super::{State, keys};
use crate::level;
use crate::names::RepositoryName;
use crate::pull_counts::DAY_MS;
use crate::records::{BlobRecord, Holders, RepositoryRecord, TotalSize};
use crate::rules::{QUOTA_DEPTH, Quota, Rules};

/// How many links and manifests one entry measures. The number is small in tests, so that they see partly measured
/// states.
const MEASURED_MAX: usize = if cfg!(test) { 5 } else { 200 };

/// The keyspaces that are measured, in key order.
const MEASURED_KEYSPACES: [Keyspace; 2] = [Keyspace::Manifest, Keyspace::Link];

/// The resolution of a repository's time of the last push. It saves a write for most pushes of a tag that moves often.
const PUSHED_STEP_MS: u64 = 60 * 1000;

/// How many bytes are added to a size and to its shared part. Negative numbers are subtracted.
#[derive(Clone, Copy)]
struct SizeDelta {
    bytes: i64,
    shared_bytes: i64,
}

impl Holders {
    /// Adds the name of a repository to the combined names, or removes it if it is among them.
    fn toggle(&mut self, repository: &RepositoryName) {
        let name = repository.as_str().as_bytes();
        if self.names.len() < name.len() {
            self.names.resize(name.len(), 0);
        }
        for (combined, byte) in self.names.iter_mut().zip(name) {
            *combined ^= byte;
        }
        // Names contain no zero bytes, so zeros at the end are only padding.
        while self.names.last() == Some(&0) {
            self.names.pop();
        }
    }

    /// The name of the only holder.
    fn only(&self) -> Result<RepositoryName, StorageError> {
        let name = std::str::from_utf8(&self.names).ok().and_then(|name| name.parse().ok());
        name.ok_or_else(|| StorageError::Corrupt { what: "the repository that holds a digest".into() })
    }
}

/// Adds a digest to the size of a repository that begins to hold it. `key` is the key of the link or the manifest. The
/// caller stores the blob's record.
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

/// Makes a repository a holder of a digest, and updates all sizes that this affects.
fn add(state: &mut State<'_>, repository: &RepositoryName, blob: &mut BlobRecord) -> Result<(), StorageError> {
    let size = size_of(blob);
    match blob.holders.count {
        0 => resize_total(state, SizeDelta { bytes: size, shared_bytes: 0 })?,
        1 => {
            let becomes_shared = SizeDelta { bytes: 0, shared_bytes: size };
            resize_total(state, becomes_shared)?;
            resize(state, &blob.holders.only()?, becomes_shared)?;
        }
        _ => {}
    }

    let shared_bytes = if blob.holders.count > 0 { size } else { 0 };
    resize(state, repository, SizeDelta { bytes: size, shared_bytes })?;
    blob.holders.toggle(repository);
    blob.holders.count += 1;
    Ok(())
}

/// Subtracts a digest from the size of a repository that no longer holds it. `key` is the key of the removed link or
/// manifest. The caller stores the blob's record.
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
    let shared_bytes = if blob.holders.count > 0 { -size } else { 0 };
    resize(state, repository, SizeDelta { bytes: -size, shared_bytes })?;

    match blob.holders.count {
        0 => resize_total(state, SizeDelta { bytes: -size, shared_bytes: 0 }),
        1 => {
            let no_longer_shared = SizeDelta { bytes: 0, shared_bytes: -size };
            resize_total(state, no_longer_shared)?;
            resize(state, &blob.holders.only()?, no_longer_shared)
        }
        _ => Ok(()),
    }
}

fn size_of(blob: &BlobRecord) -> i64 {
    i64::try_from(blob.size).unwrap_or(i64::MAX)
}

/// The total size of some blobs and manifests, in bytes.
pub(super) fn total_bytes(state: &State<'_>, digests: &BTreeSet<Digest>) -> Result<u64, StorageError> {
    let mut total = 0_u64;
    for digest in digests {
        let blob: BlobRecord = state.get(&keys::blob(digest))?.unwrap_or_default();
        total = total.saturating_add(blob.size);
    }
    Ok(total)
}

/// Records the time at which an image was pushed to a repository, unless a later push is recorded.
pub(super) fn pushed(state: &mut State<'_>, repository: &RepositoryName, time_ms: u64) -> Result<(), StorageError> {
    if state.level()? < level::PUSH_TIMES {
        return Ok(());
    }
    let key = keys::repository(repository);
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    if time_ms < record.size.pushed_ms.saturating_add(PUSHED_STEP_MS) {
        return Ok(());
    }
    record.size.pushed_ms = time_ms;
    state.put(key, &record)
}

/// Changes the total size of all repositories.
fn resize_total(state: &mut State<'_>, delta: SizeDelta) -> Result<(), StorageError> {
    let mut total: TotalSize = state.get(&keys::total_size())?.unwrap_or_default();
    total.bytes = total.bytes.saturating_add_signed(delta.bytes);
    total.shared_bytes = total.shared_bytes.saturating_add_signed(delta.shared_bytes);
    state.put(keys::total_size(), &total)
}

/// Adds to a repository's growth on the current day.
fn grow(state: &mut State<'_>, repository: &RepositoryName, bytes: i64) -> Result<(), StorageError> {
    let key = keys::repository(repository);
    let day = state.time_ms() / DAY_MS;
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    let size = &mut record.size;
    if size.day != day {
        size.earlier_growth_bytes = if size.day + 1 == day { size.growth_bytes } else { 0 };
        size.day = day;
        size.growth_bytes = 0;
    }
    size.growth_bytes = size.growth_bytes.saturating_add(bytes);
    state.put(key, &record)
}

/// Changes the size of a repository, and the sizes of the folders above it.
fn resize(state: &mut State<'_>, repository: &RepositoryName, delta: SizeDelta) -> Result<(), StorageError> {
    let key = keys::repository(repository);
    let mut record: RepositoryRecord = state.get(&key)?.unwrap_or_default();
    record.size.bytes = record.size.bytes.saturating_add_signed(delta.bytes);
    record.size.shared_bytes = record.size.shared_bytes.saturating_add_signed(delta.shared_bytes);
    state.put(key, &record)?;

    if delta.bytes != 0 {
        for path in folders(state.rules(), repository) {
            let key = keys::folder(path);
            let size: u64 = state.get(&key)?.unwrap_or(0);
            match size.saturating_add_signed(delta.bytes) {
                0 => state.delete(key),
                size => state.put(key, &size)?,
            }
        }
    }
    Ok(())
}

/// Changes the size of a repository's shelved blobs and deleted manifests, which is counted apart from its own size.
/// Also changes that size for the folders above the repository.
pub(super) fn count_deleted(
    state: &mut State<'_>,
    repository: &RepositoryName,
    change: impl Fn(u64) -> u64,
) -> Result<(), StorageError> {
    count(state, keys::deleted_size, repository, change)
}

/// Changes a size that has a row for a repository, and one for each folder above it.
pub(super) fn count(
    state: &mut State<'_>,
    key_of: fn(&str) -> Vec<u8>,
    repository: &RepositoryName,
    change: impl Fn(u64) -> u64,
) -> Result<(), StorageError> {
    let mut scopes = Vec::from_iter(folders(state.rules(), repository).iter().map(|path| format!("{path}/**")));
    scopes.push(repository.to_string());
    for scope in scopes {
        let key = key_of(&scope);
        let old_bytes: u64 = state.get(&key)?.unwrap_or(0);
        set(state, key, change(old_bytes))?;
    }
    Ok(())
}

fn set(state: &mut State<'_>, key: Vec<u8>, bytes: u64) -> Result<(), StorageError> {
    if bytes > 0 {
        return state.put(key, &bytes);
    }
    state.delete(key);
    Ok(())
}

/// The paths above a repository whose sizes are recorded: `a` and `a/b` for `a/b/c`.
fn folders<'a>(rules: &Rules, repository: &'a RepositoryName) -> Vec<&'a str> {
    let name = repository.as_str();
    let mut paths = Vec::from_iter(name.match_indices('/').map(|(end, _)| &name[..end]));
    paths.retain(|path| !is_deep(path) || rules.quotas(repository).any(|quota| quota.folder() == Some(path)));
    paths
}

fn is_deep(path: &str) -> bool {
    path.split('/').count() > QUOTA_DEPTH
}

/// Adds up the sizes of the deep paths that are about to get a quota, and forgets those that lose theirs.
pub(super) fn fit_to_quotas(state: &mut State<'_>, quotas: &[Quota]) -> Result<(), StorageError> {
    let deep_paths = |quotas: &[Quota]| {
        BTreeSet::from_iter(quotas.iter().filter_map(Quota::folder).filter(|path| is_deep(path)).map(str::to_owned))
    };
    let before = deep_paths(state.rules().all_quotas());
    let after = deep_paths(quotas);
    for path in before.difference(&after) {
        state.delete(keys::folder(path));
        state.delete(keys::deleted_size(&format!("{path}/**")));
        state.delete(keys::dormant_size(&format!("{path}/**")));
    }
    for path in after.difference(&before) {
        let below = format!("{path}/");
        let held = sum(state, &keys::repository_named(&below), |record: RepositoryRecord| record.size.bytes)?;
        set(state, keys::folder(path), held)?;
        for key_of in [keys::deleted_size, keys::dormant_size] {
            let bytes = sum(state, &key_of(&below), |bytes: u64| bytes)?;
            set(state, key_of(&format!("{path}/**")), bytes)?;
        }
    }
    Ok(())
}

/// Adds up the rows of single repositories whose keys have a prefix.
fn sum<T: DeserializeOwned>(
    state: &State<'_>,
    prefix: &[u8],
    bytes_of: impl Fn(T) -> u64,
) -> Result<u64, StorageError> {
    let mut total = 0_u64;
    let mut last = None;
    while let Some((key, _)) = state.first_after(prefix, last.as_deref())? {
        if !key.ends_with(b"/**") {
            total = total.saturating_add(state.get(&key)?.map_or(0, &bytes_of));
        }
        last = Some(key);
    }
    Ok(total)
}

/// Whether a link or a manifest is included in the size of its repository.
fn is_measured(state: &State<'_>, key: &[u8]) -> Result<bool, StorageError> {
    let last_measured: Option<Vec<u8>> = state.get(&keys::measured())?;
    Ok(last_measured.is_some_and(|last| key <= last.as_slice()))
}

/// The position after all links and manifests.
pub(crate) fn all_measured() -> Vec<u8> {
    vec![u8::MAX]
}

/// Adds some links and manifests to the sizes that do not include them yet. Returns `false` if there may be more.
pub(super) fn measure(state: &mut State<'_>) -> Result<bool, StorageError> {
    let mut last = state.get::<Vec<u8>>(&keys::measured())?.unwrap_or_default();
    if last == all_measured() {
        return Ok(true);
    }
    let mut left = MEASURED_MAX;
    for space in MEASURED_KEYSPACES {
        let prefix = [space.prefix()];
        if last.first().is_some_and(|reached| *reached > space.prefix()) {
            continue;
        }
        let after = if last.starts_with(&prefix) { Some(last.as_slice()) } else { None };
        let rows = state.scan_some(&prefix, after, left)?;
        for (key, _) in rows {
            let (repository, digest) = keys::parse_held(&key)?;
            if let Some(mut blob) = state.get::<BlobRecord>(&keys::blob(&digest))? {
                add(state, &repository, &mut blob)?;
                state.put(keys::blob(&digest), &blob)?;
            }
            last = key;
            left -= 1;
        }
        if left == 0 {
            state.put(keys::measured(), &last)?;
            return Ok(false);
        }
    }
    state.put(keys::measured(), &all_measured())?;
    Ok(true)
}
