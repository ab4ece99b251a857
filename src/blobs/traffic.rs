//! Counts the bytes of blobs that travel between nodes in different zones, because clouds charge for them. Of the two
//! nodes, the one that makes the request counts.

use flotilla_raft::{Member, named_enum};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::{Registry, Unit};

use super::Blobs;

named_enum! {
    /// Why bytes travel between two nodes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Traffic {
        /// A client pulls a blob that this node does not have.
        Pull = "pull",
        /// A new blob is copied, or an upload is forwarded to the node that has its session.
        Push = "push",
        /// This node fetches a blob that it should have.
        Repair = "repair",
    }
}

/// The bytes that have crossed zones, by their reason.
#[derive(Default)]
pub(super) struct CrossZoneBytes(Family<[(&'static str, &'static str); 1], Counter>);

/// Counts the bytes of one transfer, if it crosses zones.
#[derive(Clone)]
pub(crate) struct Meter(Option<Counter>);

impl Meter {
    /// Adds a piece.
    pub(crate) fn count(&self, piece: &[u8]) {
        if let Some(counter) = &self.0 {
            counter.inc_by(piece.len() as u64);
        }
    }
}

impl Blobs {
    /// The meter for a transfer between this node and `peer`.
    pub(crate) fn meter(&self, peer: &Member, traffic: Traffic) -> Meter {
        let members = self.consensus().members();
        let own = members.iter().find(|member| member.id == self.node_id());
        let own_zone = own.map_or("", |own| &own.seat.zone);
        let crosses = !own_zone.is_empty() && !peer.seat.zone.is_empty() && own_zone != peer.seat.zone;
        Meter(crosses.then(|| self.inner.cross_zone.0.get_or_create(&[("reason", traffic.name())]).clone()))
    }

    /// Adds the metric.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let bytes = &self.inner.cross_zone.0;
        // A series that begins at zero shows its first increase.
        for traffic in Traffic::ALL {
            bytes.get_or_create(&[("reason", traffic.name())]).inc_by(0);
        }
        let help = "Bytes of blobs that this node has fetched from, or sent to, nodes in other zones";
        registry.register_with_unit("cross_zone", help, Unit::Bytes, bytes.clone());
    }
}
