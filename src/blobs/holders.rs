//! The other nodes that have a blob: in which order they are asked, and how their responses are read.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::{Member, NodeId};
use flotilla_storage::{Digest, Sums};
use parking_lot::Mutex;
use reqwest::Response;
use tokio::time::timeout;

use super::traffic::{Meter, Traffic};
use super::{Blobs, placement};
use crate::peers::client::{CHECKSUMS_HEADER, Checks, PeerError, STALL_TIMEOUT};
use crate::peers::order::{Reader, nearest_first};

/// A node is passed over if it has not answered a ping for this long. That is longer than it takes to count as
/// unreachable, because pings share a link that a rollout fills.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a response without new bytes looks whether its node still answers pings.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long a node is passed over after a read has stalled. Its disk may hang, although it answers pings.
const AVOIDED_FOR: Duration = Duration::from_secs(30);

/// When a read from each node last stalled.
#[derive(Default)]
pub(super) struct Stalls(Mutex<HashMap<NodeId, Instant>>);

impl Stalls {
    fn record(&self, node: NodeId) {
        let mut stalls = self.0.lock();
        stalls.retain(|_, at| at.elapsed() < AVOIDED_FOR);
        stalls.insert(node, Instant::now());
    }

    fn is_recent(&self, node: NodeId) -> bool {
        self.0.lock().get(&node).is_some_and(|at| at.elapsed() < AVOIDED_FOR)
    }
}

/// A range of a blob while it arrives from one node.
pub(crate) struct HolderResponse {
    blobs: Blobs,
    holder: NodeId,
    digest: Digest,
    traffic: Traffic,
    response: Response,
    meter: Meter,
    length: u64,
    received: u64,
}

impl Blobs {
    /// All other members, in the order in which they are asked for a blob. Nodes that are silent, or
    /// have just stalled, come last.
    pub(crate) fn holders_to_ask(&self, digest: &Digest) -> VecDeque<Member> {
        let mut ordered = reading_order(digest, &self.consensus().members(), self.copies_of(digest), self.node_id());
        // The sort is stable, so each group stays in order.
        ordered.sort_by_cached_key(|member| (self.is_silent(member.id), self.inner.stalls.is_recent(member.id)));
        ordered.into()
    }

    /// Whether another node is probably down, and not just busy.
    fn is_silent(&self, node: NodeId) -> bool {
        !self.consensus().answered_within(node, SILENCE_TIMEOUT)
    }

    /// Asks a node for a range of a blob.
    pub(crate) async fn ask_holder(
        &self,
        holder: &Member,
        digest: &Digest,
        range: Range<u64>,
        checks: Checks,
        traffic: Traffic,
    ) -> Result<HolderResponse, PeerError> {
        let length = range.end - range.start;
        let asked = self.peers().get(holder, digest, range, checks).await;
        let response = asked.inspect_err(|error| {
            tracing::debug!(%digest, %error, "cannot read a blob from another node");
            if matches!(error, PeerError::Stalled { .. }) {
                self.inner.stalls.record(holder.id);
            }
        })?;
        let meter = self.meter(holder, traffic);
        let blobs = self.clone();
        Ok(HolderResponse { blobs, holder: holder.id, digest: *digest, traffic, response, meter, length, received: 0 })
    }
}

impl HolderResponse {
    /// The holder's checksums of the range, if they were requested. Releases before 0.16 send none.
    pub(super) fn checksums(&self) -> Option<Sums> {
        Sums::from_hex(self.response.headers().get(CHECKSUMS_HEADER)?.as_bytes(), self.length)
    }

