//! The work of the leader for one `follow` document, in whichever role it has.

use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::follow::{FollowLag, FollowRecord, FollowRole, SourcePosition};
use flotilla_raft::{DocumentName, WholeState as _, actor};
use tokio::time::{sleep, timeout};

use super::advance::Advance;
use super::error::FollowError;
use super::follower::{Duty, Follower, Transfers};
use super::link::SiteLink;
use super::protocol::{SiteInfo, SourceChanges};
use super::{Declared, FIRST_ANSWER_WITHIN, Follows};
use crate::blocking::blocking;
use crate::documents::follow::Follow;
use crate::documents::in_force::Versioned;
use crate::supervisor::Worker;

/// The pause between the questions of a site that hands over.
const PAUSE: Duration = Duration::from_millis(200);

/// The pause between requests for changes while the source would answer at once.
const LONG_PAUSE: Duration = Duration::from_secs(2);

/// How often a site that leads asks what the other one does.
const RIVAL_EVERY: Duration = Duration::from_secs(10);

/// How often the lag is stored at most, and how often if only the time of the last answer has changed, in milliseconds.
const NOTE_EVERY: Duration = Duration::from_millis(500);
const CONTACT_EVERY_MS: u64 = 9000;

/// The revisions at which documents had last changed there and here when they were copied.
type CopiedAt = Option<(u64, u64)>;

/// The work for one document in one role.
pub(super) struct SiteWorker {
    pub(super) site: Follows,
    pub(super) declared: Declared,
}

/// The revisions at which a document and its role last changed.
#[derive(PartialEq)]
pub(super) struct RoleVersion {
    document: u64,
    role: Option<u64>,
}

impl Worker for SiteWorker {
    const KIND: &'static str = "follow";
    type Version = RoleVersion;
    type Kept = Transfers;

    fn document(&self) -> &DocumentName {
        &self.declared.name
    }

    fn version(&self) -> RoleVersion {
        let Declared { follow, record, .. } = &self.declared;
        RoleVersion { document: follow.revision, role: record.as_ref().map(|record| record.since) }
    }

    async fn work(&mut self, transfers: &Transfers) -> anyhow::Result<()> {
        let Declared { name, follow, .. } = &self.declared;
        let actor = format!("follow:{}", name.name()).into();
        Ok(actor::on_behalf_of(actor, self.site.run_once(name, follow, transfers)).await?)
    }
}

impl Follows {
    async fn run_once(
        &self,
        name: &DocumentName,
        follow: &Versioned<Follow>,
        transfers: &Transfers,
    ) -> Result<(), FollowError> {
        self.consensus.read_barrier().await?;
        let mut link = self.link(follow.content.clone()).await?;
        let record = match self.consensus.registry().follow(name)? {
            Some(record) if record.document == follow.revision => record,
            former => {
                // The site that takes the pushes must not become read-only, even for a moment, when it is prepared for a switch.
                let leads = former.is_none()
                    && matches!(timeout(FIRST_ANSWER_WITHIN, link.site(None)).await, Ok(Ok(site)) if is_circle(&link, &site));
                let action =
                    FollowAction::Declare { document: follow.revision, scope: link.follow.scope.clone(), leads };
                return self.act(name, former.map_or(0, |record| record.since), action).await.map(drop);
            }
        };
        link.source = record.source;
        match record.role {
            FollowRole::Following => Follower::new(self.clone(), record, link, transfers.clone()).follow().await,
            FollowRole::HandingOver => self.await_successor(&record, &link).await,
            FollowRole::Leading => {
                transfers.lock().clear();
                link.source = None;
                self.watch_for_rival(&record, &link).await
            }
            FollowRole::Stopped(_) => {
                transfers.lock().clear();
                std::future::pending().await
            }
        }
    }

    /// Reports it if the other site answers, but does not follow this one, as when it returns after a disaster.
    async fn watch_for_rival(&self, record: &FollowRecord, link: &SiteLink) -> Result<(), FollowError> {
        loop {
            // First, because the other site needs a moment to follow after a hand-over.
            sleep(RIVAL_EVERY).await;
            let is_rival = link.site(None).await.is_ok_and(|site| !is_circle(link, &site));
            let stored = self.consensus.registry().follow_lag(&record.name)?;
            if is_rival != stored.error.is_some() {
                let error =
                    is_rival.then(|| "the other site does not follow this one, so both may take pushes".to_owned());
                self.act(
                    &record.name,
                    record.since,
                    FollowAction::Note { lag: FollowLag { error, ..stored }, coming: None },
                )
                .await?;
            }
        }
    }

