//! Applies the backlog in the primary's order.
//!
//! The images are fetched first. Then the tags and the position change together, in one log entry (invariant I40).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::Refusal;
use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{CopiedChange, FollowRecord, FollowScope, PrimaryPosition};
use flotilla_storage::StorageError;
use tokio::time::{Instant, sleep};

use super::backlog::{PrimaryStep, ReplicaTask, WAITING_MAX};
use super::batch::{Batch, Phase};
use super::compare::{ComparedPage, Comparison, Difference, account_loss, image_loss};
use super::documents::Selection;
use super::error::FollowError;
use super::fetch::Wanted;
use super::protocol::{OfferedEntry, SiteInfo};
use super::replica::Replica;
use super::sweep::Manifests;
use crate::process::blocking::blocking;

/// The maximum number of changes in one log entry. A single revision of the primary has fewer.
const CHANGES_PER_ENTRY: usize = 2000;

/// For how many steps of the backlog the images are fetched ahead.
const PREFETCH_STEPS: usize = 100;

/// How long a replica waits for an image that the primary has deleted since, before it skips the image.
const STUCK_AFTER: Duration = Duration::from_secs(3);

/// How often a replica that waits for images checks whether the primary has deleted them.
const STUCK_CHECK_EVERY: Duration = Duration::from_millis(250);

/// The task that applies the backlog.
pub(super) struct Advance<'a> {
    replica: &'a Replica,
    /// The revision of the last log entry with copied changes. The next entry names it as its `base`.
    base: u64,
    /// The stored position at which the tags equal the primary's; `None` until the result of a comparison is applied.
    position: Option<PrimaryPosition>,
    batch: Batch,
}

/// The next part of the backlog.
struct Lookahead {
    /// The steps that are not in the batch yet.
    steps: Vec<Arc<PrimaryStep>>,
    /// The images that these steps need, without those that the backlog also deletes.
    images: Vec<Wanted>,
}

/// How the attempt to apply a batch has ended.
#[derive(PartialEq, Eq)]
enum Commit {
    Applied,
    /// The batch needs images that the primary has deleted, so it has to grow until it includes those deletions.
    Stuck,
}

/// What a comparison may delete or replace here without asking a person.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LossPolicy {
    /// A person has agreed to lose whatever the primary lacks.
    Consented,
    /// Everything here came from the primary's history, except below the primary's former caches.
    SameHistory,
    /// The primary has to confirm, for each image and account, that it has had it.
    Unproven,
}

impl LossPolicy {
    fn of(record: &FollowRecord, primary: &SiteInfo) -> Self {
        if record.has_consent() {
            Self::Consented
        } else if record.may_delete && primary.terms.has_your_history {
            Self::SameHistory
        } else {
            Self::Unproven
        }
    }

    /// The repositories in which an image may only be lost if the primary confirms that it has had it.
    fn protected_scope(self, record: &FollowRecord) -> FollowScope {
        match self {
            Self::Consented => FollowScope::default(),
            // Images below a former cache of the primary were never compared, so they may not have come from there.
            Self::SameHistory => record.standing.primary_caches.clone(),
            Self::Unproven => record.scope.clone(),
        }
    }
}

impl<'a> Advance<'a> {
    /// Applies the backlog until the primary hands over. If the stored position is not exact, the sites are compared
    /// first.
    pub(super) async fn run(replica: &'a Replica, primary: &SiteInfo) -> Result<(), FollowError> {
        let record = &replica.record;
        let position = if record.is_exact { record.position } else { None };
        let mut advance = Self { replica, base: record.advanced, position, batch: Batch::new() };
        replica.backlog.lock().is_exact = position.is_some();
        if advance.is_comparing() {
            advance.compare(primary).await?;
        }

        loop {
            let Lookahead { steps, images } = advance.look_ahead();
            if steps.is_empty() {
                advance.wait_for_changes().await?;
                continue;
            }
            let mut applying = pin!(advance.apply_steps(&steps));
            tokio::select! {
                biased;
                result = &mut applying => result?,
                // An error while fetching ahead is ignored. It occurs again when a batch needs that image.
                _ = replica.fetch_all(images) => applying.await?,
            }
        }
    }

    /// Whether a comparison is running, or its result has not been applied yet.
    fn is_comparing(&self) -> bool {
        self.position.is_none()
    }

