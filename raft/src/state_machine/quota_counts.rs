//! Counts each blob and manifest once for a quota, however many of its repositories hold it (docs/adr/0048).
//!
//! No command updates these counts itself. [`State`] remembers the earlier values of the rows that say what a
//! repository holds, and [`settle`] compares them with the new values at the end of each entry.
//!
//! A new quota is counted step by step, in key order. Everything up to the position that it has reached is included
//! and kept up to date.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use flotilla_storage::{Digest, Keyspace, StorageError};
use serde::{Deserialize, Serialize};

use super::{Applied, State, condemned, keys};
use crate::answer::Outcome;
use crate::level;
use crate::names::RepositoryName;
use crate::records::{BlobRecord, LinkRecord};
use crate::rules::{Quota, Rules};
use crate::wire::{self, Kind};

/// How many rows one entry counts, reviews or forgets. The number is small in tests, so that they see partial counts.
const STEP_ROWS: usize = if cfg!(test) { 5 } else { 300 };

/// The keyspaces whose rows are holdings, in key order.
const HOLDINGS: [Keyspace; 4] = [Keyspace::Former, Keyspace::Shelf, Keyspace::Manifest, Keyspace::Link];

/// The position after all rows.
const END: &[u8] = &[u8::MAX];

/// What the repositories of a quota hold together.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QuotaCount {
    /// Names the rows of its [`CountedDigest`]s. A quota that is removed and added again gets a new number.
    pub(crate) number: u64,
    /// The size of the digests that are in use, in bytes.
    pub(crate) in_use_bytes: u64,
    /// The size of all other digests, in bytes.
    pub(crate) set_aside_bytes: u64,
    /// The size of the largest digest that was ever counted, in bytes.
    pub(crate) largest_bytes: u64,
    /// The key up to which holdings are included.
    pub(crate) counted_until: Vec<u8>,
    /// The key up to which manifests have been compared with the rules for untagged images.
    pub(crate) reviewed_until: Vec<u8>,
}

/// How often the repositories of a quota hold a digest.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CountedDigest {
    /// The size of the content in bytes.
    pub(crate) size: u64,
    /// The number of holdings that are in use.
    pub(crate) in_use: u64,
    /// The number of holdings that only deleted or condemned images need.
    pub(crate) set_aside: u64,
}

/// Why a repository holds a digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Usage {
    /// For an image that stays, or for a push that is not complete.
    InUse,
    /// Only for deleted or condemned images.
    SetAside,
}

impl QuotaCount {
    /// Whether the sizes include all holdings.
    pub(crate) fn is_complete(&self) -> bool {
        self.counted_until == END
    }

    /// Whether [`advance`] has nothing left to do for it.
    pub(crate) fn is_finished(&self) -> bool {
        self.is_complete() && self.reviewed_until == END
    }

    /// The size that a digest is part of; `None` if nothing holds the digest.
    fn size_of(&mut self, digest: &CountedDigest) -> Option<&mut u64> {
        if digest.in_use > 0 {
            Some(&mut self.in_use_bytes)
        } else if digest.set_aside > 0 {
            Some(&mut self.set_aside_bytes)
        } else {
            None
        }
    }
}

impl CountedDigest {
    fn holdings(&mut self, usage: Usage) -> &mut u64 {
        match usage {
            Usage::InUse => &mut self.in_use,
            Usage::SetAside => &mut self.set_aside,
        }
    }
}

/// The usage of the holding with this key; `None` if it does not exist. `read` returns the stored value of a row.
pub(crate) fn usage(
    key: &[u8],
    repository: &RepositoryName,
    digest: &Digest,
    read: impl Fn(&[u8]) -> Result<Option<Vec<u8>>, StorageError>,
) -> Result<Option<Usage>, StorageError> {
    let Some(stored) = read(key)? else { return Ok(None) };
    let is_set_aside = if key.starts_with(&[Keyspace::Manifest.prefix()]) {
        read(&keys::condemned(repository, digest))?.is_some()
    } else if key.starts_with(&[Keyspace::Link.prefix()]) {
        let link: LinkRecord = wire::decode(Kind::Row, &stored)?;
        if link.uses == 0 {
            read(&keys::dormant(repository, digest))?.is_some()
        } else {
            let condemned_uses = match read(&keys::condemned_uses(repository, digest))? {
                Some(stored) => wire::decode(Kind::Row, &stored)?,
                None => 0,
            };
            link.uses <= link.former_uses.saturating_add(condemned_uses)
        }
    } else {
        true
    };
    Ok(Some(if is_set_aside { Usage::SetAside } else { Usage::InUse }))
}

