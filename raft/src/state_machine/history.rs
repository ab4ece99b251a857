//! The history of tags and manifests: all changes in order, and the versions of each tag. This module records both, and
//! forgets them when they are old enough.

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::journal::{CHANGES, envelopes};
use super::{State, clock, keys};
use crate::command::UnchangedRepository;
use crate::cursor::Place;
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{Change, Changed, Lineage, TagRecord, TagVersion};
use crate::wire::{self, Kind};

/// An entry with few changes only forgets history if its index is a multiple of this number, so that most entries do
/// not pay for it.
const STEP: u64 = 64;

/// The most changes that an entry can make and still count as an entry with few changes.
const FEW_CHANGES: u64 = 8;

/// How many pairs of a tag and a manifest are forgotten at a time.
const PAIRS_MAX: usize = 1000;

/// How many changes are read for an [`UnchangedRepository`] condition. Other entries wait while they are read. The
/// number is small in tests, so that they reach it.
const COMPARED_MAX: usize = if cfg!(test) { 100 } else { 20_000 };

/// Records that a tag was moved or removed.
pub(super) fn tag_changed(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: Option<Digest>,
    previous: Option<Digest>,
    lineage: Lineage,
) -> Result<(), StorageError> {
    let time_ms = state.time_ms() + u64::from(Bug::ApplyDifferently.is_planted());
    let lineage = Lineage { provenance: state.notes().provenance, ..lineage };
    let version = TagVersion { digest, time_ms, actor: state.actor().to_owned(), lineage };
    state.put(keys::version(repository, tag, state.index()), &version)?;
    let what = if digest.is_some() { Changed::TagPut } else { Changed::TagDelete };
    record(state, what, repository, Some(tag), digest, previous)
}

/// Records that a tag was pushed again with the same manifest, which gives it a new place in the order of pushes.
pub(super) fn tag_renewed(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    digest: Digest,
) -> Result<(), StorageError> {
    if state.level()? < level::FOLLOWS {
        return Ok(());
    }
    record(state, Changed::TagRenew, repository, Some(tag), Some(digest), Some(digest))
}

/// Records the last push of a tag in the version that is ending. Pushing the same image again creates no new version,
/// so the version may not know of that push yet.
pub(super) fn keep_push(
    state: &mut State<'_>,
    repository: &RepositoryName,
    tag: &Tag,
    ending: &TagRecord,
) -> Result<(), StorageError> {
    let key = keys::version(repository, tag, ending.revision);
    if state.level()? >= level::UNDO
        && let Some(mut version) = state.get::<TagVersion>(&key)?
        && version.push(ending.revision) != ending.push()
    {
        version.lineage.push = Some(ending.push());
        state.put(key, &version)?;
    }
    Ok(())
}

/// Records the first revision at which a tag pointed at a manifest. The row is kept as long as the manifest, even after
/// that version of the tag has been forgotten.
pub(super) fn keep_pair(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
    tag: &Tag,
    since: u64,
) -> Result<(), StorageError> {
    let key = keys::pair(repository, digest, tag);
    if state.exists(&key)? { Ok(()) } else { state.put(key, &since) }
}

