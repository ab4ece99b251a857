//! Applies the backlog in the source's order. Tags and the position change in one log entry, after the images are here (I40).

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use flotilla_raft::RepositoryName;
use flotilla_raft::command::FollowAction;
use flotilla_raft::follow::SourcePosition;
use flotilla_storage::Digest;

use super::backlog::{Batch, Stride, WAITING_MAX};
use super::compare::{Difference, next_differences};
use super::error::FollowError;
use super::follower::{Duty, Follower};
use super::protocol::SourceEntry;

/// The most changes in one log entry. A revision of the source has fewer.
const ONE_ENTRY: usize = 2000;

/// For how many strides the images are fetched ahead.
const AHEAD: usize = 100;

/// The task that applies the backlog.
pub(super) struct Advance<'a> {
    follower: &'a Follower,
    /// The revision of its last log entry.
    base: u64,
    /// The position that is stored as exact.
    position: Option<SourcePosition>,
    /// What is not applied yet, because the source had no such state, or an image in it is gone.
    batch: Batch,
    /// How many strides of the backlog are in the batch.
    merged: usize,
    /// The first revision of the source at which the batch is exact.
    exact_from: u64,
    /// The manifest that is gone. The source has deleted it at a later revision, and the batch grows up to that one.
    gone: Option<String>,
}

impl<'a> Advance<'a> {
    /// Applies the changes after `start`, until the source hands over.
    pub(super) async fn run(follower: &'a Follower, start: SourcePosition) -> Result<(), FollowError> {
        let position = follower.record.position.filter(|_| follower.record.is_exact);
        let mut advance = Self {
            follower,
            base: follower.record.advanced,
            position,
            batch: Batch::new(),
            merged: 0,
            exact_from: 0,
            gone: None,
        };
        if position.is_none() {
            advance.compare(start).await?;
        }
        loop {
            let strides: Vec<_> =
                follower.backlog.lock().strides.iter().skip(advance.merged).take(AHEAD).cloned().collect();
            if strides.is_empty() {
                advance.rest().await?;
                continue;
            }
            // Its errors come again when it is the turn of that image.
            let ahead = follower.fetch_all(needed(strides.iter().flat_map(|stride| &stride.entries)));
            let mut taken = pin!(advance.take(&strides));
            tokio::select! {
                biased;
                result = &mut taken => result?,
                _ = ahead => taken.await?,
            }
        }
    }

    /// Waits for more changes.
    async fn rest(&mut self) -> Result<(), FollowError> {
        if self.batch.is_empty() {
            // What is left belongs to images that the source has deleted meanwhile.
            self.follower.transfers.lock().clear();
        }
        if let Some(name) = self.gone.clone() {
            self.follower.show(Duty::Applying, Some(&FollowError::Gone(name)));
            if self.follower.backlog.lock().is_full() {
                return Err(FollowError::Gap);
            }
        }
        self.follower.queued.notified().await;
        self.gone = None;
        Ok(())
    }

    async fn take(&mut self, strides: &[Arc<Stride>]) -> Result<(), FollowError> {
        for (number, stride) in (1..).zip(strides) {
            self.batch.extend(stride.entries.iter().map(|entry| (entry.key(), entry.clone())));
            self.merged += 1;
            self.gone.take_if(|name| stride.entries.iter().any(|entry| entry.is_deleted && entry.name() == *name));
            let can_wait = strides.get(number).is_some_and(|next| next.entries.is_empty());
            if self.gone.is_some() || stride.position.revision < self.exact_from || can_wait {
                continue;
            }
            if !self.batch.is_empty() || self.position != Some(stride.position) {
                match self.commit(Some(stride.position)).await {
                    Err(FollowError::Gone(name)) => {
                        self.gone = Some(name);
                        continue;
                    }
                    result => result?,
                }
            }
            self.follower.backlog.lock().finish(std::mem::take(&mut self.merged));
            if stride.hands_over {
                self.follower.act(FollowAction::Lead).await?;
                return Err(FollowError::Outdated("the other site has handed over".to_owned()));
            }
        }
        Ok(())
    }

