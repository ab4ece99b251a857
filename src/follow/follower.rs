//! What all tasks of one follower share.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::command::FollowAction;
use flotilla_raft::follow::FollowRecord;
use flotilla_storage::Digest;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

use super::Follows;
use super::backlog::Backlog;
use super::error::FollowError;
use super::link::SiteLink;
use super::offer::Offer;
use crate::blobs::StagingWriter;
use crate::upkeep::Rate;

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
    pub(super) site: Follows,
    /// Its state when this began.
    pub(super) record: FollowRecord,
    pub(super) link: SiteLink,
    /// The followed part of this site.
    pub(super) here: Offer,
    pub(super) backlog: Mutex<Backlog>,
    /// Wakes the task that applies the backlog.
    pub(super) queued: Notify,
    pub(super) transfers: Transfers,
    pub(super) streams: Semaphore,
    pub(super) rate: Option<Rate>,
}

/// The two tasks whose failures operators see.
#[derive(Clone, Copy)]
pub(super) enum Duty {
    Reading,
    Applying,
}

impl Follower {
    pub(super) fn new(site: Follows, record: FollowRecord, link: SiteLink, transfers: Transfers) -> Self {
        let (here, rate) = (site.offer(&link.follow), link.follow.rate.map(Rate::new));
        Self {
            site,
            record,
            link,
            here,
            backlog: Mutex::default(),
            queued: Notify::new(),
            transfers,
            streams: Semaphore::new(PARALLEL),
            rate,
        }
    }

    /// Proposes an action, and returns its revision.
    pub(super) async fn act(&self, action: FollowAction) -> Result<u64, FollowError> {
        self.site.act(&self.record.name, self.record.since, action).await
    }

    /// Repeats work for as long as its errors are temporary, and shows them meanwhile.
    pub(super) async fn insist<T, F: Future<Output = Result<T, FollowError>>>(
        &self,
        duty: Duty,
        work: impl Fn() -> F,
    ) -> Result<T, FollowError> {
        let mut pause = PAUSE_MIN;
        loop {
            match work().await {
                Err(error @ (FollowError::Temporary(_) | FollowError::Unconfirmed(_) | FollowError::Denied(_))) => {
                    self.show(duty, Some(&error))
                }
                result => {
                    self.show(duty, None);
                    return result;
                }
            }
            tokio::time::sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    /// Sets or clears the error that operators see.
    pub(super) fn show(&self, duty: Duty, error: Option<&FollowError>) {
        let shown = error.map(|error| (format!("{:.600}", error.to_string()), matches!(error, FollowError::Denied(_))));
        let before = std::mem::replace(&mut self.backlog.lock().errors[duty as usize], shown.clone());
        if let Some(error) = error.filter(|_| before != shown) {
            tracing::warn!(follow = self.link.follow.name, %error, "cannot follow the other site for now");
        }
    }
}