/// Updates the counts for everything that has been written since the last call.
pub(super) fn settle(state: &mut State<'_>) -> Result<(), StorageError> {
    let earlier = state.take_overwritten();
    if earlier.is_empty() || state.level()? < level::DISTINCT_QUOTAS {
        return Ok(());
    }
    let rules = state.current_rules();
    for key in BTreeSet::from_iter(earlier.keys().filter_map(|key| keys::holding_of(key))) {
        let (repository, digest) = keys::parse_held(&key)?;
        let scopes = BTreeSet::from_iter(rules.quotas(&repository).map(|quota| quota.repositories.as_str()));
        if scopes.is_empty() {
            continue;
        }
        let before = usage(&key, &repository, &digest, |key| state.raw_before(&earlier, key))?;
        let after = usage(&key, &repository, &digest, |key| state.raw(key))?;
        if before == after {
            continue;
        }
        for scope in scopes {
            let count_key = keys::quota_count(scope);
            if let Some(mut count) = state.get::<QuotaCount>(&count_key)?
                && key <= count.counted_until
            {
                change_usage(state, &mut count, &digest, before, after)?;
                state.put(count_key, &count)?;
            }
        }
    }
    Ok(())
}

/// Counts that one holding of a digest has changed its usage. The caller stores the count.
fn change_usage(
    state: &mut State<'_>,
    count: &mut QuotaCount,
    digest: &Digest,
    before: Option<Usage>,
    after: Option<Usage>,
) -> Result<(), StorageError> {
    let key = keys::counted_digest(count.number, digest);
    let mut counted = match state.get::<CountedDigest>(&key)? {
        Some(counted) => counted,
        None => {
            let blob: BlobRecord = state.get(&keys::blob(digest))?.unwrap_or_default();
            CountedDigest { size: blob.size, ..CountedDigest::default() }
        }
    };
    if let Some(bytes) = count.size_of(&counted) {
        *bytes = bytes.saturating_sub(counted.size);
    }
    if let Some(holdings) = before.map(|usage| counted.holdings(usage)) {
        *holdings = holdings.saturating_sub(1);
    }
    if let Some(holdings) = after.map(|usage| counted.holdings(usage)) {
        *holdings += 1;
    }
    count.largest_bytes = count.largest_bytes.max(counted.size);
    let Some(bytes) = count.size_of(&counted) else {
        state.delete(key);
        return Ok(());
    };
    *bytes = bytes.saturating_add(counted.size);
    state.put(key, &counted)
}

/// Adapts the counts to rules that have just replaced `former`.
pub(super) fn follow_rules(state: &mut State<'_>, former: &Rules) -> Result<(), StorageError> {
    if state.level()? < level::DISTINCT_QUOTAS {
        return Ok(());
    }
    let rules = state.current_rules();
    let scopes = BTreeSet::from_iter(rules.all_quotas().iter().map(|quota| &quota.repositories));
    let changed_patterns = &former.untagged_patterns() ^ &rules.untagged_patterns();
    for quota in former.all_quotas() {
        let key = keys::quota_count(&quota.repositories);
        if !scopes.contains(&quota.repositories) {
            if let Some(count) = state.get::<QuotaCount>(&key)? {
                state.delete(key);
                state.put(keys::dropped_count(count.number), &count.number)?;
            }
        } else if changed_patterns.iter().any(|pattern| quota.may_overlap(pattern)) {
            review_again(state, quota)?;
        }
    }
    advance(state).map(drop)
}

/// Decides anew whether manifests are condemned, after their tags or indexes have changed. Repositories without a quota
/// are left alone, because a new quota reviews all its manifests.
pub(super) fn review(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digests: impl IntoIterator<Item = Digest>,
) -> Result<(), StorageError> {
    let rules = state.current_rules();
    let Some(quota) = rules.quotas(repository).next() else { return Ok(()) };
    if state.level()? >= level::DISTINCT_QUOTAS && !condemned::review(state, repository, Vec::from_iter(digests))? {
        review_again(state, quota)?;
    }
    Ok(())
}

/// Makes the next steps compare all manifests of a quota with the rules for untagged images.
fn review_again(state: &mut State<'_>, quota: &Quota) -> Result<(), StorageError> {
    let key = keys::quota_count(&quota.repositories);
    let Some(count) = state.get::<QuotaCount>(&key)? else { return Ok(()) };
    state.put(key, &QuotaCount { reviewed_until: Vec::new(), ..count })
}