/// Whether any tag has ever left this manifest.
pub(super) fn was_tagged(
    state: &State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<bool, StorageError> {
    Ok(state.first_after(&keys::pairs(repository, digest), None)?.is_some())
}

/// Forgets some of the tags that pointed at a deleted manifest. Returns `false` if there are more.
pub(super) fn forget_pairs(
    state: &mut State<'_>,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<bool, StorageError> {
    let pairs = state.scan_some(&keys::pairs(repository, digest), None, PAIRS_MAX)?;
    let is_last_page = pairs.len() < PAIRS_MAX;
    for (key, _) in pairs {
        state.delete(key);
    }
    Ok(is_last_page)
}

/// Records that a manifest was added to a repository or removed from it, or that a blob has arrived after a manifest
/// that names it.
pub(super) fn manifest_changed(
    state: &mut State<'_>,
    what: Changed,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<(), StorageError> {
    record(state, what, repository, None, Some(*digest), None)
}

/// Records that the history before this revision is no longer complete.
pub(super) fn raise_floor(state: &mut State<'_>, revision: u64) -> Result<(), StorageError> {
    let floor: u64 = state.get(&keys::history_floor())?.unwrap_or(0);
    if revision > floor { state.put(keys::history_floor(), &revision) } else { Ok(()) }
}

/// Whether the journal of changes shows that a repository meets the condition.
pub(super) fn is_unchanged(state: &State<'_>, condition: &UnchangedRepository) -> Result<bool, StorageError> {
    let forgotten_until: u64 = state.get(&keys::changes_floor())?.unwrap_or(0);
    if forgotten_until > condition.since {
        return Ok(false);
    }
    let mut compared = 0;
    let mut last = CHANGES.before(condition.since);
    while let Some((key, row)) = state.first_after(&CHANGES.rows(), last.as_deref())? {
        for (place, change) in decode_changes(&row)? {
            compared += 1;
            if place.revision > condition.since && change.repository == condition.repository {
                return Ok(false);
            }
        }
        if compared > COMPARED_MAX {
            return Ok(false);
        }
        last = Some(key);
    }
    Ok(true)
}

/// Appends a change to the journal of changes.
fn record(
    state: &mut State<'_>,
    what: Changed,
    repository: &RepositoryName,
    tag: Option<&Tag>,
    digest: Option<Digest>,
    previous: Option<Digest>,
) -> Result<(), StorageError> {
    let change = Change {
        what,
        repository: repository.clone(),
        tag: tag.cloned(),
        digest,
        previous,
        actor: state.actor().to_owned(),
        time_ms: state.time_ms(),
        notes: state.notes(),
    };
    let place = Place { revision: state.index(), number: state.next_change() };
    CHANGES.append(state, &wire::encode(Kind::Row, &(place, change))?)
}

/// Forgets changes that are older than the settings allow, and the versions of tags that these changes ended.
///
/// Up to twice as many changes are forgotten as are made, so that forgetting keeps up even with large transactions.
pub(super) fn forget(state: &mut State<'_>) -> Result<(), StorageError> {
    let changes_made = u64::from(state.changes());
    if changes_made <= FEW_CHANGES && !state.index().is_multiple_of(STEP) {
        return Ok(());
    }
    let now_ms = clock::deletion_time_ms(state)?;
    let clock_history = clock::history(state)?;
    if clock_history.pausing_gap(now_ms).is_some() {
        return Ok(());
    }
    let Some(kept_since_ms) = now_ms.checked_sub(state.rules().history_ms()) else { return Ok(()) };

    // The entries since the last step may have made this many changes without forgetting any.
    let changes_per_step = STEP * FEW_CHANGES;
    let mut left = 2 * changes_made.max(changes_per_step) as usize;
    let mut floor = None;
    let mut last = None;
    while left > 0 {
        let Some((key, row)) = state.first_after(&CHANGES.rows(), last.as_deref())? else { break };
        // Entries still append to this block, and its rows must stay numbered from 0.
        if CHANGES.end_of(&key)? > state.index() {
            break;
        }
        let changes = decode_changes(&row)?;
        let newest_ms =
            changes.last().map(|(place, newest)| clock_history.corrected_ms(place.revision, newest.time_ms));
        if newest_ms.is_some_and(|newest_ms| newest_ms >= kept_since_ms) {
            break;
        }

        left = left.saturating_sub(changes.len());
        for (Place { revision, .. }, change) in changes {
            if let Some(tag) = &change.tag
                && change.what != Changed::TagRenew
            {
                forget_versions_before(state, &change, tag, revision)?;
            }
            floor = Some(revision);
        }
        state.delete(key.clone());
        last = Some(key);
    }

    let Some(floor) = floor else { return Ok(()) };
    // Hooks have a floor of their own: the floor of the history also rises when a deleted manifest is collected, and a
    // hook misses no event because of that.
    if state.level()? >= level::HOOKS {
        state.put(keys::changes_floor(), &floor)?;
    }
    raise_floor(state, floor)
}

/// The changes in a row of the journal, in order.
fn decode_changes(row: &[u8]) -> Result<Vec<(Place, Change)>, StorageError> {
    envelopes(row).map(|envelope| wire::decode(Kind::Row, envelope?)).collect()
}

/// Forgets the version of a tag that a change ended. The version that began with the change is kept for reads in the
/// past, unless the change deleted the tag.
fn forget_versions_before(
    state: &mut State<'_>,
    change: &Change,
    tag: &Tag,
    revision: u64,
) -> Result<(), StorageError> {
    let began = keys::version(&change.repository, tag, revision);
    // Each change ended one version, so there is at most one older version.
    if let Some((older, _)) = state.first_after(&keys::history(&change.repository, tag), Some(&began))? {
        state.delete(older);
    }
    if change.what == Changed::TagDelete {
        state.delete(began);
    }
    Ok(())
}
