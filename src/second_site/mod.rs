//! A second site: this cluster copies repositories of another one, and knows up to which revision (docs/adr/0027 and
//! 0030).
//!
//! The site that copies is the *replica*, and the other site is its *primary*. A site *leads* if it takes the pushes.
//! These are roles of whole sites; the node that leads a cluster is called the *Raft leader* here.
//!
//! The primary answers in `api/source.rs`, from what [`offer`] reads. On this site's Raft leader, [`worker`] starts the
//! work for the role of each `follow` document:
//!
//! - A replica [`read`]s changes through the [`link`] into the [`backlog`]. [`advance`] takes them from there, has
//!   [`fetch`] copy their images, and proposes them to the log.
//! - In every other role, [`role_check`] polls the other site, and [`roles`] decides what its answer means.
//!
//! Both copy [`documents`], and send reports about [`usage`]. [`switch`] changes roles for an operator. [`status`],
//! [`requests`] and [`repair`] work on every node.
//!
//! The two sites **never** share a log or a quorum, and a push at the primary never waits for a replica.

mod advance;
mod backlog;
mod batch;
mod compare;
mod confirmation;
mod documents;
mod effect;
mod error;
mod failure;
mod fetch;
mod link;
mod notices;
pub(crate) mod offer;
pub(crate) mod offered_documents;
mod problems;
pub(crate) mod protocol;
mod read;
mod repair;
mod replica;
mod requests;
mod role_check;
mod roles;
pub(crate) mod saved;
mod status;
mod sweep;
mod switch;
mod team_retention;
mod team_robots;
mod usage;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use flotilla_raft::command::{FollowAction, FollowCommand};
use flotilla_raft::restore::RestoreRecord;
use flotilla_raft::second_site::{FollowRecord, FollowRole, FollowScope};
use flotilla_raft::{Answer, Command, Consensus, DocumentName, Tasks, WholeState as _};
use flotilla_storage::StorageError;
use uuid::Uuid;

use crate::blobs::Blobs;
use crate::documents::follow::Follow;
use crate::documents::in_force::Versioned;
use crate::peers::supervisor::Supervisor;
use crate::registry::maintenance::Maintenance;
use crate::registry::oci::Oci;
use error::FollowError;
use link::SiteLink;
pub(crate) use link::check_site_login;
use offer::Offer;
use protocol::SiteTerms;
pub(crate) use status::{FollowState, FollowStatus};
pub(crate) use switch::{OnlyHere, ResumeOptions};
use worker::SiteWorker;

/// How long a new document, or an operator's request, waits for an answer from the other site.
const FIRST_ANSWER_WITHIN: Duration = Duration::from_secs(4);

/// How long to wait until this node has applied its own proposal.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

/// How often a node asks the others what they have heard from other sites.
const REFRESH_EVERY: Duration = Duration::from_secs(1);

/// The sites that this cluster follows, on one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SecondSites {
    consensus: Consensus,
    blobs: Blobs,
    oci: Arc<Oci>,
    maintenance: Maintenance,
    supervisor: Supervisor,
}

/// A `follow` document, and its state once it has taken effect.
struct Declared {
    name: DocumentName,
    follow: Versioned<Follow>,
    /// The stored state; `None` until the document has first taken effect.
    record: Option<FollowRecord>,
    /// The paths of this site's upstreams within the document's scope.
    caches: FollowScope,
    /// The level of this site's state.
    level: u32,
}

impl Declared {
    /// Whether a restore keeps the work from running. A site that is being restored still asks who leads.
    fn is_paused_by(&self, restore: &RestoreRecord) -> bool {
        let has_to_compare =
            self.in_effect().is_some_and(|record| record.role == FollowRole::Following && !record.has_copy());
        restore.is_rehearsal || restore.is_locked() || (restore.is_running() && has_to_compare)
    }

    /// The record of the document, if it reflects the current version of the document and the current caches.
    fn in_effect(&self) -> Option<&FollowRecord> {
        let record = self.record.as_ref()?;
        let is_up_to_date =
            record.document == self.follow.revision && record.standing.caches.as_ref() == Some(&self.caches);
        // A role from a backup clears this flag, even if the document is already there.
        let has_lost_accounts = self.follow.content.copies_accounts && !record.standing.copies_accounts;
        if is_up_to_date && !has_lost_accounts { Some(record) } else { None }
    }
}

impl SecondSites {
    /// Nothing is copied until [`SecondSites::start`].
    pub(crate) fn new(blobs: Blobs, oci: Arc<Oci>, maintenance: Maintenance) -> Self {
        let consensus = blobs.consensus().clone();
        let supervisor = Supervisor::new(consensus.clone(), blobs.peers().clone());
        Self { consensus, blobs, oci, maintenance, supervisor }
    }

