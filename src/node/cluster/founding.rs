//! Repeats the search for a cluster until an empty node has one, and reports what the node is waiting for.

use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, Search, level};

use super::spreading;
use crate::http::readiness::Readiness;
use crate::kubernetes::{Installation, Notice};
use crate::process::config::{Config, LEFT_OUT};

/// How often the peers are asked.
const ASK_EVERY: Duration = Duration::from_millis(500);

/// How long a node may wait for the same reason before this is reported to Kubernetes.
const REPORTED_AFTER: Duration = Duration::from_secs(30);

/// Returns once a node that has moved may take part. The problem `move_waiting` says what it waits for.
pub(crate) async fn wait_while_held(consensus: &Consensus) {
    if consensus.is_held() {
        tracing::info!(peer_address = consensus.record().peer_address, "this node has a new address; announcing it");
    }
    while consensus.is_held() {
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Returns once the state has a level at which this release can serve clients.
pub(crate) async fn wait_for_floor(consensus: &Consensus) {
    let mut logged = None;
    while consensus.level() < level::FLOOR {
        let reason = consensus.why_below_floor();
        if reason != logged
            && let Some(reason) = &reason
        {
            tracing::error!("this node serves no clients, because {reason}");
        }
        logged = reason;
        let _ = tokio::time::timeout(ASK_EVERY, consensus.reaches_level(level::FLOOR)).await;
    }
}

/// Brings an empty node into a cluster. Returns at once if the node already has a log.
pub(crate) async fn join_or_found(
    consensus: &Consensus,
    config: &Config,
    readiness: &Readiness,
    installation: Option<&Installation>,
) {
    let mut said = String::new();
    let mut since = Instant::now();
    let mut reported = false;
    let mut pending = None;
    let mut pods_read = Instant::now();
    while consensus.is_empty() {
        let Err(mut waiting) = attempt(consensus, config, installation).await else { return };
        if let Some(installation) = installation
            && pods_read.elapsed() > spreading::READ_EVERY
        {
            pending = installation.pending_founder(config.initial_cluster_size).await;
            pods_read = Instant::now();
        }
        if let Some(pending) = &pending {
            waiting = format!("{pending}; {waiting}");
        }
        if waiting != said {
            match config.is_left_out() {
                true => tracing::warn!("{waiting}"),
                false => tracing::info!("{waiting}"),
            }
            readiness.set_wait_reason(waiting.clone());
            said = waiting;
            since = Instant::now();
            reported = false;
        }
        if let Some(installation) = installation
            && !reported
            && since.elapsed() > REPORTED_AFTER
        {
            let notice = Notice::warning("NoCluster", format!("{}: {said}", consensus.record().name));
            // The log and the readiness probe say the same.
            reported = installation.report(&notice, consensus.now_ms()).await.is_ok();
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// One attempt. The error says what the node is waiting for.
async fn attempt(consensus: &Consensus, config: &Config, installation: Option<&Installation>) -> Result<(), String> {
    let left_out = config.is_left_out().then_some(LEFT_OUT);
    let Search::MayFound(nodes) = consensus.search_cluster(config.initial_cluster_size, left_out).await? else {
        return Ok(());
    };
    if let Some(installation) = installation {
        match installation.cluster().await {
            Ok(None) => {}
            Ok(Some(cluster)) => {
                return Err(format!(
                    "the disks of all nodes are empty, but this installation had a cluster before ({cluster}): restore \
                     the volumes, or delete the ConfigMap whose name ends with -cluster to begin with an empty registry, or with a backup"
                ));
            }
            Err(error) => return Err(format!("waiting for the API server of Kubernetes: {error:#}")),
        }
    }
    let mut names: Vec<&str> = nodes.values().map(|node| node.name.as_str()).collect();
    names.sort_unstable();
    tracing::info!(nodes = names.join(", "), "creating a cluster");
    consensus.found(nodes).await.map_err(|problem| format!("cannot create the cluster: {problem}"))
}
