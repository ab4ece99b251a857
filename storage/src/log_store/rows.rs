//! How entries and meta rows are stored in sled.
//!
//! An entry is sealed in an envelope and split into parts of up to 4 KiB. Part `n` of entry `i` has the key `'e'`, `i`
//! as u64, `n` as u16, big-endian. The key of a meta row is `'m'` and one byte, and its payload begins with a counter.

use bytes::Bytes;

use super::LogMeta;
use super::sentinel::Checkpoint;
use crate::database::{Database, MAX_VALUE_BYTES};
use crate::error::StorageError;
use crate::format::{self, HEADER_BYTES, kind};

const ENTRY_VERSION: u8 = 1;
const META_VERSION: u8 = 1;
const ENTRY_PREFIX: u8 = b'e';
const META_PREFIX: u8 = b'm';

/// The largest entry in bytes. This is far more than any command needs, and fits into one batch and one read.
pub(super) const MAX_ENTRY_BYTES: usize = 64 << 20;

/// The largest meta row in bytes: one sled value without the envelope and the counter.
pub(super) const MAX_META_BYTES: usize = MAX_VALUE_BYTES - HEADER_BYTES - size_of::<u64>();

/// The key of one part of an entry: the prefix, 8 bytes of index and 2 bytes of part number.
pub(super) fn entry_key(index: u64, part: u16) -> [u8; 11] {
    let mut key = [ENTRY_PREFIX; 11];
    key[1..9].copy_from_slice(&index.to_be_bytes());
    key[9..].copy_from_slice(&part.to_be_bytes());
    key
}

/// The first key after all entries.
pub(super) fn entries_end() -> [u8; 1] {
    [ENTRY_PREFIX + 1]
}

/// What the key of an entry's row names.
pub(super) struct ParsedEntryKey {
    pub(super) index: u64,
    pub(super) part: u16,
}

/// The inverse of [`entry_key`]; `None` if `key` is not the key of an entry.
pub(super) fn parse_entry_key(key: &[u8]) -> Option<ParsedEntryKey> {
    let rest = key.strip_prefix(&[ENTRY_PREFIX])?;
    let (index, part) = rest.split_first_chunk::<8>()?;
    let part: [u8; 2] = part.try_into().ok()?;
    Some(ParsedEntryKey { index: u64::from_be_bytes(*index), part: u16::from_be_bytes(part) })
}

/// The rows of an entry in the order in which they must be written, with part 0 last.
///
/// After a crash, sled recovers a prefix of what was written. So if part 0 of an entry exists, all its parts do. This
/// saves a batch, which would cost a second sync. The payload has at most [`MAX_ENTRY_BYTES`], so the part numbers
/// suffice.
pub(super) fn entry_rows(index: u64, payload: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let sealed = format::seal(kind::LOG_ENTRY, ENTRY_VERSION, payload);
    let parts = (0..=u16::MAX).zip(sealed.chunks(MAX_VALUE_BYTES));
    let mut rows: Vec<_> = parts.map(|(part, piece)| (entry_key(index, part).to_vec(), piece.to_vec())).collect();
    rows.reverse();
    rows
}

/// The value of a meta row, with its counter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct MetaRow {
    /// For the vote, the number of votes so far. For the purge position, the last purged index. Otherwise 0.
    pub(super) counter: u64,
    pub(super) value: Vec<u8>,
}

/// The current meta rows. A row is `None` if it has never been written.
pub(super) struct MetaRows {
    pub(super) vote: Option<MetaRow>,
    pub(super) committed: Option<MetaRow>,
    pub(super) purged: Option<MetaRow>,
}

impl MetaRows {
    pub(super) fn get(&self, key: LogMeta) -> Option<&MetaRow> {
        match key {
            LogMeta::Vote => self.vote.as_ref(),
            LogMeta::Committed => self.committed.as_ref(),
            LogMeta::Purged => self.purged.as_ref(),
        }
    }

    pub(super) fn set(&mut self, key: LogMeta, row: MetaRow) {
        match key {
            LogMeta::Vote => self.vote = Some(row),
            LogMeta::Committed => self.committed = Some(row),
            LogMeta::Purged => self.purged = Some(row),
        }
    }
}

fn meta_key(key: LogMeta) -> [u8; 2] {
    // These bytes are permanent.
    let byte = match key {
        LogMeta::Vote => b'v',
        LogMeta::Committed => b'c',
        LogMeta::Purged => b'p',
    };
    [META_PREFIX, byte]
}

