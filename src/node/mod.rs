//! A running node: [`Node`] connects its parts, and all ports share it. [`cluster`] founds, leaves and recovers a cluster, and
//! [`health`] looks for problems.
//!
//! It **never** opens a port or decides in which order the parts start: `server/` does.

pub(crate) mod auditing;
pub(crate) mod cluster;
pub(crate) mod health;
pub(crate) mod scanning;
mod searching;

use std::sync::Arc;

use actix_web::HttpRequest;
use actix_web::web::{Data, Payload};
use bytes::Bytes;
use flotilla_raft::json::Object;
use flotilla_raft::{Consensus, Tasks, WholeState as _};
use serde::de::DeserializeOwned;

use crate::access::Access;
use crate::access::PrivateCaches;
use crate::access::audit::AuditLog;
use crate::admission::Admission;
use crate::admission::workloads::RunningWorkloads;
use crate::blobs::Blobs;
use crate::cache::Fetcher;
use crate::documents::in_force::InForce;
use crate::documents::registry_names::RegistryNames;
use crate::events::hooks::Hooks;
use crate::events::watch::Watches;
use crate::http::body::read_body;
use crate::http::certificate::PortCertificate;
use crate::http::error::{Code, HttpError};
use crate::http::freshness::Freshness;
use crate::http::guard::Guard;
use crate::http::memory::Share;
use crate::http::mirror::Mirror;
use crate::http::readiness::Readiness;
use crate::http::record::RequestMetrics;
use crate::kubernetes::{Declared, Installation, Kubernetes, Obstacles};
use crate::node::cluster::leaving::Departure;
use crate::node::cluster::settings::MemberSettings;
use crate::node::cluster::spreading::Spreading;
use crate::node::cluster::zones::Zones;
use crate::node::health::of_files::FileProblems;
use crate::peers::client::PeerClient;
use crate::peers::secret::ClusterSecret;
use crate::process::config::{Auth, Config};
use crate::process::problems::Problems;
use crate::registry::maintenance::Maintenance;
use crate::registry::oci::Oci;
use crate::registry::uploads::Uploads;
use crate::registry::view::BlockedBlobs;
use crate::second_site::SecondSites;
use crate::trust::inspection::Inspector;
use crate::trust::inspection::index::{ImageIndex, IndexFile};

/// A running node.
pub(crate) struct Node {
    pub(crate) config: Arc<Config>,
    pub(crate) consensus: Consensus,
    /// Calls the other nodes.
    pub(crate) peers: PeerClient,
    pub(crate) documents: InForce,
    pub(crate) secret: ClusterSecret,
    pub(crate) certificates: Certificates,
    pub(crate) readiness: Readiness,
    /// Whether this node is about to stop.
    pub(crate) departure: Departure,
    /// The background tasks, except those of the Raft group, which stop later.
    pub(crate) tasks: Tasks,
    pub(crate) problems: Problems,
    /// What is wrong with the files that documents name.
    pub(crate) file_problems: FileProblems,
    /// What the members are configured with.
    pub(crate) settings: MemberSettings,
    pub(crate) zones: Arc<Zones>,
    pub(crate) spreading: Spreading,
    pub(crate) blobs: Blobs,
    pub(crate) uploads: Uploads,
    pub(crate) maintenance: Maintenance,
    /// The Distribution API.
    pub(crate) oci: Arc<Oci>,
    /// Fetches images of other registries.
    pub(crate) fetcher: Fetcher,
    pub(crate) admission: Arc<Admission>,
    /// Reads signatures, scans and SBOMs for people.
    pub(crate) inspector: Inspector,
    /// Knows what is in all images.
    pub(crate) index: ImageIndex,
    /// Knows what runs in Kubernetes.
    pub(crate) workloads: RunningWorkloads,
    /// What is known about the scanner.
    pub(crate) scanning: scanning::Scanning,
    pub(crate) guard: Data<Guard>,
    pub(crate) watches: Watches,
    pub(crate) hooks: Hooks,
    /// Copies the repositories of other sites.
    pub(crate) second_sites: SecondSites,
    /// The metrics of the client port.
    pub(crate) requests: RequestMetrics,
    /// The audit log, unless clients need not log in.
    pub(crate) audit: Option<AuditLog>,
    /// The Helm release that this node belongs to, if any.
    pub(crate) installation: Option<Installation>,
    /// What has become of the documents that its ConfigMap declares.
    pub(crate) declared: Declared,
    /// Which blobs only blocked images have.
    pub(crate) blocked_blobs: BlockedBlobs,
    /// What keeps the pods of dead nodes in its Services.
    pub(crate) obstacles: Obstacles,
}

/// The certificates of a node's ports.
pub(crate) struct Certificates {
    /// `None` without HTTPS.
    pub(crate) clients: Option<Arc<PortCertificate>>,
    /// `None` if the webhooks are not served.
    pub(crate) webhooks: Option<Arc<PortCertificate>>,
}

