//! What a node reports about its cluster.

use serde::Deserialize;

/// The parts of `/api/v1/cluster` that scenarios look at.
#[derive(Clone, Debug, Deserialize)]
pub struct Status {
    /// `healthy`, `degraded` or `no_quorum`.
    pub verdict: String,
    /// How many more nodes may fail.
    pub failures_tolerated: u64,
    /// The leader, if one is known.
    pub leader: Option<Named>,
    /// Every member.
    pub nodes: Vec<Member>,
    /// The level of the state.
    #[serde(default)]
    pub level: u32,
}

impl Status {
    /// The member of that name.
    pub fn member(&self, name: &str) -> Option<&Member> {
        self.nodes.iter().find(|member| member.name == name)
    }
}

/// A node by its name.
#[derive(Clone, Debug, Deserialize)]
pub struct Named {
    /// As given by `--name`.
    pub name: String,
}

/// One member of the cluster, as another (or itself) sees it.
#[derive(Clone, Debug, Deserialize)]
pub struct Member {
    /// Random, and gone with its disk.
    pub id: String,
    /// As given by `--name`.
    pub name: String,
    /// `leader`, `follower` or `learner`.
    pub role: String,
    /// Why a learner has no vote.
    pub waits_for: Option<String>,
    /// Whether it answers its peers.
    pub reachable: bool,
    /// `fit`, `slow` or `unfit`, where known.
    pub fitness: Option<String>,
    /// The last log index that it has applied, where known.
    pub applied_index: Option<u64>,
    /// How many entries it is behind, where known.
    pub lag: Option<u64>,
    /// Blob files that it should hold.
    pub blobs: Option<Held>,
    /// Whether its blobs move to others.
    pub draining: bool,
    /// How far its clock is from that of the node that was asked.
    pub clock_off_ms: Option<u64>,
    /// Which lines its secret file has, as a fingerprint.
    pub secret: Option<String>,
}

/// Counts of blob files.
#[derive(Clone, Debug, Deserialize)]
pub struct Held {
    /// Files that are there.
    pub held: u64,
    /// Bytes of these.
    pub held_bytes: u64,
    /// Files that should be there and are not.
    pub missing: u64,
    /// How many of these no node that answers has.
    pub nowhere: u64,
    /// Files that are there and belong to others.
    pub surplus: u64,
    /// Whether all were compared since nodes came or went.
    pub compared: bool,
}

impl Held {
    /// Whether everything is where it belongs.
    pub fn is_settled(&self) -> bool {
        self.compared && self.missing == 0 && self.surplus == 0
    }
}
