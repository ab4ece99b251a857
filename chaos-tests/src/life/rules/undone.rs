//! An undo takes back what one account did in some steps, names what it leaves alone, and changes nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, ensure};

use crate::life::inventory::{Place, Tagged};
use crate::life::journal::Edit;
use crate::life::model::Model;
use crate::life::names::{Reference, Repository, Tag};
use crate::life::operation::{Actor, Operation};

/// The changes that are to be taken back.
#[derive(Clone, Debug)]
pub(in crate::life) struct Incident {
    pub(in crate::life) by: Actor,
    pub(in crate::life) steps: Range<usize>,
}

/// What the command has listed besides its changes.
#[derive(Debug, Default)]
pub(in crate::life) struct Remarks {
    pub(in crate::life) conflicts: BTreeSet<Reference>,
    pub(in crate::life) pushed: BTreeSet<Place>,
}

/// What the manual promises for one tag or manifest. The value is what it was before the account changed it.
enum Promise<'a, Value> {
    Untouched,
    Returns(&'a Value),
    LeftAlone(&'a Value),
    /// Its history may be gone, or an earlier undo has changed it.
    Open,
}

impl Incident {
    fn covers(&self, model: &Model, step: usize) -> bool {
        self.steps.contains(&step) && model.past.journal.steps[step].operation.actor() == self.by
    }

    fn promise<'a, Value>(
        &self,
        model: &Model,
        repository: Repository,
        edits: impl Iterator<Item = &'a Edit<Value>>,
    ) -> Promise<'a, Value> {
        let journal = &model.past.journal;
        let edits = Vec::from_iter(edits);
        let is_covered = |edit: &&Edit<Value>| self.covers(model, edit.step);
        let Some(last) = edits.iter().rposition(is_covered) else { return Promise::Untouched };
        let start = edits[..last].iter().rposition(|edit| !is_covered(edit)).map_or(0, |other| other + 1);
        let first = edits[start];
        let later = &edits[last + 1..];
        let deletion =
            journal.deletions_of(repository).filter(|step| *step > first.step && !self.covers(model, *step)).last();
        if !model.is_within(Some(&journal.steps[first.step].hour), model.documents.history())
            || journal.is_erased_since(repository, first.step)
            || later.iter().any(|edit| journal.steps[edit.step].operation.is_undo())
            || deletion.is_some_and(|step| journal.may_be_undone(step))
        {
            Promise::Open
        } else if later.is_empty() && deletion.is_none() {
            Promise::Returns(&first.before)
        } else {
            Promise::LeftAlone(&first.before)
        }
    }
}

pub(in crate::life) fn check(before: &Model, incident: &Incident, remarks: &Remarks, after: &Model) -> Result<()> {
    let mut places = BTreeMap::new();
    let keys = before.past.journal.tags.keys().chain(before.held.tags.keys()).chain(after.held.tags.keys());
    for &key in keys.filter(|(repository, _)| !repository.is_cached()) {
        places.extend(check_tag(before, incident, remarks, after, key)?.map(|tagged| (key, &tagged.pushed)));
    }
    for &repository in Repository::ALL {
        let order = after.held.releases(repository);
        let times = order.iter().rev().filter_map(|tag| places.get(&(repository, *tag)));
        ensure!(
            times.is_sorted(),
            "from the newest on, {repository} has {order:?}, but they were pushed at {places:?}"
        );
    }
    let manifests = before.held.manifests.union(&before.held.former).chain(&after.held.manifests);
    manifests
        .filter(|(repository, _)| !repository.is_cached())
        .try_for_each(|place| check_manifest(before, incident, remarks, after, *place))
}

/// Returns the version whose place in the order of pushes the tag must have.
fn check_tag<'a>(
    before: &'a Model,
    incident: &Incident,
    remarks: &Remarks,
    after: &Model,
    key @ (repository, tag): (Repository, Tag),
) -> Result<Option<&'a Tagged>> {
    let name = Reference::by_tag(repository, tag);
    let current = before.held.tags.get(&key);
    let image = |version: Option<&Tagged>| version.map(|tagged| tagged.manifest);
    let is_frozen = current.is_some() && before.documents.is_immutable(tag);
    let is_kept = |former: &Tagged| former.manifest.tree().iter().all(|part| before.held.keeps((repository, *part)));
    // When retention deletes what the account has pushed, that is taken back with the push.
    let edits = before.past.journal.tags.get(&key).map(|all| {
        let is_expiry = |edit: &Edit<_>| before.past.journal.steps[edit.step].operation.actor() == Actor::Retention;
        let rest = all.windows(2).filter(|pair| !(is_expiry(&pair[1]) && incident.covers(before, pair[0].step)));
        Vec::from_iter(all.first().into_iter().chain(rest.map(|pair| &pair[1])))
    });
    let expected = match incident.promise(before, repository, edits.into_iter().flatten()) {
        Promise::Open => return Ok(None),
        Promise::Untouched => current,
        Promise::Returns(former) if !is_frozen && former.iter().all(is_kept) => former.as_ref(),
        // An immutable tag may get its place back, because that does not move it.
        Promise::Returns(former) if image(former.as_ref()) == image(current) => return Ok(None),
        Promise::Returns(former) | Promise::LeftAlone(former) => {
            let is_settled = image(former.as_ref()) == image(current);
            ensure!(is_settled || remarks.conflicts.contains(&name), "{name:?} is not reported as left alone");
            current
        }
    };
    let found = after.held.tag(repository, tag);
    ensure!(found == image(expected), "{name:?} points at {found:?} instead of {:?}", image(expected));
    Ok(expected)
}

fn check_manifest(before: &Model, incident: &Incident, remarks: &Remarks, after: &Model, place: Place) -> Result<()> {
    let (repository, manifest) = place;
    let name = Reference::by_digest(repository, manifest);
    let was_there = before.held.manifests.contains(&place);
    let is_there = after.held.manifests.contains(&place);
    ensure!(before.held.keeps(place), "{name:?} was gone for good, and is back");
    let is_needed = after.held.is_tagged(place) || after.held.is_listed(place);
    match incident.promise(before, repository, before.past.journal.manifests.get(&place).into_iter().flatten()) {
        Promise::Open => {}
        Promise::Returns(true) => ensure!(is_there, "{name:?} is not back"),
        Promise::Returns(false) if manifest.is_referrer() => {
            let is_excused = is_needed && remarks.conflicts.contains(&name);
            ensure!(!is_there || is_excused, "{name:?} is still attached");
        }
        Promise::Returns(false) => {
            // An undo or a rollback only brings back what was pushed before.
            let journal = &before.past.journal;
            let arrival = journal.manifests[&place].last().map(|edit| &journal.steps[edit.step].operation);
            let is_pushed = matches!(arrival, Some(Operation::Push(..) | Operation::Promote(..) | Operation::Import));
            ensure!(!is_pushed || remarks.pushed.contains(&place), "{name:?} is not listed as pushed");
        }
        Promise::Untouched | Promise::LeftAlone(_) => {
            ensure!(is_there || !was_there, "{name:?} was deleted");
            ensure!(was_there || !is_there || is_needed, "{name:?} is back for no reason");
        }
    }
    Ok(())
}
