//! A second site: this cluster copies repositories of another one, and knows up to which revision (docs/adr/0027).
//!
//! At the source: `api/source.rs` → [`offer`]. On the follower's leader: [`run`] reads changes through the [`link`] into the
//! [`backlog`] → [`advance`] → [`fetch`] → the log. [`switch`] changes roles, and [`status`] and [`requests`] work on every node.

mod advance;
mod backlog;
mod compare;
mod documents;
mod error;
mod fetch;
mod follower;
mod link;
pub(crate) mod offer;
pub(crate) mod protocol;
mod requests;
mod run;
mod status;
mod sweep;
mod switch;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::command::{FollowAction, FollowCommand};
use flotilla_raft::follow::FollowRecord;
use flotilla_raft::{Answer, Command, Consensus, DocumentName, Tasks, WholeState as _};
use flotilla_storage::StorageError;
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::documents::follow::Follow;
use crate::documents::in_force::Versioned;
use crate::oci::Oci;
use crate::supervisor::Supervisor;
use crate::upkeep::Upkeep;
use error::FollowError;
use link::SiteLink;
use offer::Offer;
use run::SiteWorker;
pub(crate) use status::{FollowState, FollowStatus};
pub(crate) use switch::OnlyHere;

/// How long a new document waits for the other site, before its repositories become read-only.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// How long to wait until this node has applied its own proposal.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// The sites that this cluster follows, on one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Follows {
    consensus: Consensus,
    blobs: Blobs,
    oci: Arc<Oci>,
    upkeep: Upkeep,
    supervisor: Supervisor,
}

/// A `follow` document, and its state once it has taken effect.
struct Declared {
    name: DocumentName,
    follow: Versioned<Follow>,
    record: Option<FollowRecord>,
}

impl Follows {
    /// Nothing is copied until [`Follows::start`].
    pub(crate) fn new(blobs: Blobs, oci: Arc<Oci>, upkeep: Upkeep) -> Self {
        let consensus = blobs.consensus().clone();
        let supervisor = Supervisor::new(consensus.clone(), blobs.peers().clone());
        Self { consensus, blobs, oci, upkeep, supervisor }
    }

    /// Starts the task that follows while this node leads.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let this = self.clone();
        self.supervisor.start(tasks, "other sites", move || {
            Ok(this.declared()?.into_iter().map(|declared| SiteWorker { site: this.clone(), declared }).collect())
        });
    }

    /// Knows for which documents the work cannot begin.
    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// Blocks.
    fn declared(&self) -> Result<Vec<Declared>, StorageError> {
        let registry = self.consensus.registry();
        let documents = self.upkeep.documents().follows(registry)?.into_iter();
        documents.map(|(name, follow)| Ok(Declared { record: registry.follow(&name)?, name, follow })).collect()
    }

    async fn link(&self, follow: Arc<Follow>) -> Result<SiteLink, FollowError> {
        let own = self.consensus.registry().cluster_id()?.context("the cluster has no id yet")?;
        Ok(SiteLink::new(follow, own, &self.blobs.config().secrets_dir).await?)
    }

    fn offer(&self, follow: &Follow) -> Offer {
        let (registry, upstreams) = (self.consensus.registry().clone(), self.upkeep.documents().upstreams());
        Offer { registry, upstreams, scope: follow.scope.clone(), has_accounts: follow.copies_accounts }
    }

    /// Proposes an action, and returns its revision.
    async fn act(&self, name: &DocumentName, since: u64, action: FollowAction) -> Result<u64, FollowError> {
        let command = Command::Follow(Box::new(FollowCommand { name: name.clone(), since, action }));
        self.applied(self.consensus.propose(Uuid::new_v4(), command).await?).await
    }

    /// Waits until this node has applied a command, and returns its revision.
    async fn applied(&self, answer: Answer) -> Result<u64, FollowError> {
        self.consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
        Ok(answer.result.map(|_| answer.revision)?)
    }
}
