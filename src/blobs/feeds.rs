//! A holder lets its own clients wait briefly while it sends the same blob to another node. Every byte of such a *feed*
//! serves all clients of that node, whose link is idle without it.
//!
//! The kernel does not see to that. Where a link has a single queue, a connection that opens while the queue is full gets
//! about a tenth of what the earlier ones get.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::Digest;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Clients wait for at most this long after the last feed of a blob has begun. Its node may have died.
const FEED_TIMEOUT: Duration = Duration::from_secs(3);

/// A client waits for at most this long in total, plus the following share of the time that its pull has taken.
const WAIT_ALLOWANCE: Duration = Duration::from_secs(2);
const WAIT_SHARE_DIVISOR: u32 = 4;

/// The feeds that this node is sending.
#[derive(Default)]
pub(super) struct Feeds(watch::Sender<HashMap<Digest, BlobFeeds>>);

struct BlobFeeds {
    count: usize,
    last_begun: Instant,
}

/// Counts as a feed until it is dropped.
pub(super) struct Feed {
    feeds: Arc<Feeds>,
    digest: Digest,
}

/// How long one client has waited for feeds.
pub(super) struct Patience {
    began: Instant,
    waited: Duration,
}

impl Feeds {
    pub(super) fn begin(self: &Arc<Self>, digest: Digest) -> Feed {
        let now = Instant::now();
        self.0.send_modify(|all| {
            let feeds = all.entry(digest).or_insert(BlobFeeds { count: 0, last_begun: now });
            feeds.count += 1;
            feeds.last_begun = now;
        });
        Feed { feeds: Arc::clone(self), digest }
    }

    /// Waits until a blob has no feeds, or the client has waited enough.
    pub(super) async fn give_way(&self, digest: &Digest, patience: &mut Patience) {
        let Some(last_begun) = self.0.borrow().get(digest).map(|feeds| feeds.last_begun) else { return };
        let now = Instant::now();
        let allowed = WAIT_ALLOWANCE + (now - patience.began) / WAIT_SHARE_DIVISOR;
        let deadline = (last_begun + FEED_TIMEOUT).min(now + allowed.saturating_sub(patience.waited));
        if deadline > now {
            let mut changes = self.0.subscribe();
            let _has_ended = timeout_at(deadline, changes.wait_for(|all| !all.contains_key(digest))).await.is_ok();
            patience.waited += now.elapsed();
        }
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.feeds.0.send_if_modified(|all| {
            let Some(feeds) = all.get_mut(&self.digest) else { return false };
            feeds.count -= 1;
            feeds.count == 0 && all.remove(&self.digest).is_some()
        });
    }
}

impl Patience {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), waited: Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_client_waits_for_the_feeds_of_its_blob_but_not_for_long() {
        let feeds = Arc::new(Feeds::default());
        let [digest, other] = [b"a", b"b"].map(|content| Digest::of(Algorithm::Sha256, content));
        let first = feeds.begin(digest);
        let second = feeds.begin(digest);
        let mut patience = Patience::new();
        assert!(feeds.give_way(&other, &mut patience).now_or_never().is_some());

        let mut tired = Patience { waited: Duration::from_secs(3600), ..Patience::new() };
        assert!(feeds.give_way(&digest, &mut tired).now_or_never().is_some());

        let mut waiting = Box::pin(feeds.give_way(&digest, &mut patience));
        drop(first);
        assert!((&mut waiting).now_or_never().is_none());
        drop(second);
        assert!(waiting.now_or_never().is_some());
    }
}
