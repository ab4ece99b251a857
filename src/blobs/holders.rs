//! The other nodes that have a blob: in which order they are asked, and how their responses are read.

use std::collections::VecDeque;
use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use flotilla_raft::{Member, NodeId};
use flotilla_storage::{Digest, SUMMED_BYTES, Sums};
use reqwest::Response;
use tokio::time::timeout;

use super::races::{LOOK_EVERY, RaceKind, WaitBudget};
use super::traffic::{Meter, Traffic};
use super::{Blobs, placement};
use crate::peers::client::{CHECKSUMS_HEADER, Checks, PeerError, STALL_TIMEOUT};
use crate::peers::order::{ReaderPlace, nearest_first};

/// How long a request waits for a silent node.
const REPLACED_AFTER: Duration = Duration::from_secs(1);

/// A reader only leaves a slow holder after this many bytes. It has then made progress, so it asks all nodes again, and
/// returns to this one if no other has the blob.
const LEFT_AFTER_BYTES: u64 = SUMMED_BYTES as u64;

/// A range of a blob while it arrives from one node.
pub(crate) struct HolderResponse {
    blobs: Blobs,
    holder: NodeId,
    digest: Digest,
    traffic: Traffic,
    response: Response,
    meter: Meter,
    budget: WaitBudget,
    length: u64,
    received: u64,
}

impl Blobs {
    /// All other members, in the order in which they are asked for a blob. Nodes that are silent or
    /// not fit come last.
    pub(crate) fn holders_to_ask(&self, digest: &Digest) -> VecDeque<Member> {
        let mut ordered = reading_order(digest, &self.consensus().members(), self.copies_of(digest), self.node_id());
        // The sort is stable, so each group stays in order.
        ordered.sort_by_cached_key(|member| {
            (self.consensus().is_silent(member.id), self.consensus().fitness_of(member.id))
        });
        ordered.into()
    }

    /// Whether a node is silent and has sent nothing for a while, and another holder of a blob answers.
    fn is_replaceable(&self, node: NodeId, digest: &Digest, waiting_since: Instant) -> bool {
        let placed = || placement::placed(digest, &self.consensus().members(), self.copies_of(digest));
        waiting_since.elapsed() >= REPLACED_AFTER
            && self.consensus().is_silent(node)
            && placed().into_iter().any(|other| other != self.node_id() && !self.consensus().is_silent(other))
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
        // On a full link, a connection may take seconds. That is no reason to turn to another zone while pings arrive.
        let is_patient = !self.consensus().is_silent(holder.id);
        let mut budget = WaitBudget::new(self, holder.id, RaceKind::Read(*digest, range.clone()));
        let began = Instant::now();
        let mut asking = pin!(self.peers().get(holder, digest, range, checks, is_patient));
        let asked = loop {
            match timeout(LOOK_EVERY, &mut asking).await {
                Ok(asked) => break asked,
                Err(_) if self.is_replaceable(holder.id, digest, began) => {
                    break Err(PeerError::Stalled { node: holder.id });
                }
                Err(_) => budget.spend(LOOK_EVERY, 0),
            }
        };
        let response = asked.inspect_err(|error| {
            tracing::debug!(%digest, %error, "cannot read a blob from another node");
        })?;
        let meter = self.meter(holder, traffic);
        let blobs = self.clone();
        Ok(HolderResponse {
            blobs,
            holder: holder.id,
            digest: *digest,
            traffic,
            response,
            meter,
            budget,
            length,
            received: 0,
        })
    }
}

impl HolderResponse {
    /// The holder's checksums of the range, if they were requested.
    pub(super) fn checksums(&self) -> Option<Sums> {
        Sums::from_hex(self.response.headers().get(CHECKSUMS_HEADER)?.as_bytes(), self.length)
    }

    /// Whether the holder has turned out to be slower than another one.
    pub(crate) fn is_too_slow(&self) -> bool {
        self.received >= LEFT_AFTER_BYTES && self.budget.should_leave()
    }

    /// The next bytes; `None` at the end of the range, and if the response has broken off, has stalled or is too slow.
    pub(crate) async fn next(&mut self) -> Option<Bytes> {
        let began = Instant::now();
        let mut chunk = loop {
            if self.is_too_slow() {
                return None;
            }
            let looked = Instant::now();
            match timeout(LOOK_EVERY, self.response.chunk()).await {
                Ok(chunk) => {
                    let chunk = chunk.ok()??;
                    // A reader that is not polled waits for its client, and not for the holder.
                    self.budget.spend(looked.elapsed().min(LOOK_EVERY), chunk.len());
                    break chunk;
                }
                Err(_) if began.elapsed() >= STALL_TIMEOUT => return None,
                // Repair would have to begin again, so it waits.
                Err(_)
                    if self.traffic == Traffic::Pull && self.blobs.is_replaceable(self.holder, &self.digest, began) =>
                {
                    return None;
                }
                Err(_) => self.budget.spend(LOOK_EVERY, 0),
            }
        };
        self.meter.count(&chunk);
        chunk.truncate(usize::try_from(self.length - self.received).unwrap_or(usize::MAX));
        self.received += chunk.len() as u64;
        if chunk.is_empty() { None } else { Some(chunk) }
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

    let holders = nearest_first(holders, |member| &member.seat.zone, ReaderPlace { zone, turn });
    let rest = nearest_first(rest, |member| &member.seat.zone, ReaderPlace { zone, turn: 0 });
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
