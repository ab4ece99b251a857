//! When a node may claim to have a file, although garbage collection is deleting files (invariant I22).
//!
//! When an entry that collects a file is applied, the file is marked for deletion. It is deleted a little later. A
//! node's claim to have a file is a promise, which includes the index that the node has applied. If that index is from
//! before the collection, apply refuses the promise. If it is from after the collection, the promise must hold, so
//! making it removes the flag. To make a promise, a caller first asks here and then checks the disk.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use flotilla_storage::Digest;
use parking_lot::Mutex;

/// The promises of this node. Cheap to clone.
#[derive(Clone, Default)]
pub struct Promises {
    inner: Arc<Mutex<PromisesInner>>,
}

#[derive(Default)]
struct PromisesInner {
    /// The last applied index.
    applied: u64,
    /// Entries up to this index were in the log when the process started. The process does not know which promises were
    /// made after these entries, so it deletes nothing because of them. The comparison of all files with the state
    /// finds the files that they left behind.
    replayed: u64,
    /// The files that are marked for deletion, each with the index of the entry that collected it.
    marked: HashMap<Digest, u64>,
    /// The number of pins of each pinned file.
    pinned: HashMap<Digest, usize>,
    /// Files that are in use but do not belong on this node, while the nodes on which they belong are asked for their
    /// copies.
    leaving: HashSet<Digest>,
}

/// Keeps a file from being deleted while this exists, because its bytes are needed for more copies.
pub struct Pin {
    promises: Promises,
    digest: Digest,
}

impl Promises {
    /// Records where the log ended when the process started. Entries up to that index mark no files for deletion.
    pub(crate) fn begin(&self, last_log_index: u64) {
        self.inner.lock().replayed = last_log_index;
    }

    /// Promises that this node has, or will have, the bytes. Returns the index to pass on. Call this before checking or
    /// writing the file.
    pub fn promise(&self, digest: &Digest) -> u64 {
        let mut inner = self.inner.lock();
        // The flags and `applied` change under the same lock, so a flag is never from an entry after `applied`.
        inner.keep(digest);
        inner.applied
    }

    /// Makes a promise as [`Promises::promise`] does, and also keeps the file while the returned pin exists.
    pub fn pin(&self, digest: &Digest) -> (u64, Pin) {
        let mut inner = self.inner.lock();
        inner.keep(digest);
        *inner.pinned.entry(*digest).or_default() += 1;
        (inner.applied, Pin { promises: self.clone(), digest: *digest })
    }

    /// Records that the entries up to `index` have been applied. They collected and named these files, in this order.
    pub(crate) fn applied(&self, index: u64, files: impl IntoIterator<Item = File>) {
        let mut inner = self.inner.lock();
        for file in files {
            match file {
                File::Collected { index, digest } if index > inner.replayed => {
                    inner.marked.insert(digest, index);
                }
                File::Collected { .. } => {}
                File::Named { digest } => inner.keep(&digest),
            }
        }
        inner.applied = index;
    }

    /// Records that the whole state was replaced. A comparison will find the files that the new state does not name.
    pub(crate) fn replaced(&self, index: u64) {
        let mut inner = self.inner.lock();
        inner.marked.clear();
        inner.leaving.clear();
        inner.applied = index;
    }

    /// Records that a file which does not belong on this node may be deleted soon: other nodes are now asked for their
    /// copies.
    pub fn leave(&self, digest: &Digest) {
        self.inner.lock().leaving.insert(*digest);
    }

    /// Cancels [`Promises::leave`]: the file is kept, because other nodes lack it.
    pub fn stay(&self, digest: &Digest) {
        self.inner.lock().leaving.remove(digest);
    }

    /// Deletes a file that does not belong on this node with `remove`. Returns `None` if it was promised since
    /// [`Promises::leave`], is pinned, or `may_go` returns `false`.
    pub fn remove_leaving<T>(
        &self,
        digest: &Digest,
        may_go: impl FnOnce() -> bool,
        remove: impl FnOnce() -> T,
    ) -> Option<T> {
        let mut inner = self.inner.lock();
        let may_remove = inner.leaving.remove(digest) && !inner.pinned.contains_key(digest) && may_go();
        if may_remove { Some(remove()) } else { None }
    }

