//! The layout, by which blobs are placed: the zones of the members, and the members that are being drained.

use std::collections::BTreeMap;

use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::{Reader, keys, long_rows};
use crate::member::{NodeId, Seat};
use crate::wire::{self, Kind};

/// The stored layout. A member without an entry in `seats` has the default seat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClusterLayout {
    /// The log index at which the layout or the membership last changed.
    pub(crate) revision: u64,
    /// The seats of members that differ from the default.
    pub(crate) seats: BTreeMap<NodeId, Seat>,
}

impl ClusterLayout {
    /// Loads the stored layout.
    pub(crate) fn load(reader: &dyn Reader) -> Result<Self, StorageError> {
        let key = keys::layout();
        let Some(stored) = reader.get(&key)? else { return Ok(Self::default()) };
        let whole = long_rows::join(&key, stored, |part| reader.get(part))?;
        wire::decode(Kind::Row, &whole)
    }

    /// A member's seat.
    pub(crate) fn seat(&self, node: NodeId) -> Seat {
        self.seats.get(&node).cloned().unwrap_or_default()
    }

    /// Whether a member is being drained.
    pub(crate) fn is_draining(&self, node: NodeId) -> bool {
        self.seats.get(&node).is_some_and(|seat| seat.draining)
    }
}
