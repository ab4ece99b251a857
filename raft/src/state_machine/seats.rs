//! The commands that change the layout.

use super::{Applied, State};
use crate::answer::{Outcome, Refusal};
use crate::member::{NodeId, Seat};

/// Sets the zone of a member, from its own configuration.
pub(super) fn place(state: &mut State<'_>, node: NodeId, zone: &str) -> Applied {
    if !state.is_member(node) {
        return Ok(Err(Refusal::NodeUnknown));
    }
    let seat = Seat { zone: zone.to_owned(), ..state.layout().seat(node) };
    seated(state, node, seat)
}

/// Starts or stops draining a member.
pub(super) fn drain(state: &mut State<'_>, node: NodeId, draining: bool) -> Applied {
    if !state.is_member(node) {
        return Ok(Err(Refusal::NodeUnknown));
    }
    if draining {
        let other = state.layout().seats.iter().find(|(other, seat)| **other != node && seat.draining);
        if let Some((other, _)) = other {
            return Ok(Err(Refusal::OtherDraining { node: *other }));
        }
        if state.members().len() < 2 {
            return Ok(Err(Refusal::NobodyRemains));
        }
    }
    let seat = Seat { draining, ..state.layout().seat(node) };
    seated(state, node, seat)
}

fn seated(state: &mut State<'_>, node: NodeId, seat: Seat) -> Applied {
    if state.layout().seat(node) != seat {
        let mut layout = state.layout().clone();
        layout.seats.insert(node, seat);
        layout.revision = state.index();
        state.put_layout(layout)?;
    }
    Ok(Ok(Outcome::Done))
}
