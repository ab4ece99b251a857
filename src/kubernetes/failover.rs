//! What a node does about others that do not answer, long before Kubernetes or DNS notice anything (ADR 0017). It looks up
//! their pods' IP addresses, and the leader takes their pods out of the Services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use flotilla_raft::{Consensus, Task};
use futures::future::{join, try_join_all};
use parking_lot::Mutex;
use tokio::time::{sleep, sleep_until, timeout};

use super::outages::{Outages, Pods};
use super::pods::{PodReadiness, PodState};
use super::{ANSWER_TIMEOUT, Installation, Notice};

/// How often to look for nodes that do not answer: while one is late with its answer, and while none is.
const LOOK_EVERY_MIN: Duration = Duration::from_millis(100);
const LOOK_EVERY_MAX: Duration = Duration::from_secs(2);

/// A node that has just started may not have found the others yet.
const SETTLED_AFTER: Duration = Duration::from_secs(3);

/// One of several API servers may have died with the same machine, so the first attempts give up early.
const HASTY_TIMEOUT: Duration = Duration::from_secs(1);
const HASTY_ATTEMPTS: u32 = 3;

/// How often to check the permission to mark pods: while all is well, and after a failure.
const CHECK_EVERY: Duration = Duration::from_secs(30);
const RECHECK_EVERY: Duration = Duration::from_secs(2);

/// What keeps dead nodes in the Services, for the list of problems. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Obstacles(Arc<Mutex<ObstacleList>>);

#[derive(Default)]
struct ObstacleList {
    error: Option<String>,
    undone: Vec<String>,
}

impl Obstacles {
    /// Why this node could not mark a pod.
    pub(crate) fn error(&self) -> Option<String> {
        self.0.lock().error.clone()
    }

    /// The pods that this node cannot reach, and that their kubelets have put back.
    pub(crate) fn undone(&self) -> Vec<String> {
        self.0.lock().undone.clone()
    }
}

/// Watches the other nodes of an installation.
pub(crate) struct Failover {
    pub(crate) installation: Installation,
    pub(crate) consensus: Consensus,
    pub(crate) obstacles: Obstacles,
}

impl Failover {
    /// Runs until the node stops.
    pub(crate) async fn run(self, task: Task) {
        if self.installation.ordinal(&self.consensus.record().name).is_some() {
            join(self.watch(&task), self.check_permission()).await;
        }
    }

    async fn watch(&self, task: &Task) {
        let mut outages = Outages::default();
        let started = Instant::now();
        let mut failures = 0;
        loop {
            let silent = self.silent_pods();
            let due = outages.update(&silent.keys().cloned().collect(), Instant::now());
            if !due.is_empty() {
                let limit = if failures < HASTY_ATTEMPTS { HASTY_TIMEOUT } else { ANSWER_TIMEOUT };
                let round = async {
                    self.look_up(&due, &silent, &mut outages, limit).await?;
                    if started.elapsed() > SETTLED_AFTER {
                        self.mark(&mut outages, limit).await?;
                    }
                    anyhow::Ok(())
                };
                match round.await {
                    Ok(()) => failures = 0,
                    Err(error) => {
                        failures = failures.saturating_add(1);
                        self.obstacles.0.lock().error = Some(describe(&error));
                    }
                }
            }
            self.obstacles.0.lock().undone = outages.undone();
            task.succeeded();

            let earliest = tokio::time::Instant::now() + LOOK_EVERY_MIN;
            if silent.is_empty() {
                self.consensus.wait_while_all_answer(LOOK_EVERY_MAX).await;
            }
            sleep_until(earliest).await;
        }
    }

    /// Reports a missing permission before a machine dies.
    async fn check_permission(&self) {
        loop {
            let checked = within(ANSWER_TIMEOUT, self.installation.may_mark_pod(&self.consensus.record().name)).await;
            self.obstacles.0.lock().error = checked.err().as_ref().map(describe);
            let began = Instant::now();
            sleep(RECHECK_EVERY).await;
            while self.obstacles.error().is_none() && began.elapsed() < CHECK_EVERY {
                sleep(RECHECK_EVERY).await;
            }
        }
    }

