//! Other Kubernetes clusters, which report what they run (docs/adr/0026). Sites that follow this one do that, too
//! ([`replicas`]), and [`contacts`] knows when each site was last heard from.
//!
//! The images of these clusters are in the state. The time of each cluster's last report is only in the memory of the
//! nodes, which exchange it, so a report without changes writes nothing. If all nodes forget that time, retention waits
//! for the next report.

mod conflicts;
pub(crate) mod contacts;
pub(crate) mod protocol;
mod receive;
pub(crate) mod replica_counts;
pub(crate) mod replicas;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Consensus, DocumentKind, DocumentName, ReportHead, ReportedImage, Tasks, WholeState as _};
use flotilla_storage::StorageError;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::documents::cluster::REPORT_EVERY;
use crate::documents::in_force::InForce;
use crate::peers::client::PeerClient;
use crate::process::blocking::blocking;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::rfc3339;
use conflicts::{RefusedReport, doubled_names};
use protocol::ReportTicket;

/// How often a node asks the other nodes which reports they have received. This is also the timeout of that request.
const EXCHANGE_EVERY: Duration = Duration::from_secs(1);

/// How often to check again while waiting for a report, or for the turn to send a report.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// How many reports a cluster may miss before it is silent.
const MISSED_MAX: u64 = 3;

/// The ticket of each cluster's last report.
pub(crate) type HeardReports = BTreeMap<DocumentName, ReportTicket>;

/// What this node knows about the clusters. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Reporters {
    consensus: Consensus,
    peers: PeerClient,
    documents: InForce,
    heard: Arc<Mutex<HeardReports>>,
    refused: Arc<Mutex<BTreeMap<DocumentName, RefusedReport>>>,
    started_ms: u64,
}

/// A cluster that is expected to report.
pub(crate) struct Reporter {
    pub(crate) name: DocumentName,
    pub(crate) head: ReportHead,
    /// The ticket of the cluster's last report; `None` if no running node has received a report from the cluster.
    pub(crate) last: Option<ReportTicket>,
    pub(crate) is_silent: bool,
    /// Whether its last known report is old. After a restart, it may still have reported without a change, and has some
    /// time to do so again before it is silent.
    is_outdated: bool,
    every_ms: u64,
}

/// The other Kubernetes clusters.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportingClusters {
    pub(crate) clusters: Vec<ReportingCluster>,
}

/// Another Kubernetes cluster.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportingCluster {
    pub(crate) name: String,
    /// The number of images that run or can start there.
    pub(crate) images: u64,
    /// The time of its last known report, in RFC 3339 format; null if it has never reported.
    pub(crate) reported_at: Option<String>,
    /// Whether it has never reported, or has missed three reports. Retention is paused then.
    pub(crate) silent: bool,
}

impl Reporter {
    /// When the cluster is last known to have reported, in milliseconds since the Unix epoch.
    pub(crate) fn reported_ms(&self) -> Option<u64> {
        self.last.map(|last| last.time_ms).or(self.head.facts.as_ref().map(|_| self.head.time_ms))
    }

    /// Why the stored images of the cluster may no longer be those that it runs; `None` if they are recent.
    pub(crate) fn doubt(&self) -> Option<String> {
        let restarted = || format!("the cluster {} has not reported since this node was started", self.name.name());
        self.silence().or_else(|| self.is_outdated.then(restarted))
    }

    /// A sentence that says since when the cluster is silent; `None` if it is not silent.
    pub(crate) fn silence(&self) -> Option<String> {
        let since = self.reported_ms().map_or("yet".to_owned(), |time_ms| format!("since {}", rfc3339(time_ms)));
        self.is_silent.then(|| format!("the cluster {} has not reported {since}", self.name.name()))
    }

    /// The status of the cluster, for operators.
    pub(crate) fn status(&self) -> ReportingCluster {
        let name = self.name.name().to_owned();
        let reported_at = self.reported_ms().map(rfc3339);
        ReportingCluster { name, images: self.head.images, reported_at, silent: self.is_silent }
    }
}

impl Reporters {
    /// Creates the node's view of the clusters. Nothing runs until [`Reporters::start`] is called.
    pub(crate) fn new(consensus: Consensus, peers: PeerClient, documents: InForce) -> Self {
        Self {
            started_ms: consensus.now_ms(),
            consensus,
            peers,
            documents,
            heard: Arc::default(),
            refused: Arc::default(),
        }
    }

    /// Starts the task that keeps this node informed about the reports that other nodes receive.
    pub(crate) fn start(&self, tasks: &Tasks) {
        tasks.every("reports of clusters", EXCHANGE_EVERY, self, |this| async move { this.current().await.map(drop) });
    }

    /// The tickets of the reports that this node knows of, for the other nodes.
    pub(crate) fn heard(&self) -> HeardReports {
        self.heard.lock().clone()
    }

    fn hear(&self, name: DocumentName, ticket: ReportTicket) {
        self.heard.lock().entry(name).and_modify(|known| *known = ticket.max(*known)).or_insert(ticket);
    }