    /// Fetches the images of the batch, and then applies it.
    async fn commit(&mut self, position: Option<SourcePosition>) -> Result<(), FollowError> {
        let follower = self.follower;
        let mut entries = Vec::from_iter(self.batch.values());
        // If it takes several log entries, signatures still precede their images, and deletions come last.
        entries.sort_by_key(|entry| {
            let step = entry.tag.as_ref().map_or(0, |tag| if tag.companion_of().is_some() { 1 } else { 2 });
            if entry.is_deleted { 5 - step } else { step }
        });
        let all = needed(entries.iter().copied());
        follower.insist(Duty::Applying, || follower.fetch_all(all.clone())).await?;
        let count = entries.len().div_ceil(ONE_ENTRY).max(1);
        for number in 1..=count {
            let some = &entries[(number - 1) * ONE_ENTRY..entries.len().min(number * ONE_ENTRY)];
            let (base, position) = (self.base, position.filter(|_| number == count));
            self.base = follower.insist(Duty::Applying, || follower.apply(base, some, position)).await?;
            self.position = position;
        }
        self.batch.clear();
        Ok(())
    }

    /// Fills the batch with the differences between the sites. `start` is the source's position before it is listed.
    async fn compare(&mut self, start: SourcePosition) -> Result<(), FollowError> {
        let follower = self.follower;
        let (mut deletions, mut is_cut, mut after) = (Batch::new(), false, None);
        loop {
            let (differences, last) = follower
                .insist(Duty::Applying, || next_differences(&follower.link, &follower.here, after.as_ref()))
                .await?;
            check_losses(&differences, follower.record.may_delete)?;
            for Difference { change, .. } in differences {
                if change.is_deleted {
                    is_cut |= deletions.len() >= WAITING_MAX;
                    deletions.extend((!is_cut).then(|| (change.key(), change)));
                } else if change.revision <= start.revision {
                    // Anything newer is among the changes, after its signatures.
                    self.batch.insert(change.key(), change);
                }
            }
            if self.batch.len() >= WAITING_MAX {
                follower.backlog.lock().expect(&self.batch);
                self.commit(None).await?;
            }
            after = last;
            if after.is_none() {
                break;
            }
        }
        self.exact_from = follower.insist(Duty::Applying, || follower.link.site(Some(start))).await?.position.revision;
        self.batch.append(&mut deletions);
        follower.backlog.lock().expect(&self.batch);
        if is_cut {
            self.commit(None).await?;
            return Err(FollowError::Outdated("there is more to compare".to_owned()));
        }
        Ok(())
    }
}

impl Follower {
    async fn apply(
        &self,
        base: u64,
        entries: &[&SourceEntry],
        position: Option<SourcePosition>,
    ) -> Result<u64, FollowError> {
        // A postponed deletion may have taken one of them since.
        self.fetch_all(needed(entries.iter().copied())).await?;
        let postpones = self.site.upkeep.asks_kubernetes() || !self.site.upkeep.reporters().all().await?.is_empty();
        let changes = entries.iter().map(|entry| entry.change()).collect();
        self.act(FollowAction::Advance { base, changes, postpones, position }).await
    }
}

/// The manifests that entries need, in order and each once.
fn needed<'a>(entries: impl Iterator<Item = &'a SourceEntry>) -> Vec<(RepositoryName, Digest)> {
    let mut seen = BTreeSet::new();
    entries
        .filter(|entry| !entry.is_deleted && seen.insert((&entry.repository, entry.digest)))
        .map(|entry| (entry.repository.clone(), entry.digest))
        .collect()
}

/// Stops the follower if it would lose something that did not come from the source.
fn check_losses(differences: &[Difference], may_delete: bool) -> Result<(), FollowError> {
    let lost =
        differences.iter().filter_map(|difference| difference.lost.as_ref()).min_by_key(|entry| entry.tag.is_none());
    match lost.filter(|_| !may_delete) {
        Some(entry) => Err(FollowError::Undecidable(format!(
            "this site has images that the source lacks, such as {}",
            entry.name()
        ))),
        None => Ok(()),
    }
}
