//! Garbage collection. The leader proposes what is due, and every node proposes its unknown files. Files are only
//! removed after an applied log entry says so, never by a node's own clock (invariant I21).

use std::time::Duration;

use flotilla_raft::{AppliedBlob, Collected, Command, LONG_ROUND, Outcome, ProposeError, Task, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, MissedTickBehavior};
use uuid::Uuid;

use super::retention::RunBy;
use super::{CollectError, Maintenance};
use crate::process::blocking::blocking;
use crate::process::progress::{Amount, ProgressBar};

/// How often the leader checks whether something is due.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(10);

/// How often all files are compared with the names in the state, and all images with the retention rules.
const WALK_EVERY: Duration = Duration::from_secs(600);

/// The pause after the retention rules could not be applied. An attempt may list all pods.
const RETRY_EVERY: Duration = Duration::from_secs(60);

/// The most items that one log entry collects, because other entries wait while it is applied.
const ONE_ENTRY: usize = 200;

/// The most unknown files that one comparison proposes. The next comparison finds the rest.
const ORPHANS_MAX: usize = 10_000;

/// How many files are removed before checking for other work.
const REMOVED_AT_ONCE: usize = 64;

/// How long an eviction waits until this node has removed its files.
const REMOVED_WITHIN: Duration = Duration::from_secs(2);

/// The result of a collection that a client has asked for.
pub(crate) struct CollectionRun {
    /// What was removed from the state. The nodes remove their files at the same time.
    pub(crate) collected: Collected,
    /// The revision of the last entry.
    pub(crate) revision: u64,
    /// Why images without a tag were left out, if they were.
    pub(crate) untagged_error: Option<CollectError>,
}

impl Maintenance {
    /// Collects everything that is due, and the unknown files of all reachable nodes.
    pub(crate) async fn collect(&self) -> Result<CollectionRun, CollectError> {
        self.check_not_restoring()?;
        let own = self.blobs.node_id();
        let members = self.consensus.members();
        let others = members.iter().filter(|member| member.id != own && self.consensus.reachable(member.id));
        let asked = others.map(|peer| async move {
            let orphans = self.blobs.peers().collect_orphans(peer).await;
            orphans.unwrap_or_else(|error| {
                tracing::warn!(%error, "cannot collect the unknown files of a node");
                0
            })
        });
        let (here, elsewhere) = futures::join!(self.collect_orphans(), futures::future::join_all(asked));
        let mut untagged_error = None;
        let untagged = match self.collect_untagged(RunBy::Person).await {
            // Everything else can still be collected.
            Err(
                error @ (CollectError::Kubernetes(_)
                | CollectError::Pulls(_)
                | CollectError::Document(_)
                | CollectError::Unreported(_)),
            ) => {
                tracing::warn!(%error, "images without a tag are not deleted");
                untagged_error = Some(error);
                0
            }
            untagged => untagged?,
        };
        let (mut collected, revision) = self.collect_due(RunBy::Person).await?;
        collected.untagged += untagged;
        collected.orphans += here? + elsewhere.into_iter().sum::<u64>();
        Ok(CollectionRun { collected, revision, untagged_error })
    }

    /// Whether an eviction frees disk space now. No file is deleted during a restore, or after a jump of the time.
    pub(crate) fn may_collect_evicted(&self) -> Result<bool, StorageError> {
        self.may_continue(RunBy::Leader)
    }

    /// Deletes the files of evicted images now, and waits until this node has done so.
    pub(crate) async fn collect_evicted(&self) -> Result<(), CollectError> {
        if !self.may_collect_evicted()? {
            return Ok(());
        }
        let (_, revision) = self.collect_due(RunBy::Leader).await?;
        let began = Instant::now();
        self.consensus.wait_applied(revision, REMOVED_WITHIN).await;
        while began.elapsed() < REMOVED_WITHIN && !self.consensus.promises().to_delete(1).is_empty() {
            tokio::time::sleep(REMOVED_WITHIN / 100).await;
        }
        Ok(())
    }

