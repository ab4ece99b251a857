//! Removes copies that belong on other nodes, once all of these nodes have theirs. So the layout may change at any
//! time, and no blob ever has fewer copies than before.

use std::time::Duration;

use flotilla_raft::Member;
use flotilla_storage::{Digest, StorageError};
use futures::future::join_all;

use super::Maintenance;
use crate::blobs::placement;
use crate::process::blocking::blocking;

/// How often to check the remaining copies.
pub(super) const LOOK_EVERY: Duration = Duration::from_secs(2);

/// How long to wait for the link of a push to which this node has just promised a copy.
const LINKED_WITHIN: Duration = Duration::from_secs(2);

/// How many copies are checked at a time.
const ASKED_AT_ONCE: usize = 32;

impl Maintenance {
    /// Removes copies that belong on other nodes and have arrived there, and passing copies that must give way. A
    /// failure with one copy does not stop the others.
    pub(super) async fn remove_surplus(self) -> Result<(), StorageError> {
        let blobs = self.blobs.clone();
        let mut result = blocking(move || blobs.trim_passing_copies()).await?;
        let surplus = self.blobs.local_blobs().surplus();
        for digest in &surplus {
            // From here on, if this node promises the bytes to another one, or applies a push of them, it keeps them.
            self.consensus.promises().leave(digest);
        }
        // A blob with few copies may be on its way into a repository that needs more, and that counts on this one.
        if surplus.iter().any(|digest| self.blobs.copies_of(digest) < self.config.replicas) {
            tokio::time::sleep(LINKED_WITHIN).await;
        }
        for batch in surplus.chunks(ASKED_AT_ONCE) {
            for (digest, removed) in join_all(batch.iter().map(|digest| self.remove_copy(*digest))).await {
                match removed {
                    Ok(true) => tracing::debug!(%digest, "removed a copy that belongs on other nodes"),
                    Ok(false) => {}
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    /// Removes one leaving copy if all nodes that should have the blob have it. Returns whether it was removed.
    async fn remove_copy(&self, digest: Digest) -> (Digest, Result<bool, StorageError>) {
        let revision = self.consensus.layout_revision();
        let members = self.consensus.members();
        let copies = self.blobs.copies_of(&digest);
        let placed = placement::placed(&digest, &members, copies);
        if placed.is_empty() || placed.contains(&self.blobs.node_id()) {
            self.consensus.promises().stay(&digest);
            return (digest, Ok(false));
        }
        let keepers: Vec<&Member> = members.iter().filter(|member| placed.contains(&member.id)).collect();
        let asked = keepers.iter().map(|keeper| self.blobs.peers().holds(keeper, &digest, revision));
        if !join_all(asked).await.into_iter().all(|kept| kept.unwrap_or(false)) {
            self.consensus.promises().stay(&digest);
            return (digest, Ok(false));
        }
        let maintenance = self.clone();
        let removed = blocking(move || {
            let consensus = &maintenance.consensus;
            // If the layout or the number of copies has changed, other nodes should have been asked.
            let is_same = || consensus.layout_revision() == revision && maintenance.blobs.copies_of(&digest) == copies;
            let removed =
                consensus.promises().remove_leaving(&digest, is_same, || maintenance.blobs.disk().take_out(&digest));
            // The file that was taken out is dropped on this blocking thread, because deleting its bytes may take a
            // while.
            removed.map(|taken| taken.map(drop))
        });
        match removed.await {
            Ok(Some(Ok(()))) => {
                self.blobs.local_blobs().forget(&digest);
                (digest, Ok(true))
            }
            Ok(None) => (digest, Ok(false)),
            Ok(Some(Err(error))) | Err(error) => (digest, Err(error)),
        }
    }
}
