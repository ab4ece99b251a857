//! Finds out whether a node that holds up a transfer is slow, or whether any other would do no better (ADR 0036).
//!
//! Waiting proves nothing: the own link may be full, or all nodes busy. So the same bytes are moved with that node and
//! with another one at the same time.

use std::collections::HashSet;
use std::ops::Range;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::{Fitness, Member, NodeId};
use flotilla_storage::{Algorithm, Digest};
use parking_lot::Mutex;
use reqwest::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use super::{Blobs, Traffic, Transfer, placement};
use crate::peers::client::{Checks, PeerError};

/// How often a transfer that waits looks whether it should go on.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(100);

/// A transfer is held up once it is [`BEHIND_MAX`] behind this rate, in bytes per second.
const EXPECTED_RATE: f64 = (16 << 20) as f64;
const BEHIND_MAX: Duration = Duration::from_millis(400);

/// Clients are spread over the nodes, so a holder shares its link among about as many transfers as this node has. The
/// waits of a read are divided by that number, up to this one. Otherwise every rollout would cause races across zones.
const SHARES_MAX: usize = 64;

/// How many layers a client pulls at once. A holder is still busy when the clients here only wait for their last one.
const PARALLEL_LAYERS: usize = 3;

/// How many bytes a race moves with each node at most.
const RACE_BYTES: u64 = 4 << 20;

/// A node loses a race if it needs this many times as long as its rival.
const LOSER_FACTOR: u32 = 3;

/// The rival starts this much later. After a mere hiccup, it does not start at all, and no bytes cross zones.
const HEAD_START: Duration = Duration::from_millis(200);

/// How long a race may take.
const RACE_TIMEOUT: Duration = Duration::from_secs(10);

/// After a race, a node has none for this many times as long as that one took, and at least for [`REST_MIN`].
const REST_FACTOR: u32 = 10;
const REST_MIN: Duration = Duration::from_secs(2);

/// A slow node gets another chance after a quarter of the time for which it has been slow, within these limits.
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// The nodes that are in a race, or rest after one.
#[derive(Default)]
pub(super) struct Races(Mutex<HashSet<NodeId>>);

/// What a race moves. A link or a disk may be slow in only one direction.
#[derive(Clone)]
pub(super) enum RaceKind {
    /// Both nodes receive and write bytes.
    Send,
    /// Both nodes provide the beginning of this range of a blob.
    Read(Digest, Range<u64>),
}

/// How long one transfer has waited for another node.
pub(super) struct WaitBudget {
    blobs: Blobs,
    peer: NodeId,
    kind: RaceKind,
    /// A node that was chosen although it was not fit is the best that there is.
    fitness_at_start: Fitness,
    behind: Duration,
    /// How far it is behind its share of the expected rate.
    behind_share: Duration,
    /// Among how many transfers the other node probably shares its link.
    shares: usize,
}

impl WaitBudget {
    pub(super) fn new(blobs: &Blobs, peer: NodeId, kind: RaceKind) -> Self {
        let fitness_at_start = blobs.consensus().fitness_of(peer);
        Self {
            blobs: blobs.clone(),
            peer,
            kind,
            fitness_at_start,
            behind: Duration::ZERO,
            behind_share: Duration::ZERO,
            shares: 1,
        }
    }

    /// Records how many bytes a wait has brought. Starts a race if the transfer is held up.
    pub(super) fn spend(&mut self, waited: Duration, bytes: usize) {
        let earned = Duration::from_secs_f64(bytes as f64 / EXPECTED_RATE);
        if matches!(self.kind, RaceKind::Read(..)) {
            let transfers = Transfer::count().max(1);
            self.shares = self.shares.clamp(transfers, transfers * PARALLEL_LAYERS).min(SHARES_MAX);
        }
        let after = |behind: Duration, waited| behind.saturating_add(waited).saturating_sub(earned).min(2 * BEHIND_MAX);
        self.behind = after(self.behind, waited);
        self.behind_share = after(self.behind_share, waited / self.shares as u32);
        if self.behind_share >= BEHIND_MAX {
            self.blobs.challenge(self.peer, self.kind.clone());
        }
    }

