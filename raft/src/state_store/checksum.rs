//! A checksum of the state. It only depends on the rows, not on how or when they were written, so all nodes that have
//! applied the same entries have the same one (docs/adr/0010).

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_storage::{Install, Keyspace, PresentRows, StorageError, stored_row_bytes};
use parking_lot::Mutex;

use super::{Applied, stored_level};
use crate::machine::{StateRows, map_at_once};
use crate::state_machine::{keys, long_rows};
use crate::wire::{self, Kind};

/// How many checksums are kept for comparisons with other nodes.
const CHECKSUMS_KEPT: usize = 256;

/// How many rows are read at a time.
const PAGE_ROWS: usize = 1000;

/// This bit is set in the index that is stored with the checksum. Release 0.7 stores a sum of different hashes in the
/// same row, and computes its own sum again if the index is not the one that it expects.
const INDEX_FLAG: u64 = 1 << 63;

/// From this level on, only releases that store these checksums can have written the state.
const ALWAYS_STORED_LEVEL: u32 = 3;

/// The last checksums, as pairs of the applied log index and the checksum.
pub(crate) type Checksums = Arc<Mutex<VecDeque<(u64, u64)>>>;

/// The sum of the hashes of all rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Checksum(u64);

/// What reading all rows has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RowTotals {
    checksum: Checksum,
    /// The checksum of the rows that the state store keeps for itself. They differ between nodes, but a copy needs them.
    own_rows: Checksum,
    /// The sum of the [`stored_row_bytes`] of all rows.
    pub(super) bytes: u64,
}

impl Checksum {
    /// The checksum of a stored state that has applied the log up to `index`. Reads all rows if a release with
    /// other checksums, or without any, wrote it.
    pub(super) fn load(store: &StateRows, index: u64) -> Result<Self, StorageError> {
        match Self::stored(store, index)? {
            Some(stored) => Ok(stored),
            None => Self::of(store),
        }
    }

    /// Reads all rows and compares them with the stored checksum.
    ///
    /// When sled opens a database and finds damage in what was written since the last start, it skips that part without
    /// an error. Rows are then missing, or have earlier values.
    pub(crate) fn verify(store: &StateRows) -> Result<RowTotals, StorageError> {
        let found = RowTotals::of_state(store)?;
        let expected = match Applied::load(|key| store.get(key))?.log_id {
            Some(last) => Self::stored(store, last.index)?,
            // Before the first entry, there are no rows.
            None => Some(Self::default()),
        };
        if expected.is_some_and(|expected| expected != found.checksum) {
            return Err(StorageError::corrupt(
                "rows of the state are missing, or are not the last ones that were written",
            ));
        }
        Ok(found)
    }

    /// The stored checksum; `None` if another release wrote the state, or `cluster recover` changed it.
    fn stored(store: &StateRows, index: u64) -> Result<Option<Self>, StorageError> {
        let Some(row) = store.get(&keys::checksum())? else { return Ok(None) };
        let (marked_index, sum): (u64, u64) = wire::decode(Kind::Row, &row)?;
        if marked_index == index | INDEX_FLAG {
            return Ok(Some(Self(sum)));
        }
        if stored_level(|key| store.get(key))? >= ALWAYS_STORED_LEVEL {
            return Err(StorageError::corrupt(format!("the state is at index {index}, but its checksum is not")));
        }
        Ok(None)
    }

    /// The checksum of all rows.
    pub(crate) fn of(store: &StateRows) -> Result<Self, StorageError> {
        Ok(RowTotals::of_state(store)?.checksum)
    }

    /// Updates the checksum for a row whose value changes from `former` to `value`. `None` stands for a missing row.
    pub(super) fn replace(&mut self, key: &[u8], former: Option<&[u8]>, value: Option<&[u8]>) {
        if former == value {
            return;
        }
        let hashed = |value: Option<&[u8]>| value.map_or(0, |value| hash(key, value));
        self.0 = self.0.wrapping_sub(hashed(former)).wrapping_add(hashed(value));
    }

    /// The key and the value of the row that stores this checksum.
    pub(super) fn row(self, index: u64) -> Result<(Vec<u8>, Vec<u8>), StorageError> {
        Ok((keys::checksum(), wire::encode(Kind::Row, &(index | INDEX_FLAG, self.0))?))
    }

    /// Adds this checksum to the list that other nodes compare theirs with.
    pub(super) fn publish(self, index: u64, to: &Checksums) {
        let mut known = to.lock();
        known.push_back((index, self.0));
        if known.len() > CHECKSUMS_KEPT {
            known.pop_front();
        }
    }
}

impl RowTotals {
    /// Reads all rows of a state.
    pub(super) fn of_state(store: &StateRows) -> Result<Self, StorageError> {
        let totals = Self::of_pages(|prefix, after| store.scan(prefix, after, PAGE_ROWS));
        // The reader that finds damage closes the store. The others only get `Closed`, which hides the reason.
        totals.map_err(|problem| store.busy_for().err().unwrap_or(problem))
    }

    /// Reads all rows of a generation that is not in use yet.
    pub(super) fn of_copy(copy: &dyn Install) -> Result<Self, StorageError> {
        Self::of_pages(|prefix, after| copy.scan(prefix, after, PAGE_ROWS))
    }

    /// `page` returns the next rows that have a prefix and come after a key.
    fn of_pages(
        page: impl Fn(&[u8], Option<&[u8]>) -> Result<PresentRows, StorageError> + Sync,
    ) -> Result<Self, StorageError> {
        // Pages are scattered over the file, so a single reader would mostly wait for the disk.
        let parts = map_at_once(&Keyspace::ALL, |space| Self::of_keyspace(&page, *space));
        let mut totals = Self::default();
        for part in parts {
            let part = part?;
            totals.checksum.0 = totals.checksum.0.wrapping_add(part.checksum.0);
            totals.own_rows.0 = totals.own_rows.0.wrapping_add(part.own_rows.0);
            totals.bytes += part.bytes;
        }
        Ok(totals)
    }

    fn of_keyspace(
        page: &impl Fn(&[u8], Option<&[u8]>) -> Result<PresentRows, StorageError>,
        space: Keyspace,
    ) -> Result<Self, StorageError> {
        let own_keys = [keys::applied(), keys::checksum(), keys::snapshot_marker()];
        let own_prefix = long_rows::parts_of(&keys::applied());

        let mut totals = Self::default();
        let mut after = None::<Vec<u8>>;
        loop {
            let rows = page(&[space.prefix()], after.as_deref())?;
            for (key, value) in &rows {
                let value = Some(value.as_slice());
                if own_keys.contains(key) || key.starts_with(&own_prefix) {
                    totals.own_rows.replace(key, None, value);
                } else {
                    totals.checksum.replace(key, None, value);
                }
                totals.bytes += stored_row_bytes(key, value);
            }
            match rows.into_iter().last() {
                Some((last, _)) => after = Some(last),
                None => return Ok(totals),
            }
        }
    }
}

/// The hash of a row. It need not withstand attacks, but must be fast: apply computes it for every row that it changes.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    let key_crc = crc32c::crc32c(key);
    let row_crc = crc32c::crc32c_append(key_crc, value);
    let both = (u64::from(key_crc) << 32) | u64::from(row_crc);
    // CRCs are linear, so differences could cancel each other out in the sum. These are the steps of SplitMix64.
    let mixed = (both ^ (both >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
