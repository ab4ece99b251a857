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

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::command::{FollowAction, FollowCommand};
use flotilla_raft::follow::FollowRecord;
use flotilla_raft::{Answer, Command, Consensus, DocumentName, Task, Tasks, WholeState as _, actor};
use flotilla_storage::StorageError;
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::blocking::blocking;
use crate::documents::follow::Follow;
use crate::documents::in_force::Versioned;
use crate::oci::Oci;
use crate::upkeep::Upkeep;
use error::FollowError;
use follower::Transfers;
use link::SiteLink;
use offer::Offer;
pub(crate) use status::{FollowState, FollowStatus};
pub(crate) use switch::OnlyHere;

/// A node looks at the documents, and whether it leads, after each log entry: at most and at least this often.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(100);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);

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
        Self { consensus: blobs.consensus().clone(), blobs, oci, upkeep }
    }

    /// Starts the task that follows while this node leads.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.spawn("other sites", |task| self.clone().keep_running(task));
    }

    async fn keep_running(self, task: Task) {
        // With the revisions of the document and of its role. Dropping a set ends its task.
        let mut running: BTreeMap<DocumentName, ([u64; 2], JoinSet<()>, Transfers)> = BTreeMap::new();
        loop {
            let (applied, this) = (self.consensus.applied_index(), self.clone());
            let leads = self.consensus.leader() == Some(self.consensus.node_id());
            let wanted = if leads { blocking(move || this.declared()).await.flatten() } else { Ok(Vec::new()) };
            task.report(wanted.map(|wanted| {
                running.retain(|name, _| wanted.iter().any(|declared| declared.name == *name));
                for Declared { name, follow, record } in wanted {
                    let revisions = [follow.revision, record.map_or(0, |record| record.since)];
                    let (known, work, transfers) = running.entry(name.clone()).or_default();
                    // It only ends by a panic, which is reported like any other.
                    if *known != revisions || work.try_join_next().is_some() {
                        (*known, *work) = (revisions, JoinSet::new());
                        let actor = format!("follow:{}", name.name()).into();
                        work.spawn(actor::on_behalf_of(actor, self.clone().run(name, follow, transfers.clone())));
                    }
                }
            }));
            tokio::time::sleep(LOOK_EVERY_MIN).await;
            self.consensus.wait_applied(applied + 1, LOOK_EVERY_MAX).await;
        }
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