    /// Starts the workers, which only run while this node is the Raft leader, and the tasks that run on every node.
    pub(crate) fn start(&self, tasks: &Tasks) {
        let this = self.clone();
        self.supervisor.start(tasks, "other sites", move || {
            let restore = this.consensus.registry().restore()?;
            let mut documents = this.declared()?;
            documents.retain(|declared| !declared.is_paused_by(&restore));
            Ok(documents.into_iter().map(|declared| SiteWorker { site: this.clone(), declared }).collect())
        });
        tasks.every("contacts with other sites", REFRESH_EVERY, self, |this| async move {
            if !this.consensus.registry().follows()?.is_empty() {
                this.maintenance.contacts().refresh().await;
            }
            Ok::<_, StorageError>(())
        });
        tasks.spawn("repair from other sites", |task| self.clone().keep_repairing(task));
    }

    /// The supervisor of the workers, which knows the documents whose work keeps failing.
    pub(crate) fn supervisor(&self) -> &Supervisor {
        &self.supervisor
    }

    /// All `follow` documents, with their records. Does blocking I/O.
    fn declared(&self) -> Result<Vec<Declared>, StorageError> {
        let registry = self.consensus.registry();
        let level = self.consensus.level();
        let mut all = Vec::new();
        for (name, follow) in self.maintenance.documents().follows(registry)? {
            let caches = self.offer(&follow.content).caches()?;
            all.push(Declared { record: registry.follow(&name)?, name, follow, caches, level });
        }
        Ok(all)
    }

    /// Creates a client for the other site of a document.
    async fn link(&self, follow: Arc<Follow>) -> Result<SiteLink, FollowError> {
        if self.consensus.registry().restore()?.is_rehearsal {
            return Err(FollowError::Denied("the rehearsal of a restore does not contact other sites".to_owned()));
        }
        let own = self.consensus.registry().cluster_id()?.context("the cluster has no id yet")?;
        Ok(SiteLink::new(follow, own, self.consensus.level(), &self.blobs.config().secrets_dir).await?)
    }

    /// The part of this site's own state that a document covers.
    fn offer(&self, follow: &Follow) -> Offer {
        Offer {
            registry: self.consensus.registry().clone(),
            upstreams: self.maintenance.documents().upstreams(),
            scope: follow.scope.clone(),
            has_accounts: follow.copies_accounts,
            level: self.consensus.level(),
        }
    }

    /// The command for an action.
    fn command(&self, name: &DocumentName, since: u64, action: FollowAction) -> Command {
        Command::Follow(Box::new(FollowCommand { name: name.clone(), since, action }))
    }

    /// Proposes an action, and returns its revision. Apply refuses it if the role has changed since `record` was read.
    async fn act(&self, record: &FollowRecord, action: FollowAction) -> Result<u64, FollowError> {
        self.propose(self.command(&record.name, record.since, action)).await
    }

    /// Proposes a command, waits until this node has applied it, and returns its revision.
    async fn propose(&self, command: Command) -> Result<u64, FollowError> {
        let answer = self.consensus.propose(Uuid::new_v4(), command).await?;
        self.applied(answer).await
    }

    /// Waits until this node has applied a command. Returns its revision, or its refusal as an error.
    async fn applied(&self, answer: Answer) -> Result<u64, FollowError> {
        self.consensus.wait_applied(answer.revision, APPLIED_WITHIN).await;
        answer.result?;
        Ok(answer.revision)
    }

    /// Stores what the other site says about itself, if that is new.
    async fn learn(&self, record: &FollowRecord, terms: &SiteTerms) -> Result<(), FollowError> {
        let current = self.reread(record)?;
        let lead = terms.lead();
        let mut clusters = terms.clusters.clone();
        clusters.truncate(saved::CLUSTERS_MAX);
        let caches = terms.caches.clone();

        let has_new_cache = !current.standing.primary_caches.includes(&caches.intersection(&current.scope));
        let has_news = current.role == FollowRole::Following
            && (lead.is_after(&current.lead()) || clusters != current.standing.clusters || has_new_cache);
        if has_news {
            self.act(record, FollowAction::Learn { lead, clusters, caches, is_other_older: false }).await?;
        }
        Ok(())
    }

    /// Reads a record again. Fails with [`FollowError::Outdated`] if its role has changed in the meantime.
    fn reread(&self, record: &FollowRecord) -> Result<FollowRecord, FollowError> {
        match self.consensus.registry().follow(&record.name)? {
            Some(current) if current.since == record.since => Ok(current),
            _ => Err(FollowError::Outdated(format!("the state of {} has changed", record.name))),
        }
    }
}
