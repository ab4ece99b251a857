//! Runs a worker for each document of one kind while this node leads: one for each hook, and one for each site that is followed.
//!
//! A worker that fails is started again. It may not have got far enough to store anything, so its failure is not in the state: the
//! leader keeps it in memory, and the other nodes ask the leader.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use flotilla_raft::{Consensus, DocumentKind, DocumentName, Task, Tasks, WholeState as _};
use flotilla_storage::StorageError;
use futures::FutureExt as _;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::peers::client::PeerClient;
use crate::process::blocking::blocking;

/// A node looks at the documents, and whether it leads, after each log entry: at most and at least this often.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(100);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(1);

/// How often the other nodes ask the leader for failures, and how long they wait for it.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The pause before a worker begins again after it has finished a step, and after it has failed.
const PAUSE: Duration = Duration::from_millis(200);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(2);

/// A worker has recovered when it has run for this long. One that cannot start may first wait a few seconds for another server.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);

/// The work of the leader for one document.
pub(crate) trait Worker: Send + 'static {
    /// The kind of the documents.
    const KIND: DocumentKind;

    /// A worker is replaced when this changes.
    type Version: PartialEq + Send;

    /// What a worker leaves to the one that replaces it.
    type Kept: Default + Clone + Send + Sync;

    /// The document that it works for.
    fn document(&self) -> &DocumentName;

    /// The version of everything that it was made from.
    fn version(&self) -> Self::Version;

    /// Works until it is dropped. Whenever this returns, it is called again.
    ///
    /// # Errors
    /// Why it cannot work. Operators see this text.
    fn work(&mut self, kept: &Self::Kept) -> impl Future<Output = anyhow::Result<()>> + Send;
}

/// A worker that keeps failing. Nodes send this to each other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerFailure {
    /// When it first failed, in milliseconds since the Unix epoch.
    pub(crate) since_ms: u64,
    /// Why it last failed.
    pub(crate) reason: String,
}

/// The workers that keep failing, by their documents.
pub(crate) type WorkerFailures = BTreeMap<DocumentName, WorkerFailure>;

/// Supervises the workers of one kind. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Supervisor {
    consensus: Consensus,
    peers: PeerClient,
    /// The failures of this node's workers if it leads, and otherwise those that the leader has last reported.
    failures: Arc<Mutex<WorkerFailures>>,
}

/// A worker that has been started.
struct Supervised<W: Worker> {
    version: W::Version,
    kept: W::Kept,
    failure: Arc<Mutex<Option<WorkerFailure>>>,
    /// Dropping it ends the worker.
    _task: JoinSet<()>,
}

impl Supervisor {
    /// Nothing runs until [`Supervisor::start`].
    pub(crate) fn new(consensus: Consensus, peers: PeerClient) -> Self {
        Self { consensus, peers, failures: Arc::default() }
    }

    /// Starts the task with this `name`. `wanted` makes a worker for each document, and may block.
    pub(crate) fn start<W: Worker>(
        &self,
        tasks: &Tasks,
        name: &'static str,
        wanted: impl Fn() -> Result<Vec<W>, StorageError> + Clone + Send + 'static,
    ) {
        let this = self.clone();
        tasks.spawn(name, |task| async move {
            tokio::join!(this.keep_running(task, wanted), this.keep_asking_leader(W::KIND));
        });
    }

    /// Why the worker of a document keeps failing; `None` if it does not.
    pub(crate) fn failure(&self, document: &DocumentName) -> Option<WorkerFailure> {
        self.failures.lock().get(document).cloned()
    }

    /// All failures, for the other nodes.
    pub(crate) fn failures(&self) -> WorkerFailures {
        self.failures.lock().clone()
    }

    async fn keep_running<W: Worker>(
        &self,
        task: Task,
        wanted: impl Fn() -> Result<Vec<W>, StorageError> + Clone + Send + 'static,
    ) {
        let mut running = BTreeMap::new();
        loop {
            let applied = self.consensus.applied_index();
            if self.consensus.is_leader() {
                let workers = blocking(wanted.clone()).await.flatten();
                task.report(workers.map(|workers| self.replace(&mut running, workers)));
            } else {
                running.clear();
                task.succeeded();
            }
            let earliest = Instant::now() + LOOK_EVERY_MIN;
            self.consensus.wait_applied(applied + 1, LOOK_EVERY_MAX).await;
            sleep_until(earliest).await;
        }
    }