impl Node {
    /// Connects the parts. `kubernetes` is the API server, if there is one.
    pub(crate) fn new(
        blobs: Blobs,
        secret: ClusterSecret,
        certificates: Certificates,
        audit: Option<AuditLog>,
        kubernetes: Option<Kubernetes>,
        installation: Option<Installation>,
        index_file: IndexFile,
    ) -> Self {
        let config = blobs.config().clone();
        let consensus = blobs.consensus().clone();
        let readiness = Readiness::default();
        let tasks = Tasks::default();
        let requests = RequestMetrics::default();
        let documents = InForce::new(RegistryNames::configured(&config));
        let uploads = Uploads::new(blobs.clone());
        let maintenance = Maintenance::new(
            blobs.clone(),
            documents.clone(),
            readiness.clone(),
            kubernetes.clone(),
            installation.clone(),
        );
        let oci = Arc::new(Oci::new(uploads.clone(), maintenance.clone(), documents.clone()));
        let private_caches = PrivateCaches::new(consensus.clone(), documents.upstreams());
        let fetcher = Fetcher::new(blobs.clone(), oci.clone(), maintenance.clone(), private_caches.clone());
        let needs_login = config.auth != Auth::Off;
        let issuer = if needs_login { kubernetes.clone() } else { None };
        let access = Access::new(consensus.clone(), documents.clone(), secret.clone(), &config, issuer, private_caches);
        let admission = Arc::new(Admission::new(
            config.clone(),
            consensus.clone(),
            oci.clone(),
            documents.clone(),
            readiness.clone(),
            fetcher.clone(),
            secret.clone(),
        ));
        let tls = certificates.clients.clone();
        let mirror = Mirror::new(consensus.clone(), documents.upstreams(), &config, tls, Box::new(fetcher.clone()));
        let guard =
            Guard::new(consensus.clone(), readiness.clone(), access, audit.clone(), requests.clone(), &config, mirror);
        let inspector = Inspector::new(consensus.clone(), oci.clone(), maintenance.clone());
        Self {
            workloads: RunningWorkloads::new(
                blobs.clone(),
                oci.clone(),
                fetcher.clone(),
                admission.clone(),
                kubernetes,
                maintenance.reporters().clone(),
            ),
            index: ImageIndex::new(index_file, inspector.clone(), blobs.disk().clone(), requests.clone(), &config),
            inspector,
            admission,
            guard: Data::new(guard),
            scanning: scanning::Scanning::default(),
            blocked_blobs: BlockedBlobs::default(),
            departure: Departure::default(),
            problems: Problems::default(),
            file_problems: FileProblems::default(),
            settings: MemberSettings::default(),
            spreading: Spreading::default(),
            zones: Arc::new(Zones::new(blobs.clone(), maintenance.clone(), readiness.clone(), installation.clone())),
            watches: Watches::start(consensus.clone(), &tasks, readiness.stopping()),
            hooks: Hooks::new(consensus.clone(), blobs.peers().clone(), documents.clone(), config.clone()),
            second_sites: SecondSites::new(blobs.clone(), oci.clone(), maintenance.clone()),
            peers: blobs.peers().clone(),
            config,
            consensus,
            documents,
            secret,
            certificates,
            readiness,
            tasks,
            blobs,
            uploads,
            maintenance,
            oci,
            fetcher,
            requests,
            audit,
            installation,
            declared: Declared::default(),
            obstacles: Obstacles::default(),
        }
    }

    /// See [`Freshness::catch_up`].
    pub(crate) async fn catch_up(&self) -> Result<Freshness, HttpError> {
        Freshness::catch_up(&self.consensus).await
    }

    /// Reads a whole request body, as [`read_body`] does. The share reserves its memory until it is dropped.
    pub(crate) async fn read_body(
        &self,
        request: &HttpRequest,
        payload: Payload,
        limit: u64,
    ) -> Result<(Bytes, Share), HttpError> {
        let mut memory = self.oci.bodies.share();
        let body = read_body(request, payload, limit, self.config.body_timeout, &mut memory).await?;
        Ok((body, memory))
    }

    /// Reads a request body that is a JSON object.
    pub(crate) async fn read_json<T: DeserializeOwned>(
        &self,
        request: &HttpRequest,
        payload: Payload,
        limit: u64,
    ) -> Result<T, HttpError> {
        let (body, _memory) = self.read_body(request, payload, limit).await?;
        match serde_json::from_slice(&body) {
            Ok(Object(value)) => Ok(value),
            Err(error) => Err(HttpError::bad_request(Code::Unsupported, error.to_string())),
        }
    }

    /// Whether an operator may have to add the key to webhook configurations. The nodes of the Helm chart do it themselves,
    /// but not in the clusters that only report. Does blocking I/O.
    pub(crate) fn needs_webhook_key_by_hand(&self) -> bool {
        let is_only_cluster = || self.documents.clusters(self.consensus.registry()).is_ok_and(|all| all.is_empty());
        self.config.admission.listen.is_some()
            && self.config.needs_webhook_key()
            && (self.config.kubernetes_release.is_none() || !is_only_cluster())
    }
}
