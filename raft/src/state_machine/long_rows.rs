//! Rows that are longer than the store's limit for values: a head is stored at the row's key, and the parts in a
//! keyspace of their own.
//!
//! A manifest may name thousands of digests. Apply cannot refuse to write a row because it is too long, since the entry
//! is already committed. So a row can have any length.

use flotilla_storage::{Keyspace, PresentRows, StorageError};
use serde::{Deserialize, Serialize};

use super::keys::ROW_PART;
use crate::wire::{self, Kind};

/// The value at the key of a long row.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The number of parts.
    pub(crate) parts: u32,
}

/// The prefix of the parts of a row, including any parts that an earlier, longer value has left behind.
pub(crate) fn parts_of(key: &[u8]) -> Vec<u8> {
    [&[Keyspace::Part.prefix()], key, &[0]].concat()
}

fn part_key(key: &[u8], part: u32) -> Vec<u8> {
    [parts_of(key), part.to_be_bytes().to_vec()].concat()
}

/// The rows to write for a value: a single row if the value is short enough, otherwise its parts and a head.
pub(crate) fn split(key: Vec<u8>, value: Vec<u8>) -> Result<PresentRows, StorageError> {
    if value.len() <= ROW_PART {
        return Ok(vec![(key, value)]);
    }
    let mut rows = PresentRows::new();
    for (part, bytes) in (0u32..).zip(value.chunks(ROW_PART)) {
        rows.push((part_key(&key, part), bytes.to_vec()));
    }
    let head = Head { parts: u32::try_from(rows.len()).unwrap_or(u32::MAX) };
    rows.push((key, wire::encode(Kind::LongRow, &head)?));
    Ok(rows)
}

/// The complete value of a row. `stored` is the value at the row's key, and `get` reads a part.
pub(crate) fn join<V: AsRef<[u8]> + Into<Vec<u8>>>(
    key: &[u8],
    stored: V,
    get: impl Fn(&[u8]) -> Result<Option<Vec<u8>>, StorageError>,
) -> Result<Vec<u8>, StorageError> {
    if !wire::is_kind(Kind::LongRow, stored.as_ref()) {
        return Ok(stored.into());
    }
    let head: Head = wire::decode(Kind::LongRow, stored.as_ref())?;
    let mut value = Vec::with_capacity(head.parts as usize * ROW_PART);
    for part in 0..head.parts {
        let missing = || StorageError::Corrupt { what: format!("a long row lacks part {part} of {}", head.parts) };
        let bytes = get(&part_key(key, part))?.ok_or_else(missing)?;
        value.extend_from_slice(&bytes);
    }
    Ok(value)
}

/// The keys of the parts of a row; empty for a short row. `stored` is the value at the row's key.
pub(crate) fn part_keys(key: &[u8], stored: &[u8]) -> Result<Vec<Vec<u8>>, StorageError> {
    if !wire::is_kind(Kind::LongRow, stored) {
        return Ok(Vec::new());
    }
    let head: Head = wire::decode(Kind::LongRow, stored)?;
    Ok((0..head.parts).map(|part| part_key(key, part)).collect())
}
