//! Decides what fits into a quota (docs/adr/0040).
//!
//! Deleted content has an allowance as large as the quota, and only counts as far as it exceeds that. It consists of
//! deleted manifests, shelved blobs, and dormant blobs: those that are still linked, but whose images were all deleted.

use std::collections::BTreeSet;

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::state::State;
use super::{keys, read_only, sizes};
use crate::records::{LinkRecord, ManifestRecord, RepositoryRecord};
use crate::rules::{Quota, Rules};
use crate::{DocumentKind, Refusal, RepositoryName, level};

/// By how many bytes signatures may exceed a quota.
const SIGNATURES_ROOM: u64 = 16 << 20;

/// The largest blob or manifest that may exceed a quota as a part of a signature, in bytes.
const SIGNATURE_MAX: u64 = 256 << 10;

/// What a repository is about to hold in addition.
#[derive(Clone, Copy, Default)]
pub(crate) struct Growth {
    pub(crate) new_bytes: u64,
    /// The size of deleted content that comes back.
    pub(crate) returning_bytes: u64,
    pub(crate) may_be_signature: bool,
}

/// Marks a blob as dormant if only deleted manifests name it. It stays so when their history ends, or it would count
/// again until it is collected.
pub(super) fn mark_if_dormant(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    let key = keys::dormant(repository, digest);
    let is_dormant = link.uses > 0 && link.uses == link.former_uses;
    if !is_dormant || state.level()? < level::TEAM_QUOTAS || state.exists(&key)? {
        return Ok(());
    }
    state.put_raw(key, Vec::new());
    sizes::count(state, keys::dormant_size, repository, |bytes| bytes.saturating_add(link.size))
}

/// Removes the flag of a blob that is about to be used or unlinked.
pub(super) fn clear_flag(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    link: &LinkRecord,
) -> Result<(), StorageError> {
    let key = keys::dormant(repository, digest);
    if link.uses > link.former_uses || !state.exists(&key)? {
        return Ok(());
    }
    state.delete(key);
    sizes::count(state, keys::dormant_size, repository, |bytes| bytes.saturating_sub(link.size))
}

/// Whether a blob counts as deleted content.
pub(super) fn is_set_aside(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<bool, StorageError> {
    Ok(state.exists(&keys::shelved(repository, digest))? || state.exists(&keys::dormant(repository, digest))?)
}

/// The size of the dormant blobs that a manifest names.
pub(super) fn dormant_bytes(
    state: &State<'_>,
    repository: &RepositoryName,
    manifest: &ManifestRecord,
) -> Result<u64, StorageError> {
    let mut dormant = BTreeSet::new();
    for digest in manifest.named() {
        if state.exists(&keys::dormant(repository, &digest))? {
            dormant.insert(digest);
        }
    }
    sizes::total_bytes(state, &dormant)
}

/// The refusal if a quota does not let a repository grow. A restore and a replica's copies are exempt, because their
/// source has already applied its quotas.
pub(super) fn refusal(
    state: &State<'_>,
    repository: &RepositoryName,
    growth: Growth,
) -> Result<Option<Refusal>, StorageError> {
    let refusal = exceeded(state.rules(), repository, growth, |key| state.get(key), |key| state.get(key))?;
    if refusal.is_some() && state.is_pending(repository)? {
        return Ok(None);
    }
    if refusal.is_some() && read_only::is_copy(state, repository)? && !Bug::QuotaStopsCopies.is_planted() {
        return Ok(None);
    }
    Ok(refusal)
}

/// The refusal if a quota does not let a repository grow. `read_number` and `read_record` each read a row.
///
/// Once the cluster has had a signer, signatures may exceed a quota a little. Otherwise an image that just fits could
/// not be signed, and so could not run.
pub(crate) fn exceeded(
    rules: &Rules,
    repository: &RepositoryName,
    growth: Growth,
    read_number: impl Fn(&[u8]) -> Result<Option<u64>, StorageError>,
    read_record: impl Fn(&[u8]) -> Result<Option<RepositoryRecord>, StorageError>,
) -> Result<Option<Refusal>, StorageError> {
    let needed_bytes = growth.new_bytes.saturating_add(growth.returning_bytes);
    for quota in rules.quotas(repository) {
        let used_bytes = used(quota, growth.returning_bytes, &read_number, &read_record)?;
        let excess = used_bytes.saturating_add(needed_bytes).saturating_sub(quota.bytes);
        if excess == 0 {
            continue;
        }
        let is_small_signature = growth.may_be_signature && needed_bytes <= SIGNATURE_MAX && excess <= SIGNATURES_ROOM;
        let is_tolerated = is_small_signature && read_number(&keys::kind_revision(DocumentKind::Signer))?.is_some();
        if !is_tolerated {
            return Ok(Some(Refusal::QuotaExceeded {
                repositories: quota.repositories.clone(),
                limit_bytes: quota.bytes,
                used_bytes,
                needed_bytes,
            }));
        }
    }
    Ok(None)
}

/// How many bytes count towards a quota, apart from `returning_bytes` of its deleted content.
pub(crate) fn used(
    quota: &Quota,
    returning_bytes: u64,
    read_number: impl Fn(&[u8]) -> Result<Option<u64>, StorageError>,
    read_record: impl Fn(&[u8]) -> Result<Option<RepositoryRecord>, StorageError>,
) -> Result<u64, StorageError> {
    let mut scopes = Vec::new();
    if let Some(path) = quota.folder() {
        scopes.push((format!("{path}/**"), read_number(&keys::folder(path))?.unwrap_or(0)));
    }
    if quota.covers_own_name() {
        let record = read_record(&keys::repository_named(quota.path()))?.unwrap_or_default();
        scopes.push((quota.path().to_owned(), record.size.bytes));
    }

    let mut in_use = 0_u64;
    let mut set_aside = 0_u64;
    for (scope, held) in scopes {
        let dormant = read_number(&keys::dormant_size(&scope))?.unwrap_or(0);
        let deleted = read_number(&keys::deleted_size(&scope))?.unwrap_or(0);
        in_use = in_use.saturating_add(held.saturating_sub(dormant));
        set_aside = set_aside.saturating_add(dormant).saturating_add(deleted);
    }
    let beyond_allowance = set_aside.saturating_sub(returning_bytes).saturating_sub(quota.bytes);
    Ok(in_use.saturating_add(beyond_allowance))
}
