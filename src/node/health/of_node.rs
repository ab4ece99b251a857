//! Problems that only the affected node knows about.

use std::time::Duration;

use flotilla_raft::WholeState as _;

use super::of_emptiness::of_emptiness;
use super::of_files::of_files;
use super::of_speed::of_speed;
use super::of_storage::of_storage;
use super::{EXPIRES_SOON, tasks};
use crate::access::audit::AuditLog;
use crate::http::certificate::{CertificateEnd, ChainRole, PortCertificate};
use crate::node::Node;
use crate::process::config::Config;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::{expiry, now};

/// How long DNS may take to learn the new IP address of a node. The caches in Kubernetes need up to a minute.
const DNS_FOLLOWS_WITHIN: Duration = Duration::from_secs(120);

/// How long before its end the cluster's authority is a problem. Every client must be given the next one first.
const AUTHORITY_EXPIRES_SOON: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// The problems of this node. Does blocking I/O.
pub(super) fn of_node(node: &Node) -> Vec<Problem> {
    let mut found: Vec<_> =
        [stopping(node), moved(node), audit(node), damage(node), vanished(node), panicked(node), admission(node)]
            .into_iter()
            .flatten()
            .collect();
    found.extend(below_floor(node));
    found.extend(one_zone(node));
    found.extend(too_few_nodes(node));
    found.extend(of_storage(node));
    found.extend(of_speed(node));
    found.extend(node.workloads.problems());
    found.extend(node.scanning.problems());
    found
        .extend(node.certificates.clients.as_ref().and_then(|certificate| certificate_name(&node.config, certificate)));
    found.extend(expiring_certificates(node));
    found.extend(node.guard.access().refusals().problems());
    found.extend(node.guard.pools.problems().chain(node.uploads.shortage().problems()));
    found.extend(node.audit.iter().flat_map(|audit| audit.shortage().problems()));
    let remedy = "Correct it, check with `flotilla check-config`, and restart the node";
    found.extend(
        node.config.doubts.iter().map(|flaw| Problem::new(ProblemKind::SettingIneffective, &flaw.key, flaw, remedy)),
    );
    found.extend(upstreams(node));
    found.extend(of_files(node));
    found.extend(of_emptiness(node));
    // If the state cannot be read, `of_state` reports that.
    found.extend(node.maintenance.reporters().refusal_problems().unwrap_or_default());
    found.extend(failover(node));
    found.extend(outdated_names(node));
    found.extend(unknown_authorities(node));
    found.extend(node.fetcher.withheld_problem());
    found.extend(tasks::failing(node));
    let of_this_node = found.into_iter().map(|problem| Problem { nodes: vec![node.config.name.clone()], ..problem });
    // These concern the nodes that they name, whichever node has noticed them.
    of_this_node.chain(node.zones.problems()).collect()
}

/// Why this node serves no clients, if an operator has to act before the state reaches the floor.
fn below_floor(node: &Node) -> Option<Problem> {
    let message = format!("this node serves no clients, because {}", node.consensus.why_below_floor()?);
    let remedy = "Until then, do not stop or upgrade single nodes: only the others serve clients";
    Some(Problem::new(ProblemKind::UpgradeWaiting, "floor", message, remedy).degrading())
}

/// The keyless signers for whom this node has seen a signature of an authority or a log that their root lacks.
fn unknown_authorities(node: &Node) -> Vec<Problem> {
    // If the state cannot be read, `of_state` reports that.
    let signers = node.documents.signers(node.consensus.registry()).unwrap_or_default();
    let mut found = Vec::new();
    for signer in signers {
        let Some(repository) = signer.unknown_authority.seen_in() else { continue };
        // `of_state` says more about a root that has ended.
        if signer.identity().is_some_and(|identity| identity.root.why_outdated(now()).is_some()) {
            continue;
        }
        let message = format!(
            "the root of the signer {} looks out of date: a signature in {repository} claims the signer's identity, but \
             names a certificate authority or a log that the root lacks",
            signer.name
        );
        let remedy = "Put the current trusted_root.json into the signer's `root`, from Sigstore or GitHub itself. If the root \
                      is current, the signature is not genuine: delete it";
        found.push(Problem::new(ProblemKind::RootOutdated, &signer.name, message, remedy));
    }
    found
}

/// A node answers pings until it has finished its requests.
fn stopping(node: &Node) -> Option<Problem> {
    node.readiness.is_stopping().then(|| {
        let consensus = &node.consensus;
        let remedy = "Start it again before you stop another node";
        Problem {
            degrades: consensus
                .members()
                .iter()
                .any(|member| member.id == consensus.node_id() && member.is_relied_on()),
            ..Problem::new(ProblemKind::NodeAway, &node.config.name, "the node is stopping", remedy)
        }
    })
}