    /// Starts those of the `wanted` workers that are new or have changed, ends all others, and collects the failures.
    fn replace<W: Worker>(&self, running: &mut BTreeMap<DocumentName, Supervised<W>>, wanted: Vec<W>) {
        let mut former = std::mem::take(running);
        let mut failures = WorkerFailures::new();
        for worker in wanted {
            let document = worker.document().clone();
            let supervised = match former.remove(&document) {
                Some(same) if same.version == worker.version() => same,
                Some(outdated) => self.spawn(worker, outdated.kept),
                None => self.spawn(worker, W::Kept::default()),
            };
            if let Some(failure) = supervised.failure.lock().clone() {
                failures.insert(document.clone(), failure);
            }
            running.insert(document, supervised);
        }
        *self.failures.lock() = failures;
    }

    fn spawn<W: Worker>(&self, worker: W, kept: W::Kept) -> Supervised<W> {
        let version = worker.version();
        let failure = Arc::default();
        let consensus = self.consensus.clone();
        let mut task = JoinSet::new();
        task.spawn(keep_working(worker, kept.clone(), Arc::clone(&failure), move || consensus.now_ms()));
        Supervised { version, kept, failure, _task: task }
    }

    async fn keep_asking_leader(&self, kind: DocumentKind) {
        loop {
            sleep(ASK_EVERY).await;
            let leader = self.consensus.leader();
            if self.consensus.is_leader() || matches!(self.consensus.registry().kind_revision(kind), Ok(0)) {
                continue;
            }
            let members = self.consensus.members();
            let Some(leader) = members.iter().find(|member| Some(member.id) == leader) else { continue };
            match self.peers.read(leader, "/worker-failures", ASK_EVERY).await {
                Ok(failures) => *self.failures.lock() = failures,
                // What it said last still counts.
                Err(error) => {
                    tracing::debug!(%error, kind = kind.as_str(), "cannot ask the leader for failing workers")
                }
            }
        }
    }
}

/// Calls a worker again and again, and keeps its `failure` up to date. A single error is none: every election causes one.
async fn keep_working<W: Worker>(
    mut worker: W,
    kept: W::Kept,
    failure: Arc<Mutex<Option<WorkerFailure>>>,
    now_ms: impl Fn() -> u64,
) {
    let document = worker.document().clone();
    let mut failing_since_ms = None;
    loop {
        let mut work = pin!(AssertUnwindSafe(worker.work(&kept)).catch_unwind());
        let ended = match timeout(RECOVERED_AFTER, &mut work).await {
            Ok(ended) => ended,
            Err(_) => {
                failing_since_ms = None;
                *failure.lock() = None;
                work.await
            }
        };
        let Err(error) = ended.unwrap_or_else(|_| Err(anyhow!("it has crashed: report this as a bug"))) else {
            failing_since_ms = None;
            *failure.lock() = None;
            sleep(PAUSE).await;
            continue;
        };
        let reason = format!("{:.600}", format!("{error:#}"));
        if let Some(since_ms) = failing_since_ms {
            let before = failure.lock().replace(WorkerFailure { since_ms, reason: reason.clone() });
            if before.is_none_or(|before| before.reason != reason) {
                tracing::warn!(%document, reason, "the work for a document keeps failing");
            }
        } else {
            tracing::info!(%document, reason, "the work for a document starts again");
            failing_since_ms = Some(now_ms());
        }
        sleep(PAUSE_AFTER_FAILURE).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;

    /// Ends each call in the way that the test sends, and works on while there is none.
    struct Scripted(DocumentName, mpsc::UnboundedReceiver<&'static str>);

    impl Worker for Scripted {
        const KIND: DocumentKind = DocumentKind::Hook;
        type Version = ();
        type Kept = ();

        fn document(&self) -> &DocumentName {
            &self.0
        }

        fn version(&self) {}

        async fn work(&mut self, (): &()) -> anyhow::Result<()> {
            match self.1.recv().await.unwrap() {
                "done" => Ok(()),
                "panic" => panic!("on purpose"),
                error => Err(anyhow!(error)),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_worker_fails_from_its_second_error_until_it_finishes_a_step_or_keeps_running() {
        let (script, endings) = mpsc::unbounded_channel();
        let failure = Arc::default();
        tokio::spawn(keep_working(Scripted("hook/a".parse().unwrap(), endings), (), Arc::clone(&failure), || 7));
        let reason = || failure.lock().as_ref().map(|failure: &WorkerFailure| failure.reason.clone());
        let after = async |ending| {
            script.send(ending).unwrap();
            sleep(PAUSE_AFTER_FAILURE + PAUSE).await;
            reason()
        };
        assert_eq!(after("first").await, None);
        assert_eq!(after("second").await.unwrap(), "second");
        assert!(after("panic").await.unwrap().contains("crashed"));
        assert_eq!(after("done").await, None);
        assert_eq!(after("first").await, None);
        assert_eq!(after("second").await.unwrap(), "second");
        sleep(RECOVERED_AFTER).await;
        assert_eq!(reason(), None);
    }
}
