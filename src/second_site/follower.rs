//! What all tasks of one follower share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowRecord, SourcePosition};
use flotilla_raft::{ChangeNotes, CopyOrigin, Provenance, RepositoryName};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::SecondSites;
use super::backlog::{Backlog, FollowerTask, ShownError};
use super::documents::{DocumentCopier, Selection};
use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{NOBODY_LEADS, SiteTerms, SourceChanges};
use crate::blobs::StagingWriter;
use crate::process::backoff::Backoff;
use crate::registry::maintenance::Rate;

/// How many transfers run at a time. On a lossy link, one connection alone is slow.
pub(super) const PARALLEL: usize = 6;

/// The pauses after failures double from the first of these to the second.
const PAUSE_MIN: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The beginning of a blob, and how many of its bytes are known to be written.
pub(super) type PartialBlob = Option<(StagingWriter, u64)>;

/// A lock for each digest that is being fetched, with what has arrived of it. It outlives failures and changes of the document.
pub(super) type Transfers = Arc<Mutex<HashMap<Digest, Arc<tokio::sync::Mutex<PartialBlob>>>>>;

/// One `follow` document in the role of a follower, on the leader.
pub(super) struct Follower {
    pub(super) site: SecondSites,
    /// Its state when this began.
    pub(super) record: FollowRecord,
    pub(super) link: SiteLink,
    /// The followed part of this site.
    pub(super) here: Offer,
    pub(super) backlog: Mutex<Backlog>,
    /// Wakes the task that applies the backlog.
    pub(super) queued: Notify,
    /// Copies the documents, and knows which of them: accounts only once a comparison has been accepted.
    pub(super) documents: tokio::sync::Mutex<(DocumentCopier, Selection)>,
    pub(super) transfers: Transfers,
    pub(super) streams: Semaphore,
    pub(super) rate: Option<Rate>,
}

impl Follower {
    pub(super) fn new(site: SecondSites, record: FollowRecord, mut link: SiteLink, transfers: Transfers) -> Self {
        link.expect(&record);
        let selection = if record.is_exact { Selection::Everything } else { Selection::Restrictions };
        Self {
            here: site.offer(&link.follow),
            rate: link.follow.rate.map(Rate::new),
            site,
            record,
            link,
            backlog: Mutex::default(),
            queued: Notify::new(),
            documents: tokio::sync::Mutex::new((DocumentCopier::default(), selection)),
            transfers,
            streams: Semaphore::new(PARALLEL),
        }
    }

    /// Proposes an action, and returns its revision.
    pub(super) async fn act(&self, action: FollowAction) -> Result<u64, FollowError> {
        self.site.act(&self.record, action).await
    }

    /// The origin of a change that the source has said nothing about.
    pub(super) fn unknown_origin(&self, is_comparing: bool) -> CopyOrigin {
        let is_first = is_comparing && (self.record.position.is_none() || !self.record.may_delete);
        let provenance = if is_first { Provenance::FirstComparison } else { Provenance::Compared };
        CopyOrigin { actor: None, notes: ChangeNotes { provenance, deletion: None } }
    }

    /// Tells operators that the source has images in a repository that is a cache here.
    pub(super) async fn leave_out(&self, repository: &RepositoryName) -> Result<(), FollowError> {
        if !self.record.knows_caches() {
            return Err(FollowError::Temporary(format!(
                "{repository} is a cache here: give that upstream another path, or narrow `repositories`"
            )));
        }
        if self.site.reread(&self.record)?.standing.left_out.is_none() {
            self.act(FollowAction::LeaveOut(repository.clone())).await?;
        }
        Ok(())
    }

    /// Returns the next changes, and waits for some if it `may_wait`. The documents are at least as new by then.
    pub(super) async fn read(&self, position: SourcePosition, may_wait: bool) -> Result<SourceChanges, FollowError> {
        self.link.tell_status(&self.site.status(&self.site.reread(&self.record)?)?);
        let mut changes = self.link.changes(position, may_wait).await?;
        let caches = self.here.caches()?;
        let mut left_out = None;
        for entry in changes.revisions.iter().flat_map(|revision| &revision.entries) {
            if !self.here.scope.covers(entry.repository.as_str()) {
                return Err(FollowError::Temporary("the source has sent changes of other repositories".to_owned()));
            }
            if !entry.is_deleted && caches.covers(entry.repository.as_str()) {
                left_out = Some(entry.repository.clone());
            }
        }
        let is_circle = changes.terms.as_ref().is_some_and(SiteTerms::waits_for_you);
        {
            let (copier, selection) = &mut *self.documents.lock().await;
            let selection = if is_circle { Selection::Restrictions } else { *selection };
            copier.take(&self.site, &self.record, &self.link, changes.documents, selection).await?;
        }
        if is_circle {
            return Err(FollowError::Denied(NOBODY_LEADS.to_owned()));
        }
        self.site.learn(&self.record, changes.terms.as_ref()).await?;
        if let Some(repository) = &left_out {
            self.leave_out(repository).await?;
        }
        for revision in &mut changes.revisions {
            revision.entries.retain(|entry| !caches.covers(entry.repository.as_str()));
        }
        Ok(changes)
    }

    /// Repeats work for as long as its errors are temporary, and shows them meanwhile.
    pub(super) async fn retry<T, F: Future<Output = Result<T, FollowError>>>(
        &self,
        task: FollowerTask,
        work: impl Fn() -> F,
    ) -> Result<T, FollowError> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            match work().await {
                Err(error) if error.is_temporary() => self.show(task, Some(&error)),
                result => {
                    self.show(task, None);
                    return result;
                }
            }
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Sets or clears the error that operators see.
    pub(super) fn show(&self, task: FollowerTask, error: Option<&FollowError>) {
        let shown = error
            .map(|error| ShownError { text: error.shown(), needs_person: matches!(error, FollowError::Denied(_)) });
        let before = std::mem::replace(self.backlog.lock().error_of(task), shown.clone());
        if let Some(error) = error
            && before != shown
        {
            tracing::warn!(follow = self.link.follow.name, %error, "cannot follow the other site for now");
        }
    }
}