    /// Takes a look at the steps after the batch. They stay in the backlog.
    fn look_ahead(&self) -> Lookahead {
        let backlog = self.replica.backlog.lock();
        let steps = Vec::from_iter(backlog.steps.iter().skip(self.batch.steps()).take(PREFETCH_STEPS).cloned());
        let deleted = backlog.deletions(self.batch.steps());
        let entries = steps.iter().flat_map(|step| &step.entries);
        let images = self.wanted(entries.filter(|entry| !deleted.contains_key(&entry.manifest_key())));
        Lookahead { steps, images }
    }

    /// The manifests and late blobs that some entries need, in order and without duplicates.
    fn wanted<'e>(&self, entries: impl Iterator<Item = &'e OfferedEntry>) -> Vec<Wanted> {
        let is_comparing = self.is_comparing();
        let mut seen = BTreeSet::new();
        let mut wanted = Vec::new();
        for entry in entries.filter(|entry| !entry.is_deleted) {
            if seen.insert((&entry.repository, entry.digest)) {
                wanted.push(Wanted::of(entry, self.replica.unknown_origin(is_comparing), is_comparing));
            }
        }
        wanted
    }

    /// Waits until the backlog has more steps.
    async fn wait_for_changes(&mut self) -> Result<(), FollowError> {
        self.batch.reach_end_of_backlog();
        if self.batch.is_empty() {
            // Any partial download that is left belongs to an image that the primary has deleted in the meantime.
            self.replica.transfers.lock().clear();
        } else if self.replica.backlog.lock().is_full() {
            // The batch needs more steps, but a full backlog accepts none.
            return Err(FollowError::Gap);
        }
        self.replica.queued.notified().await;
        Ok(())
    }

    /// Adds steps to the batch, and applies it whenever it is ready. Returns early if the batch is stuck.
    async fn apply_steps(&mut self, steps: &[Arc<PrimaryStep>]) -> Result<(), FollowError> {
        for (index, step) in steps.iter().enumerate() {
            let next = steps.get(index + 1).map(Arc::as_ref);
            let is_ready = self.batch.add(step, next);
            if !is_ready {
                continue;
            }

            let needs_log_entry = !self.batch.is_empty() || self.position != Some(step.position);
            if needs_log_entry && self.commit(Some(step.position)).await? == Commit::Stuck {
                return Ok(());
            }
            let applied_steps = self.batch.finish();
            self.replica.backlog.lock().finish(applied_steps);

            if step.hands_over {
                self.accept_hand_over(step.position).await?;
            }
        }
        Ok(())
    }

    /// Makes this site lead, and then never returns. Returns without a change if the primary has withdrawn the hand-over
    /// while it waited in the backlog.
    async fn accept_hand_over(&self, position: PrimaryPosition) -> Result<(), FollowError> {
        let replica = self.replica;
        // The primary has seen the new level, but the documents here may still lack what the former one could not have.
        if replica.link.level != replica.site.consensus.level() {
            return Err(FollowError::Outdated("the upgrade of this site has just been completed".to_owned()));
        }
        let current = replica.retry(ReplicaTask::Applying, || replica.read_changes(position, false)).await?;
        let known_number = replica.site.reread(&replica.record)?.lead().number;
        let primary_number = current.terms.lead().number;
        let number = primary_number.saturating_add(1);
        if !current.hands_over || !current.revisions.is_empty() || number <= known_number {
            return Ok(());
        }

        replica.act(FollowAction::Succeed { number }).await?;
        // The role has changed, so the supervisor replaces this worker.
        std::future::pending().await
    }

    /// Fetches the images of the batch, and then applies it. `position` is the primary's position after the batch;
    /// `None` for a part of a comparison.
    async fn commit(&mut self, position: Option<PrimaryPosition>) -> Result<Commit, FollowError> {
        let replica = self.replica;
        let entries = self.batch.ordered();
        let wanted = self.wanted(entries.iter().copied());

        let stuck_until = tokio::select! {
            biased;
            result = replica.retry(ReplicaTask::Applying, || replica.fetch_all(wanted.clone())) => result.map(|()| None)?,
            until = self.wait_until_stuck(&wanted) => Some(until?),
        };
        if let Some(until) = stuck_until {
            replica.set_error(ReplicaTask::Applying, None);
            // Partial downloads of the skipped images could fill the disk, so only those in use are kept.
            replica.transfers.lock().retain(|_, transfer| Arc::strong_count(transfer) > 1);
            self.batch.merge_until(until);
            return Ok(Commit::Stuck);
        }

        // An empty batch still needs a log entry, to move the position.
        let parts = if entries.is_empty() { vec![&entries[..]] } else { entries.chunks(CHANGES_PER_ENTRY).collect() };
        for (index, part) in parts.iter().enumerate() {
            let is_last = index + 1 == parts.len();
            let position = if is_last { position } else { None };
            self.base = replica.retry(ReplicaTask::Applying, || self.propose(part, position)).await?;
        }
        self.position = position;
        self.batch.clear();
        Ok(Commit::Applied)
    }

    /// Waits until it is better to skip some of the wanted images, because the primary has deleted them since. Returns
    /// the primary's revision of the last of those deletions.
    async fn wait_until_stuck(&self, wanted: &[Wanted]) -> Result<u64, FollowError> {
        let replica = self.replica;
        let began = Instant::now();
        loop {
            let has_failed = replica.backlog.lock().error_of(ReplicaTask::Applying).is_some();
            if has_failed {
                self.check_still_offered(wanted)?;
            }
            let may_skip = has_failed || began.elapsed() >= STUCK_AFTER || self.batch.phase() != Phase::InOrder;
            if may_skip && let Some(revision) = self.last_deletion_of_missing(wanted).await? {
                return Ok(revision);
            }
            // The deletion that would help may be among the changes that a full backlog does not accept.
            if has_failed && replica.backlog.lock().is_full() {
                return Err(FollowError::Gap);
            }
            sleep(STUCK_CHECK_EVERY).await;
        }
    }

    /// Looks in the rest of the backlog for deletions of wanted manifests that have not arrived yet. Returns the
    /// primary's revision of the last one.
    async fn last_deletion_of_missing(&self, wanted: &[Wanted]) -> Result<Option<u64>, StorageError> {
        let deletions = self.replica.backlog.lock().deletions(self.batch.steps());
        let mut deleted = Vec::new();
        for image in wanted {
            if let Some(revision) = deletions.get(&image.key()) {
                deleted.push((image.clone(), *revision));
            }
        }

        let registry = self.replica.here.registry.clone();
        blocking(move || {
            let mut last = None;
            for (image, revision) in deleted {
                if registry.manifest(&image.repository, &image.digest)?.is_none() {
                    last = last.max(Some(revision));
                }
            }
            Ok::<_, StorageError>(last)
        })
        .await?
    }

    /// Fails if a wanted image is in a repository that has become a cache at the primary.
    ///
    /// The primary no longer offers such an image, and no deletion follows. When the worker starts again and rereads the
    /// changes, the image is left out.
    fn check_still_offered(&self, wanted: &[Wanted]) -> Result<(), FollowError> {
        let backlog = self.replica.backlog.lock();
        match wanted.iter().find(|image| backlog.primary_caches.covers(image.repository.as_str())) {
            Some(image) => {
                Err(FollowError::Outdated(format!("{} has become a cache at the primary", image.repository)))
            }
            None => Ok(()),
        }
    }

    /// Proposes one log entry with some changes, and returns its revision.
    async fn propose(&self, entries: &[&OfferedEntry], position: Option<PrimaryPosition>) -> Result<u64, FollowError> {
        let replica = self.replica;
        // A late blob only has to be fetched, and changes no tag or manifest.
        let entries = Vec::from_iter(entries.iter().copied().filter(|entry| !entry.is_blob));

        // A postponed deletion may have removed a manifest since it was fetched.
        let wanted = self.wanted(entries.iter().copied()).into_iter().map(Wanted::even_if_partial).collect();
        replica.fetch_all(wanted).await?;

        let mut deleted = Manifests::new();
        for entry in &entries {
            if entry.deletes_manifest() {
                deleted.insert((entry.repository.clone(), entry.digest));
            }
        }
        let running = replica.site.running(&replica.record, deleted).await?;

        let mut changes = Vec::new();
        for entry in &entries {
            changes.push(CopiedChange {
                repository: entry.repository.clone(),
                change: entry.change(),
                origin: entry.origin().unwrap_or_else(|| replica.unknown_origin(self.is_comparing())),
                is_running: entry.deletes_manifest() && running.contains(&(entry.repository.clone(), entry.digest)),
            });
        }

        let action = FollowAction::Repeat { base: self.base, changes, position, known: replica.link.known() };
        match replica.act(action).await {
            Err(FollowError::Refused(Refusal::TagImmutable { repository, tag, rule })) => {
                Err(FollowError::Undecidable(format!(
                    "the primary has moved or deleted {repository}:{tag}, which is immutable here (rule '{rule}')"
                )))
            }
            result => result,
        }
    }

    /// Fills the batch with the differences between the sites. `primary` is that site as it was before the comparison
    /// began.
    async fn compare(&mut self, primary: &SiteInfo) -> Result<(), FollowError> {
        let replica = self.replica;
        let policy = LossPolicy::of(&replica.record, primary);
        if policy != LossPolicy::Unproven || self.is_new_site().await? {
            self.copy_accounts().await?;
        } else if let Some(question) =
            replica.retry(ReplicaTask::Applying, || account_loss(&replica.link, &replica.here, primary)).await?
        {
            return Err(FollowError::Undecidable(question));
        }

        let protected = policy.protected_scope(&replica.record);
        let checks_history = !protected.0.is_empty();
        let comparison = Comparison { link: &replica.link, here: &replica.here, primary, checks_history };
        // Deletions are held back until every page has been checked for losses.
        let mut deletions = Vec::new();
        let mut has_more_deletions = false;
        let mut after = None;
        loop {
            let ComparedPage { differences, left_out, last, .. } =
                replica.retry(ReplicaTask::Applying, || comparison.next_page(after.as_ref())).await?;
            if let Some(question) = image_loss(&differences, &protected) {
                return Err(FollowError::Undecidable(question));
            }
            if let Some(repository) = &left_out {
                replica.retry(ReplicaTask::Applying, || replica.leave_out(repository)).await?;
            }
            for Difference { change, .. } in differences {
                if change.is_deleted && deletions.len() >= WAITING_MAX {
                    has_more_deletions = true;
                } else if change.is_deleted {
                    deletions.push(change);
                } else if change.revision <= primary.position.revision {
                    // Anything newer arrives through the backlog, in order, so it cannot overtake its signatures.
                    self.batch.insert(change);
                }
            }
            if self.batch.len() >= WAITING_MAX {
                self.commit_part().await?;
            }
            after = last;
            if after.is_none() {
                break;
            }
        }

        self.copy_accounts().await?;
        // The primary kept changing while it was listed, so the batch also needs the backlog up to its current revision.
        let now = replica.retry(ReplicaTask::Applying, || replica.link.site(Some(primary.position))).await?;
        self.batch.merge_until(now.position.revision);
        for deletion in deletions {
            self.batch.insert(deletion);
        }
        replica.backlog.lock().set_compared(self.batch.ordered().into_iter());
        if has_more_deletions {
            self.commit_part().await?;
            return Err(FollowError::Outdated("there is more to compare".to_owned()));
        }
        Ok(())
    }

    /// Whether this site has never followed, and has no pushed images. Its accounts then only exist to set it up.
    async fn is_new_site(&self) -> Result<bool, FollowError> {
        let record = &self.replica.record;
        // A site that has led for a while may have changed accounts, even if nobody has pushed to it.
        // Beginning to follow from another role sets this time, and a new document does not.
        let has_had_another_role = record.reached_ms > 0;
        if record.position.is_some() || has_had_another_role {
            return Ok(false);
        }
        let here = self.replica.here.clone();
        let has_pushes = blocking(move || here.has_pushes_after(0)).await??;
        Ok(!has_pushes)
    }

    /// Applies what a comparison has found so far, because it is too much to keep in memory.
    async fn commit_part(&mut self) -> Result<(), FollowError> {
        self.replica.backlog.lock().set_compared(self.batch.ordered().into_iter());
        match self.commit(None).await? {
            Commit::Applied => Ok(()),
            Commit::Stuck => {
                Err(FollowError::Outdated("the primary has deleted images during the comparison".to_owned()))
            }
        }
    }

    /// Copies the accounts, which marks the comparison as accepted. From then on, accounts are copied ahead of the
    /// images.
    async fn copy_accounts(&self) -> Result<(), FollowError> {
        let replica = self.replica;
        let copy = || async {
            let revision = replica.link.site(None).await?.terms.documents;
            let mut documents = replica.documents.lock().await;
            documents.selection = Selection::Everything;
            documents.copier.copy(&replica.site, &replica.record, &replica.link, revision, Selection::Everything).await
        };
        replica.retry(ReplicaTask::Applying, copy).await
    }
}