    /// Whether the transfer is held up by a node that has turned out to be slower than another.
    pub(super) fn should_leave(&self) -> bool {
        self.behind >= BEHIND_MAX && self.blobs.consensus().fitness_of(self.peer) > self.fitness_at_start
    }
}

impl Blobs {
    /// Races a node in the background, unless that has just been done. It counts as slow for as long as it loses.
    pub(super) fn challenge(&self, peer: NodeId, kind: RaceKind) {
        if !self.inner.races.0.lock().insert(peer) {
            return;
        }
        let blobs = self.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            // One race may be lost by chance.
            if blobs.loses(peer, &kind).await && blobs.loses(peer, &kind).await {
                blobs.consensus().set_slow_link(peer, true);
                loop {
                    sleep((began.elapsed() / 4).clamp(RETRY_MIN, RETRY_MAX)).await;
                    if !blobs.loses(peer, &kind).await && !blobs.loses(peer, &kind).await {
                        break;
                    }
                }
                blobs.consensus().set_slow_link(peer, false);
            } else {
                sleep(REST_MIN.max(began.elapsed() * REST_FACTOR)).await;
            }
            blobs.inner.races.0.lock().remove(&peer);
        });
    }

    /// Runs one race. Nobody loses it if there is no rival, or if one of the two fails.
    async fn loses(&self, peer: NodeId, kind: &RaceKind) -> bool {
        let members = self.consensus().members();
        let Some(peer) = members.iter().find(|member| member.id == peer) else { return false };
        let Some(rival) = self.rival_of(peer.id, kind) else { return false };
        let mut own_run = pin!(self.move_race_bytes(peer, kind));
        if timeout(HEAD_START, &mut own_run).await.is_ok() {
            return false;
        }
        let began = Instant::now();
        let rival_run = tokio::select! {
            _ = &mut own_run => return false,
            rival_run = timeout(RACE_TIMEOUT, self.move_race_bytes(&rival, kind)) => rival_run,
        };
        let deadline = began + began.elapsed() * LOSER_FACTOR;
        // A node that is down is not slow, and must not count as such when it returns.
        rival_run == Ok(true)
            && tokio::time::timeout_at(deadline, own_run).await.is_err()
            && !self.consensus().is_silent(peer.id)
    }

    /// The node that would take the place of another one.
    fn rival_of(&self, peer: NodeId, kind: &RaceKind) -> Option<Member> {
        match kind {
            RaceKind::Send => {
                let key: [u8; 8] = rand::random();
                self.replication_targets(&key, self.config().replicas).into_iter().find(|other| other.id != peer)
            }
            RaceKind::Read(digest, _) => {
                let placed = placement::placed(digest, &self.consensus().members(), self.copies_of(digest));
                self.holders_to_ask(digest).into_iter().find(|other| other.id != peer && placed.contains(&other.id))
            }
        }
    }

    /// Returns whether all bytes were moved.
    async fn move_race_bytes(&self, peer: &Member, kind: &RaceKind) -> bool {
        match kind {
            RaceKind::Send => {
                // The bytes do not match the digest, so every release writes them and then discards them.
                let digest = Digest::of(Algorithm::Sha256, b"a race");
                let bytes = Bytes::from(vec![0; RACE_BYTES as usize]);
                self.meter(peer, Traffic::Push).count(&bytes);
                let sent = self.peers().put(peer, &digest, RACE_BYTES, futures::stream::iter([Ok(bytes)])).await;
                matches!(sent, Err(PeerError::Refused { status: StatusCode::UNPROCESSABLE_ENTITY, .. }))
            }
            RaceKind::Read(digest, range) => {
                let range = range.start..range.end.min(range.start + RACE_BYTES);
                let asked = self.peers().get(peer, digest, range, Checks::IfPossible, true).await;
                let Ok(mut response) = asked else { return false };
                let meter = self.meter(peer, Traffic::Pull);
                loop {
                    match response.chunk().await {
                        Ok(Some(chunk)) => meter.count(&chunk),
                        end => return end.is_ok(),
                    }
                }
            }
        }
    }
}
