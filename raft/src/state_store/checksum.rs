//! A checksum of the state. It only depends on the rows, not on how or when they were written, so all nodes that have applied
//! the same entries have the same one (docs/adr/0010).

use std::collections::VecDeque;
use std::sync::Arc;

use flotilla_storage::{Keyspace, StorageError};
use parking_lot::Mutex;

use super::{Applied, stored_level};
use crate::machine::{StateRows, map_at_once};
use crate::state_machine::{keys, long_rows};
use crate::wire::{self, Kind};

/// How many checksums are kept for comparisons with other nodes.
const KEPT: usize = 256;

/// How many rows are read at a time.
const PAGE: usize = 1000;

/// Marks the index in the row. Release 0.7 stored sums of other hashes there, and adds its own up again if the index is not
/// the one that it expects.
const MARK: u64 = 1 << 63;

/// From this level on, only releases that store these checksums can have written the state.
const ALWAYS_STORED: u32 = 3;

/// The last checksums, with the log index of each.
pub(crate) type Checksums = Arc<Mutex<VecDeque<(u64, u64)>>>;

/// The sum of the hashes of all rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Checksum(u64);

impl Checksum {
    /// The checksum of a stored state that has applied the log up to `index`. Reads all rows if a release with
    /// other checksums, or without any, wrote it.
    pub(super) fn load(store: &StateRows, index: u64) -> Result<Self, StorageError> {
        Self::stored(store, index)?.map_or_else(|| Self::of(store), Ok)
    }

    /// Reads all rows and compares them with the stored checksum.
    ///
    /// When sled opens a database and finds damage in what was written since the last start, it skips that part without an
    /// error. Rows are then missing, or have earlier values.
    pub(crate) fn verify(store: &StateRows) -> Result<(), StorageError> {
        let found = Self::of(store)?;
        let expected = match Applied::load(|key| store.get(key))?.log_id {
            Some(last) => Self::stored(store, last.index)?,
            // Before the first entry, there are no rows.
            None => Some(Self::default()),
        };
        match expected.is_none_or(|expected| expected == found) {
            true => Ok(()),
            false => {
                Err(StorageError::corrupt("rows of the state are missing, or are not the last ones that were written"))
            }
        }
    }

    /// The stored checksum; `None` if another release wrote the state, or `cluster recover` changed it.
    fn stored(store: &StateRows, index: u64) -> Result<Option<Self>, StorageError> {
        let Some(row) = store.get(&keys::checksum())? else { return Ok(None) };
        let (at, sum): (u64, u64) = wire::decode(Kind::Row, &row)?;
        if at == index | MARK {
            return Ok(Some(Self(sum)));
        }
        match stored_level(|key| store.get(key))? >= ALWAYS_STORED {
            true => Err(StorageError::corrupt(format!("the state is at index {index}, but its checksum is not"))),
            false => Ok(None),
        }
    }

    /// The checksum of all rows.
    pub(crate) fn of(store: &StateRows) -> Result<Self, StorageError> {
        // Pages are scattered over the file, so a single reader would mostly wait for the disk.
        let parts = map_at_once(&Keyspace::ALL, |space| Self::of_keyspace(store, *space));
        let sum = parts.into_iter().try_fold(0, |sum: u64, part| part.map(|part| sum.wrapping_add(part.0)));
        // The reader that finds damage closes the store. The others only get `Closed`, which hides the reason.
        sum.map(Self).map_err(|problem| store.busy_for().err().unwrap_or(problem))
    }

    fn of_keyspace(store: &StateRows, space: Keyspace) -> Result<Self, StorageError> {
        let own = [keys::applied(), keys::checksum(), keys::snapshot_marker()];
        let own_parts = long_rows::parts_of(&keys::applied());
        let counts = |key: &Vec<u8>| !own.contains(key) && !key.starts_with(&own_parts);
        let mut checksum = Self::default();
        let mut after = None::<Vec<u8>>;
        loop {
            let rows = store.scan(&[space.prefix()], after.as_deref(), PAGE)?;
            for (key, value) in rows.iter().filter(|(key, _)| counts(key)) {
                checksum.replace(key, None, Some(value));
            }
            match rows.into_iter().last() {
                Some((last, _)) => after = Some(last),
                None => return Ok(checksum),
            }
        }
    }

    /// Changes a row.
    pub(super) fn replace(&mut self, key: &[u8], former: Option<&[u8]>, value: Option<&[u8]>) {
        if former == value {
            return;
        }
        let hashed = |value: Option<&[u8]>| value.map_or(0, |value| hash(key, value));
        self.0 = self.0.wrapping_sub(hashed(former)).wrapping_add(hashed(value));
    }

    /// The row that stores it.
    pub(super) fn row(self, index: u64) -> Result<(Vec<u8>, Vec<u8>), StorageError> {
        Ok((keys::checksum(), wire::encode(Kind::Row, &(index | MARK, self.0))?))
    }

    /// Offers it for comparisons.
    pub(super) fn publish(self, index: u64, to: &Checksums) {
        let mut known = to.lock();
        known.push_back((index, self.0));
        if known.len() > KEPT {
            known.pop_front();
        }
    }
}

/// The hash of a row. It need not withstand attacks, but must be fast: apply computes it for every row that it changes.
fn hash(key: &[u8], value: &[u8]) -> u64 {
    let key = crc32c::crc32c(key);
    let both = u64::from(key) << 32 | u64::from(crc32c::crc32c_append(key, value));
    // CRCs are linear, so differences could cancel each other out in the sum. These are the steps of SplitMix64.
    let mixed = (both ^ both >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}
