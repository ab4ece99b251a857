//! What a node does in the background. It fetches missing blobs ([`repair`]), verifies those that it has ([`scrub`]), deletes
//! unused ones ([`collect`]), and gives up those that belong on other nodes ([`surplus`]). The leader also deletes old tags
//! ([`retention`]), and finishes the deletion of repositories.

mod blind_spots;
mod byte_rate;
mod collect;
mod companions;
mod confirmation;
mod delete_repository;
mod deletion_warnings;
mod error;
mod freeing;
mod image_use;
mod in_use;
mod newest;
mod notice;
mod overview;
mod pull_tally;
mod pulls;
mod repair;
mod retention;
mod scrub;
mod storage_limit;
mod surplus;
mod untagged;
mod unused;

use std::sync::Arc;

use flotilla_raft::{Consensus, Tasks};
use parking_lot::Mutex;

use crate::blobs::Blobs;
use crate::documents::in_force::InForce;
use crate::http::readiness::Readiness;
use crate::kubernetes::{Installation, Kubernetes};
use crate::process::config::{Auth, Config};
use crate::registry::other_clusters::Reporters;
use crate::registry::other_clusters::contacts::Contacts;
use crate::registry::other_clusters::replicas::Replicas;
pub(crate) use byte_rate::Rate;
use confirmation::Questions;
pub(crate) use in_use::InUse;
use in_use::ListPermissions;
use scrub::Scrub;

pub(crate) use collect::CollectionRun;
pub(crate) use deletion_warnings::PlannedDeletion;
pub(crate) use error::CollectError;
pub(crate) use freeing::FreedSpace;
pub(crate) use overview::UntaggedSearch;
pub(crate) use pull_tally::Requester;
pub(crate) use pulls::Pulls;
pub(crate) use retention::{Expired, PlannedTags};
pub(crate) use scrub::{NodeScrub, Verification, take_back};
pub(crate) use storage_limit::{SharedDisk, StorageSize};
pub(crate) use unused::{UnusedImage, UnusedImages, UnusedList};

/// The maintenance of this node's blobs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Maintenance {
    config: Arc<Config>,
    consensus: Consensus,
    blobs: Blobs,
    own: Arc<Own>,
}

struct Own {
    /// How fast missing blobs are fetched.
    repair_rate: Rate,
    questions: Questions,
    readiness: Readiness,
    scrub: Scrub,
    /// Held while all files are compared with the state, so that this happens only once at a time.
    walking: tokio::sync::Mutex<()>,
    pulls: Pulls,
    storage_size: Mutex<StorageSize>,
    documents: InForce,
    /// Knows which images run.
    kubernetes: Option<Kubernetes>,
    /// Knows which images run in other clusters.
    reporters: Reporters,
    /// Knows which images are in use at the sites that follow this one.
    replicas: Replicas,
    contacts: Contacts,
    permissions: Mutex<ListPermissions>,
    /// The Helm release that this node belongs to, if any.
    installation: Option<Installation>,
}

impl Maintenance {
    /// Creates the maintenance of a node. Nothing runs until [`Maintenance::start`] is called.
    pub(crate) fn new(
        blobs: Blobs,
        documents: InForce,
        readiness: Readiness,
        kubernetes: Option<Kubernetes>,
        installation: Option<Installation>,
    ) -> Self {
        let config = blobs.config().clone();
        let consensus = blobs.consensus().clone();
        let contacts = Contacts::new(consensus.clone(), blobs.peers().clone());
        let own = Own {
            repair_rate: Rate::new(config.repair_rate.as_u64()),
            questions: Questions::default(),
            readiness,
            scrub: Scrub::new(&config.data_dir, config.scrub_period),
            walking: tokio::sync::Mutex::default(),
            pulls: Pulls::default(),
            storage_size: Mutex::default(),
            reporters: Reporters::new(consensus.clone(), blobs.peers().clone(), documents.clone()),
            replicas: Replicas::new(consensus.clone(), documents.clone(), contacts.clone(), config.auth == Auth::Off),
            contacts,
            documents,
            kubernetes,
            permissions: Mutex::default(),
            installation,
        };
        Self { config, consensus, blobs, own: Arc::new(own) }
    }

    pub(crate) fn documents(&self) -> &InForce {
        &self.own.documents
    }

    /// The other Kubernetes clusters.
    pub(crate) fn reporters(&self) -> &Reporters {
        &self.own.reporters
    }

    /// The Kubernetes cluster that this node is connected to.
    pub(crate) fn kubernetes(&self) -> Option<&Kubernetes> {
        self.own.kubernetes.as_ref()
    }

    /// The sites that follow this one.
    pub(crate) fn replicas(&self) -> &Replicas {
        &self.own.replicas
    }

    /// When this site last heard from other sites.
    pub(crate) fn contacts(&self) -> &Contacts {
        &self.own.contacts
    }

    /// Starts the background tasks.
    pub(crate) fn start(&self, tasks: &Tasks) {
        self.reporters().start(tasks);
        tasks.spawn("repair", |task| repair::Repair::new(self.clone()).run(task));
        tasks.every("pull times", pulls::REPORT_EVERY, self, |this| async move {
            this.pulls().report(&this.consensus).await
        });
        tasks.every("registry time", collect::LOOK_EVERY, self, Self::keep_time);
        tasks.spawn("garbage collection", |task| self.clone().collect_by_itself(task));
        tasks.spawn("retention", |task| self.clone().retain_by_itself(task));
        tasks.spawn("file deletion", |task| self.clone().remove_collected(task));
        tasks.every_within(
            "surplus copies",
            surplus::LOOK_EVERY,
            flotilla_raft::LONG_ROUND,
            self,
            Self::remove_surplus,
        );
        tasks.spawn("scrub", |task| self.clone().scrub_by_itself(task));
        tasks.spawn("suspected files", |task| self.clone().verify_suspected(task));
        if self.own.kubernetes.is_some() {
            tasks.every("permissions in Kubernetes", in_use::LOOK_EVERY, self, Self::check_permissions);
        }
    }

    /// Saves what the stopped tasks only had in memory.
    pub(crate) async fn finish(self) {
        futures::join!(self.save_scrub(), self.save_pulls());
    }

    /// Reports the pulls that this node only has in memory, before it stops.
    pub(crate) async fn save_pulls(&self) {
        if let Err(error) = self.pulls().report(&self.consensus).await {
            tracing::warn!(%error, "cannot record which images were pulled");
        }
    }

    /// The manifests that clients of this node pull.
    pub(crate) fn pulls(&self) -> &Pulls {
        &self.own.pulls
    }

    /// The scrub of this node.
    pub(crate) fn scrub(&self) -> &Scrub {
        &self.own.scrub
    }
}