    async fn collect_due(&self, by: RunBy) -> Result<(Collected, u64), CollectError> {
        let mut all = Collected::default();
        // What is removed makes more things due.
        let progress = ProgressBar::start("removed", Amount::Unknown("unused item"));
        loop {
            let (one, revision) = self.propose_collection(Vec::new()).await?;
            all.manifests += one.manifests;
            all.links += one.links;
            all.blobs += one.blobs;
            all.bytes += one.bytes;
            progress.add(one.manifests + one.links + one.blobs);
            if !one.more || !self.may_continue(by)? {
                return Ok((all, revision));
            }
        }
    }

    async fn propose_collection(&self, orphans: Vec<Digest>) -> Result<(Collected, u64), ProposeError> {
        // An entry for unknown files collects nothing that is due, so that both are counted separately.
        let limit = if orphans.is_empty() { ONE_ENTRY as u32 } else { 0 };
        self.propose(Command::Collect { orphans, limit }).await
    }

    pub(super) async fn propose(&self, command: Command) -> Result<(Collected, u64), ProposeError> {
        let answer = self.consensus.propose(Uuid::new_v4(), command).await?;
        match answer.result {
            Ok(Outcome::Collected(collected)) => Ok((collected, answer.revision)),
            // A request is only refused if it waited for too long, and then it may have been applied.
            Ok(_) | Err(_) => Err(ProposeError::OutcomeUnknown),
        }
    }

    /// Proposes this node's unknown files for collection. Returns how many there were.
    pub(crate) async fn collect_orphans(&self) -> Result<u64, CollectError> {
        let _guard = self.own.walking.lock().await;
        let maintenance = self.clone();
        let orphans = blocking(move || {
            maintenance.blobs.delete_unknown_passing_copies()?;
            maintenance.orphans()
        });
        let orphans = orphans.await??;
        let mut count = 0;
        let progress = ProgressBar::start("removed", Amount::Count(orphans.len() as u64, "unknown file"));
        for batch in orphans.chunks(ONE_ENTRY) {
            let (collected, _) = self.propose_collection(batch.to_vec()).await?;
            count += collected.orphans;
            progress.add(batch.len() as u64);
        }
        Ok(count)
    }

    /// Finds the files that no name in this node's state refers to. Files younger than the grace time are left out,
    /// because they may still get a name.
    fn orphans(&self) -> Result<Vec<Digest>, StorageError> {
        let grace = Duration::from_millis(self.consensus.rules().garbage_grace_ms());
        let mut orphans = Vec::new();
        let mut failed = None;
        self.blobs.disk().for_each(&mut |digest, _| {
            if orphans.len() >= ORPHANS_MAX || failed.is_some() {
                return;
            }
            match self.consensus.registry().file_blob(&digest) {
                Ok(Some(_)) => {}
                Ok(None) => {
                    if self.blobs.disk().age(&digest).is_some_and(|age| age >= grace) {
                        orphans.push(digest);
                    }
                }
                Err(error) => failed = Some(error),
            }
        })?;
        failed.map_or(Ok(orphans), Err)
    }

