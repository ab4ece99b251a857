//! The history of tags and manifests: all changes in order, and the versions of each tag. Also forgets both.

use flotilla_storage::planted::Bug;
use flotilla_storage::{Digest, StorageError};

use super::journal::{CHANGES, envelopes};
use super::{State, keys};
use crate::cursor::Place;
use crate::level;
use crate::names::{RepositoryName, Tag};
use crate::records::{Change, Changed, Lineage, TagRecord, TagVersion};
use crate::wire::{self, Kind};

/// Entries with few changes only forget history if their index is a multiple of this, so that most entries do not pay
/// for it.
const STEP: u64 = 64;

/// The largest number of changes that counts as few.
const FEW: u64 = 8;

/// How many pairs of a tag and a manifest are forgotten at a time.
const PAIRS_MAX: usize = 1000;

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

/// Records that a tag has a new place in the order of pushes.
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

/// Adds to the version that ends when the tag was last pushed. Pushing the same image again makes no new version.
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

/// Records since which revision a tag pointed at a manifest. This is kept as long as the manifest, even when that
/// version of the tag has been forgotten.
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
    let are_all = pairs.len() < PAIRS_MAX;
    pairs.into_iter().for_each(|(key, _)| state.delete(key));
    Ok(are_all)
}

/// Records that a manifest was added to a repository or removed from it, or that a blob has come late.
pub(super) fn manifest_changed(
    state: &mut State<'_>,
    what: Changed,
    repository: &RepositoryName,
    digest: &Digest,
) -> Result<(), StorageError> {
    record(state, what, repository, None, Some(*digest), None)
}

/// History before this revision is no longer complete.
pub(super) fn raise_floor(state: &mut State<'_>, revision: u64) -> Result<(), StorageError> {
    let floor: u64 = state.get(&keys::history_floor())?.unwrap_or(0);
    if revision > floor { state.put(keys::history_floor(), &revision) } else { Ok(()) }
}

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

/// Forgets changes that are older than the settings allow, and the versions of tags that they ended. Forgets up to
/// twice as many as are made, so that history stays within its time even with large transactions.
pub(super) fn forget(state: &mut State<'_>) -> Result<(), StorageError> {
    let made = u64::from(state.changes());
    if made <= FEW && !state.index().is_multiple_of(STEP) {
        return Ok(());
    }
    let Some(limit) = state.time_ms().checked_sub(state.rules().history_ms()) else { return Ok(()) };
    let mut left = 2 * made.max(STEP * FEW) as usize;
    let mut floor = None;
    let mut last = None;
    while left > 0 {
        let Some((key, row)) = state.first_after(&CHANGES.rows(), last.as_deref())? else { break };
        // Entries are still appended to this block, and its rows must begin with the first.
        if CHANGES.end_of(&key)? > state.index() {
            break;
        }
        let changes: Result<Vec<(Place, Change)>, _> =
            envelopes(&row).map(|envelope| wire::decode(Kind::Row, envelope?)).collect();
        let changes = changes?;
        if changes.last().is_some_and(|(_, newest)| newest.time_ms >= limit) {
            break;
        }
        left = left.saturating_sub(changes.len());
        for (Place { revision, .. }, change) in changes {
            if let Some(tag) = change.tag.as_ref().filter(|_| change.what != Changed::TagRenew) {
                forget_versions_before(state, &change, tag, revision)?;
            }
            floor = Some(revision);
        }
        state.delete(key.clone());
        last = Some(key);
    }
    let Some(floor) = floor else { return Ok(()) };
    // The floor of the history also rises when a deleted manifest is collected, which costs a hook no event.
    if state.level()? >= level::HOOKS {
        state.put(keys::changes_floor(), &floor)?;
    }
    raise_floor(state, floor)
}

/// The version that began with this change is kept as long as the tag exists, for reads in the past.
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