    /// Follows the other site as soon as it has taken over, from exactly where it did.
    async fn await_successor(&self, record: &FollowRecord, link: &SiteLink) -> Result<(), FollowError> {
        loop {
            let site = link.site(None).await?;
            if site.took_over_at.is_some() && site.has_same_repositories && site.reached >= Some(record.since) {
                let action = FollowAction::Resume { source: site.cluster, position: site.took_over_at };
                return self.act(&record.name, record.since, action).await.map(drop);
            }
            sleep(PAUSE).await;
        }
    }
}

fn is_circle(link: &SiteLink, site: &SiteInfo) -> bool {
    site.follows_you || site.cluster == link.own
}

impl Follower {
    async fn follow(self) -> Result<(), FollowError> {
        let result = tokio::select! {
            result = self.copy() => result,
            result = self.keep_noting() => result,
            result = self.keep_sweeping() => result,
        };
        let action = match result {
            Err(FollowError::Undecidable(reason)) => {
                tracing::error!(
                    follow = self.link.follow.name,
                    reason,
                    "a follower has stopped, and waits for a decision"
                );
                FollowAction::Stop(reason)
            }
            Err(FollowError::Gap) => {
                let base = self.here.registry.follow(&self.record.name)?.map_or(0, |record| record.advanced);
                FollowAction::Advance { base, changes: Vec::new(), postpones: false, position: None }
            }
            other => return other,
        };
        self.act(action).await.map(drop)
    }

    async fn copy(&self) -> Result<(), FollowError> {
        let site = self.insist(Duty::Reading, || self.link.site(self.record.position)).await?;
        if self.record.source.is_none() {
            let action =
                if is_circle(&self.link, &site) { FollowAction::Lead } else { FollowAction::Bind(site.cluster) };
            return self.act(action).await.map(drop);
        }
        let start = self.record.position.filter(|_| self.record.is_exact).unwrap_or(site.position);
        futures::try_join!(self.keep_reading(start), Advance::run(self, start)).map(drop)
    }

    /// Reads the changes ahead of their images, so that blocks do not wait and the lag is known.
    async fn keep_reading(&self, mut position: SourcePosition) -> Result<(), FollowError> {
        let (mut copied, mut checked) =
            (None, if self.record.is_exact { self.record.advanced.max(self.record.since) } else { u64::MAX });
        loop {
            let changes;
            (changes, copied) = self.insist(Duty::Reading, || self.read(position, copied)).await?;
            let (here, since) =
                (self.here.clone(), std::mem::replace(&mut checked, self.site.consensus.applied_index()));
            if blocking(move || here.has_lost_cache(since)).await?? {
                return Err(FollowError::Gap);
            }
            let (now_ms, hands_over) = (self.site.consensus.now_ms(), changes.hands_over);
            self.backlog.lock().contact_ms = Some(now_ms);
            let is_full = self.backlog.lock().is_full();
            if !is_full {
                position = changes.position;
                self.backlog.lock().add(changes, now_ms);
                self.queued.notify_one();
            }
            // The source would answer at once.
            if is_full || hands_over {
                sleep(LONG_PAUSE).await;
            }
        }
    }

    /// Returns the next changes. The documents are at least as new by then.
    async fn read(&self, position: SourcePosition, copied: CopiedAt) -> Result<(SourceChanges, CopiedAt), FollowError> {
        let query = Vec::from_iter(copied.map(|(revision, ..)| ("documents", revision.to_string())));
        let changes: SourceChanges = self.link.ask("changes", Some(position), &query).await?;
        if !changes
            .revisions
            .iter()
            .flat_map(|it| &it.entries)
            .all(|entry| self.here.scope.covers(entry.repository.as_str()))
        {
            return Err(FollowError::Temporary("the source has sent changes of other repositories".to_owned()));
        }
        let now = Some((changes.documents, self.here.documents_revision()?));
        if now != copied {
            self.copy_documents(position).await?;
        }
        Ok((changes, now))
    }

    /// Stores the lag, so that every node can show it.
    async fn keep_noting(&self) -> Result<(), FollowError> {
        let (registry, name) = (&self.here.registry, &self.record.name);
        loop {
            sleep(NOTE_EVERY).await;
            let (stored, known) = (registry.follow_lag(name)?, registry.follow_coming(name)?);
            let (lag, coming) = self.backlog.lock().summary(&stored);
            let coming = coming.filter(|coming| *coming != known);
            let is_same = FollowLag { contact_ms: stored.contact_ms, ..lag.clone() } == stored;
            if coming.is_some() || !is_same || lag.contact_ms.abs_diff(stored.contact_ms) >= CONTACT_EVERY_MS {
                self.act(FollowAction::Note { lag, coming }).await?;
            }
        }
    }
}
