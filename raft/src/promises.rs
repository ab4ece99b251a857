//! When a node may claim to have a file, although garbage collection is deleting files (invariant I22).
//!
//! When an entry that collects a file is applied, the file is marked for deletion. It is deleted a little later. «I
//! have it» is a promise, and it includes the index that this node has applied. If that is from before the collection,
//! apply sees this and refuses the promise. If it is from after, the promise must hold, so it removes the mark. To make
//! a promise, a caller first asks here and then checks the disk.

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
    /// Entries up to this one were in the log when the process started. It does not know which promises were made after
    /// them, so it deletes nothing because of them. The comparison of all files with the state finds the files that
    /// they left behind.
    replayed: u64,
    doomed: HashMap<Digest, u64>,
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
    /// Deletes nothing because of entries up to `last_log_index`.
    pub(crate) fn begin(&self, last_log_index: u64) {
        self.inner.lock().replayed = last_log_index;
    }

    /// Promises that this node has, or will have, the bytes. Returns the index to pass on. Call this before checking or
    /// writing the file.
    pub fn promise(&self, digest: &Digest) -> u64 {
        let mut inner = self.inner.lock();
        // Both change under the same lock, so a mark is never from an entry after `applied`.
        inner.kept(digest);
        inner.applied
    }

    /// Like [`Promises::promise`], but also keeps the file while the pin exists.
    pub fn pin(&self, digest: &Digest) -> (u64, Pin) {
        let mut inner = self.inner.lock();
        inner.kept(digest);
        *inner.pinned.entry(*digest).or_default() += 1;
        (inner.applied, Pin { promises: self.clone(), digest: *digest })
    }

    /// Entries up to `index` have been applied. They collected and named these files, in this order.
    pub(crate) fn applied(&self, index: u64, files: impl IntoIterator<Item = File>) {
        let mut inner = self.inner.lock();
        for file in files {
            match file {
                File::Collected { index, digest } if index > inner.replayed => {
                    inner.doomed.insert(digest, index);
                }
                File::Collected { .. } => {}
                File::Named { digest } => inner.kept(&digest),
            }
        }
        inner.applied = index;
    }

    /// The whole state was replaced. A comparison will find the files that it does not name.
    pub(crate) fn replaced(&self, index: u64) {
        let mut inner = self.inner.lock();
        inner.doomed.clear();
        inner.leaving.clear();
        inner.applied = index;
    }

    /// A file that does not belong on this node may be deleted soon: other nodes are now asked for their copies.
    pub fn leave(&self, digest: &Digest) {
        self.inner.lock().leaving.insert(*digest);
    }

    /// Such a file is kept after all, because other nodes lack it.
    pub fn stay(&self, digest: &Digest) {
        self.inner.lock().leaving.remove(digest);
    }

    /// Deletes such a file with `remove`. Returns `None` if it was promised since [`Promises::leave`], is pinned, or
    /// `may_go` returns `false`.
    pub fn remove_leaving<T>(
        &self,
        digest: &Digest,
        may_go: impl FnOnce() -> bool,
        remove: impl FnOnce() -> T,
    ) -> Option<T> {
        let mut inner = self.inner.lock();
        let leaves = inner.leaving.remove(digest) && !inner.pinned.contains_key(digest) && may_go();
        leaves.then(remove)
    }

    /// Up to `limit` files that are marked for deletion.
    pub fn to_delete(&self, limit: usize) -> Vec<Digest> {
        self.inner.lock().doomed.keys().take(limit).copied().collect()
    }

    /// Deletes a marked file with `remove`. Returns `None` if it has been promised again or is pinned.
    pub fn remove<T>(&self, digest: &Digest, remove: impl FnOnce() -> T) -> Option<T> {
        let mut inner = self.inner.lock();
        inner.doomed.remove(digest)?;
        // Under the lock: a caller that promises the bytes after this finds no file on the disk.
        (!inner.pinned.contains_key(digest)).then(remove)
    }
}

impl PromisesInner {
    fn kept(&mut self, digest: &Digest) {
        self.doomed.remove(digest);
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
    /// It is collected.
    Collected {
        /// The entry's index.
        index: u64,
        /// The digest.
        digest: Digest,
    },
    /// It is named, so it is kept.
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
