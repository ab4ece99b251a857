//! Applies the backlog in the source's order. Tags and the position change in one log entry, after the images are here (I40).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::Refusal;
use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{CopiedChange, FollowScope, SourcePosition};
use flotilla_storage::StorageError;
use tokio::time::{Instant, sleep};

use super::backlog::{FollowerTask, SourceStep, WAITING_MAX};
use super::batch::{Batch, Phase};
use super::compare::{ComparedPage, Comparison, Difference, account_loss, image_loss};
use super::documents::Selection;
use super::error::FollowError;
use super::fetch::Wanted;
use super::follower::Follower;
use super::protocol::{SiteInfo, SourceEntry};
use crate::process::blocking::blocking;

/// The most changes in one log entry. A revision of the source has fewer.
const ONE_ENTRY: usize = 2000;

/// For how many steps the images are fetched ahead.
const AHEAD: usize = 100;

/// After this long, a follower stops waiting for images that the source has deleted since. It looks for them this often.
const STUCK_AFTER: Duration = Duration::from_secs(3);
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// The task that applies the backlog.
pub(super) struct Advance<'a> {
    follower: &'a Follower,
    /// The revision of its last log entry.
    base: u64,
    /// The position that is stored as exact; `None` while it compares.
    position: Option<SourcePosition>,
    batch: Batch,
}

/// How the attempt to apply a batch has ended.
#[derive(PartialEq, Eq)]
enum Commit {
    Applied,
    /// The batch needs images that the source has deleted, and has to grow up to these deletions.
    Stuck,
}

impl<'a> Advance<'a> {
    /// Applies the changes after the stored position, or after that of a new comparison, until the source hands over.
    pub(super) async fn run(follower: &'a Follower, source: &SiteInfo) -> Result<(), FollowError> {
        let record = &follower.record;
        let position = if record.is_exact { record.position } else { None };
        let mut advance = Self { follower, base: record.advanced, position, batch: Batch::new() };
        follower.backlog.lock().is_exact = position.is_some();
        if position.is_none() {
            advance.compare(source).await?;
        }
        loop {
            let (steps, ahead) = advance.next_steps();
            if steps.is_empty() {
                advance.rest().await?;
                continue;
            }
            let mut taken = pin!(advance.take(&steps));
            tokio::select! {
                biased;
                result = &mut taken => result?,
                // Its errors come again when it is the turn of that image.
                _ = follower.fetch_all(ahead) => taken.await?,
            }
        }
    }

    /// The next steps, and their images as far as the source has not deleted them since.
    fn next_steps(&self) -> (Vec<Arc<SourceStep>>, Vec<Wanted>) {
        let backlog = self.follower.backlog.lock();
        let steps = Vec::from_iter(backlog.steps.iter().skip(self.batch.steps()).take(AHEAD).cloned());
        let deleted = backlog.deletions(self.batch.steps());
        let entries = steps.iter().flat_map(|step| &step.entries);
        let ahead = self.wanted(entries.filter(|entry| !deleted.contains_key(&entry.manifest_key())));
        (steps, ahead)
    }

