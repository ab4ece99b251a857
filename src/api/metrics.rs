//! `GET /metrics`, in the OpenMetrics text form. Names are permanent: add, never reuse.

use actix_web::{HttpResponse, get, web};
use flotilla_raft::{Ailment, WholeState as _};
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::{Registry, Unit};

use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;

/// Returns metrics in the OpenMetrics format.
#[cfg_attr(test, utoipa::path(responses(
    (status = 200, content_type = "application/openmetrics-text", description = "All metrics of this node"),
)))]
#[get("/metrics")]
pub(super) async fn metrics_page(node: web::Data<Node>) -> Result<HttpResponse, HttpError> {
    let page = blocking_http(move || Ok::<_, HttpError>(page(&node))).await?;
    Ok(HttpResponse::Ok().content_type("application/openmetrics-text; version=1.0.0; charset=utf-8").body(page))
}

/// The metrics of this node, read now. Does blocking I/O.
fn page(node: &Node) -> String {
    let consensus = &node.consensus;
    let mut registry = Registry::with_prefix("flotilla");
    let raft = consensus.status();
    let mut gauge = |name: &str, help: &str, value: u64| registry.register(name, help, ConstGauge::new(value as i64));
    gauge("raft_term", "The current Raft term", raft.term);
    gauge("raft_commit_index", "The last log index known to be committed", raft.commit_index);
    gauge("raft_applied_index", "The last log index applied by this node", raft.applied_index);
    gauge("raft_snapshot_index", "The log index of the last snapshot", raft.snapshot_index);
    gauge("raft_is_leader", "1 if this node is the leader", u64::from(raft.leader == Some(consensus.node_id())));
    gauge("raft_has_quorum", "1 if a majority of the voters can be reached", u64::from(consensus.quorum_reachable()));
    let members = consensus.members();
    gauge("raft_members", "Members of the cluster", members.len() as u64);
    let left = members.iter().filter(|member| consensus.has_left(member)).count();
    gauge("raft_members_left", "Surplus members that have stopped, and wait to be removed", left as u64);
    gauge("raft_voters", "Members with a vote", members.iter().filter(|member| member.voter).count() as u64);
    if let Some(own) = consensus.pong_of(consensus.node_id()) {
        gauge("blobs_held", "Blob files that belong on this node and are here", own.blobs.held);
        gauge("blobs_missing", "Blob files that belong on this node but are missing", own.blobs.missing);
        gauge("blobs_surplus", "Blob files that are here but belong on other nodes", own.blobs.surplus);
        gauge(
            "blobs_held_bytes",
            "Bytes of the blob files that belong on this node and are here",
            own.blobs.held_bytes,
        );
        gauge(
            "blobs_missing_bytes",
            "Bytes of the blob files that belong on this node but are missing",
            own.blobs.missing_bytes,
        );
        gauge("blobs_nowhere", "Missing blob files that no reachable node could provide", own.blobs.nowhere);
    }
    gauges_of_parts(node, gauge);
    registry.register_with_unit("raft_log", "Size of the log", Unit::Bytes, ConstGauge::new(raft.log_bytes as i64));
    let mut counter = |name: &str, help: &str, value: u64| registry.register(name, help, ConstCounter::new(value));
    counter("raft_log_syncs", "Syncs of the log to the disk", raft.log_syncs);
    counter("raft_snapshots_built", "Snapshots built by this node", raft.snapshots_built);
    counter("raft_snapshots_sent", "Snapshots sent to followers", raft.snapshots_sent);
    counter("raft_snapshots_installed", "Snapshots installed from a leader", raft.snapshots_installed);
    counter("panics", "Panics of this process, each of which is a bug", crate::process::log::panics());
    registry.register("node_sick", "1 for a member that is slow or unfit, with the cause; else 0", sick_members(node));
    let latencies = consensus.latencies();
    for (name, help, latency) in [
        ("raft_log_sync_duration", "Time to sync the log to the disk", &latencies.log_sync),
        (
            "raft_proposal_duration",
            "Time from proposing a change until a majority has it and it is applied",
            &latencies.proposal,
        ),
        (
            "raft_read_barrier_duration",
            "Time that a read waits until this node is known to be up to date",
            &latencies.read_barrier,
        ),
        (
            "blob_copy_duration",
            "Time that a push waits for the copies on other nodes, after its last byte",
            node.blobs.copy_times(),
        ),
    ] {
        registry.register_with_unit(name, help, Unit::Seconds, latency.histogram());
    }
    node.blobs.register(&mut registry);
    node.problems.register(&mut registry);
    node.guard.access().refusals().register(&mut registry);
    node.requests.register(&mut registry);
    node.admission.metrics.register(&mut registry);
    node.workloads.register(&mut registry);
    node.index.register(&mut registry);
    node.scanning.register(&mut registry);
    node.hooks.register(&mut registry);
    node.second_sites.register(&mut registry);
    node.secret.register(&mut registry);
    node.fetcher.metrics().register(&mut registry);
    node.maintenance.scrub().register(&mut registry);
    let mut page = String::new();
    // Writing into a String does not fail.
    let _ = encode(&mut page, &registry);
    page
}

