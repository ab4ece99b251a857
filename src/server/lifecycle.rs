//! The life of a node: starts storage → raft → services → HTTP, and stops them in the opposite order.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::web;
use anyhow::Context as _;
use flotilla_raft::{
    Consensus, DocumentKind, Levels, NodeId, NodeRecord, Options, StartError, Stopped, Task, WholeState as _,
};
use flotilla_storage::{BlobStore, StorageError, data_dir, durable_file, reserve, self_test};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::access::audit::{AuditLog, note_interruption};
use crate::api::documents::declared;
use crate::blobs::Blobs;
use crate::documents::{self, Document};
use crate::http::certificate::{CertificateSource, PortCertificate};
use crate::http::readiness::Readiness;
use crate::kubernetes::{Controller, Failover, Installation, Kubernetes, Notice};
use crate::node::auditing::Auditing;
use crate::node::cluster::recovery::StartRequest;
use crate::node::cluster::surplus::{self, Shrinking};
use crate::node::cluster::{founding, recovery};
use crate::node::{Certificates, Node, health, scanning};
use crate::peers::client::PeerClient;
use crate::peers::node_id::node_id_text;
use crate::peers::secret::ClusterSecret;
use crate::peers::{node_id, secret};
use crate::process::blocking::blocking;
use crate::process::config::{AdmissionConfig, Auth, Config, TlsFiles, Upgrade};
use crate::process::signals;
use crate::registry::uploads::Uploads;
use crate::server::incompatible;
use crate::server::ports::{self, Ports, bind};
use crate::trust::inspection::index::IndexFile;

/// How long a node that finds no majority after its start waits before it serves its own state.
const SERVE_ALONE_AFTER: Duration = Duration::from_secs(30);

/// How often a node that starts without a quorum asks its peers which cluster they belong to.
const CLUSTER_CHECKED_EVERY: Duration = Duration::from_secs(2);

/// How long Kubernetes may take to mount a Secret that exists. It only mounts a new one when it starts a container.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a stopping node waits until the cluster has its latest pulls.
const SAVING_TIMEOUT: Duration = Duration::from_secs(2);

/// How often to check whether the log or the state has failed without calling the hook.
const STORAGE_CHECKED_EVERY: Duration = Duration::from_secs(5);

/// How long a node runs on after its log or state has failed, so that the requests that failed get their responses.
const LAST_RESPONSES_WITHIN: Duration = Duration::from_millis(50);

/// How often to check whether something else fills the disk.
const RESERVE_CHECKED_EVERY: Duration = Duration::from_secs(1);

/// The contents of an opened data directory.
struct OpenedDataDir {
    /// Keeps other processes from using the directory.
    lock: durable_file::Lock,
    node_id: NodeId,
    clusters: ClusterIds,
    disk: BlobStore,
}

/// The cluster ids that a data directory records.
struct ClusterIds {
    /// The cluster that the node belongs to.
    current: Option<Uuid>,
    /// The cluster from which the data was recovered.
    former: Option<Uuid>,
}

/// The files, besides its log, state and blobs, that a node opens at its start.
struct StartFiles {
    secret: ClusterSecret,
    certificates: Certificates,
    /// The audit log; `None` with `auth = off`.
    audit: Option<AuditLog>,
    /// The policies in `admission.policies`. An error only stops a node that has no state yet.
    first_policies: anyhow::Result<Option<Vec<Document>>>,
}

/// Runs a node until it is told to stop.
///
/// # Errors
/// A file cannot be opened, an address cannot be bound, or the node had to stop by itself.
pub(crate) async fn run(config: Config) -> anyhow::Result<()> {
    let stop_request = signals::stop_request()?;
    ports::raise_file_limit();
    let listen = config.listen;
    let kept = config.clone();
    match serve(config, &stop_request).await {
        Err(reason) if incompatible::is_reason(&reason) => {
            let exit_guard = exit_on_signal(&stop_request);
            // The probes use HTTPS, too.
            let certificate =
                tokio::task::spawn_blocking(move || client_certificate(&kept, &ClusterSecret::open(&kept)?)).await?;
            let certificate = certificate.unwrap_or_else(|error| {
                tracing::error!(reason = format!("{error:#}"), "cannot serve HTTPS");
                None
            });
            let listener = bind(listen, "listen").await?;
            drop(exit_guard);
            incompatible::explain(listener, certificate, &reason, stop_request).await
        }
        ended => ended,
    }
}

