//! The commands that change the layout.

use flotilla_storage::StorageError;

use super::{Applied, State, keys};
use crate::answer::{Outcome, Refusal};
use crate::member::{NodeId, Seat, SurplusRecord, SurplusRecords};

/// Sets the zone of a member, from its own configuration.
pub(super) fn place(state: &mut State<'_>, node: NodeId, zone: &str) -> Applied {
    if !state.is_member(node) {
        return Ok(Err(Refusal::NodeUnknown));
    }
    let seat = Seat { zone: zone.to_owned(), ..state.layout().seat(node) };
    put_seat(state, node, seat)?;
    Ok(Ok(Outcome::Done))
}

/// Starts or stops draining a member.
pub(super) fn drain(state: &mut State<'_>, node: NodeId, draining: bool) -> Applied {
    if !state.is_member(node) {
        return Ok(Err(Refusal::NodeUnknown));
    }
    let mut surplus = surplus_records(state)?;
    if draining {
        for &other in state.layout().seats.keys() {
            if other != node && is_drained_by_hand(state, &surplus, other) {
                return Ok(Err(Refusal::OtherDraining { node: other }));
            }
        }
        if !any_member_remains(state, |member| member == node || surplus.contains_key(&member)) {
            return Ok(Err(Refusal::NobodyRemains));
        }
    }

    // A surplus member is drained either way. The flag decides whether it stays drained once it is no longer surplus.
    if let Some(record) = surplus.get_mut(&node) {
        record.is_drained_by_hand = draining;
        state.replace(keys::surplus(), &surplus)?;
        return Ok(Ok(Outcome::Done));
    }
    set_draining(state, node, draining)?;
    Ok(Ok(Outcome::Done))
}

/// Makes `nodes` the surplus members and drains them. Members that are no longer surplus store blobs again, unless they
/// were drained by hand.
pub(super) fn set_surplus(state: &mut State<'_>, nodes: &[NodeId]) -> Applied {
    let before = surplus_records(state)?;
    if !any_member_remains(state, |member| nodes.contains(&member) || is_drained_by_hand(state, &before, member)) {
        return Ok(Err(Refusal::NobodyRemains));
    }

    let mut after = SurplusRecords::new();
    for member in state.members().clone() {
        let is_drained_by_hand = is_drained_by_hand(state, &before, member);
        let is_surplus = nodes.contains(&member);
        if is_surplus {
            let since_ms = before.get(&member).map_or(state.time_ms(), |record| record.since_ms);
            after.insert(member, SurplusRecord { since_ms, is_drained_by_hand });
        }
        set_draining(state, member, is_surplus || is_drained_by_hand)?;
    }
    state.replace(keys::surplus(), &after)?;
    Ok(Ok(Outcome::Done))
}

fn surplus_records(state: &State<'_>) -> Result<SurplusRecords, StorageError> {
    Ok(state.get(&keys::surplus())?.unwrap_or_default())
}

/// Whether a member is drained on request, and not only because it is surplus.
fn is_drained_by_hand(state: &State<'_>, surplus: &SurplusRecords, node: NodeId) -> bool {
    match surplus.get(&node) {
        Some(record) => record.is_drained_by_hand,
        None => state.layout().is_draining(node),
    }
}

/// Whether any member that is not drained is left to store blobs.
fn any_member_remains(state: &State<'_>, is_drained: impl Fn(NodeId) -> bool) -> bool {
    state.members().iter().any(|member| !is_drained(*member))
}

fn set_draining(state: &mut State<'_>, node: NodeId, draining: bool) -> Result<(), StorageError> {
    let seat = Seat { draining, ..state.layout().seat(node) };
    put_seat(state, node, seat)
}

fn put_seat(state: &mut State<'_>, node: NodeId, seat: Seat) -> Result<(), StorageError> {
    if state.layout().seat(node) != seat {
        let mut layout = state.layout().clone();
        layout.seats.insert(node, seat);
        layout.revision = state.index();
        state.put_layout(layout)?;
    }
    Ok(())
}