fn gauges_of_parts(node: &Node, mut gauge: impl FnMut(&str, &str, u64)) {
    let disk = node.blobs.disk();
    let copies = node.blobs.copies().len() as u64;
    gauge("http_requests_in_flight", "Requests in progress on the client port", node.readiness.in_flight() as u64);
    gauge("upload_sessions", "Upload sessions open on this node", node.uploads.len() as u64);
    gauge("upload_copies", "Copies on this node of upload sessions that belong to other nodes", copies);
    gauge("staging_bytes", "Bytes of unfinished uploads on this node's disk", disk.staging_bytes());
    let help = "Bytes of blobs that this node keeps for its clients, and deletes when it needs the space";
    gauge("passing_copies_bytes", help, disk.passing().bytes());
    gauge("disk_min_free_bytes", "Free space below which this node refuses pushes", node.config.min_free.as_u64());
    gauge(
        "disk_free_bytes",
        "Free space on the disk of the data folder, including that of passing copies",
        disk.free_bytes().unwrap_or(0),
    );
    let size = node.consensus.registry().total_size().unwrap_or_default();
    let help = "Size of everything that repositories hold, counted once and not for each node";
    gauge("repositories_bytes", help, size.bytes);
    gauge("repositories_shared_bytes", "Size of what more than one repository holds, counted once", size.shared_bytes);
    if let Ok(full) = crate::node::health::of_state::quotas(node) {
        gauge(
            "quotas_nearly_full",
            "Quotas of which more than 90 % is used, without those of caches",
            full.len() as u64,
        );
    }
    let blocks = node.documents.blocks(node.consensus.registry()).map_or(0, |blocks| blocks.all.len());
    gauge("blocks", "Active blocks of images", blocks as u64);
    gauge("watchers", "Clients that watch for changes on this node", node.watches.subscribers.watchers() as u64);
    let help = "When the next robot's token expires, in seconds since the Unix epoch; 0 if none does";
    gauge("access_next_expiry_timestamp_seconds", help, node.guard.access().next_expiry());
    if let Some(certificate) = &node.certificates.clients {
        let help = "The earliest expiry in the client port's certificate chain, in seconds since the Unix epoch";
        gauge("tls_certificate_ends_timestamp_seconds", help, certificate.chain_ends_at());
    }
    if let Some(certificate) = &node.certificates.webhooks {
        let help = "The earliest expiry in the webhooks' certificate chain, in seconds since the Unix epoch";
        gauge("admission_certificate_ends_timestamp_seconds", help, certificate.chain_ends_at());
    }
}

/// Every node reports all members, because one whose storage hangs may serve no metrics.
fn sick_members(node: &Node) -> Family<[(&'static str, String); 2], Gauge> {
    let family = Family::<_, Gauge>::default();
    for member in node.consensus.members().iter() {
        let ailment = node.consensus.diagnosis_of(member.id).and_then(|diagnosis| diagnosis.ailment);
        // The library does not escape the values of labels.
        let name = member.record.name.replace(['"', '\\', '\n'], "_");
        let cause = ailment.map_or("none", Ailment::name).to_owned();
        family.get_or_create(&[("member", name), ("cause", cause)]).set(i64::from(ailment.is_some()));
    }
    family
}