    /// The pods whose nodes do not answer, with their peer addresses.
    fn silent_pods(&self) -> BTreeMap<String, String> {
        let members = self.consensus.members();
        let pod_at = |address: &str| match members.iter().find(|member| member.record.peer_address == address) {
            Some(member) => member.record.name.clone(),
            None => address.split(['.', ':']).next().unwrap_or_default().to_owned(),
        };
        let pods = self.consensus.silent_addresses().into_iter().map(|address| (pod_at(&address), address));
        pods.filter(|(name, _)| self.installation.ordinal(name).is_some()).collect()
    }

    async fn read(&self, names: impl IntoIterator<Item = &String>, limit: Duration) -> anyhow::Result<Pods> {
        let names: Vec<String> = names.into_iter().cloned().collect();
        let reads: Vec<_> = names.iter().map(|name| self.installation.read_pod(name)).collect();
        let pods = within(limit, try_join_all(reads)).await?;
        Ok(names.into_iter().zip(pods).collect())
    }

    /// Reads the pods that are `due`, and tries their IP addresses.
    async fn look_up(
        &self,
        due: &[String],
        addresses: &BTreeMap<String, String>,
        outages: &mut Outages,
        limit: Duration,
    ) -> anyhow::Result<()> {
        for (name, pod) in self.read(due, limit).await? {
            outages.observe(&name, pod.as_ref());
            if let Some((ip, address)) = pod.and_then(|pod| pod.ip).zip(addresses.get(&name).cloned()) {
                // At a dead machine this takes up to two seconds, for which the mark must not wait.
                let consensus = self.consensus.clone();
                tokio::spawn(async move { consensus.suggest_ip(&address, ip).await });
            }
        }
        Ok(())
    }

    /// The leader's part. Only it may judge: two followers that cannot reach each other would mark each other.
    async fn mark(&self, outages: &mut Outages, limit: Duration) -> anyhow::Result<()> {
        if !self.leads() || outages.unmarked(Instant::now()).is_empty() {
            return Ok(());
        }
        // A leader that is cut off itself gets no confirmation.
        if !matches!(timeout(limit, self.consensus.read_barrier()).await, Ok(Ok(_))) {
            return Ok(());
        }
        let members = self.consensus.members();
        // Otherwise, the pods that a smaller StatefulSet no longer has could make the unreachable ones a majority.
        let wanted = members.iter().filter(|member| !self.consensus.has_left(member));
        let names = wanted.map(|member| member.record.name.clone());
        let names: BTreeSet<String> = names.filter(|name| self.installation.ordinal(name).is_some()).collect();
        let pods = self.read(&names, limit).await?;
        outages.update(&self.silent_pods().into_keys().collect(), Instant::now());
        pods.iter().for_each(|(name, pod)| outages.observe(name, pod.as_ref()));
        if !self.leads() || !outages.are_dispensable(&pods) {
            return Ok(());
        }
        for name in outages.unmarked(Instant::now()) {
            let Some(Some(pod)) = pods.get(&name) else { continue };
            let leader = &self.consensus.record().name;
            let time_ms = self.consensus.now_ms();
            let message = format!("{name} does not answer, so the leader {leader} took it out of the Services");
            if within(limit, self.installation.mark_pod(&name, pod, &message, time_ms)).await? {
                tracing::warn!(pod = name, "took the pod of an unreachable node out of the Services");
                outages.observe(&name, Some(&PodState { readiness: PodReadiness::Marked, ..pod.clone() }));
                // The pod's condition and the log say the same, so an Event that fails is not retried.
                let installation = self.installation.clone();
                tokio::spawn(
                    async move { installation.report(&Notice::warning("PodTakenOut", message), time_ms).await },
                );
            }
        }
        Ok(())
    }

    fn leads(&self) -> bool {
        self.consensus.is_leader() && self.consensus.quorum_reachable()
    }
}

async fn within<T>(limit: Duration, request: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    timeout(limit, request).await.ok().context("the API server does not answer")?
}

/// What failed and its first cause. kube's errors repeat themselves in between.
fn describe(error: &anyhow::Error) -> String {
    match error.downcast_ref() {
        Some(kube::Error::Api(refused)) => refused.message.clone(),
        _ if error.chain().count() > 1 => format!("{error}: {}", error.root_cause()),
        _ => error.to_string(),
    }
}
