//! Decides what fits into a quota (docs/adr/0040, docs/adr/0048).
//!
//! Deleted content has an allowance as large as the quota, and only counts as far as it exceeds that. It consists of
//! deleted manifests, shelved blobs, and dormant blobs: those that are still linked, but whose images were all deleted.
//!
//! Once `quota_counts.rs` has counted a quota, each digest counts once, and condemned images share the allowance. Until
//! then, the sizes of the repositories are added up, which errs towards refusing.

use std::collections::{BTreeMap, BTreeSet};

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::quota_counts::{CountedDigest, QuotaCount};
use super::reader::RowSource;
use super::state::State;
use super::{keys, read_only, sizes};
use crate::records::{LinkRecord, ManifestRecord, RepositoryRecord};
use crate::rules::Quota;
use crate::{DocumentKind, Refusal, RepositoryName, level};

/// By how many bytes signatures may exceed a quota.
const SIGNATURES_ROOM: u64 = 16 << 20;

/// The largest blob or manifest that may exceed a quota as a part of a signature, in bytes.
const SIGNATURE_MAX: u64 = 256 << 10;

/// What repositories are about to need in addition.
#[derive(Clone, Default)]
pub(crate) struct Growth {
    /// The digests that will be in use, with their sizes in bytes. The size is only read if no repository of the quota
    /// holds the digest.
    pub(crate) digests: BTreeMap<Digest, u64>,
    /// For a quota that is not counted: the size of new content.
    pub(crate) new_bytes: u64,
    /// For a quota that is not counted: the size of deleted content that comes back.
    pub(crate) returning_bytes: u64,
    pub(crate) may_be_signature: bool,
}

impl Growth {
    /// One blob or manifest that is new to its repository.
    pub(crate) fn of(digest: Digest, size: u64) -> Self {
        Self { digests: BTreeMap::from([(digest, size)]), new_bytes: size, ..Self::default() }
    }

    /// Adds digests that the repository holds already, or may lack.
    pub(crate) fn add_held(&mut self, digests: impl IntoIterator<Item = Digest>) {
        for digest in digests {
            self.digests.entry(digest).or_insert(0);
        }
    }
}

/// What the repositories of a quota hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QuotaContent {
    /// The size of what is in use, in bytes.
    pub in_use_bytes: u64,
    /// The size of what only deleted or condemned images need, in bytes.
    pub set_aside_bytes: u64,
}

impl QuotaContent {
    /// How many bytes count towards a quota of `limit_bytes`.
    pub fn used_bytes(self, limit_bytes: u64) -> u64 {
        self.in_use_bytes.saturating_add(self.set_aside_bytes.saturating_sub(limit_bytes))
    }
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
    growth: &Growth,
) -> Result<Option<Refusal>, StorageError> {
    let refusal = exceeded(state, state.rules().quotas(repository), growth)?;
    if refusal.is_some() && state.is_pending(repository)? {
        return Ok(None);
    }
    if refusal.is_some() && read_only::is_copy(state, repository)? && !Bug::QuotaStopsCopies.is_planted() {
        return Ok(None);
    }
    Ok(refusal)
}

/// The refusal by the first of some quotas that has no room for the growth.
///
/// Once the cluster has had a signer, signatures may exceed a quota a little. Otherwise an image that just fits could
/// not be signed, and so could not run.
pub(crate) fn exceeded<'a>(
    rows: &impl RowSource,
    quotas: impl IntoIterator<Item = &'a Quota>,
    growth: &Growth,
) -> Result<Option<Refusal>, StorageError> {
    for quota in quotas {
        let Some(Demand { used_bytes, needed_bytes }) = demand(rows, quota, growth)? else { continue };
        let excess = used_bytes.saturating_add(needed_bytes).saturating_sub(quota.bytes);
        if excess == 0 {
            continue;
        }
        let is_small_signature = growth.may_be_signature && needed_bytes <= SIGNATURE_MAX && excess <= SIGNATURES_ROOM;
        let is_tolerated =
            is_small_signature && rows.read::<u64>(&keys::kind_revision(DocumentKind::Signer))?.is_some();
        if !is_tolerated {
            return Ok(Some(Refusal::QuotaExceeded {
                repositories: quota.repositories.clone(),
                limit_bytes: quota.bytes,
                used_bytes,
                needed_bytes,
                expected_room: None,
            }));
        }
    }
    Ok(None)
}

/// What a growth asks of a quota, in bytes.
struct Demand {
    /// What counts already, apart from the deleted content that comes back.
    used_bytes: u64,
    needed_bytes: u64,
}

/// `None` if everything is in use already.
fn demand(rows: &impl RowSource, quota: &Quota, growth: &Growth) -> Result<Option<Demand>, StorageError> {
    let mut new_bytes = growth.new_bytes;
    let mut returning_bytes = growth.returning_bytes;
    let count = complete_count(rows, quota)?;
    if let Some(count) = &count {
        new_bytes = 0;
        returning_bytes = 0;
        for (digest, size) in &growth.digests {
            match rows.read::<CountedDigest>(&keys::counted_digest(count.number, digest))? {
                Some(counted) if counted.in_use > 0 => {}
                Some(counted) => returning_bytes = returning_bytes.saturating_add(counted.size),
                None => new_bytes = new_bytes.saturating_add(*size),
            }
        }
        if new_bytes == 0 && returning_bytes == 0 {
            return Ok(None);
        }
    }
    let mut content = content(rows, quota, count.as_ref())?;
    content.set_aside_bytes = content.set_aside_bytes.saturating_sub(returning_bytes);
    Ok(Some(Demand {
        used_bytes: content.used_bytes(quota.bytes),
        needed_bytes: new_bytes.saturating_add(returning_bytes),
    }))
}

/// The count of a quota; `None` until it includes everything.
pub(crate) fn complete_count(rows: &impl RowSource, quota: &Quota) -> Result<Option<QuotaCount>, StorageError> {
    Ok(rows.read(&keys::quota_count(&quota.repositories))?.filter(QuotaCount::is_complete))
}

/// What the repositories of a quota hold. `count` is its [`complete_count`].
pub(crate) fn content(
    rows: &impl RowSource,
    quota: &Quota,
    count: Option<&QuotaCount>,
) -> Result<QuotaContent, StorageError> {
    if let Some(count) = count {
        return Ok(QuotaContent { in_use_bytes: count.in_use_bytes, set_aside_bytes: count.set_aside_bytes });
    }
    let mut scopes = Vec::new();
    if let Some(path) = quota.folder() {
        scopes.push((format!("{path}/**"), rows.read::<u64>(&keys::folder(path))?.unwrap_or(0)));
    }
    if quota.covers_own_name() {
        let record: RepositoryRecord = rows.read(&keys::repository_named(quota.path()))?.unwrap_or_default();
        scopes.push((quota.path().to_owned(), record.size.bytes));
    }

    let mut sum = QuotaContent::default();
    for (scope, held) in scopes {
        let dormant: u64 = rows.read(&keys::dormant_size(&scope))?.unwrap_or(0);
        let deleted: u64 = rows.read(&keys::deleted_size(&scope))?.unwrap_or(0);
        sum.in_use_bytes = sum.in_use_bytes.saturating_add(held.saturating_sub(dormant));
        sum.set_aside_bytes = sum.set_aside_bytes.saturating_add(dormant).saturating_add(deleted);
    }
    Ok(sum)
}