fn moved(node: &Node) -> Option<Problem> {
    let consensus = &node.consensus;
    let name = &node.config.name;
    if let Some(held) = consensus.why_held() {
        return Some(Problem::new(ProblemKind::MoveWaiting, name, held.reason, held.remedy).degrading());
    }
    let message =
        format!("the cluster keeps the former name and URL of this node: {}", consensus.why_record_is_refused()?);
    Some(Problem::new(ProblemKind::SettingIneffective, "name", message, "Correct that, and restart the node"))
}

fn one_zone(node: &Node) -> Option<Problem> {
    if !node.consensus.is_in_touch() {
        return None;
    }
    let zone = node.blobs.confining_zone()?;
    let message = format!("pushes are confirmed with copies only in zone {zone}, because no other zone can take one");
    let remedy = "Bring back the nodes of the other zones, or make room on their disks. They then copy what they lack";
    Some(Problem::new(ProblemKind::PushesInOneZone, zone, message, remedy))
}

fn too_few_nodes(node: &Node) -> Option<Problem> {
    let consensus = &node.consensus;
    let config = &node.config;
    let needed = consensus.copies_needed(config.replicas, config.min_copies);
    let present = consensus.members().iter().filter(|member| node.blobs.can_store(member)).count();
    (present < needed && consensus.quorum_reachable()).then(|| {
        let message = format!(
            "pushes are refused, because `min_copies` asks for {needed} nodes, and only {present} can store blobs"
        );
        let remedy =
            "Bring back the other nodes, cancel a drain with `flotilla node drain NODE --undo`, or lower `min_copies`";
        Problem::new(ProblemKind::TooFewNodes, &config.name, message, remedy).degrading()
    })
}

fn vanished(node: &Node) -> Option<Problem> {
    let message = match node.blobs.local_blobs().vanished() {
        0 => return None,
        1 => "1 blob file has disappeared from the disk".to_owned(),
        more => format!("{more} blob files have disappeared from the disk"),
    };
    let remedy = format!(
        "The node copies what other nodes have. Find out what deletes files in {}, such as a cleanup job or a virus scanner",
        node.config.data_dir.join("blobs").display()
    );
    Some(Problem::new(ProblemKind::FilesVanished, &node.config.name, message, remedy))
}

fn panicked(node: &Node) -> Option<Problem> {
    let message = match crate::process::log::panics() {
        0 => return None,
        1 => "the node has panicked once since its start".to_owned(),
        more => format!("the node has panicked {more} times since its start"),
    };
    let remedy = "Report the lines with `panicked` in its log as a bug";
    Some(Problem::new(ProblemKind::Panicked, &node.config.name, message, remedy))
}

fn audit(node: &Node) -> Option<Problem> {
    node.audit.as_ref().is_some_and(AuditLog::is_broken).then(|| {
        let message = "pushes are refused, because the audit log cannot be written";
        let remedy = format!("Check the disk and the permissions of {}", node.config.data_dir.join("audit").display());
        Problem::new(ProblemKind::AuditFailing, &node.config.name, message, remedy).degrading()
    })
}

fn admission(node: &Node) -> Option<Problem> {
    node.config.admission.listen?;
    if let Some(problem) = node.admission.caller_problem() {
        return Some(problem);
    }
    let message = format!("pods are not checked, so `failurePolicy` decides: {}", node.admission.unavailable()?);
    Some(Problem::new(
        ProblemKind::PodsUnchecked,
        &node.config.name,
        message,
        "Let the node catch up, or the restore continue",
    ))
}

fn failover(node: &Node) -> impl Iterator<Item = Problem> {
    let blocked = node.obstacles.error().map(|error| {
        let message = format!("a dead node would stay in the Services until Kubernetes notices, for about 50 s: {error}");
        let remedy = "Check the API server, and upgrade the Helm chart: the nodes need `get` on their pods and `patch` on \
                      their `pods/status`";
        Problem::new(ProblemKind::FailoverSlow, &node.config.name, message, remedy)
    });
    let undone = node.obstacles.undone().into_iter().map(|pod| {
        let message = format!("{pod} does not answer, but its kubelet has put it back into the Services");
        let remedy = "Check the network between the pods, port 7000, and NetworkPolicies. Until then, pushes that reach it may fail";
        Problem::new(ProblemKind::PodCutOff, pod, message, remedy)
    });
    blocked.into_iter().chain(undone)
}

