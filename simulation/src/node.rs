//! The life of a node, reduced to what `src/server/lifecycle.rs` does with the Raft group.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use flotilla_raft::network::Dialer;
use flotilla_raft::{BlobCounts, Consensus, Options, Search};
use tokio::sync::Notify;

use crate::clients;
use crate::history::Event;
use crate::host::Host;

/// How often an empty node asks its peers, and how often a node reports that it has all blobs.
const ROUND: Duration = Duration::from_millis(500);

/// What the world sees of a node, and asks of it.
#[derive(Default)]
pub(crate) struct Controls {
    /// Set once the node answers calls.
    pub(crate) consensus: OnceLock<Consensus>,
    /// Asks the node to stop in an orderly way.
    pub(crate) stop: Notify,
    /// Set when the node has ended: with the reason, if it was not asked to.
    pub(crate) ended: OnceLock<Option<String>>,
}

/// Runs a node until it has stopped. A new cluster has `initial` nodes.
pub(crate) async fn run(host: Arc<Host>, options: Options, initial: usize, controls: Arc<Controls>) {
    let consensus = match Consensus::start(options, &Dialer::carried_by(host.clone())).await {
        Ok(consensus) => consensus,
        Err(problem) => return drop(controls.ended.set(Some(problem.to_string()))),
    };
    controls.consensus.get_or_init(|| consensus.clone());
    tokio::spawn(serve(host, consensus.clone(), initial));
    let reason = tokio::select! {
        reason = consensus.stopped() => Some(reason.to_string()),
        () = controls.stop.notified() => None,
    };
    if reason.is_none() {
        consensus.hand_over().await;
    }
    consensus.shutdown().await;
    controls.ended.get_or_init(|| reason);
}

async fn serve(host: Arc<Host>, consensus: Consensus, initial: usize) {
    // There are no blobs to compare with the first layout.
    consensus.set_blob_counts(BlobCounts::default());
    while host.is_twin() || consensus.is_held() {
        tokio::time::sleep(ROUND).await;
    }
    consensus.recognised().await;
    join_or_found(&host, &consensus, initial).await;
    consensus.name_cluster().await;
    if host.power.step() {
        host.disk.lock().cluster_id = consensus.identity().cluster_id;
    }
    for _ in 0..2 {
        tokio::spawn(clients::run(host.clone(), consensus.clone()));
    }
    // There are no blobs, so the node always has all that it should.
    loop {
        let layout_revision = consensus.layout_revision();
        let rules_revision = consensus.rules().revision();
        consensus.set_blob_counts(BlobCounts { layout_revision, rules_revision, ..BlobCounts::default() });
        tokio::time::sleep(ROUND).await;
    }
}

async fn join_or_found(host: &Host, consensus: &Consensus, initial: usize) {
    let mut said = String::new();
    while consensus.is_empty() {
        let attempt = match consensus.search_cluster(initial, None).await {
            Ok(Search::MayFound(nodes)) => consensus.found(nodes).await,
            other => other.map(drop),
        };
        let Err(waiting) = attempt else { return };
        if waiting != said {
            host.record(Event::Note(format!("{}: {waiting}", host.id)));
            said = waiting;
        }
        tokio::time::sleep(ROUND).await;
    }
}
