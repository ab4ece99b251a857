//! Admission control for Kubernetes: decides which images may run, when the API server asks.
//!
//! [`serve`] and [`webhooks`] handle a call: they read the [`review`], [`decide`] by the [`documents`] in force and the [`state`],
//! and write the [`answer`]. [`cases`] does the same with files instead of a cluster. [`workloads`] applies the same decisions to
//! what runs already.
//!
//! It **never** stops a pod that runs.

mod answer;
mod basis;
mod caller;
pub(crate) mod cases;
pub(crate) mod configuration;
mod decide;
mod documents;
pub(crate) mod explain;
mod former_tags;
mod lookups;
pub(crate) mod metrics;
pub(crate) mod preview;
#[cfg(any(fuzzing, test))]
pub(crate) mod properties;
mod review;
pub(crate) mod scan_requests;
pub(crate) mod scan_verdict;
pub(crate) mod serve;
mod state;
mod webhooks;
pub(crate) mod workloads;

use std::sync::Arc;
use std::time::{Duration, Instant};

use flotilla_raft::{Consensus, SHORT_ROUND, Task, Tasks, WholeState as _};
use parking_lot::Mutex;

use crate::cache::Fetcher;
use crate::documents::in_force::InForce;
use crate::http::memory::Budget;
use crate::http::readiness::Readiness;
use crate::peers::secret::ClusterSecret;
use crate::process::blocking::blocking;
use crate::process::config::Config;
use crate::registry::oci::Oci;

/// The maximum size of all request bodies in memory together, in bytes.
const BODIES_MAX: usize = 64 << 20;

/// A node looks for changed documents after each log entry: at most and at least this often. A review that arrives sooner
/// compiles them itself.
const PREPARED_EVERY_MIN: Duration = Duration::from_millis(250);
const PREPARED_EVERY_MAX: Duration = Duration::from_secs(5);

/// The state that the handlers of all workers share.
pub(crate) struct Admission {
    consensus: Consensus,
    config: Arc<Config>,
    oci: Arc<Oci>,
    bodies: Budget,
    readiness: Readiness,
    documents: documents::Documents,
    fetcher: Fetcher,
    /// When read barriers started to fail, and when the last one failed; `None` once one succeeds. A majority may still
    /// answer pings during this time.
    stale: Mutex<Option<(Instant, Instant)>>,
    /// When the last review arrived.
    called: Mutex<Option<Instant>>,
    callers: caller::SeenCallers,
    secret: ClusterSecret,
    pub(crate) scan_requests: scan_requests::ScanRequests,
    pub(crate) metrics: metrics::Metrics,
}

impl Admission {
    pub(crate) fn new(
        config: Arc<Config>,
        consensus: Consensus,
        oci: Arc<Oci>,
        in_force: InForce,
        readiness: Readiness,
        fetcher: Fetcher,
        secret: ClusterSecret,
    ) -> Self {
        let documents = documents::Documents::new(in_force, config.admission.policies.is_some());
        Self {
            consensus,
            config,
            oci,
            bodies: Budget::new(BODIES_MAX),
            readiness,
            documents,
            fetcher,
            stale: Mutex::default(),
            called: Mutex::default(),
            callers: caller::SeenCallers::default(),
            secret,
            scan_requests: scan_requests::ScanRequests::default(),
            metrics: metrics::Metrics::default(),
        }
    }

    /// Whether this node has received a review since its start.
    pub(crate) fn was_called(&self) -> bool {
        self.called.lock().is_some()
    }

    /// Starts the task that compiles the rules: now, and after each change.
    pub(crate) fn start(self: &Arc<Self>, tasks: &Tasks) {
        tasks.spawn("rules", |task| self.clone().keep_prepared(task));
    }

    async fn keep_prepared(self: Arc<Self>, task: Task) {
        loop {
            task.begin(SHORT_ROUND);
            let applied = self.consensus.applied_index();
            let this = self.clone();
            let prepared = blocking(move || this.documents.prepare(this.consensus.registry(), applied)).await;
            task.report(prepared.flatten());

            let earliest = tokio::time::Instant::now() + PREPARED_EVERY_MIN;
            self.consensus.wait_applied(applied + 1, PREPARED_EVERY_MAX).await;
            tokio::time::sleep_until(earliest).await;
        }
    }
}