    /// The manifests and late blobs that entries need, in order and each once.
    fn wanted<'e>(&self, entries: impl Iterator<Item = &'e SourceEntry>) -> Vec<Wanted> {
        let is_comparing = self.position.is_none();
        let mut seen = BTreeSet::new();
        let needed = entries.filter(|entry| !entry.is_deleted && seen.insert((&entry.repository, entry.digest)));
        needed.map(|entry| Wanted::of(entry, self.follower.unknown_origin(is_comparing), is_comparing)).collect()
    }

    /// Waits for more changes.
    async fn rest(&mut self) -> Result<(), FollowError> {
        self.batch.catch_up();
        if self.batch.is_empty() {
            // What is left belongs to images that the source has deleted meanwhile.
            self.follower.transfers.lock().clear();
        } else if self.follower.backlog.lock().is_full() {
            return Err(FollowError::Gap);
        }
        self.follower.queued.notified().await;
        Ok(())
    }

    async fn take(&mut self, steps: &[Arc<SourceStep>]) -> Result<(), FollowError> {
        for (number, step) in steps.iter().enumerate() {
            if !self.batch.add(step, steps.get(number + 1).map(Arc::as_ref)) {
                continue;
            }
            let is_needed = !self.batch.is_empty() || self.position != Some(step.position);
            if is_needed && self.commit(Some(step.position)).await? == Commit::Stuck {
                return Ok(());
            }
            self.follower.backlog.lock().finish(self.batch.finish());
            if step.hands_over {
                self.accept_hand_over(step.position).await?;
            }
        }
        Ok(())
    }

    /// Leads from now on, unless the order has been withdrawn while it waited in the backlog.
    async fn accept_hand_over(&self, position: SourcePosition) -> Result<(), FollowError> {
        let follower = self.follower;
        let current = follower.retry(FollowerTask::Applying, || follower.read(position, false)).await?;
        let known = follower.site.reread(&follower.record)?.lead().number;
        let number = current.terms.as_ref().map_or(known, |terms| terms.lead().number).saturating_add(1);
        if !current.hands_over || !current.revisions.is_empty() || number <= known {
            return Ok(());
        }
        follower.act(FollowAction::Succeed { number }).await?;
        std::future::pending().await
    }

    /// Fetches the images of the batch, and then applies it.
    async fn commit(&mut self, position: Option<SourcePosition>) -> Result<Commit, FollowError> {
        let follower = self.follower;
        let entries = self.batch.ordered();
        let wanted = self.wanted(entries.iter().copied());
        // An empty batch still moves the position.
        let parts = if entries.is_empty() { vec![&entries[..]] } else { entries.chunks(ONE_ENTRY).collect() };
        let stuck_until = tokio::select! {
            biased;
            result = follower.retry(FollowerTask::Applying, || follower.fetch_all(wanted.clone())) => result.map(|()| None)?,
            until = self.wait_until_stuck(&wanted) => Some(until?),
        };
        if let Some(until) = stuck_until {
            follower.show(FollowerTask::Applying, None);
            // The beginnings of these images may fill the disk.
            follower.transfers.lock().retain(|_, transfer| Arc::strong_count(transfer) > 1);
            self.batch.merge_until(until);
            return Ok(Commit::Stuck);
        }
        for (number, part) in parts.iter().enumerate() {
            let position = if number + 1 == parts.len() { position } else { None };
            self.base = follower.retry(FollowerTask::Applying, || self.apply(part, position)).await?;
        }
        self.position = position;
        self.batch.clear();
        Ok(Commit::Applied)
    }

    /// Waits until it is better to skip some of the wanted images. Returns the revision at which the source has deleted the last
    /// of them.
    async fn wait_until_stuck(&self, wanted: &[Wanted]) -> Result<u64, FollowError> {
        let follower = self.follower;
        let began = Instant::now();
        loop {
            let has_failed = follower.backlog.lock().error_of(FollowerTask::Applying).is_some();
            if has_failed {
                self.check_still_offered(wanted)?;
            }
            if has_failed || began.elapsed() >= STUCK_AFTER || self.batch.phase() != Phase::InOrder {
                let deletions = follower.backlog.lock().deletions(self.batch.steps());
                let mut deleted = Vec::new();
                for one in wanted {
                    if let Some(revision) = deletions.get(&one.key()) {
                        deleted.push((one.repository.clone(), one.digest, *revision));
                    }
                }
                let registry = follower.here.registry.clone();
                let last = blocking(move || {
                    let mut last = None;
                    for (repository, digest, revision) in deleted {
                        if registry.manifest(&repository, &digest)?.is_none() {
                            last = last.max(Some(revision));
                        }
                    }
                    Ok::<_, StorageError>(last)
                });
                if let Some(revision) = last.await?? {
                    return Ok(revision);
                }
                // The deletion that would help may be among the changes that are no longer read.
                if has_failed && follower.backlog.lock().is_full() {
                    return Err(FollowError::Gap);
                }
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// The source does not offer what has become a cache since it was listed, and no deletion follows. Reading again leaves it out.
    fn check_still_offered(&self, wanted: &[Wanted]) -> Result<(), FollowError> {
        let backlog = self.follower.backlog.lock();
        match wanted.iter().find(|one| backlog.source_caches.covers(one.repository.as_str())) {
            Some(one) => Err(FollowError::Outdated(format!("{} has become a cache at the source", one.repository))),
            None => Ok(()),
        }
    }

    async fn apply(&self, entries: &[&SourceEntry], position: Option<SourcePosition>) -> Result<u64, FollowError> {
        let follower = self.follower;
        let entries = Vec::from_iter(entries.iter().copied().filter(|entry| !entry.is_blob));
        // A postponed deletion may have taken one of them since.
        let wanted = self.wanted(entries.iter().copied()).into_iter().map(Wanted::even_if_partial).collect();
        follower.fetch_all(wanted).await?;
        let deleted = entries.iter().filter(|entry| entry.is_deleted && entry.tag.is_none());
        let deleted = deleted.map(|entry| (entry.repository.clone(), entry.digest)).collect();
        let running = follower.site.running(&follower.record, deleted).await?;
        let copied = |entry: &&SourceEntry| CopiedChange {
            repository: entry.repository.clone(),
            change: entry.change(),
            origin: entry.origin().unwrap_or_else(|| follower.unknown_origin(self.position.is_none())),
            is_running: entry.is_deleted
                && entry.tag.is_none()
                && running.contains(&(entry.repository.clone(), entry.digest)),
        };
        let changes = entries.iter().map(copied).collect();
        match follower
            .act(FollowAction::Repeat { base: self.base, changes, position, known: follower.link.known() })
            .await
        {
            Err(FollowError::Refused(Refusal::TagImmutable { repository, tag, rule }))
                if follower.site.is_upgraded() =>
            {
                Err(FollowError::Undecidable(format!(
                    "the source has moved or deleted {repository}:{tag}, which is immutable here (rule '{rule}')"
                )))
            }
            result => result,
        }
    }

    /// Fills the batch with the differences between the sites. `source` describes it before it is listed.
    async fn compare(&mut self, source: &SiteInfo) -> Result<(), FollowError> {
        let follower = self.follower;
        let record = &follower.record;
        // Release 0.14 cannot prove its history.
        let is_proven = source.terms.as_ref().is_none_or(|terms| terms.has_your_history);
        let may_lose = record.has_consent() || (record.may_delete && is_proven);
        if may_lose || self.is_new_site().await? {
            self.copy_accounts().await?;
        } else if let Some(question) =
            follower.retry(FollowerTask::Applying, || account_loss(&follower.link, &follower.here, source)).await?
        {
            return Err(FollowError::Undecidable(question));
        }
        // What this site has below a former cache of the source was never compared, so it may not have come from there.
        let unproven = match may_lose {
            true if record.has_consent() => FollowScope::default(),
            true => record.standing.source_caches.clone(),
            false => record.scope.clone(),
        };
        let vouches = !unproven.0.is_empty();
        let comparison = Comparison { link: &follower.link, here: &follower.here, source, vouches };
        let mut deletions = Vec::new();
        let mut is_cut = false;
        let mut after = None;
        loop {
            let ComparedPage { differences, left_out, last } =
                follower.retry(FollowerTask::Applying, || comparison.next_page(after.as_ref())).await?;
            if let Some(question) = image_loss(&differences, &unproven) {
                return Err(FollowError::Undecidable(question));
            }
            if let Some(repository) = &left_out {
                follower.retry(FollowerTask::Applying, || follower.leave_out(repository)).await?;
            }
            for Difference { change, .. } in differences {
                if change.is_deleted && deletions.len() >= WAITING_MAX {
                    is_cut = true;
                } else if change.is_deleted {
                    deletions.push(change);
                } else if change.revision <= source.position.revision {
                    // Anything newer is among the changes, after its signatures.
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
        let now = follower.retry(FollowerTask::Applying, || follower.link.site(Some(source.position))).await?;
        self.batch.merge_until(now.position.revision);
        deletions.into_iter().for_each(|entry| self.batch.insert(entry));
        follower.backlog.lock().expect(self.batch.ordered().into_iter());
        if is_cut {
            self.commit_part().await?;
            return Err(FollowError::Outdated("there is more to compare".to_owned()));
        }
        Ok(())
    }

    /// Whether this site has neither followed nor got any image. Its accounts were then only made to set it up.
    async fn is_new_site(&self) -> Result<bool, FollowError> {
        let here = self.follower.here.clone();
        Ok(self.follower.record.position.is_none() && !blocking(move || here.has_pushes_after(0)).await??)
    }

    /// Applies what a comparison has found so far, because it is too much to remember.
    async fn commit_part(&mut self) -> Result<(), FollowError> {
        self.follower.backlog.lock().expect(self.batch.ordered().into_iter());
        match self.commit(None).await? {
            Commit::Applied => Ok(()),
            Commit::Stuck => {
                Err(FollowError::Outdated("the source has deleted images during the comparison".to_owned()))
            }
        }
    }

    /// Accepts the comparison: from now on, accounts are copied as well, ahead of the images.
    async fn copy_accounts(&self) -> Result<(), FollowError> {
        let follower = self.follower;
        let copy = || async {
            let revision = follower.link.site(None).await?.terms.map_or(0, |terms| terms.documents);
            let (copier, selection) = &mut *follower.documents.lock().await;
            *selection = Selection::Everything;
            copier.take(&follower.site, &follower.record, &follower.link, revision, *selection).await
        };
        follower.retry(FollowerTask::Applying, copy).await
    }
}
