//! Runs the tasks of a replica. Two of them are defined here: one reads the changes of the primary into the backlog,
//! and one stores the lag.

use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowLag, PrimaryPosition};
use tokio::time::sleep;

use super::advance::Advance;
use super::backlog::{BacklogSummary, ReplicaTask};
use super::documents::UncopiedDocuments;
use super::error::FollowError;
use super::protocol::PRIMARY_HAS_STOPPED;
use super::replica::Replica;
use crate::registry::other_clusters::contacts::PrimaryContact;

/// The pause between requests for changes while the primary would answer at once.
const LONG_PAUSE: Duration = Duration::from_secs(2);

/// The shortest time between two updates of the stored lag.
const STORE_LAG_EVERY: Duration = Duration::from_millis(500);

impl Replica {
    /// Runs all tasks of the replica until one of them ends, or the role changes.
    pub(super) async fn follow(self) -> Result<(), FollowError> {
        let result = tokio::select! {
            result = self.copy() => result,
            result = self.keep_storing_lag() => result,
            error = self.site.keep_sweeping(&self.record) => Err(error),
            never = self.site.keep_reporting(&self.link) => match never {},
        };
        let action = match result {
            Err(FollowError::Undecidable(reason)) => {
                let follow = &self.link.follow.name;
                tracing::error!(follow, reason, "a replica has stopped, and waits for a decision");
                FollowAction::Stop(reason)
            }
            Err(FollowError::Gap) => {
                // Without a position, the record is no longer exact, so the next run begins with a comparison.
                let base = self.site.reread(&self.record)?.advanced;
                FollowAction::Repeat { base, changes: Vec::new(), position: None, known: self.link.known() }
            }
            other => return other,
        };
        self.act(action).await.map(drop)
    }

    /// Checks the primary, and then reads and applies its changes side by side.
    ///
    /// If the primary has never answered before, this only records who it is. The worker then starts again.
    async fn copy(&self) -> Result<(), FollowError> {
        let primary = self.retry(ReplicaTask::Reading, || self.link.site(self.record.position)).await?;
        if self.record.primary.is_none() {
            let action = if primary.follows_or_is(self.link.own) {
                FollowAction::KeepLeading
            } else {
                FollowAction::Bind(primary.cluster)
            };
            return self.act(action).await.map(drop);
        }

        // A comparison begins at the current position of the primary.
        let start = match self.record.position {
            Some(position) if self.record.is_exact => position,
            _ => primary.position,
        };
        futures::try_join!(self.keep_reading(start), Advance::run(self, &primary)).map(drop)
    }

    /// Reads the changes after a position into the backlog. This runs ahead of the images, so blocks do not wait for
    /// them and the lag is known.
    async fn keep_reading(&self, mut position: PrimaryPosition) -> Result<(), FollowError> {
        let mut may_wait = false;
        loop {
            let changes = self.retry(ReplicaTask::Reading, || self.read_changes(position, may_wait)).await?;
            may_wait = true;

            if changes.terms.has_stopped(&self.record.scope) {
                self.set_error(ReplicaTask::Reading, Some(&FollowError::Denied(PRIMARY_HAS_STOPPED.to_owned())));
            }

            let is_account_circle = self.here.has_accounts && changes.terms.copies_your_accounts;
            let now_ms = self.site.consensus.now_ms();
            let clock_ahead_ms = (changes.now_ms as i64).saturating_sub(now_ms as i64);
            let hands_over = changes.hands_over;
            self.backlog.lock().primary_caches = changes.terms.caches.clone();

            // A full backlog drops the changes. The position stays, so they are read again.
            let is_full = self.backlog.lock().is_full();
            if !is_full {
                let after = position;
                position = changes.position;
                self.backlog.lock().add(after, changes, now_ms);
                self.queued.notify_one();
            }
            self.record_contact(now_ms, clock_ahead_ms, is_account_circle).await;

            // In these cases the primary would answer the next request at once, and this loop would spin.
            if is_full || hands_over {
                sleep(LONG_PAUSE).await;
            }
        }
    }

    /// Records in memory that the primary has just answered, so that every node can show it without a log entry.
    async fn record_contact(&self, now_ms: u64, clock_ahead_ms: i64, is_account_circle: bool) {
        let UncopiedDocuments { unreadable, refused_robots, .. } = self.documents.lock().await.copier.uncopied();
        let mut backlog = self.backlog.lock();
        backlog.contact_ms = Some(now_ms);
        let contact = PrimaryContact {
            role_since: self.record.since,
            reached: backlog.idle_until,
            clock_ahead_ms,
            unreadable,
            refused_robots,
            is_account_circle,
        };
        self.site.maintenance.contacts().hear_primary(self.record.name.clone(), contact);
    }

    /// Stores the lag, so that every node can show it.
    async fn keep_storing_lag(&self) -> Result<(), FollowError> {
        let registry = &self.here.registry;
        let name = &self.record.name;
        loop {
            sleep(STORE_LAG_EVERY).await;
            let stored = registry.follow_lag(name)?;
            let BacklogSummary { lag, coming, missing } = self.backlog.lock().summary(&stored);
            let stored_coming = registry.follow_coming(name)?;
            let coming = coming.filter(|coming| *coming != stored_coming);

            // The time of the last contact alone is not worth a log entry.
            let has_lag_changed = FollowLag { contact_ms: stored.contact_ms, ..lag.clone() } != stored;
            if coming.is_some() || has_lag_changed {
                let missing = match missing {
                    Some(missing) => missing,
                    None => registry.follow_missing(name)?,
                };
                self.act(FollowAction::Progress { lag, coming, missing }).await?;
            }
        }
    }
}