/// The key and the value under which a meta row is stored in sled. The row's value must have at most
/// [`MAX_META_BYTES`].
pub(super) fn meta_row(key: LogMeta, row: &MetaRow) -> (Vec<u8>, Vec<u8>) {
    let payload = [&row.counter.to_le_bytes()[..], &row.value].concat();
    (meta_key(key).to_vec(), format::seal(kind::LOG_META, META_VERSION, &payload))
}

fn get_meta(database: &Database, key: LogMeta) -> Result<Option<MetaRow>, StorageError> {
    let Some(bytes) = database.run("reading a meta row", |db| db.get(meta_key(key)))? else {
        return Ok(None);
    };
    let payload = format::open(kind::LOG_META, META_VERSION, &bytes)?;
    let Some((counter, value)) = payload.split_first_chunk() else {
        return Err(StorageError::corrupt(format!("the log's meta row {key:?} is too short")));
    };
    Ok(Some(MetaRow { counter: u64::from_le_bytes(*counter), value: value.to_vec() }))
}

/// The indexes of the first and the last entry of a log that is not empty.
#[derive(Clone, Copy)]
pub(super) struct LogBounds {
    pub(super) first: u64,
    pub(super) last: u64,
}

impl LogBounds {
    /// The index after the last entry.
    pub(super) fn end(self) -> u64 {
        self.last.saturating_add(1)
    }
}

/// The contents of the log when it is opened.
pub(super) struct LogContents {
    pub(super) meta: MetaRows,
    /// The bounds of the entries that are not purged; `None` if there are no such entries.
    pub(super) bounds: Option<LogBounds>,
    /// The lowest index that may be read: the last purged index plus one.
    pub(super) floor: u64,
    pub(super) size_bytes: u64,
    /// Whether a purge was interrupted, so that there are still entries below the floor.
    pub(super) has_unfinished_purge: bool,
    /// The index of an incomplete entry at the end, without part 0. It was being written or removed during a power cut.
    pub(super) torn: Option<u64>,
}

impl LogContents {
    pub(super) fn checkpoint(&self) -> Checkpoint {
        let vote = self.meta.vote.as_ref();
        Checkpoint {
            next_index: self.bounds.map_or(0, LogBounds::end).max(self.floor),
            votes: vote.map_or(0, |row| row.counter),
            vote_crc: vote.map_or(0, |row| crc32c::crc32c(&row.value)),
        }
    }
}

/// Walks the whole log once to determine its bounds and its size. Fails if an entry is missing.
pub(super) fn load(database: &Database) -> Result<LogContents, StorageError> {
    let meta = MetaRows {
        vote: get_meta(database, LogMeta::Vote)?,
        committed: get_meta(database, LogMeta::Committed)?,
        purged: get_meta(database, LogMeta::Purged)?,
    };
    let floor = meta.purged.as_ref().map_or(0, |row| row.counter.saturating_add(1));
    let mut contents =
        LogContents { meta, bounds: None, floor, size_bytes: 0, has_unfinished_purge: false, torn: None };

    let mut damage = None;
    database.run("reading the log's keys", |db| {
        for row in db.range::<&[u8], _>(&[ENTRY_PREFIX][..]..&entries_end()[..]) {
            let (key, value) = row?;
            let Some(ParsedEntryKey { index, part }) = parse_entry_key(&key) else {
                damage = Some(format!("the log has an invalid key of {} bytes", key.len()));
                return Ok(());
            };
            if index < floor {
                contents.size_bytes += stored_bytes(part, value.len());
                contents.has_unfinished_purge = true;
                continue;
            }

            // Only the last entry may lack its part 0.
            let is_new_entry = contents.bounds.is_none_or(|bounds| bounds.last != index);
            if part > 0 && is_new_entry && contents.torn.is_none() {
                contents.torn = Some(index);
            }
            if contents.torn == Some(index) {
                continue;
            }
            contents.size_bytes += stored_bytes(part, value.len());
            if let Some(torn) = contents.torn {
                damage = Some(format!("the beginning of entry {torn} of the log is missing"));
                return Ok(());
            }

            contents.bounds = match contents.bounds {
                None => Some(LogBounds { first: index, last: index }),
                Some(LogBounds { first, last }) if last == index || last + 1 == index => {
                    Some(LogBounds { first, last: index })
                }
                Some(LogBounds { last, .. }) => {
                    damage = Some(format!("the log has no entry between {last} and {index}"));
                    return Ok(());
                }
            };
        }
        Ok(())
    })?;

    if let Some(LogBounds { first, .. }) = contents.bounds
        && first > floor
    {
        damage.get_or_insert(format!("the log begins at entry {first}, but everything from {floor} on must be there"));
    }
    match damage {
        Some(what) => Err(StorageError::Corrupt { what }),
        None => Ok(contents),
    }
}