    /// All expected clusters, as far as this node knows. Does blocking I/O.
    pub(crate) fn known(&self) -> Result<Vec<Reporter>, StorageError> {
        let registry = self.consensus.registry();
        let heard = self.heard();
        let documents = self.documents.clusters(registry)?;
        let reporter = |(name, head): (DocumentName, ReportHead)| {
            let document = documents.iter().find(|document| document.content.name == name.name());
            let every_ms = document.map_or(REPORT_EVERY, |document| document.content.report_every).as_millis() as u64;
            // An earlier cluster may have had the same name.
            let last = heard.get(&name).copied().filter(|last| last.revision >= head.declared);
            // A time in the future is no sign of life either.
            let is_long_ago = |time_ms: u64| self.consensus.now_ms().abs_diff(time_ms) > MISSED_MAX * every_ms;
            let is_outdated = is_long_ago(last.map_or(head.time_ms, |last| last.time_ms));
            let awaited_since_ms = last.map_or(head.time_ms.max(self.started_ms), |last| last.time_ms);
            let is_silent = head.facts.is_none() || is_long_ago(awaited_since_ms);
            Reporter { name, head, last, is_silent, is_outdated, every_ms }
        };
        Ok(registry.report_heads()?.into_iter().map(reporter).collect())
    }

    /// All expected clusters, as far as this node knows. Reads the state on a blocking thread.
    pub(crate) async fn all(&self) -> Result<Vec<Reporter>, StorageError> {
        if self.consensus.registry().kind_revision(DocumentKind::Cluster)? == 0 {
            return Ok(Vec::new());
        }
        let this = self.clone();
        blocking(move || this.known()).await?
    }

    /// All expected clusters, after asking the other nodes which reports they have received.
    pub(crate) async fn current(&self) -> Result<Vec<Reporter>, StorageError> {
        let revision = self.consensus.applied_index();
        let expected = self.all().await?;
        if !expected.is_empty() {
            let members = self.consensus.members();
            let others = members
                .iter()
                .filter(|member| member.id != self.consensus.node_id() && self.consensus.reachable(member.id));
            let asked = others.map(|member| self.peers.read::<HeardReports>(member, "/reporters", EXCHANGE_EVERY));
            let answers = futures::future::join_all(asked).await;
            for heard in answers.into_iter().flatten() {
                for (name, ticket) in heard {
                    self.hear(name, ticket);
                }
            }
        }
        self.heard
            .lock()
            .retain(|name, ticket| ticket.revision > revision || expected.iter().any(|it| it.name == *name));
        self.all().await
    }

    /// Waits until every cluster has been listed after a revision. Once one of the remaining clusters is silent, or the
    /// time is up, returns the names of the remaining clusters.
    pub(crate) async fn missing_since(&self, revision: u64, max_wait: Duration) -> Result<Vec<String>, StorageError> {
        let deadline = Instant::now() + max_wait;
        loop {
            let mut missing = self.current().await?;
            missing.retain(|it| it.last.is_none_or(|last| last.revision < revision));
            if missing.is_empty() || missing.iter().any(|it| it.is_silent) || Instant::now() >= deadline {
                return Ok(missing.iter().map(|it| it.name.name().to_owned()).collect());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// The names of the silent clusters.
    pub(crate) async fn silent(&self) -> Result<Vec<String>, StorageError> {
        Ok(self.current().await?.iter().filter(|it| it.is_silent).map(|it| it.name.name().to_owned()).collect())
    }

    /// A problem for each silent cluster, and for each that reports under two names. Does blocking I/O.
    pub(crate) fn problems(&self) -> Result<Vec<Problem>, StorageError> {
        let all = self.known()?;
        let mut found = doubled_names(&all);
        for reporter in &all {
            let Some(silence) = reporter.silence() else { continue };
            let name = &reporter.name;
            let message = format!("{silence}, so retention is paused");
            let remedy = format!(
                "Start its reporter, or read its log, and check that its --cluster and --url name this cluster and this site. \
                 Only run `flotilla delete {name}` if the cluster is gone for good or no longer pulls from here, because its \
                 images then lose their protection"
            );
            found.push(Problem::new(ProblemKind::ClusterSilent, name.name(), message, remedy));
        }
        Ok(found)
    }
}

/// Returns the added entries and the removed entries. Each list is sorted by row, so that each log entry rewrites few
/// rows.
fn differences(old: Vec<ReportedImage>, new: Vec<ReportedImage>) -> (Vec<ReportedImage>, Vec<ReportedImage>) {
    let old = BTreeSet::from_iter(old);
    let new = BTreeSet::from_iter(new);
    let only_in = |one: &BTreeSet<ReportedImage>, other| {
        let mut entries = Vec::from_iter(one.difference(other).cloned());
        entries.sort_by_cached_key(ReportedImage::bucket);
        entries
    };
    (only_in(&new, &old), only_in(&old, &new))
}
