//! Changes of documents by the owners of teams (invariant I49).
//!
//! Apply parses no document, so the proposing node decides whether an owner may make a change. The change is refused
//! here if anything that this decision was based on has changed since.

use std::collections::BTreeSet;

use flotilla_storage::StorageError;

use super::document_room::{DocumentRoom, OWNED_MAX, occupancy};
use super::documents::{forget_versions, last_change, revision};
use super::read_only::records;
use super::{Applied, State, accounts, keys};
use crate::answer::{Outcome, Refusal};
use crate::command::{DocumentChange, OwnerChange};
use crate::document_kind::DocumentKind;
use crate::names::DocumentName;
use crate::second_site::FollowRecord;

/// Changes the documents of teams.
pub(super) fn change(state: &mut State<'_>, owners: &OwnerChange) -> Applied {
    let OwnerChange { change, decided_at, forgotten } = owners;
    let mut created = BTreeSet::new();
    for DocumentChange { name, text } in &change.documents.changes {
        if text.is_some() && revision(state, name)? == 0 {
            created.insert(name);
        }
    }
    if let Some(name) = changed_basis(state, owners, &created)? {
        let current = revision(state, &name)?;
        return Ok(Err(Refusal::DocumentChanged { name, current }));
    }
    if occupancy(state, &created, DocumentRoom::Delegable)?.existing > OWNED_MAX {
        return Ok(Err(Refusal::DocumentsFull { limit: OWNED_MAX as u32 }));
    }
    if let Err(refusal) = accounts::change(state, change)? {
        return Ok(Err(refusal));
    }

    for name in forgotten {
        if revision(state, name)? == 0 && last_change(state, name)? <= *decided_at {
            forget_versions(state, name, 0)?;
        }
    }
    Ok(Ok(Outcome::Done))
}

/// A document about which the decision is out of date; `None` if it still holds.
fn changed_basis(
    state: &State<'_>,
    owners: &OwnerChange,
    created: &BTreeSet<&DocumentName>,
) -> Result<Option<DocumentName>, StorageError> {
    let delegations = [DocumentKind::Access, DocumentKind::Retention].map(DocumentName::default_of);
    let changed = owners.change.documents.changes.iter().map(|change| &change.name);
    for name in delegations.iter().chain(changed) {
        if last_change(state, name)? > owners.decided_at {
            return Ok(Some(name.clone()));
        }
    }
    let follows = records(state)?;
    if let Some(record) = follows.iter().find(|record| record.awaits_accounts()) {
        return Ok(Some(record.name.clone()));
    }
    let level = state.level()?;
    if let Some(&name) = created.iter().find(|name| name.is_mirrored_at(level))
        && follows.iter().any(FollowRecord::receives_accounts)
    {
        return Ok(Some(name.clone()));
    }

    // A team's share depends on its other robots, and the name of a new one must not be in anybody else's rules.
    let Some(&robot) = created.iter().find(|name| name.kind() == DocumentKind::Robot) else { return Ok(None) };
    for kind in [DocumentKind::Robot, DocumentKind::Access] {
        let changed: u64 = state.get(&keys::kind_revision(kind))?.unwrap_or(0);
        if changed > owners.decided_at {
            return Ok(Some(robot.clone()));
        }
    }
    Ok(None)
}