/// Makes a signal end the process at once, whatever it is waiting for, until the handle is dropped. A node that serves
/// no port has nothing to hand over, and every step of its start must survive a power cut anyway.
fn exit_on_signal(stop_request: &CancellationToken) -> AbortOnDropHandle<()> {
    let requested = stop_request.clone().cancelled_owned();
    AbortOnDropHandle::new(tokio::spawn(async {
        requested.await;
        tracing::info!("stopped during the start");
        std::process::exit(0)
    }))
}

async fn serve(config: Config, stop_request: &CancellationToken) -> anyhow::Result<()> {
    let exit_guard = exit_on_signal(stop_request);
    let config = Arc::new(config);
    // The client address is only checked here, and not kept. Opening a large state takes many seconds, and clients only
    // try another node if this one refuses their connection.
    drop(bind(config.listen, "listen").await?);
    let peer_listener = bind(config.peer_listen, "peer_listen").await?;
    let OpenedDataDir { lock, node_id, clusters, disk } = {
        let config = config.clone();
        tokio::task::spawn_blocking(move || open(&config).map_err(|error| with_remedy(error, &config))).await??
    };
    log_start(&config, node_id);
    let index_file = IndexFile::open(&config.data_dir);

    let installation = match &config.kubernetes_release {
        Some(name) => Installation::connect(name, config.kubeconfig.as_deref()).await?,
        None => None,
    };
    let installation = installation.map(|found| found.with_optional_role(config.kubernetes.role_optional));
    if let Some(installation) = &installation
        && !config.secret_file.exists()
    {
        installation.provide_secret(|| secret::generate_for(&config)).await?;
        let mounted = tokio::time::timeout(MOUNT_TIMEOUT, async {
            while !config.secret_file.exists() {
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        });
        if mounted.await.is_err() {
            tracing::info!("exiting, so that Kubernetes restarts this container with the cluster secret");
            return Ok(());
        }
    }

    let StartFiles { secret, certificates, audit, first_policies } = {
        let config = config.clone();
        blocking(move || open_start_files(&config)).await??
    };
    if let Some(installation) = &installation
        && let Some(certificate) = &certificates.clients
        && config.tls.files().is_none()
    {
        add_service_addresses(installation, &config.name, certificate.clone()).await?;
    }
    let kubernetes = match Kubernetes::connect(config.kubeconfig.as_deref(), config.kubernetes_release.as_deref()).await
    {
        // Without authentication, no login depends on Kubernetes.
        Err(error) if config.auth == Auth::Off => {
            tracing::warn!(error = format!("{error:#}"), "cannot connect to Kubernetes");
            None
        }
        connected => connected?,
    };

    let dialer = secret.dialer()?;
    let started = Consensus::start(options(&config, node_id, clusters), &dialer).await;
    let consensus = started.map_err(|error| with_remedy(error.into(), &config))?;
    let blobs = Blobs::new(consensus.clone(), disk, config.clone(), PeerClient::new(&dialer)?);
    let node = web::Data::new(Node::new(blobs, secret, certificates, audit, kubernetes, installation, index_file));

    if let Some(auditing) = Auditing::of(&node) {
        auditing.start(&node).await?;
    }
    drop(exit_guard);

    let ports = Ports::serve(&node, peer_listener).await?;
    match first_policies {
        Ok(None) => {}
        Ok(Some(policies)) => {
            node.tasks
                .spawn("initial policies", |task| documents::initial_policies::put(consensus.clone(), policies, task));
        }
        Err(error) if consensus.is_empty() => return Err(error),
        // Later starts do not need this file. If the cluster never got a policy, its webhooks deny everything.
        Err(error) => tracing::error!(reason = format!("{error:#}"), "cannot read the first policies"),
    }
    start_tasks(&node);
    let _watchdog = AbortOnDropHandle::new(tokio::spawn(health::watchdog::run(consensus.clone())));

    let ended = wait(&consensus, stop_request).await.map_err(|error| with_remedy(error, &config));
    stop(&node, ports, ended.is_ok()).await;
    let was_removed = ended.as_ref().is_err_and(|reason| matches!(reason.downcast_ref(), Some(Stopped::Removed(_))));
    let ended = if was_removed && was_surplus(&node).await { join_at_next_start(&config).await } else { ended };
    drop(lock);
    ended
}

fn log_start(config: &Config, node_id: NodeId) {
    let data_dir = std::path::absolute(&config.data_dir).unwrap_or_else(|_| config.data_dir.clone());
    tracing::info!(
        node_id = node_id_text(node_id),
        name = config.name,
        version = env!("CARGO_PKG_VERSION"),
        data_dir = %data_dir.display(),
        "starting"
    );
    if config.listen.ip().is_loopback() {
        tracing::info!("listening on a loopback address: clients on other machines cannot connect");
    } else if config.auth == Auth::Off {
        tracing::warn!("auth = off: anyone who can reach this node can pull, push, delete and change policies");
    }
}

/// Reads the cluster secret, the certificates and the first policies, and starts the audit log. Does blocking I/O.
fn open_start_files(config: &Config) -> anyhow::Result<StartFiles> {
    let secret = ClusterSecret::open(config)?;

    let mut webhooks = None;
    if config.admission.listen.is_some() {
        webhooks = Some(certificate(config.admission.tls(), config, &secret).context("admission")?);
    }
    let certificates = Certificates { clients: client_certificate(config, &secret)?, webhooks };

    let mut audit = None;
    if config.auth != Auth::Off || config.audit.without_auth {
        let started = AuditLog::start(&config.data_dir.join("audit"), &config.name, &config.audit);
        audit = Some(started.context("cannot start the audit log")?);
    } else {
        note_interruption(&config.data_dir.join("audit")).context("cannot note the gap in the audit log")?;
    }
    Ok(StartFiles { secret, certificates, audit, first_policies: first_policies(&config.admission) })
}

/// Whether Kubernetes has a note that this node was removed because it was surplus. Any other node that its cluster
/// does not know must keep its state, because the members may have been restored from older disks.
async fn was_surplus(node: &Node) -> bool {
    let Some(installation) = &node.installation else { return false };
    let noted = installation.was_surplus(&node.config.name, &node_id_text(node.consensus.node_id())).await;
    noted.unwrap_or_else(|error| {
        tracing::warn!(error = format!("{error:#}"), "cannot ask Kubernetes whether this node was surplus");
        false
    })
}

/// Makes this node join as a new member at its next start, and keep its blobs. A surplus node whose pod has returned is
/// wanted again.
async fn join_at_next_start(config: &Config) -> anyhow::Result<()> {
    let data_dir = config.data_dir.clone();
    blocking(move || StartRequest::Rebuild.request(&data_dir)).await??;
    tracing::info!(
        "this node was removed from the cluster; exiting, so that Kubernetes restarts it and it joins again"
    );
    Ok(())
}

/// Starts the tasks that do not need a cluster, and the task that finds the cluster and then starts the other tasks.
fn start_tasks(node: &web::Data<Node>) {
    let Node { tasks, config, consensus, certificates, .. } = node.get_ref();
    tasks.every("disk reserve", RESERVE_CHECKED_EVERY, config, |config| async move {
        blocking(move || reserve::hold(&config.data_dir).map(drop)).await?
    });
    health::watch(node);
    node.guard.pools.connections.start(tasks);
    node.admission.start(tasks);
    recovery::withdraw_once_healthy(tasks, consensus.clone(), config.data_dir.clone());
    node.secret.follow(tasks, consensus.clone());
    if let Some(certificate) = &certificates.clients {
        certificate.follow(tasks, "client certificate");
    }
    if let Some(certificate) = &certificates.webhooks {
        certificate.follow(tasks, "webhook certificate");
    }

    if let Some(installation) = node.installation.clone() {
        let failover = Failover {
            installation: installation.clone(),
            consensus: consensus.clone(),
            obstacles: node.obstacles.clone(),
        };
        tasks.spawn("failover", |task| failover.run(task));
        Shrinking::start(installation.clone(), consensus.clone(), config.kubernetes.remove_after, tasks);
        let secret = node.secret.clone();
        let admission = node.admission.clone();
        let controller = Controller {
            installation,
            consensus: consensus.clone(),
            authority: move || secret.get().authority.clone(),
            webhook_key: move || admission.webhook_key(),
            has_webhooks: config.admission.listen.is_some(),
            signs_webhooks: config.admission.tls().is_none(),
            problems: node.problems.clone(),
        };
        tasks.spawn("kubernetes", |task| controller.run(task));
    }
    tasks.spawn("start", |task| start(node.clone(), task));
}

/// Locks, checks and opens the data directory, and rebuilds or recovers it if that was requested. Does blocking I/O.
fn open(config: &Config) -> anyhow::Result<OpenedDataDir> {
    let dir = &config.data_dir;
    durable_file::create_dir_durably(dir)?;
    let lock = durable_file::lock_folder(dir)?;
    reserve::release_for_start(dir)?;

    let others: Vec<_> = config.peers.iter().filter(|peer| **peer != config.peer_advertise).cloned().collect();
    recovery::rebuild_if_requested(dir, &others, || ClusterSecret::open(config)?.dialer())?;
    data_dir::check(dir)?;
    self_test(dir)?;
    let blobs = BlobStore::open(dir, config.min_free.as_u64()).map_err(|error: StorageError| anyhow::anyhow!(error))?;
    recovery::recover_if_requested(dir, record(config), &blobs, || ClusterSecret::open(config)?.dialer())?;

    let clusters = ClusterIds { current: node_id::cluster_of(dir)?, former: node_id::former_cluster_of(dir)? };
    Ok(OpenedDataDir { lock, node_id: node_id::load_or_make(dir)?, clusters, disk: blobs })
}

/// Adds advice to an error if its cause is damage to the node's own data.
fn with_remedy(error: anyhow::Error, config: &Config) -> anyhow::Error {
    use StorageError::{Corrupt, Sled, TailLost};
    let cause = match error.downcast_ref() {
        Some(StartError::Storage(cause)) => Some(cause),
        _ => error.downcast_ref(),
    };
    match cause {
        Some(Corrupt { .. } | Sled { .. } | TailLost { .. }) => error.context(remedy(&config.data_dir)),
        _ => error,
    }
}

/// The advice for an operator if the log or the state in a data directory is damaged.
pub(crate) fn remedy(data_dir: &Path) -> String {
    format!(
        "cannot use the data in {0}. If the disk is healthy and other nodes have a quorum, run `flotilla node rebuild \
         --data-dir {0} --url URL --yes` with the URL of one of them, and restart this node: it copies everything from \
         there, and keeps its blobs. Otherwise, keep this directory, and restore a backup into a new one",
        data_dir.display()
    )
}

fn record(config: &Config) -> NodeRecord {
    NodeRecord {
        name: config.name.clone(),
        peer_address: config.peer_advertise.clone(),
        url: config.advertise_url.clone(),
    }
}

fn first_policies(config: &AdmissionConfig) -> anyhow::Result<Option<Vec<Document>>> {
    let Some(path) = config.policies.as_deref() else { return Ok(None) };
    documents::initial_policies::read(path).map(Some).context("admission.policies")
}

/// The certificate of a port: from its files, or else from the cluster's authority. Does blocking I/O.
fn certificate(
    files: Option<TlsFiles>,
    config: &Config,
    secret: &ClusterSecret,
) -> anyhow::Result<Arc<PortCertificate>> {
    let source = match files {
        Some(files) => CertificateSource::Files(files),
        None => CertificateSource::Authority(secret.clone(), config.tls.names.clone()),
    };
    PortCertificate::load(source).map(Arc::new)
}

/// Adds the addresses of the Services to an issued certificate. Machines connect to these addresses, and must accept
/// the certificate from the first request on.
async fn add_service_addresses(
    installation: &Installation,
    pod: &str,
    certificate: Arc<PortCertificate>,
) -> anyhow::Result<()> {
    match installation.service_addresses(pod).await {
        Ok(addresses) => blocking(move || certificate.add_services(addresses)).await?,
        Err(error) => {
            tracing::warn!(%error, "cannot read the Services; the certificate gets their addresses from DNS");
            Ok(())
        }
    }
}

/// The certificate of the client port; `None` without HTTPS. Does blocking I/O.
fn client_certificate(config: &Config, secret: &ClusterSecret) -> anyhow::Result<Option<Arc<PortCertificate>>> {
    if !config.tls.enabled {
        return Ok(None);
    }
    certificate(config.tls.files(), config, secret).map(Some).context("tls")
}

fn options(config: &Config, node_id: NodeId, clusters: ClusterIds) -> Options {
    Options {
        data_dir: config.data_dir.clone(),
        min_free_bytes: config.min_free.as_u64(),
        node_id,
        record: record(config),
        peers: config.peers.clone(),
        cluster_id: clusters.current,
        former_cluster: clusters.former,
        awaits_restore: config.await_restore,
        snapshot_every: config.raft.snapshot_every,
        keep: config.raft.keep,
        heartbeat: config.raft.heartbeat,
        election_min: config.raft.election_min,
        election_max: config.raft.election_max,
        voters_max: config.raft.max_voters,
        replicas: config.replicas,
        min_copies: config.min_copies,
        // Pods of a StatefulSet with the same name share a volume, whose lock only one of them gets.
        replace_lost_nodes: config.kubernetes_release.is_some(),
        upgrade_after: (config.upgrade == Upgrade::Auto).then_some(Options::UPGRADE_AFTER),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        levels: Levels::SUPPORTED,
    }
}

/// Runs the steps that follow the opening of the ports: finds the cluster, catches up, and becomes ready.
async fn start(node: web::Data<Node>, task: Task) {
    let Node { consensus, config, readiness, .. } = node.get_ref();
    let checked = node.clone();
    // Completing it would end the pinning for webhooks that were registered without a key.
    if blocking(move || checked.needs_webhook_key_by_hand()).await.unwrap_or(true) {
        consensus.hold_upgrade("the admission webhooks may have to be registered again", true);
    }
    founding::wait_while_held(consensus).await;
    consensus.recognised().await;
    founding::join_or_found(consensus, config, readiness, node.installation.as_ref()).await;
    consensus.name_cluster().await;
    founding::wait_for_floor(consensus).await;

    let registry = consensus.registry().clone();
    let dir = config.data_dir.clone();
    let kept = tokio::task::spawn_blocking(move || match registry.cluster_id()? {
        Some(cluster_id) => node_id::keep_cluster(&dir, cluster_id),
        None => Ok(()),
    });
    if let Err(error) = kept.await.map_err(anyhow::Error::from).and_then(|kept| kept) {
        tracing::error!(reason = format!("{error:#}"), "cannot store the cluster's id");
    }

    node.maintenance.limit_storage(&node.tasks).await;
    node.maintenance.start(&node.tasks);
    node.uploads.start(&node.tasks);
    node.workloads.start(&node.tasks);
    node.inspector.start(&node.tasks);
    node.index.start(&node.tasks);
    node.fetcher.start(&node.tasks);
    node.hooks.start(&node.tasks);
    node.second_sites.start(&node.tasks);
    declared::start(&node);
    scanning::oversight::start(&node);
    node.tasks.spawn("zone", |task| node.zones.clone().run(task));

    wait_until_able_to_serve(&node).await;
    readiness.started();
    task.succeeded();
    tracing::info!(log_index = consensus.applied_index(), "ready");
    let is_unused = |kind: DocumentKind| consensus.registry().kind_revision(kind).is_ok_and(|revision| revision == 0);
    let login_kinds = [DocumentKind::User, DocumentKind::Robot, DocumentKind::Issuer];
    if config.auth != Auth::Off && login_kinds.into_iter().all(is_unused) {
        tracing::info!("nobody can log in yet: create the first administrator with `flotilla user add NAME --admin`");
    }

    // A node may have started without a quorum.
    while !readiness.has_caught_up() {
        match consensus.read_barrier().await {
            Ok(()) => readiness.caught_up(),
            Err(_) => tokio::time::sleep(Duration::from_secs(1)).await,
        }
    }
}

/// Waits until this node has caught up, or has been without a quorum for so long that it serves its own state.
async fn wait_until_able_to_serve(node: &Node) {
    let Node { consensus, readiness, secret, .. } = node;
    let mut began = Instant::now();
    let mut last_cluster_check = Instant::now();
    loop {
        if consensus.read_barrier().await.is_ok() {
            readiness.caught_up();
            return;
        }

        // Peers that did not answer at first may turn out to belong to another cluster.
        if last_cluster_check.elapsed() > CLUSTER_CHECKED_EVERY {
            let has_waited = consensus.recognised().await;
            if has_waited {
                // Otherwise, one missed answer of those peers would make this node serve its own state.
                began = Instant::now();
            }
            last_cluster_check = Instant::now();
        }

        // While there is a majority, the other nodes serve newer state, however long this one takes to catch up. Nodes
        // that use another peer protocol do so, too.
        let is_alone = began.elapsed().min(consensus.quorum_lost_for()) > SERVE_ALONE_AFTER;
        // A node whose secret differs from that of all other nodes must not look ready. Otherwise, Kubernetes would
        // stop the next node.
        let has_other_secret = secret.strangers() > 0 && secret.strangers() + 1 >= consensus.members().len();
        if is_alone && !has_other_secret && consensus.incompatible_peer().is_none() {
            tracing::warn!("no quorum; serving this node's own state, which may be stale");
            return;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits for the first error of the log or the state: a failed read or write, or a damaged row.
async fn storage_failed(consensus: &Consensus) -> StorageError {
    static FAILED: Notify = Notify::const_new();
    flotilla_storage::set_failure_hook(|| FAILED.notify_one());
    loop {
        if let Err(error) = consensus.storage_busy_for() {
            return error;
        }
        let _ = tokio::time::timeout(STORAGE_CHECKED_EVERY, FAILED.notified()).await;
    }
}

/// Waits for a signal, or for the node to stop by itself.
async fn wait(consensus: &Consensus, stop_request: &CancellationToken) -> anyhow::Result<()> {
    let storage_error = tokio::select! {
        () = stop_request.cancelled() => return Ok(()),
        error = storage_failed(consensus) => error,
        // Prefer the storage error, if there is one, because openraft only reports it as text.
        reason = consensus.stopped() => match consensus.storage_busy_for() {
            Ok(_) => return Err(anyhow::Error::new(reason).context("the node cannot continue")),
            Err(error) => error,
        },
    };
    tokio::time::sleep(LAST_RESPONSES_WITHIN).await;
    Err(storage_error.into())
}

/// Whether the node is still starting, and has found no quorum. Then no client and no other node depends on it.
fn is_waiting_for_quorum(node: &Node) -> bool {
    let Node { consensus, readiness, .. } = node;
    let voters: Vec<_> = consensus.members().iter().filter(|member| member.voter).map(|member| member.id).collect();
    let found = voters.iter().filter(|id| **id == consensus.node_id() || consensus.reachable(**id)).count();
    !readiness.is_started() && found <= voters.len() / 2
}

/// Waits until the other pods can do without this one, because Kubernetes may replace a pod while another is down. Does
/// not wait if the pods that should remain are too few to become a quorum.
async fn wait_for_others(node: &Node, installation: &Installation, limit: Duration) {
    let consensus = &node.consensus;
    let voters = consensus.members().iter().filter(|member| member.voter).count();
    let remaining = match installation.size().await {
        Ok(None) => 0,
        Ok(Some(size)) => {
            surplus::note_size(consensus, installation, size.replicas);
            size.replicas
        }
        Err(error) => {
            tracing::warn!(error = format!("{error:#}"), "cannot ask Kubernetes how many pods remain");
            voters
        }
    };
    if remaining < surplus::REPLICAS_MIN && remaining <= voters / 2 {
        return;
    }
    if let Err(reason) = node.departure.wait_for_others(consensus, &node.peers, limit).await {
        tracing::warn!(reason, "stopping although the others need this node: the waiting time has expired");
        let message = format!("{} had to stop, although {reason}", consensus.record().name);
        let reported = installation.report(&Notice::warning("StoppedTooEarly", message), consensus.now_ms()).await;
        if let Err(error) = reported {
            tracing::warn!(error = format!("{error:#}"), "cannot report this to Kubernetes");
        }
    }
}

/// Waits for requests and uploads in progress. New connections are still accepted, and get the response that this node
/// is not ready. Otherwise, they would hang until the end.
async fn finish_requests(readiness: &Readiness, uploads: &Uploads, limit: Duration) {
    let began = Instant::now();
    while readiness.is_busy(limit / 3) || uploads.is_uploaded_to() {
        if began.elapsed() > limit {
            tracing::warn!(
                requests = readiness.in_flight(),
                "aborting the remaining requests: the time to finish them is over"
            );
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Stops the tasks, the ports, and then storage. A node that cannot continue waits for nothing, because requests would
/// only fail: the sooner it stops, the sooner it starts again.
async fn stop(node: &Node, ports: Ports, is_graceful: bool) {
    let consensus = &node.consensus;
    let limit = node.config.shutdown_timeout;
    tracing::info!("stopping");
    if let Some(installation) = &node.installation
        && is_graceful
        && !is_waiting_for_quorum(node)
    {
        wait_for_others(node, installation, limit).await;
    }

    node.departure.announce();
    node.readiness.stop();
    node.tasks.stop();
    let saving = if node.readiness.is_started() { Some(tokio::spawn(node.maintenance.clone().finish())) } else { None };
    if is_graceful {
        let saving_index = tokio::spawn(node.index.clone().finish());
        consensus.hand_over().await;
        tokio::join!(finish_requests(&node.readiness, &node.uploads, limit), node.admission.drain());
        if let Some(saving) = saving {
            let saved = async {
                let _ = saving.await;
                // The first report lacks the pulls that were still in progress.
                node.maintenance.save_pulls().await;
            };
            let _ = tokio::time::timeout(SAVING_TIMEOUT, saved).await;
        }
        let _ = tokio::time::timeout(SAVING_TIMEOUT, saving_index).await;
        // With five voters, a leader that is stopping too may have chosen this node in the meantime.
        consensus.hand_over().await;
    }

    ports.clients.stop(false).await;
    if let Some(webhooks) = ports.webhooks {
        // Each call has its own, short deadline.
        webhooks.stop(true).await;
    }
    if let Some(auditing) = Auditing::of(node) {
        auditing.finish().await;
    }
    consensus.shutdown().await;
    ports.peers.stop(false).await;
    tracing::info!("stopped");
}
