//! A wrapper around sled. It keeps sled's settings in one place, converts its panics into errors, and closes the
//! database after the first error.

use std::fs::File;
use std::io::ErrorKind;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::durable_file;
use crate::error::StorageError;
use crate::sled_lock::{batching, flushing};
use crate::sync;

/// How long to wait for sled's own lock. After this process has dropped a database, one of sled's threads may hold that
/// lock a little longer. Waiting is safe, because the lock of the data directory keeps other processes out.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);

/// The largest value that is ever passed to sled, in bytes. Pages over about 128 KiB are stored in files that sled
/// never syncs, and a leaf only splits when it has more than 16 entries.
pub(crate) const MAX_VALUE_BYTES: usize = 4096;

/// One flush of crossbeam's epoch collector frees the replaced pages of at least this many rows: it collects eight bags
/// of 64 pages.
const ROWS_PER_EPOCH_FLUSH: usize = 64;

/// How many times the deletion of a directory is retried.
const REMOVE_RETRIES: usize = 50;

/// How many times a failed batch is repeated before the database is closed.
const BATCH_RETRIES: usize = 3;

/// The pause before another attempt to open a database, to write a batch or to delete a directory.
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// The function from [`set_failure_hook`].
static FAILURE_HOOK: OnceLock<fn()> = OnceLock::new();

/// Makes every log and state in this process call `hook` at its first error, so that nobody has to poll them. The hook
/// must not block or use a store. Only the first call has an effect.
pub fn set_failure_hook(hook: fn()) {
    FAILURE_HOOK.get_or_init(|| hook);
}

pub(crate) struct Options {
    /// The size of sled's page cache.
    pub(crate) cache_bytes: u64,
}

/// An open sled database. After the first error or panic, every call returns `Closed`, and [`Database::failure`]
/// returns the reason.
pub(crate) struct Database {
    // `None` only while dropping.
    db: Option<sled::Db>,
    path: PathBuf,
    /// A second descriptor of sled's file.
    file: File,
    failure: OnceLock<StorageError>,
}

