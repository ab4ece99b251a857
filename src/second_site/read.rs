//! The tasks of a follower, and among them the one that reads the changes of the source into the backlog.

use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowLag, SourcePosition};
use tokio::time::sleep;

use super::advance::Advance;
use super::backlog::{BacklogSummary, FollowerTask};
use super::error::FollowError;
use super::follower::Follower;
use super::protocol::SOURCE_HAS_STOPPED;
use crate::process::blocking::blocking;
use crate::registry::other_clusters::contacts::SourceContact;

/// The pause between requests for changes while the source would answer at once.
const LONG_PAUSE: Duration = Duration::from_secs(2);

/// How often the lag is stored at most.
const NOTE_EVERY: Duration = Duration::from_millis(500);

/// Nodes of release 0.14 only know of a contact from the state, so below level 8 it is stored this often, in milliseconds.
const CONTACT_EVERY_MS: u64 = 9000;

impl Follower {
    /// Works until the role changes.
    pub(super) async fn follow(self) -> Result<(), FollowError> {
        let result = tokio::select! {
            result = self.copy() => result,
            result = self.keep_noting() => result,
            error = self.site.keep_sweeping(&self.record) => Err(error),
            never = self.site.keep_reporting(&self.link) => match never {},
        };
        let action = match result {
            Err(FollowError::Undecidable(reason)) => {
                let follow = &self.link.follow.name;
                tracing::error!(follow, reason, "a follower has stopped, and waits for a decision");
                FollowAction::Stop(reason)
            }
            Err(FollowError::Gap) => {
                let base = self.site.reread(&self.record)?.advanced;
                FollowAction::Repeat { base, changes: Vec::new(), position: None, known: self.link.known() }
            }
            other => return other,
        };
        self.act(action).await.map(drop)
    }

    async fn copy(&self) -> Result<(), FollowError> {
        let source = self.retry(FollowerTask::Reading, || self.link.site(self.record.position)).await?;
        if self.record.source.is_none() {
            let is_circle = source.is_circle(self.link.own);
            let action = if is_circle { FollowAction::KeepLeading } else { FollowAction::Bind(source.cluster) };
            return self.act(action).await.map(drop);
        }
        let start = match self.record.position {
            Some(position) if self.record.is_exact => position,
            _ => source.position,
        };
        futures::try_join!(self.keep_reading(start), Advance::run(self, &source)).map(drop)
    }

    /// Reads the changes ahead of their images, so that blocks do not wait and the lag is known.
    async fn keep_reading(&self, mut position: SourcePosition) -> Result<(), FollowError> {
        let mut checked = if self.record.is_exact { self.record.advanced.max(self.record.since) } else { u64::MAX };
        let mut may_wait = false;
        loop {
            let changes = self.retry(FollowerTask::Reading, || self.read(position, may_wait)).await?;
            may_wait = true;
            // From level 8 on, the record changes with the caches.
            if !self.record.knows_caches() {
                let here = self.here.clone();
                let since = std::mem::replace(&mut checked, self.site.consensus.applied_index());
                if blocking(move || here.has_lost_cache(since)).await?? {
                    return Err(FollowError::Gap);
                }
            }
            if changes.terms.as_ref().is_some_and(|terms| terms.has_stopped(&self.record.scope)) {
                self.show(FollowerTask::Reading, Some(&FollowError::Denied(SOURCE_HAS_STOPPED.to_owned())));
            }
            let is_account_circle =
                self.here.has_accounts && changes.terms.as_ref().is_some_and(|terms| terms.copies_your_accounts);
            let now_ms = self.site.consensus.now_ms();
            let clock_ahead_ms = (changes.now_ms as i64).saturating_sub(now_ms as i64);
            let hands_over = changes.hands_over;
            self.backlog.lock().source_caches =
                changes.terms.as_ref().map(|terms| terms.caches.clone()).unwrap_or_default();
            let is_full = self.backlog.lock().is_full();
            if !is_full {
                let after = std::mem::replace(&mut position, changes.position);
                self.backlog.lock().add(after, changes, now_ms);
                self.queued.notify_one();
            }
            self.note_contact(now_ms, clock_ahead_ms, is_account_circle).await;
            // The source would answer at once.
            if is_full || hands_over {
                sleep(LONG_PAUSE).await;
            }
        }
    }

    async fn note_contact(&self, now_ms: u64, clock_ahead_ms: i64, is_account_circle: bool) {
        let unreadable = self.documents.lock().await.0.unreadable();
        let mut backlog = self.backlog.lock();
        backlog.contact_ms = Some(now_ms);
        let contact = SourceContact {
            role_since: self.record.since,
            reached: backlog.idle_until,
            clock_ahead_ms,
            unreadable,
            is_account_circle,
        };
        self.site.maintenance.contacts().hear_source(self.record.name.clone(), contact);
    }

    /// Stores the lag, so that every node can show it.
    async fn keep_noting(&self) -> Result<(), FollowError> {
        let registry = &self.here.registry;
        let name = &self.record.name;
        loop {
            sleep(NOTE_EVERY).await;
            let stored = registry.follow_lag(name)?;
            let BacklogSummary { lag, coming, missing } = self.backlog.lock().summary(&stored);
            let known = registry.follow_coming(name)?;
            let coming = coming.filter(|coming| *coming != known);
            let is_same = FollowLag { contact_ms: stored.contact_ms, ..lag.clone() } == stored;
            let is_due = !self.site.is_upgraded() && lag.contact_ms.abs_diff(stored.contact_ms) >= CONTACT_EVERY_MS;
            if coming.is_some() || !is_same || is_due {
                let missing = missing.map_or_else(|| registry.follow_missing(name), Ok)?;
                self.act(FollowAction::Progress { lag, coming, missing }).await?;
            }
        }
    }
}