/// Takes one step of the work that new quotas and rules have left. The outcome is `Unfinished` if there may be more.
pub(super) fn advance(state: &mut State<'_>) -> Applied {
    if state.level()? < level::DISTINCT_QUOTAS {
        return Ok(Ok(Outcome::Done));
    }
    settle(state)?;
    let rules = state.current_rules();
    let mut unfinished = Vec::new();
    for quota in rules.all_quotas() {
        let count = read_or_begin(state, quota)?;
        if !count.is_finished() {
            unfinished.push((count.is_complete(), Reverse(count.number), quota));
        }
    }
    // A new quota must not wait for a large one that came before it.
    unfinished.sort_by_key(|(is_complete, number, _)| (*is_complete, *number));

    let mut rows_left = STEP_ROWS;
    for (_, _, quota) in unfinished {
        count_some(state, quota, &mut rows_left)?;
        review_some(state, quota, &mut rows_left)?;
        if rows_left <= 1 {
            return Ok(Ok(Outcome::Unfinished));
        }
        // An empty path takes time, too.
        rows_left -= 1;
    }
    let is_done = forget_some(state, rows_left)?;
    Ok(Ok(if is_done { Outcome::Done } else { Outcome::Unfinished }))
}

fn read_or_begin(state: &mut State<'_>, quota: &Quota) -> Result<QuotaCount, StorageError> {
    let key = keys::quota_count(&quota.repositories);
    if let Some(count) = state.get(&key)? {
        return Ok(count);
    }
    let number = state.get::<u64>(&keys::last_count_number())?.unwrap_or(0) + 1;
    state.put(keys::last_count_number(), &number)?;
    let count = QuotaCount { number, ..QuotaCount::default() };
    state.put(key, &count)?;
    Ok(count)
}

/// Adds up to `rows_left` holdings to a count.
fn count_some(state: &mut State<'_>, quota: &Quota, rows_left: &mut usize) -> Result<(), StorageError> {
    let mut count = read_or_begin(state, quota)?;
    if count.is_complete() {
        return Ok(());
    }
    let found = next_keys(state, quota, &HOLDINGS, &count.counted_until, *rows_left)?;
    *rows_left -= found.len();
    for key in found {
        let (repository, digest) = keys::parse_held(&key)?;
        let usage = usage(&key, &repository, &digest, |key| state.raw(key))?;
        change_usage(state, &mut count, &digest, None, usage)?;
        count.counted_until = key;
    }
    if *rows_left > 0 {
        count.counted_until = END.to_vec();
    }
    state.put(keys::quota_count(&quota.repositories), &count)
}

/// Compares up to `rows_left` manifests with the rules for untagged images.
fn review_some(state: &mut State<'_>, quota: &Quota, rows_left: &mut usize) -> Result<(), StorageError> {
    let mut position = read_or_begin(state, quota)?.reviewed_until;
    if position == END {
        return Ok(());
    }
    let found = next_keys(state, quota, &[Keyspace::Manifest], &position, *rows_left)?;
    *rows_left -= found.len();
    for key in found {
        let (repository, digest) = keys::parse_held(&key)?;
        position = key;
        if !condemned::review(state, &repository, vec![digest])? {
            // The manifests that are left may lie anywhere.
            position.clear();
            *rows_left = 0;
            break;
        }
    }
    if *rows_left > 0 {
        position = END.to_vec();
    }
    settle(state)?;
    let count = read_or_begin(state, quota)?;
    state.put(keys::quota_count(&quota.repositories), &QuotaCount { reviewed_until: position, ..count })
}

/// Up to `limit` keys that the repositories of a quota have in some keyspaces, after `position`.
fn next_keys(
    state: &State<'_>,
    quota: &Quota,
    spaces: &[Keyspace],
    position: &[u8],
    limit: usize,
) -> Result<Vec<Vec<u8>>, StorageError> {
    let mut found = Vec::new();
    for prefix in spaces.iter().flat_map(|space| keys::covered_by(*space, quota)) {
        let after = if position.starts_with(&prefix) { Some(position) } else { None };
        let is_passed = after.is_none() && position > prefix.as_slice();
        if !is_passed && found.len() < limit {
            found.extend(state.scan_some(&prefix, after, limit - found.len())?.into_iter().map(|(key, _)| key));
        }
    }
    Ok(found)
}

/// Deletes up to `limit` rows of a quota that was removed. Returns `false` if there may be more.
fn forget_some(state: &mut State<'_>, limit: usize) -> Result<bool, StorageError> {
    let Some((marker, stored)) = state.first_after(&keys::dropped_counts(), None)? else { return Ok(true) };
    let rows = state.scan_some(&keys::counted_digests(wire::decode(Kind::Row, &stored)?), None, limit)?;
    if rows.len() < limit {
        state.delete(marker);
    }
    for (key, _) in rows {
        state.delete(key);
    }
    Ok(!state.has_rows(&keys::dropped_counts())?)
}
