//! Tells whether the tags of a repository have changed, without reading them.

use std::collections::HashMap;

use flotilla_raft::{Place, RepositoryName};
use flotilla_storage::StorageError;

use super::Examiner;

/// The most changes that are read to catch up. After more, all repositories count as changed.
const CHANGES_MAX: usize = 20_000;

/// The most repositories whose last change is remembered. With more, all count as changed.
const CHANGED_MAX: usize = 50_000;

/// When each repository last changed, according to the changes in the state.
#[derive(Default)]
pub(super) struct LastChanges {
    /// The revision up to which the changes have been read; 0 before the first use.
    read_until: u64,
    /// The repositories that are not in `revisions` have not changed after this revision.
    floor: u64,
    revisions: HashMap<RepositoryName, u64>,
}

impl LastChanges {
    fn beginning_at(revision: u64) -> Self {
        Self { read_until: revision, floor: revision, revisions: HashMap::new() }
    }
}

impl Examiner {
    /// A revision after which no tag of a repository was pushed, moved or deleted. What is read from its tags after this
    /// call is valid for as long as the result stays the same.
    pub(super) fn unchanged_since(&self, repository: &RepositoryName) -> Result<u64, StorageError> {
        let applied = self.shared.consensus.applied_index();
        let mut last = self.shared.last_changes.lock();
        if last.read_until == 0 {
            *last = LastChanges::beginning_at(applied);
        }
        if last.read_until < applied {
            self.read_changes(&mut last, applied)?;
        }
        Ok(last.revisions.get(repository).copied().unwrap_or(last.floor))
    }

    fn read_changes(&self, last: &mut LastChanges, applied: u64) -> Result<(), StorageError> {
        let changes = self.registry().all_changes(Place::after(last.read_until), CHANGES_MAX)?;
        // This is read after the changes, so that those which are forgotten in between are noticed.
        let has_gap = self.registry().forgotten_until()? > last.read_until;
        if has_gap || changes.len() >= CHANGES_MAX || last.revisions.len() >= CHANGED_MAX {
            *last = LastChanges::beginning_at(applied);
            return Ok(());
        }
        for (place, change) in changes {
            if place.revision <= applied {
                last.revisions.insert(change.repository, place.revision);
            }
        }
        last.read_until = applied;
        Ok(())
    }
}
