//! One sled database of rows in its directory `state-<generation>`, with its memtable and writer thread.

use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::cleaner::Cleaner;
use super::drain::BufferedDatabase;
use super::{PresentRows, Rows};
use crate::database::{self, Database, Options};
use crate::durable_file;
use crate::error::StorageError;
use crate::format;
use crate::sled_lock::reading;

/// The size of sled's page cache. Pages that do not fit are read again from the kernel's page cache.
const CACHE_BYTES: u64 = 16 << 20;
const FOLDER_PREFIX: &str = "state-";
/// The marker file in the directory of a complete generation. A generation without it was never in use.
const COMPLETE_FILE: &str = "complete";
const COMPLETE_VERSION: u8 = 1;

pub(super) struct Generation {
    number: u64,
    // `None` only while dropping: the database must be closed before its directory is deleted.
    buffered: Option<Arc<BufferedDatabase>>,
    writer: Option<JoinHandle<()>>,
    folder: PathBuf,
    retired: AtomicBool,
}

/// Opens the newest complete generation and deletes all others. Creates generation 1 if there is none.
pub(super) fn open_newest(dir: &Path) -> Result<Generation, StorageError> {
    durable_file::create_dir_durably(dir)?;
    let mut newest = None;
    let folders = list(dir)?;
    for &number in &folders {
        if is_complete(dir, number)? {
            newest = newest.max(Some(number));
        }
    }
    for number in folders {
        if Some(number) != newest {
            remove(&folder(dir, number))?;
        }
    }
    match newest {
        Some(number) => Generation::open(dir, number),
        None => {
            let first = Generation::open(dir, 1)?;
            first.mark_complete()?;
            Ok(first)
        }
    }
}

fn folder(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{FOLDER_PREFIX}{number}"))
}

/// The numbers of all generations in a data directory, complete or not.
fn list(dir: &Path) -> Result<Vec<u64>, StorageError> {
    let entries = std::fs::read_dir(dir).map_err(|error| StorageError::io(dir, error))?;
    let mut numbers = Vec::new();
    for entry in entries {
        let name = entry.map_err(|error| StorageError::io(dir, error))?.file_name();
        if let Some(suffix) = name.to_str().and_then(|name| name.strip_prefix(FOLDER_PREFIX))
            && let Ok(number) = suffix.parse::<u64>()
        {
            numbers.push(number);
        }
    }
    Ok(numbers)
}

fn is_complete(dir: &Path, number: u64) -> Result<bool, StorageError> {
    let Some(bytes) = durable_file::read(&folder(dir, number).join(COMPLETE_FILE))? else {
        return Ok(false);
    };
    let payload = format::open(format::kind::GENERATION, COMPLETE_VERSION, &bytes)?;
    if payload == number.to_le_bytes() {
        Ok(true)
    } else {
        Err(StorageError::corrupt(format!("the mark of generation {number} belongs to another one")))
    }
}

/// Deletes the directory of a generation. The marker is deleted first, because an incomplete generation must never look
/// complete.
fn remove(folder: &Path) -> Result<(), StorageError> {
    durable_file::remove(&folder.join(COMPLETE_FILE))?;
    database::remove_folder(folder)
}

impl Generation {
    pub(super) fn open(dir: &Path, number: u64) -> Result<Self, StorageError> {
        let folder = folder(dir, number);
        let database = Database::open(&folder, Options { cache_bytes: CACHE_BYTES })?;
        let cleaner = Cleaner::new(&database)?;
        let buffered = Arc::new(BufferedDatabase::new(database));
        let shared = buffered.clone();
        let writer = std::thread::Builder::new()
            .name("state-writer".into())
            .spawn(move || {
                if catch_unwind(AssertUnwindSafe(|| shared.run(cleaner))).is_err() {
                    // Callers that wait for a drain would wait forever.
                    shared.fail(StorageError::Closed);
                }
            })
            .map_err(|error| StorageError::io(&folder, error))?;
        Ok(Generation {
            number,
            buffered: Some(buffered),
            writer: Some(writer),
            folder,
            retired: AtomicBool::new(false),
        })
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The size of the files in the directory. sled's subdirectory is left out: no value is large enough to end up there.
    pub(super) fn file_bytes(&self) -> Result<u64, StorageError> {
        let failed = |error| StorageError::io(&self.folder, error);
        let mut bytes = 0;
        for entry in std::fs::read_dir(&self.folder).map_err(failed)? {
            let file = entry.map_err(failed)?.metadata().map_err(failed)?;
            if file.is_file() {
                bytes += file.len();
            }
        }
        Ok(bytes)
    }

    pub(super) fn busy_for(&self) -> Result<Duration, StorageError> {
        let buffered = self.buffered()?;
        buffered.database.failure()?;
        Ok(buffered.pulse.busy_for())
    }

    /// Flushes everything and marks the generation as complete. From then on, the next start uses it.
    pub(super) fn mark_complete(&self) -> Result<(), StorageError> {
        self.flush()?;
        durable_file::sync_folder(&self.folder)?;
        let marker = format::seal(format::kind::GENERATION, COMPLETE_VERSION, &self.number.to_le_bytes());
        durable_file::write_atomically(&self.folder.join(COMPLETE_FILE), &marker)
    }

    /// Deletes the directory as soon as this generation is no longer in use.
    pub(super) fn retire(&self) {
        self.retired.store(true, Ordering::Release);
    }

    pub(super) fn buffered(&self) -> Result<&BufferedDatabase, StorageError> {
        self.buffered.as_deref().ok_or(StorageError::Closed)
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, StorageError> {
        let buffered = self.buffered()?;
        buffered.database.check_open()?;
        // If the row is drained before sled is read, sled has the same value or a newer one.
        let known = buffered.tables.read().get(key);
        if let Some(value) = known {
            return Ok(value);
        }
        let value = buffered.database.run("reading a row", |db| reading(|| db.get(key)))?;
        Ok(value.map(|value| value.to_vec()))
    }

    pub(super) fn scan(&self, prefix: &[u8], after: Option<&[u8]>, limit: usize) -> Result<PresentRows, StorageError> {
        let start = match after {
            Some(after) if after >= prefix => Bound::Excluded(after),
            _ => Bound::Included(prefix),
        };
        let buffered = self.buffered()?;
        let scan = buffered.tables.read().scan(prefix, start, limit);
        buffered.database.run("scanning rows", |db| scan.merge(db.range::<&[u8], _>((start, Bound::Unbounded))))
    }

    pub(super) fn write(&self, rows: &Rows) -> Result<(), StorageError> {
        self.buffered()?.write(rows)
    }

    pub(super) fn load(&self, rows: &Rows) -> Result<i64, StorageError> {
        self.buffered()?.load(rows)
    }

    pub(super) fn flush(&self) -> Result<(), StorageError> {
        self.buffered()?.flush()
    }

    pub(super) fn unflushed_bytes(&self) -> u64 {
        self.buffered.as_ref().map_or(0, |buffered| buffered.unflushed_bytes())
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        let retired = self.retired.load(Ordering::Acquire);
        if let Some(buffered) = self.buffered.take() {
            if retired {
                // These rows will not be read again, so the last drain is skipped.
                buffered.fail(StorageError::Closed);
            }
            buffered.close();
            // The thread has caught its own panic. It holds the other reference to the database.
            if let Some(writer) = self.writer.take() {
                let _ = writer.join();
            }
        }
        if retired && let Err(error) = remove(&self.folder) {
            tracing::warn!(
                folder = %self.folder.display(),
                %error,
                "could not delete an old generation; the next start deletes it"
            );
        }
    }
}
