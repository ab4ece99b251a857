//! A small file outside sled that records how much of the log is durable, because sled does not report that the end of
//! a log is missing.
//!
//! The file has two slots with their own checksums, which are written in turn. If a power cut interrupts a write, the
//! other slot is still valid. The file may lag behind the log by a tenth of a second, or more if a sync is slow. The
//! only consequence is that a loss within that time is not detected.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;

use crate::durable_file;
use crate::error::StorageError;
use crate::format::{self, HEADER_BYTES, kind};

const FILE: &str = "raft.sentinel";
const VERSION: u8 = 1;
/// The distance between the slots in bytes. Each slot has its own page, so an interrupted write of one cannot affect
/// the other.
const SLOT_STRIDE: usize = 4096;
/// The size of a slot's payload: sequence number (u64), next index (u64), votes (u64) and vote checksum (u32).
const PAYLOAD_BYTES: usize = 28;
/// The sequence number in a new file. Even numbers use the first slot, so the next write uses the second.
const FIRST_SEQUENCE: u64 = 2;
/// The shortest time between two updates of the file.
pub(super) const INTERVAL: Duration = Duration::from_millis(100);

/// A position in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Checkpoint {
    /// The index after the last entry, or after the purged ones if that is higher.
    pub(super) next_index: u64,
    /// How many votes have been stored.
    pub(super) votes: u64,
    /// The CRC32C of the last vote.
    pub(super) vote_crc: u32,
}

pub(super) struct Sentinel {
    path: PathBuf,
    slots: Mutex<Slots>,
    /// What the file should contain. This has its own lock, because `slots` is locked during a sync. If both are
    /// needed, `slots` is locked first.
    target: Mutex<Checkpoint>,
}

/// The content of one slot.
struct SentinelSlot {
    /// Increases with each write, so the newer slot has the higher number.
    sequence: u64,
    checkpoint: Checkpoint,
}

struct Slots {
    file: File,
    /// The sequence number of the newer slot.
    sequence: u64,
    /// What the file contains.
    written: Checkpoint,
}

impl Sentinel {
    /// Compares the file with the contents of the log. Creates the file if it does not exist.
    pub(super) fn open(dir: &Path, found: Checkpoint) -> Result<Self, StorageError> {
        let path = dir.join(FILE);
        let newest = match durable_file::read(&path)? {
            Some(bytes) => {
                let newest = newest_slot(&bytes)
                    .ok_or_else(|| StorageError::corrupt(format!("no slot of {} is readable", path.display())))?;
                check_nothing_lost(newest.checkpoint, found)?;
                newest
            }
            None => {
                let mut bytes = encode_slot(FIRST_SEQUENCE, found);
                bytes.resize(2 * SLOT_STRIDE, 0);
                durable_file::write_atomically(&path, &bytes)?;
                SentinelSlot { sequence: FIRST_SEQUENCE, checkpoint: found }
            }
        };
        let file = OpenOptions::new().write(true).open(&path).map_err(|error| StorageError::io(&path, error))?;
        let slots = Slots { file, sequence: newest.sequence, written: newest.checkpoint };
        Ok(Sentinel { path, slots: Mutex::new(slots), target: Mutex::new(found) })
    }

    /// Records what a flush has made durable. The file is updated in the background.
    pub(super) fn advance(&self, checkpoint: Checkpoint) {
        *self.target.lock() = checkpoint;
    }

    /// Durably lowers the recorded position to `next_index`. Call this before entries are removed from the end, so that
    /// the file never records more than is left.
    pub(super) fn lower(&self, next_index: u64) -> Result<(), StorageError> {
        let mut slots = self.slots.lock();
        let target = {
            let mut target = self.target.lock();
            target.next_index = target.next_index.min(next_index);
            *target
        };
        if slots.written.next_index <= next_index {
            // The older slot is not higher either, since the index only grows between two calls of this function.
            return Ok(());
        }
        self.write(&mut slots, target)?;
        // Write both slots, because either may be the one that is left after a power cut.
        self.write(&mut slots, target)
    }

    /// Updates the file if necessary.
    pub(super) fn catch_up(&self) -> Result<(), StorageError> {
        let mut slots = self.slots.lock();
        let target = *self.target.lock();
        if slots.written == target { Ok(()) } else { self.write(&mut slots, target) }
    }

    fn write(&self, slots: &mut Slots, checkpoint: Checkpoint) -> Result<(), StorageError> {
        let sequence = slots.sequence + 1;
        let offset = (sequence % 2) * SLOT_STRIDE as u64;
        let bytes = encode_slot(sequence, checkpoint);
        slots
            .file
            .write_all_at(&bytes, offset)
            .and_then(|()| slots.file.sync_data())
            .map_err(|error| StorageError::io(&self.path, error))?;
        slots.sequence = sequence;
        slots.written = checkpoint;
        Ok(())
    }
}

/// Fails with `TailLost` if the log lacks an entry or a vote that the sentinel has recorded.
fn check_nothing_lost(remembered: Checkpoint, found: Checkpoint) -> Result<(), StorageError> {
    let lost = |remembered: String, found: String| Err(StorageError::TailLost { remembered, found });
    if found.next_index < remembered.next_index {
        let last_found = match found.next_index {
            0 => "no entry".to_owned(),
            next => format!("index {}", next - 1),
        };
        return lost(format!("index {}", remembered.next_index - 1), last_found);
    }
    if found.votes < remembered.votes {
        return lost(format!("vote number {}", remembered.votes), format!("vote number {}", found.votes));
    }
    if found.votes == remembered.votes && found.vote_crc != remembered.vote_crc {
        return lost(format!("vote number {}", remembered.votes), "a different vote with this number".to_owned());
    }
    Ok(())
}

fn encode_slot(sequence: u64, checkpoint: Checkpoint) -> Vec<u8> {
    let mut payload = Vec::with_capacity(PAYLOAD_BYTES);
    payload.extend_from_slice(&sequence.to_le_bytes());
    payload.extend_from_slice(&checkpoint.next_index.to_le_bytes());
    payload.extend_from_slice(&checkpoint.votes.to_le_bytes());
    payload.extend_from_slice(&checkpoint.vote_crc.to_le_bytes());
    format::seal(kind::SENTINEL, VERSION, &payload)
}

/// The inverse of [`encode_slot`]; `None` if the slot is damaged or has never been written.
fn decode_slot(bytes: &[u8]) -> Option<SentinelSlot> {
    let sealed = bytes.get(..HEADER_BYTES + PAYLOAD_BYTES)?;
    let payload = format::open(kind::SENTINEL, VERSION, sealed).ok()?;
    let (sequence, rest) = payload.split_first_chunk::<8>()?;
    let (next_index, rest) = rest.split_first_chunk::<8>()?;
    let (votes, rest) = rest.split_first_chunk::<8>()?;
    let vote_crc = rest.first_chunk::<4>()?;
    let checkpoint = Checkpoint {
        next_index: u64::from_le_bytes(*next_index),
        votes: u64::from_le_bytes(*votes),
        vote_crc: u32::from_le_bytes(*vote_crc),
    };
    Some(SentinelSlot { sequence: u64::from_le_bytes(*sequence), checkpoint })
}

/// The readable slot of the file that was written last.
fn newest_slot(file: &[u8]) -> Option<SentinelSlot> {
    file.chunks(SLOT_STRIDE).filter_map(decode_slot).max_by_key(|slot| slot.sequence)
}