/// Removes an incomplete entry, so that another entry can get its index.
pub(super) fn remove_torn(database: &Database, index: u64) -> Result<(), StorageError> {
    tracing::info!(log_index = index, "removing an incomplete entry at the end of the log");
    database.run("removing an incomplete entry", |db| {
        let mut batch = sled::Batch::default();
        for key in db.range(entry_key(index, 0)..).keys() {
            let key = key?;
            if parse_entry_key(&key).is_none_or(|parsed| parsed.index != index) {
                break;
            }
            batch.remove(key);
        }
        db.apply_batch(batch)
    })
}

/// The payload bytes in one stored part.
pub(super) fn stored_bytes(part: u16, value_bytes: usize) -> u64 {
    let header = if part == 0 { HEADER_BYTES } else { 0 };
    value_bytes.saturating_sub(header) as u64
}

/// Entries that were read from sled.
#[derive(Default)]
pub(super) struct LoadedEntries {
    pub(super) entries: Vec<(u64, Bytes)>,
    /// The total size of the payloads.
    pub(super) bytes: u64,
    /// Whether the read stopped because the next entry would have exceeded the size limit.
    pub(super) reached_limit: bool,
}

/// Reads entries with `start <= index < end`, up to `max_bytes`, but at least one. Does not check for missing entries.
pub(super) fn read(database: &Database, start: u64, end: u64, max_bytes: u64) -> Result<LoadedEntries, StorageError> {
    let mut found = LoadedEntries::default();
    if start >= end {
        return Ok(found);
    }
    let mut current: Option<EntryParts> = None;
    let mut result = Ok(());
    database.run("reading entries", |db| {
        // Adds a complete entry to the result. Returns whether to read on.
        let mut keep = |entry: EntryParts| -> bool {
            let index = entry.index;
            match entry.finish() {
                Ok(payload) if found.entries.is_empty() || found.bytes + payload.len() as u64 <= max_bytes => {
                    found.bytes += payload.len() as u64;
                    found.entries.push((index, payload));
                    true
                }
                Ok(_) => {
                    found.reached_limit = true;
                    false
                }
                Err(error) => {
                    result = Err(error);
                    false
                }
            }
        };
        for row in db.range(entry_key(start, 0)..entry_key(end, 0)) {
            let (key, value) = row?;
            let Some(ParsedEntryKey { index, part }) = parse_entry_key(&key) else {
                continue;
            };
            if let Some(complete) = current.take_if(|entry| entry.index != index)
                && !keep(complete)
            {
                return Ok(());
            }
            current.get_or_insert_with(|| EntryParts::new(index)).push(part, &value);
        }
        if let Some(complete) = current.take() {
            keep(complete);
        }
        Ok(())
    })?;
    result.map(|()| found)
}

/// Joins the parts of one entry.
struct EntryParts {
    index: u64,
    bytes: Vec<u8>,
    /// How many parts have been added.
    parts: u32,
    /// Whether a part was skipped.
    has_gap: bool,
}

impl EntryParts {
    fn new(index: u64) -> Self {
        Self { index, bytes: Vec::new(), parts: 0, has_gap: false }
    }

    fn push(&mut self, part: u16, piece: &[u8]) {
        self.has_gap |= u32::from(part) != self.parts;
        self.parts += 1;
        self.bytes.extend_from_slice(piece);
    }

    /// Verifies the entry and returns its payload.
    fn finish(self) -> Result<Bytes, StorageError> {
        let index = self.index;
        if self.has_gap {
            return Err(StorageError::corrupt(format!("a part of entry {index} of the log is missing")));
        }
        match format::open(kind::LOG_ENTRY, ENTRY_VERSION, &self.bytes) {
            Ok(_) => Ok(Bytes::from(self.bytes).slice(HEADER_BYTES..)),
            Err(StorageError::Corrupt { what }) => {
                Err(StorageError::corrupt(format!("entry {index} of the log: {what}")))
            }
            Err(error) => Err(error),
        }
    }
}