impl Database {
    pub(crate) fn open(path: &Path, options: Options) -> Result<Self, StorageError> {
        sync::check_linked()?;
        durable_file::create_dir_durably(path)?;
        remove_unfinished(path).map_err(|error| StorageError::io(path, error))?;
        let config = sled::Config::new()
            .path(path)
            .cache_capacity(options.cache_bytes)
            .mode(sled::Mode::HighThroughput)
            // Only the writer decides when to flush. This allows group commit, and every flush is counted and checked.
            .flush_every_ms(None)
            .use_compression(false);
        let started = Instant::now();
        let db = loop {
            match catch_failure(path, "opening", || config.open()) {
                Ok(db) => break db,
                Err(error) if is_locked(&error) && started.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(RETRY_PAUSE);
                }
                Err(error) => return Err(error),
            }
        };
        // sled creates its files without syncing their directory.
        durable_file::sync_folder(path)?;
        let file = File::open(path.join("db")).map_err(|error| StorageError::io(path, error))?;
        Ok(Database { db: Some(db), path: path.to_path_buf(), file, failure: OnceLock::new() })
    }

    /// Runs sled code. An error or a panic closes this database permanently.
    pub(crate) fn run<T>(
        &self,
        doing: &'static str,
        work: impl FnOnce(&sled::Db) -> sled::Result<T>,
    ) -> Result<T, StorageError> {
        let db = match &self.db {
            Some(db) if self.failure.get().is_none() => db,
            _ => return Err(StorageError::Closed),
        };
        catch_failure(&self.path, doing, || work(db)).inspect_err(|error| {
            tracing::error!(%error, "the database is closed");
            self.close(error.clone());
        })
    }

    /// Writes a batch with this many rows, and frees the memory of the pages that it replaced.
    ///
    /// sled leaves replaced pages to crossbeam's epochs, which free a few on every 128th access. A batch is one access,
    /// no matter how many rows it has, so a node that writes more than it reads would use more and more memory.
    pub(crate) fn apply(
        &self,
        doing: &'static str,
        make_batch: impl FnMut() -> sled::Batch,
        rows: usize,
    ) -> Result<(), StorageError> {
        self.run(doing, |db| apply_whole(db, make_batch))?;
        for _ in 0..=rows / ROWS_PER_EPOCH_FLUSH {
            crossbeam_epoch::pin().flush();
        }
        Ok(())
    }

    /// Flushes, and also fails if a sync has failed while sled shrank its file. sled only reports that when the file grows
    /// again, but Linux reports it once for each descriptor.
    pub(crate) fn flush_checked(&self, doing: &'static str) -> Result<(), StorageError> {
        self.run(doing, |db| {
            flushing(|| db.flush())?;
            Ok(self.file.sync_data()?)
        })
    }

    /// The length of sled's file.
    pub(crate) fn file_bytes(&self) -> Result<u64, StorageError> {
        self.run("measuring its file", |_| Ok(self.file.metadata()?.len()))
    }

    /// Fails with `Closed` if the database is closed. Calls that do not use sled need this check, because they must
    /// also fail after the first error.
    pub(crate) fn check_open(&self) -> Result<(), StorageError> {
        if self.failure.get().is_some() { Err(StorageError::Closed) } else { Ok(()) }
    }

    /// Closes the database permanently. If it is already closed, the first reason is kept.
    pub(crate) fn close(&self, reason: StorageError) {
        let is_first = self.failure.set(reason).is_ok();
        if is_first && let Some(hook) = FAILURE_HOOK.get() {
            hook();
        }
    }

    /// Fails with the original reason if the database is closed.
    pub(crate) fn failure(&self) -> Result<(), StorageError> {
        match self.failure.get() {
            Some(reason) => Err(reason.clone()),
            None => Ok(()),
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        let db = self.db.take();
        // Dropping flushes, and sled panics if its last sync fails.
        if catch_unwind(AssertUnwindSafe(|| flushing(|| drop(db)))).is_err() {
            tracing::error!(path = %self.path.display(), "sled panicked while closing");
        }
    }
}

/// Applies a batch. If a read fails in the middle, sled keeps the first half, and the next start would refuse the data. So
/// the batch is repeated and flushed before the error is returned.
pub(crate) fn apply_whole(db: &sled::Db, mut make_batch: impl FnMut() -> sled::Batch) -> sled::Result<()> {
    batching(|| {
        let Err(error) = db.apply_batch(make_batch()) else { return Ok(()) };
        for _ in 0..BATCH_RETRIES {
            std::thread::sleep(RETRY_PAUSE);
            if db.apply_batch(make_batch()).is_ok() {
                db.flush()?;
                break;
            }
        }
        Err(error)
    })
}

/// Removes a page index that sled did not finish because the process was killed while it opened the database. sled 0.34
/// would read this file instead of the previous index, which still exists, and report damage.
fn remove_unfinished(path: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let name = entry.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

/// Runs sled code, and converts its error or panic into a [`StorageError`].
fn catch_failure<T>(
    path: &Path,
    doing: &'static str,
    work: impl FnOnce() -> sled::Result<T>,
) -> Result<T, StorageError> {
    let failed = |message| StorageError::Sled { path: path.to_path_buf(), doing, message };
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(value)) => Ok(value),
        // These errors do not mean that the data is damaged.
        Ok(Err(sled::Error::Io(error)))
            if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::PermissionDenied) =>
        {
            Err(StorageError::io(path, error))
        }
        Ok(Err(error)) => Err(failed(error.to_string())),
        Err(payload) => {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            let text = text.or_else(|| payload.downcast_ref::<&str>().copied()).unwrap_or("no message");
            Err(failed(format!("panicked: {text}")))
        }
    }
}

