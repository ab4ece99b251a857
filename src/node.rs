//! The parts of a running node. All its ports share them; `lifecycle.rs` starts and stops them.

use std::sync::Arc;

use actix_web::web::Data;
use flotilla_raft::{Consensus, Tasks};

use crate::access::Access;
use crate::admission::Admission;
use crate::audit::AuditLog;
use crate::blobs::Blobs;
use crate::cluster::leaving::Departure;
use crate::cluster::settings::MemberSettings;
use crate::config::{Auth, Config};
use crate::documents::in_force::InForce;
use crate::feed::Feed;
use crate::follow::Follows;
use crate::hooks::Hooks;
use crate::http::certificate::PortCertificate;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::guard::Guard;
use crate::http::readiness::Readiness;
use crate::http::record::RequestMetrics;
use crate::inspection::Inspector;
use crate::kubernetes::{Declared, Installation, Kubernetes, Obstacles};
use crate::oci::Oci;
use crate::peer_client::PeerClient;
use crate::problems::Problems;
use crate::running::Running;
use crate::secret::ClusterSecret;
use crate::upkeep::Upkeep;
use crate::uploads::Uploads;
use crate::upstream::Fetcher;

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
    /// What the members are configured with.
    pub(crate) settings: MemberSettings,
    pub(crate) blobs: Blobs,
    pub(crate) uploads: Uploads,
    pub(crate) upkeep: Upkeep,
    /// The Distribution API.
    pub(crate) oci: Arc<Oci>,
    /// Fetches images of other registries.
    pub(crate) fetcher: Fetcher,
    pub(crate) admission: Arc<Admission>,
    /// Reads signatures, scans and SBOMs for people.
    pub(crate) inspector: Inspector,
    /// Knows what runs in Kubernetes.
    pub(crate) running: Running,
    pub(crate) guard: Data<Guard>,
    pub(crate) feed: Feed,
    pub(crate) hooks: Hooks,
    /// Copies the repositories of other sites.
    pub(crate) follows: Follows,
    /// The metrics of the client port.
    pub(crate) requests: RequestMetrics,
    /// The audit log, unless clients need not log in.
    pub(crate) audit: Option<AuditLog>,
    /// The Helm release that this node belongs to, if any.
    pub(crate) installation: Option<Installation>,
    /// What has become of the documents that its ConfigMap declares.
    pub(crate) declared: Declared,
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
    ) -> Self {
        let (config, consensus) = (blobs.config().clone(), blobs.consensus().clone());
        let (readiness, tasks, requests) = (Readiness::default(), Tasks::default(), RequestMetrics::default());
        let documents = InForce::default();
        let uploads = Uploads::new(blobs.clone());
        let upkeep =
            Upkeep::new(blobs.clone(), documents.clone(), readiness.clone(), kubernetes.clone(), installation.clone());
        let oci = Arc::new(Oci::new(uploads.clone(), upkeep.pulls().clone(), documents.clone()));
        let fetcher = Fetcher::new(blobs.clone(), oci.clone(), upkeep.clone());
        let needs_login = config.auth != Auth::Off;
        let issuer = kubernetes.clone().filter(|_| needs_login);
        let access = Access::new(consensus.clone(), documents.clone(), secret.clone(), &config, issuer);
        let admission = Arc::new(Admission::new(
            config.clone(),
            consensus.clone(),
            oci.clone(),
            documents.clone(),
            readiness.clone(),
            fetcher.clone(),
        ));
        let tls = certificates.clients.clone();
        let guard =
            Guard::new(consensus.clone(), readiness.clone(), access, audit.clone(), requests.clone(), &config, tls);
        Self {
            running: Running::new(
                blobs.clone(),
                oci.clone(),
                fetcher.clone(),
                admission.clone(),
                kubernetes,
                upkeep.reporters().clone(),
            ),
            inspector: Inspector::new(consensus.clone(), oci.clone(), upkeep.clone()),
            admission,
            guard: Data::new(guard),
            departure: Departure::default(),
            problems: Problems::default(),
            settings: MemberSettings::default(),
            feed: Feed::start(consensus.clone(), &tasks, readiness.stopping()),
            hooks: Hooks::new(consensus.clone(), blobs.peers().clone(), documents.clone(), config.clone()),
            follows: Follows::new(blobs.clone(), oci.clone(), upkeep.clone()),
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
            upkeep,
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
}