    /// Up to `limit` files that are marked for deletion.
    pub fn to_delete(&self, limit: usize) -> Vec<Digest> {
        self.inner.lock().marked.keys().take(limit).copied().collect()
    }

    /// Deletes a marked file with `remove`. Returns `None` if it has been promised again or is pinned.
    pub fn remove<T>(&self, digest: &Digest, remove: impl FnOnce() -> T) -> Option<T> {
        let mut inner = self.inner.lock();
        inner.marked.remove(digest)?;
        if inner.pinned.contains_key(digest) {
            return None;
        }
        // The file is deleted under the lock, so a caller that promises the bytes after this finds no file on the disk.
        Some(remove())
    }
}

impl PromisesInner {
    /// Cancels any planned deletion of a file.
    fn keep(&mut self, digest: &Digest) {
        self.marked.remove(digest);
        self.leaving.remove(digest);
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut inner = self.promises.inner.lock();
        if let Some(count) = inner.pinned.get_mut(&self.digest) {
            *count -= 1;
            if *count == 0 {
                inner.pinned.remove(&self.digest);
            }
        }
    }
}

/// What an entry does to a file.
pub(crate) enum File {
    /// The entry collects the file.
    Collected {
        /// The entry's index.
        index: u64,
        /// The digest.
        digest: Digest,
    },
    /// The entry names the file, so the file is kept.
    Named {
        /// The digest.
        digest: Digest,
    },
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;

    fn digest() -> Digest {
        Digest::of(Algorithm::Sha256, b"a")
    }

    fn collected(index: u64) -> [File; 1] {
        [File::Collected { index, digest: digest() }]
    }

    #[test]
    fn a_promise_after_the_collection_keeps_the_file() {
        let promises = Promises::default();
        promises.applied(5, collected(5));
        assert_eq!(promises.promise(&digest()), 5);
        assert_eq!(promises.remove(&digest(), || ()), None);
    }

    #[test]
    fn a_promise_before_the_collection_does_not() {
        let promises = Promises::default();
        promises.applied(4, []);
        assert_eq!(promises.promise(&digest()), 4);
        promises.applied(5, collected(5));
        assert_eq!(promises.to_delete(10), [digest()]);
        assert_eq!(promises.remove(&digest(), || ()), Some(()));
    }

    #[test]
    fn a_pinned_file_stays_and_a_named_one_too() {
        let promises = Promises::default();
        let (_, pin) = promises.pin(&digest());
        promises.applied(5, collected(5));
        assert_eq!(promises.remove(&digest(), || ()), None);
        drop(pin);
        promises.applied(6, collected(6));
        promises.applied(7, [File::Named { digest: digest() }]);
        assert!(promises.to_delete(10).is_empty());
    }

    #[test]
    fn a_leaving_file_stays_where_it_is_promised_meanwhile() {
        let promises = Promises::default();
        let gone = || promises.remove_leaving(&digest(), || true, || ()).is_some();
        assert!(!gone());
        promises.leave(&digest());
        assert!(gone());
        promises.leave(&digest());
        promises.promise(&digest());
        assert!(!gone());
        promises.leave(&digest());
        let pin = promises.pin(&digest());
        promises.leave(&digest());
        assert!(!gone());
        drop(pin);
        promises.leave(&digest());
        assert_eq!(promises.remove_leaving(&digest(), || false, || ()), None);
        promises.leave(&digest());
        promises.stay(&digest());
        assert!(!gone());
    }

    #[test]
    fn what_is_replayed_after_a_start_removes_nothing() {
        let promises = Promises::default();
        promises.begin(5);
        promises.applied(5, collected(5));
        assert!(promises.to_delete(10).is_empty());
        promises.applied(6, collected(6));
        assert_eq!(promises.to_delete(10), [digest()]);
    }
}
