//! Counts of missing blobs that cover everything that was committed when somebody asked for them.
//!
//! The counts in pings cannot show that all copies exist: they leave out entries that the node has not applied yet, and
//! blobs that repair has not looked for.

use std::collections::HashMap;
use std::time::Duration;

use flotilla_raft::{BlobCounts, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{sleep, timeout};

use super::Maintenance;
use crate::blobs::Presence;
use crate::process::blocking::blocking;

/// How long a node may take to catch up and to receive the copies that are on their way. The caller waits twice as
/// long.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(1);

/// How often to check again while waiting for repair or for copies.
const LOOK_EVERY: Duration = Duration::from_millis(25);

/// Blobs with their sizes in bytes.
pub(super) type SizedBlobs = HashMap<Digest, u64>;

/// What repair knows about the blobs of all entries that this node has applied.
#[derive(Clone)]
pub(super) enum Outstanding {
    /// Nothing is known until a scan is complete.
    Unknown,
    /// This node has all blobs except perhaps these, which may arrive in a moment.
    Few(SizedBlobs),
    /// This node lacks more blobs than pushes in progress can explain.
    Many,
}

/// The callers that wait for an answer from repair.
#[derive(Default)]
pub(super) struct Questions {
    waiting: Mutex<Vec<oneshot::Sender<Outstanding>>>,
    asked: Notify,
}

impl Questions {
    /// Returns once there may be a new question.
    pub(super) async fn asked(&self) {
        self.asked.notified().await;
    }

    /// Removes and returns the questions that have been asked so far.
    pub(super) fn take(&self) -> Vec<oneshot::Sender<Outstanding>> {
        std::mem::take(&mut self.waiting.lock())
    }

    async fn ask(&self) -> Outstanding {
        let (question, answer) = oneshot::channel();
        {
            let mut waiting = self.waiting.lock();
            waiting.retain(|other| !other.is_closed());
            waiting.push(question);
        }
        self.asked.notify_one();
        answer.await.unwrap_or(Outstanding::Unknown)
    }
}

impl Maintenance {
    /// Counts this node's blobs; `None` if the node cannot tell in time. Blobs that are committed after the call has
    /// begun may be left out, so that constant pushes do not keep the number of missing blobs above zero.
    pub(crate) async fn confirmed_counts(&self) -> Option<BlobCounts> {
        let mut counts = None;
        if self.own.readiness.has_caught_up() {
            // When the time is up, the last counts are valid.
            let _ = timeout(CONFIRMED_WITHIN, self.count_until_complete(&mut counts)).await;
        }
        counts
    }

    async fn count_until_complete(&self, counts: &mut Option<BlobCounts>) -> Option<()> {
        self.consensus.read_barrier().await.ok()?;
        let mut awaited = loop {
            match self.own.questions.ask().await {
                Outstanding::Unknown => sleep(LOOK_EVERY).await,
                Outstanding::Few(blobs) => break blobs,
                Outstanding::Many => {
                    *counts = Some(self.blobs.counts());
                    return Some(());
                }
            }
        };
        loop {
            let maintenance = self.clone();
            awaited = blocking(move || maintenance.still_missing(awaited)).await.flatten().ok()?;
            let missing = awaited.len() as u64;
            let missing_bytes = awaited.values().sum();
            *counts = Some(BlobCounts { missing, missing_bytes, nowhere: 0, nowhere_bytes: 0, ..self.blobs.counts() });
            if awaited.is_empty() {
                return Some(());
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Filters `blobs` down to the blobs that belong on this node and are not here. Does blocking I/O.
    fn still_missing(&self, blobs: SizedBlobs) -> Result<SizedBlobs, StorageError> {
        let mut missing = SizedBlobs::new();
        for (digest, size) in blobs {
            // The blob may have been collected in the meantime.
            if self.look_for(&digest, size)? == Presence::Missing
                && self.consensus.registry().file_blob(&digest)?.is_some()
            {
                missing.insert(digest, size);
            }
        }
        Ok(missing)
    }
}