fn is_locked(error: &StorageError) -> bool {
    matches!(error, StorageError::Sled { message, .. } if message.contains("could not acquire lock"))
}

/// Deletes a directory with its contents. Retries if sled's threads are still writing a last file into it.
pub(crate) fn remove_folder(path: &Path) -> Result<(), StorageError> {
    let mut retries = 0;
    loop {
        match std::fs::remove_dir_all(path) {
            Ok(()) => return Ok(()),
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            Err(_) if retries < REMOVE_RETRIES => retries += 1,
            Err(error) => return Err(StorageError::io(path, error)),
        }
        std::thread::sleep(RETRY_PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_database_opens_although_the_process_was_killed_while_it_opened_before() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Database::open(dir.path(), Options { cache_bytes: 1 << 20 });
        open().unwrap().run("writing", |db| db.insert("key", "value")).unwrap();
        drop(open().unwrap());
        std::fs::write(dir.path().join("snap.FFFFFFFFFFFFFFF0.generating"), [7; 100]).unwrap();
        let value = open().unwrap().run("reading", |db| db.get("key")).unwrap();
        assert_eq!(value.as_deref(), Some(&b"value"[..]));
    }

    #[test]
    fn a_read_that_fails_once_leaves_the_whole_batch_on_the_disk() {
        const MARK: &[u8] = b"an unreadable row";
        let dir = tempfile::tempdir().unwrap();
        let open = |path: &Path| Database::open(path, Options { cache_bytes: 1 << 20 }).unwrap();
        let batch_of = |value: &[u8]| {
            let mut batch = sled::Batch::default();
            (0..1000_u32).for_each(|key| batch.insert(&key.to_be_bytes(), value));
            batch
        };
        let database = open(dir.path());
        database.apply("writing", || batch_of(b"old"), 1000).unwrap();
        database.run("writing", |db| db.insert(500_u32.to_be_bytes(), MARK)).unwrap();
        drop(database);

        let database = open(dir.path());
        let path = dir.path().join("db");
        let offset = std::fs::read(&path).unwrap().windows(MARK.len()).rposition(|bytes| bytes == MARK).unwrap();
        let file = File::options().write(true).open(path).unwrap();
        let mut damage = Some(&b"?"[..]);
        let make_batch = || {
            file.write_all_at(damage.take().unwrap_or(MARK), offset as u64).unwrap();
            batch_of(b"new")
        };
        assert!(database.apply("writing", make_batch, 1000).is_err());

        // A node exits without dropping its database, which would flush.
        let copy = tempfile::tempdir().unwrap();
        assert!(Command::new("cp").arg("-a").arg(dir.path().join(".")).arg(copy.path()).status().unwrap().success());
        let values: Vec<_> = open(copy.path()).run("reading", |db| db.iter().values().collect()).unwrap();
        assert_eq!(values.iter().filter(|value| **value == b"new").count(), 1000);
    }

    #[test]
    fn the_first_error_calls_the_hook() {
        thread_local! {
            // Other tests close their databases on other threads.
            static CALLS: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
        }
        set_failure_hook(|| CALLS.set(CALLS.get() + 1));
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), Options { cache_bytes: 1 << 20 }).unwrap();
        database.close(StorageError::Panicked);
        database.close(StorageError::Closed);
        assert_eq!(CALLS.get(), 1);
    }

    #[test]
    fn a_panic_becomes_an_error_and_closes_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let database = Database::open(dir.path(), Options { cache_bytes: 1 << 20 }).unwrap();
        let result: Result<(), _> = database.run("testing", |_| std::panic::panic_any("on purpose"));
        assert!(matches!(result, Err(StorageError::Sled { message, .. }) if message.contains("on purpose")));
        let after = database.run("reading", |db| db.get(b"key"));
        assert!(matches!(after, Err(StorageError::Closed)));
        assert!(matches!(database.failure(), Err(StorageError::Sled { doing: "testing", .. })), "the first reason");
    }
}