    /// Periodically proposes the collection of everything that is due.
    pub(super) async fn collect_by_itself(self, task: Task) {
        let mut ticks = tokio::time::interval(LOOK_EVERY);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut applied = self.consensus.applied_blobs();
        let mut next_walk = Instant::now();
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                event = applied.recv() => {
                    match event {
                        // Files that were collected before the snapshot are still here.
                        Ok(AppliedBlob::Everything) => next_walk = Instant::now(),
                        Err(RecvError::Closed) => return,
                        Ok(_) | Err(RecvError::Lagged(_)) => {}
                    }
                    continue;
                }
            }
            task.begin(LONG_ROUND);
            let result = async {
                if self.leads() {
                    self.finish_deletions().await?;
                    self.count_quotas().await?;
                }
                if self.is_something_due().await? {
                    let (collected, _) = self.collect_due(RunBy::Leader).await?;
                    tracing::info!(?collected, "collected unused data");
                }
                let is_walk_due = next_walk <= Instant::now() && self.consensus.quorum_reachable();
                if is_walk_due && self.may_continue(RunBy::Leader)? {
                    let orphans = self.collect_orphans().await?;
                    if self.may_collect()? {
                        self.forget_deletions().await?;
                    }
                    next_walk = Instant::now() + WALK_EVERY;
                    if orphans > 0 {
                        tracing::info!(orphans, "collected unknown files");
                    }
                }
                Ok::<_, CollectError>(())
            };
            task.report(result.await);
        }
    }

    /// Periodically deletes the tags and untagged images that the rules do not keep.
    pub(super) async fn retain_by_itself(self, task: Task) {
        loop {
            // A node that has just started may know neither the leader nor the rules, and the next round is far away.
            if !self.consensus.quorum_reachable() || self.consensus.read_barrier().await.is_err() {
                tokio::time::sleep(LOOK_EVERY).await;
                continue;
            }
            let round = async {
                if self.may_collect()? {
                    let tags = self.retain().await?;
                    let untagged = self.collect_untagged(RunBy::Leader).await?;
                    if tags + untagged > 0 {
                        tracing::info!(tags, untagged, "deleted images that no rule keeps");
                    }
                }
                Ok::<_, CollectError>(())
            };
            task.begin(LONG_ROUND);
            let result = match round.await {
                // A silent cluster is reported as a separate problem, and is not a failure of this task.
                Err(error @ CollectError::Unreported(_)) => {
                    tracing::warn!(%error, "no image was deleted");
                    Ok(())
                }
                result => result,
            };
            let pause = if result.is_ok() { WALK_EVERY } else { RETRY_EVERY };
            task.report(result);
            tokio::time::sleep(pause).await;
        }
    }

    /// Whether this node applies the retention rules by itself now, because it is the leader.
    pub(crate) fn is_due_to_retain(&self) -> Result<bool, StorageError> {
        Ok(self.consensus.quorum_reachable() && self.may_collect()?)
    }

    /// Keeps the clock of the state running, if this node is the leader.
    pub(super) async fn keep_time(self) -> Result<(), CollectError> {
        if self.consensus.leader() == Some(self.blobs.node_id()) && self.consensus.quorum_reachable() {
            self.consensus.keep_time(&self.consensus.timeline()?).await?;
        }
        Ok(())
    }

    /// Whether this node deletes what is due by itself: it leads, the time has not jumped, and no restore runs.
    fn may_collect(&self) -> Result<bool, StorageError> {
        Ok(self.leads() && self.may_continue(RunBy::Leader)?)
    }

    /// Whether this node is the leader, and its clock agrees with the others.
    fn leads(&self) -> bool {
        let leads = self.consensus.leader() == Some(self.blobs.node_id());
        if leads && !self.consensus.clock_agrees() {
            tracing::warn!(
                "garbage collection is paused: this node is the leader, but its clock differs too much from the others"
            );
            return false;
        }
        leads
    }

    /// Continues to count what new quotas and rules have left to count.
    async fn count_quotas(&self) -> Result<(), StorageError> {
        let consensus = self.consensus.clone();
        if blocking(move || consensus.registry().is_count_due(&consensus.rules())).await?? {
            self.blobs.count_quotas(None).await?;
        }
        Ok(())
    }

    async fn is_something_due(&self) -> Result<bool, StorageError> {
        if !self.may_collect()? {
            return Ok(false);
        }
        let consensus = self.consensus.clone();
        blocking(move || consensus.registry().garbage_due(&consensus.rules(), consensus.now_ms())).await?
    }

    /// Removes collected files.
    pub(super) async fn remove_collected(self, task: Task) {
        let mut applied = self.consensus.applied_blobs();
        // There may be nothing to delete for days, and a task without any success looks stuck.
        task.succeeded();
        loop {
            let digests = self.consensus.promises().to_delete(REMOVED_AT_ONCE);
            if !digests.is_empty() {
                let maintenance = self.clone();
                task.begin(LONG_ROUND);
                task.report(blocking(move || maintenance.remove(digests)).await.flatten());
                continue;
            }
            if matches!(applied.recv().await, Err(RecvError::Closed)) {
                return;
            }
        }
    }

    fn remove(&self, digests: Vec<Digest>) -> Result<(), StorageError> {
        let mut result = Ok(());
        for digest in digests {
            self.blobs.delete_passing_copy(&digest);
            // Only the name is removed under the lock of the promises. The bytes take longer, and are removed when
            // `taken` is dropped.
            let taken = self.consensus.promises().remove(&digest, || self.blobs.disk().take_out(&digest));
            match taken {
                Some(Ok(_taken)) => self.blobs.local_blobs().forget(&digest),
                // The next comparison of all files finds this file again.
                Some(Err(error)) => result = Err(error),
                None => {}
            }
        }
        result
    }
}
