//! Passing copies. A node that does not have a large blob fetches it once, and serves all its clients from that copy
//! (ADR 0032).
//!
//! ```text
//! holder ──► fetch ──► part ──► reader ──► client      one fetch for each part, one reader for each request
//! ```
//!
//! A copy consists of parts, each with a file of its own. The first [`reader`] that needs a part starts its [`fetch`],
//! which continues even if that client hangs up. So only what clients ask for is fetched, in any order, and a blob may be
//! larger than the room for such copies.
//!
//! A passing copy is **never** a copy for any other purpose: no other node reads it, and no promise or count includes
//! it. The store deletes its files whenever it needs the room.

mod fetch;
mod part;
mod reader;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use flotilla_raft::WholeState as _;
use flotilla_storage::{Digest, SUMMED_BYTES, StorageError};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Blobs;
use crate::process::request_id;
use fetch::Fetch;
use part::PassingPart;
pub(super) use reader::PassingReader;

/// The smallest blob that gets a passing copy, in bytes.
pub(super) const BLOB_MIN: u64 = 128 << 10;

/// Parts are planned in multiples of this many bytes, which is therefore the least that a small range fetches.
const UNIT: u64 = 6 * SUMMED_BYTES as u64;

/// The largest part in bytes, about 30 MiB. Its checksums travel in a header.
pub(super) const PART_MAX: u64 = 128 * UNIT;

/// How many parts are fetched for a reader at a time: the one that it reads, and the next.
const PARTS_AT_ONCE: u64 = 2;

/// The most parts that are fetched at a time.
const FETCHES_MAX: usize = 128;

/// The most bytes of all parts that wait for the disk. Fetches end there, and no new ones begin above half of it.
const UNWRITTEN_MAX: u64 = 64 << 20;

/// How long a part is kept. That returns the space after a rollout, and makes a scrub of these files unnecessary.
const KEPT_FOR: Duration = Duration::from_secs(24 * 60 * 60);

/// The passing copies of one node.
pub(super) struct PassingCopies {
    parts: Mutex<HashMap<Digest, BlobParts>>,
    /// One permit for each fetch that may still begin.
    fetches: Arc<Semaphore>,
    unwritten_bytes: AtomicU64,
    /// The planned size of the parts that have readers.
    bytes_in_use: AtomicU64,
}

/// The parts of one blob, by their offsets. They do not overlap.
type BlobParts = BTreeMap<u64, Arc<PassingPart>>;

impl Default for PassingCopies {
    fn default() -> Self {
        Self {
            parts: Mutex::default(),
            fetches: Arc::new(Semaphore::new(FETCHES_MAX)),
            unwritten_bytes: AtomicU64::new(0),
            bytes_in_use: AtomicU64::new(0),
        }
    }
}

impl Blobs {
    /// The part with the first byte of `range`, in a blob of `size` bytes. Starts to fetch it if necessary. `None` if
    /// this node cannot take another part now.
    fn passing_part(&self, digest: Digest, size: u64, range: &Range<u64>) -> Option<Arc<PassingPart>> {
        let passing = &self.inner.passing;
        let mut all = passing.parts.lock();
        let parts = all.entry(digest).or_default();
        let mut earliest = range.start - range.start % UNIT;
        while let Some((_, before)) = parts.range(..=range.start).next_back() {
            if before.is_void() {
                let start = before.start;
                parts.remove(&start);
            } else if range.start < before.end() {
                return Some(Arc::clone(before));
            } else {
                earliest = earliest.max(before.end());
                break;
            }
        }

        let budget = self.disk().passing().budget();
        // The parts for one reader take at most half of the budget.
        let length_max = PART_MAX.min(budget / (2 * PARTS_AT_ONCE) / UNIT * UNIT);
        if length_max == 0 || passing.unwritten_bytes.load(Ordering::Relaxed) > UNWRITTEN_MAX / 2 {
            return None;
        }
        let next = parts.range(range.start + 1..).next().map_or(size, |(start, _)| *start);
        let end = part_end(range, size, length_max).min(next);
        let length = end - earliest;
        // Parts that displace each other before they are read would have to be fetched again.
        let displaces_others = self.disk().passing().bytes() + length > budget;
        let needed = (passing.bytes_in_use.load(Ordering::Relaxed) + length) * PARTS_AT_ONCE;
        if displaces_others && needed > budget {
            return None;
        }
        let permit = Arc::clone(&passing.fetches).try_acquire_owned().ok()?;
        let part = Arc::new(PassingPart::new(earliest..end));
        parts.insert(part.start, Arc::clone(&part));
        let fetch = Fetch::new(self.clone(), digest, Arc::clone(&part), permit);
        tokio::spawn(request_id::keep(fetch.run()));
        Some(part)
    }

    /// Deletes the passing copy of a blob, if there is one. Does blocking I/O.
    pub(crate) fn delete_passing_copy(&self, digest: &Digest) {
        let parts = self.inner.passing.parts.lock().remove(digest);
        parts.iter().flat_map(BTreeMap::values).for_each(|part| part.delete(self.disk()));
    }

    /// Deletes the passing copies of blobs that no longer exist. Does blocking I/O.
    pub(crate) fn delete_unknown_passing_copies(&self) -> Result<(), StorageError> {
        let digests: Vec<Digest> = self.inner.passing.parts.lock().keys().copied().collect();
        for digest in digests {
            if self.consensus().registry().file_blob(&digest)?.is_none() {
                self.delete_passing_copy(&digest);
            }
        }
        Ok(())
    }

    /// Deletes parts that are old, or whose space another program has claimed. Does blocking I/O.
    pub(crate) fn trim_passing_copies(&self) -> Result<(), StorageError> {
        self.disk().passing().forget_vanished();
        let mut outdated = Vec::new();
        self.inner.passing.parts.lock().retain(|_, parts| {
            outdated.extend(parts.extract_if(.., |_, part| part.is_void() || part.created.elapsed() > KEPT_FOR));
            !parts.is_empty()
        });
        outdated.iter().for_each(|(_, part)| part.delete(self.disk()));
        self.disk().trim_passing()
    }
}

/// Where the part with the first byte of `range` ends.
///
/// The unit in which the range ends is left to the next part. A client that reads several ranges at once needs that unit
/// first for its next range, which would otherwise have to wait for this whole part.
fn part_end(range: &Range<u64>, size: u64, length_max: u64) -> u64 {
    let first_unit = range.start - range.start % UNIT;
    let wanted = if range.end == size { size } else { range.end - range.end % UNIT };
    wanted.clamp(first_unit + UNIT, first_unit + length_max).min(size)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_is_as_long_as_the_range_needs() {
        let size = 1000 * UNIT + 5;
        let end = |range: Range<u64>| part_end(&range, size, PART_MAX);
        assert_eq!(end(0..size), PART_MAX);
        assert_eq!(end(7..9), UNIT);
        assert_eq!(end(UNIT - 1..UNIT + 1), UNIT);
        assert_eq!(end(UNIT + 7..9 * UNIT + 7), 9 * UNIT);
        assert_eq!(end(990 * UNIT..size), size);
        assert_eq!(end(size - 2..size - 1), size);
    }
}
