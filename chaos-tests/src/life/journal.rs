//! Which step changed each tag and manifest, and on whose behalf. Cached repositories are left out, because they follow their
//! upstream.

use std::collections::{BTreeMap, BTreeSet};

use super::documents::Hours;
use super::inventory::{Inventory, Place, Tagged};
use super::names::{Repository, Tag};
use super::operation::{Actor, Operation};

#[derive(Clone, Debug, Default)]
pub(super) struct Journal {
    /// Ends with the step that is being performed.
    pub(super) steps: Vec<JournalStep>,
    pub(super) tags: BTreeMap<(Repository, Tag), Vec<Edit<Option<Tagged>>>>,
    /// The value says whether the manifest was there.
    pub(super) manifests: BTreeMap<Place, Vec<Edit<bool>>>,
    /// The steps that deleted or erased a repository.
    pub(super) deletions: Vec<(Repository, usize)>,
}

#[derive(Clone, Debug)]
pub(super) struct JournalStep {
    pub(super) operation: Operation,
    pub(super) hour: Hours,
    /// By the clock of the nodes. All changes of earlier steps are older.
    pub(super) began_ms: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Edit<Value> {
    pub(super) step: usize,
    pub(super) before: Value,
}

impl Journal {
    /// Attributes all differences to the current step.
    pub(super) fn record(&mut self, old: &Inventory, new: &Inventory) {
        let Some(step) = self.steps.len().checked_sub(1) else { return };
        for &key @ (repository, tag) in old.tags.keys().chain(new.tags.keys()).collect::<BTreeSet<_>>() {
            let has_moved = old.tag(repository, tag) != new.tag(repository, tag);
            // An undo can return a tag to an earlier push of the same image.
            let has_returned = self.steps[step].operation.is_undo() && old.tags.get(&key) != new.tags.get(&key);
            if !repository.is_cached() && (has_moved || has_returned) {
                self.tags.entry(key).or_default().push(Edit { step, before: old.tags.get(&key).cloned() });
            }
        }
        for place in old.manifests.symmetric_difference(&new.manifests).filter(|place| !place.0.is_cached()) {
            self.manifests.entry(*place).or_default().push(Edit { step, before: old.manifests.contains(place) });
        }
    }

    pub(super) fn current(&self) -> usize {
        self.steps.len().saturating_sub(1)
    }

    /// The days of the outage that the current step can take back, if there is one.
    pub(super) fn resettable_days(&self) -> Option<u32> {
        let last = self.steps[..self.current()].iter().rfind(|step| !step.operation.allows_reset())?;
        if let Operation::Outage(days) = last.operation { Some(days) } else { None }
    }

    /// The first step after the last reset of the time. The times of earlier steps may no longer be the recorded ones.
    pub(super) fn first_after_reset(&self) -> usize {
        self.steps.iter().rposition(|step| step.operation == Operation::ResetTime).map_or(0, |reset| reset + 1)
    }

    pub(super) fn deletions_of(&self, repository: Repository) -> impl Iterator<Item = usize> {
        self.deletions.iter().filter(move |(of, _)| *of == repository).map(|(_, step)| *step)
    }

    /// Whether a repository was erased in this step or later.
    pub(super) fn is_erased_since(&self, repository: Repository, since: usize) -> bool {
        self.deletions_of(repository)
            .any(|step| step >= since && self.steps[step].operation == Operation::EraseRepository(repository))
    }

    /// Whether an undo or the restore of a repository lies between this step and the current one.
    pub(super) fn may_be_undone(&self, step: usize) -> bool {
        self.steps[step..self.current()].iter().any(|later| later.operation.is_undo())
    }

    /// When a client deleted a manifest, if that is the last thing that happened to it.
    pub(super) fn deleted_by_client(&self, place: Place) -> Option<&Hours> {
        let step = &self.steps[self.manifests.get(&place)?.last().filter(|edit| edit.before)?.step];
        (step.operation.actor() == Actor::Client).then_some(&step.hour)
    }
}