fn outdated_names(node: &Node) -> impl Iterator<Item = Problem> {
    node.consensus.hinted_for(DNS_FOLLOWS_WITHIN).into_iter().map(|(address, socket)| {
        let message = format!("the node that advertises {address} only answers at {socket}");
        let remedy =
            "Make the name resolve to that IP address. Otherwise, the nodes may not find each other after a restart";
        Problem::new(ProblemKind::NameOutdated, address, message, remedy)
    })
}

fn upstreams(node: &Node) -> impl Iterator<Item = Problem> {
    // A node that cannot read its state stops.
    node.fetcher.outages().unwrap_or_default().into_iter().map(|(registry, error)| {
        let (kind, remedy) = match error.is_limit() {
            true => (ProblemKind::UpstreamLimiting, "Wait, or give the upstream `credentials` with a higher limit"),
            false => {
                (ProblemKind::UpstreamFailing, "Check that registry, and `url`, `ca` and `credentials` of the upstream")
            }
        };
        Problem::new(kind, &registry, error.to_string(), remedy)
    })
}

fn damage(node: &Node) -> Option<Problem> {
    let message = match node.maintenance.scrub_status().damaged {
        0 => return None,
        1 => "1 damaged blob file was set aside, to be replaced from another node".to_owned(),
        more => format!("{more} damaged blob files were set aside, to be replaced from other nodes"),
    };
    let remedy = "Check the disk, then verify all files with `flotilla scrub run`";
    Some(Problem::new(ProblemKind::DamageFound, &node.config.name, message, remedy))
}

/// Nodes do not use the authority with each other, so it only matters if it has issued the certificate of a port.
fn expiring_certificates(node: &Node) -> Vec<Problem> {
    let ports = [("tls.cert", &node.certificates.clients), ("admission.tls_cert", &node.certificates.webhooks)];
    let mut found: Vec<Problem> = Vec::new();
    for (setting, certificate) in ports {
        found.extend(certificate.as_ref().and_then(|certificate| certificate_expiry(setting, certificate)));
    }
    // Both ports may have the same authority.
    found.dedup_by_key(|problem| problem.key());
    found
}

/// The problem of the first certificate in a port's chain that expires soon. `setting` names the port's own file.
pub(crate) fn certificate_expiry(setting: &str, certificate: &PortCertificate) -> Option<Problem> {
    let is_soon = |end: &CertificateEnd| {
        let notice = if end.role == ChainRole::Authority { AUTHORITY_EXPIRES_SOON } else { EXPIRES_SOON };
        end.at < now() + notice
    };
    let end = certificate.chain_ends().into_iter().find(is_soon)?;
    let problem = |subject: &str, which: &str, remedy: &str| {
        Problem::new(ProblemKind::CertificateExpiring, subject, format!("{which} {}", expiry(end.at)), remedy)
    };
    Some(match &end.role {
        ChainRole::Server => {
            problem(setting, &format!("the certificate in `{setting}`"), "Replace its files. The node needs no restart")
        }
        ChainRole::Further { number, subject } => problem(
            setting,
            &format!("certificate {number} of the chain in `{setting}`, \"{subject}\","),
            "Get the current chain from your issuer, or remove this certificate from the file if clients do not need \
             it. The node needs no restart",
        ),
        ChainRole::Issued => problem(
            "secret_file",
            "the certificate that the node has issued for itself",
            "The node renews it within seconds. If it does not, its log says why",
        ),
        ChainRole::Authority => problem(
            "secret_file",
            "the certificate authority in the cluster secret",
            "Clients refuse all nodes once it has expired. Create a new CA, let the clients trust it, and then \
             give it to the nodes (docs/cluster-secret.md)",
        ),
    })
}

/// The problem of a certificate for the client port that lacks a configured name.
pub(crate) fn certificate_name(config: &Config, certificate: &PortCertificate) -> Option<Problem> {
    let (mut names, remedy) = match config.tls.files() {
        // Clients use the name of a Service or a proxy, which the node does not know.
        Some(_) if config.kubernetes_release.is_some() || !config.trusted_proxies.is_empty() => return None,
        Some(_) => (
            vec![reqwest::Url::parse(&config.advertise_url).ok()?.host_str()?.to_owned()],
            "Get a certificate for this name, or set `advertise_url` to the URL that clients use",
        ),
        // A host name without a domain is among the defaults, and nobody has asked for it.
        None => (
            config.tls.names.iter().filter(|name| name.contains('.')).cloned().collect(),
            "The cluster's CA may not issue it. Correct `tls.names`, or replace the CA (docs/cluster-secret.md)",
        ),
    };
    names.retain(|name| !certificate.is_valid_for(&name.replace('*', "any")));
    let message = format!("the certificate is not valid for {}", names.join(", "));
    (!names.is_empty()).then(|| Problem::new(ProblemKind::CertificateName, &config.name, message, remedy))
}
