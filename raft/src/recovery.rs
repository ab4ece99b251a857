//! Work on the data of a stopped node: verifies it, or makes the node the only member of a new cluster after a majority
//! was lost for good.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::time::Duration;

use flotilla_storage::StorageError;
use futures::future::join_all;
use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt};
use openraft::{EntryPayload, Membership};
use tokio::time::Instant;

use crate::level::Levels;
use crate::machine::{StateRows, open_state, spawn_blocking};
use crate::member::{NodeId, NodeRecord};
use crate::network::{Call, Dialer, Identity, Pong, RaftClient};
use crate::raft_log::RaftLog;
use crate::registry::Registry;
use crate::state_machine::keys;
use crate::state_store::{Applied, stored_level};
use crate::types::{Entry, LogId, Vote};
use crate::wire::forms::{LogIdForm, VoteForm};

/// How long another node may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The pause before the other nodes are asked again.
const RETRY_EVERY: Duration = Duration::from_millis(250);

async fn open(dir: &Path) -> Result<(RaftLog, StateRows), io::Error> {
    let folder = dir.to_owned();
    let opened = spawn_blocking(move || {
        let log = RaftLog::open(&folder)?;
        let metadata = open_state(&folder)?;
        Levels::SUPPORTED.check(stored_level(|key| metadata.get(key))?)?;
        log.check_continues(&metadata)?;
        Ok::<_, StorageError>((log, metadata))
    });
    Ok(opened.await??)
}

/// The data of a stopped node.
pub struct Verified {
    /// How many entries the log has.
    pub entries: u64,
    /// The node's state.
    pub registry: Registry,
    /// How many members the cluster has, as far as this node knows.
    pub members: usize,
}

/// Reads the whole log of a stopped node.
///
/// # Errors
/// Fails if the data is damaged, or in use by a running node.
pub async fn read_all(dir: &Path) -> Result<Verified, io::Error> {
    let (mut log, metadata) = open(dir).await?;
    let found = log.get_log_state().await?;
    let mut next = found.last_purged_log_id.map_or(0, |purged| purged.index + 1);
    let end = found.last_log_id.map_or(next, |last| last.index + 1);
    let mut entries = 0;
    while next < end {
        let page = log.limited_get_log_entries(next, end).await?;
        entries += page.len() as u64;
        next = page.last().map_or(end, |last| last.log_id.index + 1);
    }
    let members = Applied::load(|key| metadata.get(key))?.membership.nodes().count();
    Ok(Verified { entries, registry: Registry::new(metadata), members })
}

/// Whether a majority of the voters that this stopped node knows is running, or starts within this time. The node,
/// whose id is `own`, counts as well if it is a voter.
///
/// # Errors
/// Fails if the data is damaged, or in use by a running node.
pub async fn majority_runs(dir: &Path, own: NodeId, dialer: &Dialer, within: Duration) -> Result<bool, io::Error> {
    let (_, metadata) = open(dir).await?;
    let stored = Applied::load(|key| metadata.get(key))?.membership;
    let membership = stored.membership();
    let client = RaftClient::new(dialer).map_err(io::Error::other)?;
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    let began = Instant::now();
    loop {
        let others = membership.nodes().filter(|(id, _)| **id != own && voters.contains(*id));
        let asked = others.map(|(id, other)| {
            client.call::<_, Pong>(&other.peer_address, Some(*id), Call::Ping, &own, ANSWER_TIMEOUT)
        });
        let running_others = join_all(asked).await.iter().filter(|answer| answer.is_ok()).count();
        let running = running_others + usize::from(voters.contains(&own));
        if 2 * running > voters.len() {
            return Ok(true);
        }
        if began.elapsed() > within {
            return Ok(false);
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Whether one of these addresses belongs to a node with a cluster, now or within this time.
pub async fn cluster_runs(peers: &[String], dialer: &Dialer, within: Duration) -> Result<bool, io::Error> {
    let client = RaftClient::new(dialer).map_err(io::Error::other)?;
    let began = Instant::now();
    loop {
        let asked =
            peers.iter().map(|peer| client.call::<_, Identity>(peer, None, Call::Identity, &(), ANSWER_TIMEOUT));
        let answers = join_all(asked).await;
        let is_found = answers.into_iter().flatten().any(|other| other.cluster_id.is_some());
        if is_found || began.elapsed() > within {
            return Ok(is_found);
        }
        tokio::time::sleep(RETRY_EVERY).await;
    }
}

/// Makes a stopped node the only member of its cluster, with a new node id, and deletes the cluster's id. The cluster
/// gets a new one when the node starts. Returns the state of the node.
///
/// Everything in the log is kept. Its last entries may not have been acknowledged to clients.
///
/// # Errors
/// Fails if the data is damaged, or in use by a running node.
pub async fn secede(dir: &Path, id: NodeId, record: NodeRecord) -> Result<Registry, io::Error> {
    let (mut log, metadata) = open(dir).await?;
    let unknown = || io::Error::other("this node never belonged to a cluster");
    let applied = Applied::load(|key| metadata.get(key))?.log_id.ok_or_else(unknown)?;
    let last = log.get_log_state().await?.last_log_id.map(LogIdForm::from);
    let last = last.ok_or_else(unknown)?;

    let voted = log.read_vote().await?.map_or(0, |vote| VoteForm::from(vote).term);
    let term = voted.max(last.term) + 1;
    let vote = Vote::from(VoteForm { term, node: id, committed: false });
    log.save_vote(&vote).await?;

    let members =
        Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, record)])).map_err(io::Error::other)?;
    let log_id = LogId::from(LogIdForm { term, leader: id, index: last.index + 1 });
    let entry = Entry { log_id, payload: EntryPayload::Membership(members) };
    log.blocking_append([entry]).await.map_err(io::Error::other)?;

    let forgotten = spawn_blocking(move || {
        metadata.write(&vec![
            (keys::cluster_id(), None),
            (keys::checksum(), None),
            (keys::snapshot_marker(), Some(vec![1])),
        ])?;
        metadata.flush()?;
        Ok::<_, StorageError>(metadata)
    });
    let metadata = forgotten.await??;

    // The entry with the old id must never be applied again. Nodes that join get a copy of the state instead.
    log.purge(applied).await?;
    Ok(Registry::new(metadata))
}
