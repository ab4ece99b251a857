//! The state and the helpers that all tasks of one replica share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::second_site::{FollowRecord, PrimaryPosition};
use flotilla_raft::{ChangeNotes, CopyOrigin, Provenance, RepositoryName};
use flotilla_storage::Digest;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::SecondSites;
use super::backlog::{Backlog, ReplicaTask, ShownError};
use super::documents::{DocumentCopier, Selection};
use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use super::protocol::{NOBODY_LEADS, OfferedChanges};
use crate::blobs::StagingWriter;
use crate::process::backoff::Backoff;
use crate::registry::maintenance::Rate;

/// How many transfers run at a time. On a lossy link, a single connection is slow.
pub(super) const PARALLEL: usize = 6;

/// The pause after a first failure. It doubles with each further failure.
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// The longest pause between two attempts.
const PAUSE_MAX: Duration = Duration::from_secs(4);

/// The part of a blob that has been downloaded so far.
pub(super) struct PartialBlob {
    pub(super) writer: StagingWriter,
    /// How many bytes are known to be written.
    pub(super) written: u64,
}

/// A lock for each digest that is being fetched, which guards what has arrived of that blob. The map outlives failures
/// and changes of the document, so an interrupted download can resume.
pub(super) type Transfers = Arc<Mutex<HashMap<Digest, Arc<tokio::sync::Mutex<Option<PartialBlob>>>>>>;

/// How a replica copies blocks and accounts.
pub(super) struct DocumentCopyState {
    pub(super) copier: DocumentCopier,
    /// Which documents are copied. Accounts are only included once a comparison has been accepted.
    pub(super) selection: Selection,
}

/// The work for one `follow` document while this site follows. It runs on the Raft leader.
pub(super) struct Replica {
    pub(super) site: SecondSites,
    /// The record as it was when this work began. It is not updated.
    pub(super) record: FollowRecord,
    pub(super) link: SiteLink,
    /// The followed part of this site.
    pub(super) here: Offer,
    pub(super) backlog: Mutex<Backlog>,
    /// Wakes the task that applies the backlog.
    pub(super) queued: Notify,
    pub(super) documents: tokio::sync::Mutex<DocumentCopyState>,
    pub(super) transfers: Transfers,
    /// Limits the downloads of large blobs to [`PARALLEL`] at a time.
    pub(super) streams: Semaphore,
    /// Limits the bytes per second, if the document sets `rate`.
    pub(super) rate: Option<Rate>,
}

impl Replica {
    pub(super) fn new(site: SecondSites, record: FollowRecord, mut link: SiteLink, transfers: Transfers) -> Self {
        link.require_primary_of(&record);
        let selection = if record.is_exact { Selection::Everything } else { Selection::Restrictions };
        Self {
            here: site.offer(&link.follow),
            rate: link.follow.rate.map(Rate::new),
            site,
            record,
            link,
            backlog: Mutex::default(),
            queued: Notify::new(),
            documents: tokio::sync::Mutex::new(DocumentCopyState { copier: DocumentCopier::default(), selection }),
            transfers,
            streams: Semaphore::new(PARALLEL),
        }
    }

    /// Proposes an action, and returns its revision.
    pub(super) async fn act(&self, action: FollowAction) -> Result<u64, FollowError> {
        self.site.act(&self.record, action).await
    }

    /// The origin to record for a change when the primary has not said where it was made.
    pub(super) fn unknown_origin(&self, is_comparing: bool) -> CopyOrigin {
        let is_first = is_comparing && (self.record.position.is_none() || !self.record.may_delete);
        let provenance = if is_first { Provenance::FirstComparison } else { Provenance::Compared };
        CopyOrigin { actor: None, notes: ChangeNotes { provenance, deletion: None } }
    }

    /// Records for operators that the primary has images in a repository that is a cache here.
    pub(super) async fn leave_out(&self, repository: &RepositoryName) -> Result<(), FollowError> {
        if self.site.reread(&self.record)?.standing.left_out.is_none() {
            self.act(FollowAction::LeaveOut(repository.clone())).await?;
        }
        Ok(())
    }

    /// Asks the primary for the changes after a position. With `may_wait`, the primary waits until it has some.
    ///
    /// Blocks and accounts are copied before this returns, so they are at least as new as the changes. Changes in
    /// repositories that are caches here are removed.
    pub(super) async fn read_changes(
        &self,
        position: PrimaryPosition,
        may_wait: bool,
    ) -> Result<OfferedChanges, FollowError> {
        let status = self.site.status(&self.site.reread(&self.record)?)?;
        self.link.set_status(&status);
        let mut changes = self.link.changes(position, may_wait).await?;

        let caches = self.here.caches()?;
        let mut left_out = None;
        for entry in changes.revisions.iter().flat_map(|revision| &revision.entries) {
            if !self.here.scope.covers(entry.repository.as_str()) {
                return Err(FollowError::Temporary("the primary has sent changes of other repositories".to_owned()));
            }
            if !entry.is_deleted && caches.covers(entry.repository.as_str()) {
                left_out = Some(entry.repository.clone());
            }
        }

        let nobody_leads = changes.terms.waits_for_you();
        {
            let mut documents = self.documents.lock().await;
            let selection = if nobody_leads { Selection::Restrictions } else { documents.selection };
            documents.copier.copy(&self.site, &self.record, &self.link, changes.documents, selection).await?;
        }
        if nobody_leads {
            return Err(FollowError::Denied(NOBODY_LEADS.to_owned()));
        }

        self.site.learn(&self.record, &changes.terms).await?;
        if let Some(repository) = &left_out {
            self.leave_out(repository).await?;
        }
        for revision in &mut changes.revisions {
            revision.entries.retain(|entry| !caches.covers(entry.repository.as_str()));
        }
        Ok(changes)
    }

    /// Retries `work` for as long as its errors are temporary, and shows them to operators in the meantime.
    pub(super) async fn retry<T, F: Future<Output = Result<T, FollowError>>>(
        &self,
        task: ReplicaTask,
        work: impl Fn() -> F,
    ) -> Result<T, FollowError> {
        let mut backoff = Backoff::new(PAUSE_MIN, PAUSE_MAX);
        loop {
            match work().await {
                Err(error) if error.is_temporary() => self.set_error(task, Some(&error)),
                result => {
                    self.set_error(task, None);
                    return result;
                }
            }
            tokio::time::sleep(backoff.advance()).await;
        }
    }

    /// Sets or clears the error of a task that operators see. A new error is also logged.
    pub(super) fn set_error(&self, task: ReplicaTask, error: Option<&FollowError>) {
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