    /// The next bytes; `None` at the end of the range, and if the response has broken off or stalled.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let began = Instant::now();
        let mut chunk = loop {
            match timeout(LOOK_EVERY, self.response.chunk()).await {
                Ok(chunk) => break chunk.ok()??,
                Err(_) if began.elapsed() >= STALL_TIMEOUT => {
                    self.blobs.inner.stalls.record(self.holder);
                    return None;
                }
                Err(_) if self.should_switch() => return None,
                Err(_) => {}
            }
        };
        self.meter.count(&chunk);
        chunk.truncate(usize::try_from(self.length - self.received).unwrap_or(usize::MAX));
        self.received += chunk.len() as u64;
        if chunk.is_empty() { None } else { Some(chunk) }
    }

    /// Whether a client waits for a silent node, although another holder answers. Repair would have to begin again, so
    /// it waits.
    fn should_switch(&self) -> bool {
        let blobs = &self.blobs;
        if self.traffic != Traffic::Pull || !blobs.is_silent(self.holder) {
            return false;
        }
        let placed = placement::placed(&self.digest, &blobs.consensus().members(), blobs.copies_of(&self.digest));
        placed.into_iter().any(|node| node != blobs.node_id() && !blobs.is_silent(node))
    }
}

/// All members except the reader: first those that should have the blob, nearest first. The others follow, because they
/// may have a copy from an earlier layout, or from a push.
fn reading_order(digest: &Digest, members: &[Member], copies: usize, reader: NodeId) -> Vec<Member> {
    let placed = placement::placed(digest, members, copies);
    let ordered = placement::ordered(digest.as_bytes(), members, copies);
    let ordered: Vec<&Member> = ordered.iter().filter_map(|id| members.iter().find(|one| one.id == *id)).collect();
    let zone = members.iter().find(|member| member.id == reader).map_or("", |own| &own.seat.zone);
    let others = ordered.iter().copied().filter(|member| member.id != reader);
    let (holders, rest): (Vec<&Member>, Vec<&Member>) = others.partition(|member| placed.contains(&member.id));

    // The readers that choose between the same holders get consecutive turns.
    let has_near_holder = holders.iter().any(|holder| holder.seat.zone == zone);
    let earlier = ordered.iter().take_while(|member| member.id != reader);
    let turn = earlier.filter(|member| !has_near_holder || member.seat.zone == zone).count() as u64;

    let holders = nearest_first(holders, |member| &member.seat.zone, Reader { zone, turn });
    let rest = nearest_first(rest, |member| &member.seat.zone, Reader { zone, turn: 0 });
    holders.into_iter().chain(rest).cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use flotilla_raft::{NodeRecord, Seat};
    use flotilla_storage::Algorithm;

    use super::*;

    /// For each of some blobs, the holder that each node without a copy asks first. Each letter is a node's zone, and
    /// `-` is a node without one.
    fn first_choices(zones: &str, copies: usize) -> Vec<Vec<(Member, Member)>> {
        let member = |(zone, id): (char, NodeId)| {
            let seat = Seat { zone: zone.to_string().replace('-', ""), draining: false };
            Member { id, record: NodeRecord::default(), voter: true, seat }
        };
        let members: Vec<Member> = zones.chars().zip(1..).map(member).collect();
        let of_blob = |number: u8| {
            let digest = Digest::of(Algorithm::Sha256, &[number]);
            let placed = placement::placed(&digest, &members, copies);
            let readers = members.iter().filter(|member| !placed.contains(&member.id));
            let choice = |reader: &Member| {
                let order = reading_order(&digest, &members, copies, reader.id);
                assert_eq!(order.len(), members.len() - 1);
                assert!(order[..copies].iter().all(|member| placed.contains(&member.id)));
                (reader.clone(), order[0].clone())
            };
            readers.map(choice).collect()
        };
        (0..100).map(of_blob).collect()
    }

    #[test]
    fn a_node_reads_in_its_own_zone_if_that_has_a_copy() {
        for (reader, holder) in first_choices("abcabcabc", 3).into_iter().flatten() {
            assert_eq!(reader.seat.zone, holder.seat.zone);
        }
    }

    #[test]
    fn every_holder_has_the_same_number_of_readers() {
        for (zones, copies) in [("------", 3), ("---------", 3), ("aaaaaaaaa", 3), ("abababab", 4), ("abcdef", 2)] {
            for choices in first_choices(zones, copies) {
                let mut readers: BTreeMap<NodeId, usize> = BTreeMap::new();
                for (_, holder) in &choices {
                    *readers.entry(holder.id).or_default() += 1;
                }
                assert!(readers.values().all(|count| *count == choices.len() / copies), "{zones}: {readers:?}");
            }
        }
    }
}
