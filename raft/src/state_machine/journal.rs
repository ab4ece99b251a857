//! Rows that several entries share.
//!
//! Some data is only ever appended, and is forgotten in the same order: remembered requests, and changes of tags and
//! manifests. If each item had its own row, these rows would be most of the writes to sled, and each costs as much as
//! any other row. So entries with neighbouring indexes share a block of rows, and each row contains several complete
//! envelopes.

use flotilla_storage::{Keyspace, StorageError, format};

use super::keys::ROW_PART;
use super::{State, keys};

/// One kind of appended data.
pub(crate) struct Journal {
    pub(crate) space: Keyspace,
    /// How many log indexes share a block. The envelopes of that many entries fill about one row.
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

    /// The key of a row in the block that contains an index.
    pub(crate) fn row(&self, index: u64, part: u32) -> Vec<u8> {
        keys::journal_row(self.space, index / self.span, part)
    }

    /// The keys of the block that contains an index, in order. The caller stops at the first key that has no row.
    pub(crate) fn block(&self, index: u64) -> impl Iterator<Item = Vec<u8>> + '_ {
        (0..=u32::MAX).map(move |part| self.row(index, part))
    }

    /// The position just before the block that contains an index, and after all earlier blocks; `None` for the first
    /// block.
    pub(crate) fn before(&self, index: u64) -> Option<Vec<u8>> {
        (index / self.span).checked_sub(1).map(|block| keys::journal_row(self.space, block, u32::MAX))
    }

    /// The first log index after the block that a row belongs to.
    pub(crate) fn end_of(&self, key: &[u8]) -> Result<u64, StorageError> {
        let parse = || {
            let (_keyspace, rest) = key.split_first()?;
            let block = u64::from_be_bytes(*rest.first_chunk::<8>()?);
            block.checked_add(1)?.checked_mul(self.span)
        };
        parse().ok_or_else(|| StorageError::Corrupt { what: "key of a journal's row".into() })
    }

    /// Appends an envelope at the log index that is being applied. The envelope goes into the last row of the block or
    /// into a new row, even if an earlier row has room, so that envelopes are read in the order of their writing.
    pub(super) fn append(&self, state: &mut State<'_>, envelope: &[u8]) -> Result<(), StorageError> {
        let index = state.index();
        let parts = self.parts(state)?;
        if let Some(last_part) = parts.checked_sub(1)
            && let Some(mut row) = state.raw(&self.row(index, last_part))?
            && row.len() + envelope.len() <= ROW_PART
        {
            row.extend_from_slice(envelope);
            state.put_raw(self.row(index, last_part), row);
        } else {
            state.put_raw(self.row(index, parts), envelope.to_vec());
        }
        Ok(())
    }

    /// How many rows the block of the current index has.
    ///
    /// The rows are numbered from 0 without gaps. There may be thousands, so a binary search counts them. The numbers
    /// cannot run out: the commands of a block's entries would have to be larger than [`crate::wire::MESSAGE_MAX`]
    /// allows.
    fn parts(&self, state: &State<'_>) -> Result<u32, StorageError> {
        leading_parts(|part| state.exists(&self.row(state.index(), part)))
    }
}

/// Counts the parts of a block for which `holds` is true. These must come before all others.
pub(crate) fn leading_parts(holds: impl Fn(u32) -> Result<bool, StorageError>) -> Result<u32, StorageError> {
    if !holds(0)? {
        return Ok(0);
    }

    // Double the upper bound until it is beyond the last such part, then bisect.
    let mut inside = 0;
    let mut beyond = 1;
    while beyond < u32::MAX && holds(beyond)? {
        inside = beyond;
        beyond = beyond.saturating_mul(2);
    }
    while beyond - inside > 1 {
        let middle = inside + (beyond - inside) / 2;
        if holds(middle)? {
            inside = middle;
        } else {
            beyond = middle;
        }
    }
    Ok(beyond)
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
