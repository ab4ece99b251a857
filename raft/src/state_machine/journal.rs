//! Rows that several entries share.
//!
//! Some data is only ever appended, and is forgotten in the same order: remembered requests, and changes of tags and
//! manifests. If each item had its own row, these would be most of the writes to sled, and each costs as much as any
//! other row. So entries with neighbouring indexes share a block of rows, and each row contains several complete
//! envelopes.

use flotilla_storage::{Keyspace, StorageError, format};

use super::keys::ROW_PART;
use super::{State, keys};

/// One kind of appended data.
pub(crate) struct Journal {
    pub(crate) space: Keyspace,
    /// How many log indexes share a block. They fill about one row.
    pub(crate) span: u64,
}

/// Remembered requests (see `requests`).
pub(crate) const REQUESTS: Journal = Journal { space: Keyspace::Request, span: 64 };

/// Changes of tags and manifests (see `history`).
pub(crate) const CHANGES: Journal = Journal { space: Keyspace::Change, span: 16 };

impl Journal {
    /// The prefix of all rows.
    pub(crate) fn rows(&self) -> Vec<u8> {
        keys::journal(self.space)
    }

    fn row(&self, index: u64, part: u32) -> Vec<u8> {
        keys::journal_row(self.space, index / self.span, part)
    }

    /// The rows of the block that contains an index, in order.
    pub(crate) fn block(&self, index: u64) -> impl Iterator<Item = Vec<u8>> + '_ {
        (0..=u32::MAX).map(move |part| self.row(index, part))
    }

    /// The position after all rows of earlier blocks than that of an index, and before those of its own.
    pub(crate) fn before(&self, index: u64) -> Option<Vec<u8>> {
        (index / self.span).checked_sub(1).map(|block| keys::journal_row(self.space, block, u32::MAX))
    }

    /// The first log index after the block that a row belongs to.
    pub(crate) fn end_of(&self, key: &[u8]) -> Result<u64, StorageError> {
        let block = key.get(1..).and_then(|rest| rest.first_chunk::<8>()).map(|block| u64::from_be_bytes(*block));
        let damaged = || StorageError::Corrupt { what: "key of a journal's row".into() };
        block.and_then(|block| block.checked_add(1)?.checked_mul(self.span)).ok_or_else(damaged)
    }

    /// Appends an envelope at the log index that is being applied. It goes into the last row of the block, even if an
    /// earlier one has room, so that envelopes are read in the order in which they were written.
    pub(super) fn append(&self, state: &mut State<'_>, envelope: &[u8]) -> Result<(), StorageError> {
        let parts = self.parts(state)?;
        let last = match parts.checked_sub(1) {
            Some(last) => state.raw(&self.row(state.index(), last))?.map(|row| (last, row)),
            None => None,
        };
        let fits = |(_, row): &(u32, Vec<u8>)| row.len() + envelope.len() <= ROW_PART;
        let (part, mut row) = last.filter(fits).unwrap_or((parts, Vec::new()));
        row.extend_from_slice(envelope);
        state.put_raw(self.row(state.index(), part), row);
        Ok(())
    }

    /// How many rows the current index's block has. They are numbered from 0 without gaps. As there may be thousands, a
    /// binary search counts them. The numbers cannot run out: the commands of a block's entries would have to be larger
    /// than [`crate::wire::MESSAGE_MAX`] allows.
    fn parts(&self, state: &State<'_>) -> Result<u32, StorageError> {
        let has = |part: u32| state.exists(&self.row(state.index(), part));
        let mut there = 0;
        let mut absent = 1;
        if !has(0)? {
            return Ok(0);
        }
        while absent < u32::MAX && has(absent)? {
            (there, absent) = (absent, absent.saturating_mul(2));
        }
        while absent - there > 1 {
            let middle = there + (absent - there) / 2;
            if has(middle)? { there = middle } else { absent = middle }
        }
        Ok(absent)
    }
}

/// The envelopes in a row.
pub(crate) fn envelopes(mut row: &[u8]) -> impl Iterator<Item = Result<&[u8], StorageError>> {
    std::iter::from_fn(move || {
        if row.is_empty() {
            return None;
        }
        match format::split_first(row) {
            Ok((envelope, rest)) => {
                row = rest;
                Some(Ok(envelope))
            }
            Err(error) => {
                row = &[];
                Some(Err(error))
            }
        }
    })
}
