//! Writes the records of requests to the files of one directory.
//!
//! Requests only append their lines to a buffer in memory. One thread writes it to a file a few times per second and
//! syncs the file. While that fails, the node refuses pushes, and the next line says how many are missing.

use std::borrow::Cow;
use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Condvar, Mutex};

use super::gaps::{Gap, GapCause};
use super::lines::BlockIndex;
use super::pruning::{self, CURRENT, ExpiryTime, FILES, LogShare, Pruner, distance};
use super::record::{AuditRecord, Lines};
use crate::access::fairness::{Holder, PoolUsage};
use crate::values::timestamp::{now_ms, rfc3339};

/// The most bytes that may wait to be written.
const WAITING_MAX: usize = 8 << 20;

/// With more bytes waiting, the disk is not keeping up, and the clients that add the most are slowed down.
const BEHIND_FROM: usize = WAITING_MAX / 4;

/// How many bytes a client may add to the backlog before its requests wait, while the disk is not keeping up.
const BEHIND_SHARE: usize = 256 << 10;

/// How often the thread writes while records keep arriving.
pub(super) const WRITE_EVERY: Duration = Duration::from_millis(100);

/// How often a thread that has nothing to do checks whether its file is old.
const IDLE_CHECKED_EVERY: Duration = Duration::from_secs(10);

/// How often the file is synced. A power cut loses the records of this time.
const SYNC_EVERY: Duration = Duration::from_secs(1);

/// How often a new file is begun.
const FILE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// The most pieces that wait to be written to standard output.
const STDOUT_WAITING_MAX: usize = 64;

/// The records of one directory.
#[derive(Clone)]
pub(super) struct Log(pub(super) Arc<AuditState>);

pub(super) struct AuditState {
    pub(super) dir: PathBuf,
    /// The name of this node.
    pub(super) node: String,
    waiting: Mutex<Lines>,
    /// Wakes an idle writer. It is only notified while `waiting` is locked, so that the writer cannot miss it.
    work_arrived: Condvar,
    /// If both are needed, `waiting` is locked first.
    expiry: Mutex<ExpiryTime>,
    /// The bytes that each client has added since the writer fell behind, and whether it has.
    behind: Mutex<PoolUsage>,
    is_behind: AtomicBool,
    is_closed: AtomicBool,
    /// How many records were lost since the last one that is on disk.
    lost: AtomicU64,
    /// Held while files are searched, and while records move between files.
    pub(super) searching: Arc<Mutex<BlockIndex>>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

/// Starts a thread that writes lines to standard output. If nothing reads them there, it blocks, but not the log.
pub(super) fn start_printing() -> std::io::Result<SyncSender<Vec<u8>>> {
    let (sender, lines) = sync_channel::<Vec<u8>>(STDOUT_WAITING_MAX);
    let write = move || lines.into_iter().all(|text| std::io::stdout().write_all(&text).is_ok());
    std::thread::Builder::new().name("audit-stdout".to_owned()).spawn(write)?;
    Ok(sender)
}

impl Log {
    pub(super) fn start(dir: PathBuf, share: LogShare, stdout: Option<SyncSender<Vec<u8>>>) -> std::io::Result<Self> {
        let log = Self::new(dir, &share.node);
        let writer = AuditWriter { stdout, ..AuditWriter::new(log.clone(), share) };
        let thread = std::thread::Builder::new().name("audit".to_owned()).spawn(move || writer.run())?;
        *log.0.writer.lock() = Some(thread);
        Ok(log)
    }

    fn new(dir: PathBuf, node: &str) -> Self {
        Self(Arc::new(AuditState {
            dir,
            node: node.to_owned(),
            waiting: Mutex::default(),
            work_arrived: Condvar::new(),
            expiry: Mutex::default(),
            behind: Mutex::default(),
            is_behind: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
            lost: AtomicU64::new(0),
            searching: Arc::default(),
            writer: Mutex::default(),
        }))
    }

    pub(super) fn add(&self, record: &AuditRecord<'_>) {
        let mut waiting = self.0.waiting.lock();
        let before = waiting.text.len();
        if before >= WAITING_MAX {
            self.0.lost.fetch_add(1, Ordering::Relaxed);
            return;
        }
        waiting.push(record);
        if before == 0 {
            self.0.work_arrived.notify_one();
        }
        if before >= BEHIND_FROM
            && let Some(holder) = pruning::sender(&record.who, record.authenticated_by.is_some(), &record.address)
        {
            self.0.behind.lock().add(&holder, waiting.text.len() - before);
            self.0.is_behind.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn expire_as_of(&self, time: SystemTime) {
        self.0.expiry.lock().given = Some(time);
        if self.is_expiry_due() {
            self.wake_writer();
        }
    }

    /// Whether this client adds records faster than the disk takes them, so that those of others could be lost.
    pub(super) fn is_behind_with(&self, holder: &Holder) -> bool {
        // Pulls must continue if the disk hangs.
        self.0.is_behind.load(Ordering::Relaxed) && !self.is_broken() && self.0.behind.lock().of(holder) > BEHIND_SHARE
    }

    fn is_expiry_due(&self) -> bool {
        self.0.expiry.lock().is_due()
    }

    fn wake_writer(&self) {
        let _waiting = self.0.waiting.lock();
        self.0.work_arrived.notify_one();
    }

    /// Waits until there are records to write or old files to look for, or the log is closed, but at most for `limit`.
    fn wait_for_work(&self, limit: Duration) {
        let mut waiting = self.0.waiting.lock();
        if waiting.number == 0 && !self.is_expiry_due() && !self.0.is_closed.load(Ordering::Relaxed) {
            self.0.work_arrived.wait_for(&mut waiting, limit);
        }
    }

    /// Takes the lines that are waiting.
    fn take(&self) -> Lines {
        let mut waiting = self.0.waiting.lock();
        if self.0.is_behind.swap(false, Ordering::Relaxed) {
            *self.0.behind.lock() = PoolUsage::default();
        }
        // About as much will arrive until the next time.
        let next = Lines { text: Vec::with_capacity(waiting.text.len()), number: 0 };
        std::mem::replace(&mut *waiting, next)
    }

    /// A record that says how many before it are missing.
    fn gap(&self, lost: u64) -> AuditRecord<'_> {
        let time = rfc3339(now_ms()).into();
        let node = Cow::Borrowed(&*self.0.node);
        AuditRecord { time, node, lost, ..AuditRecord::default() }
    }

    pub(super) fn is_broken(&self) -> bool {
        self.0.lost.load(Ordering::Relaxed) > 0
    }

    pub(super) fn close(&self) {
        self.0.is_closed.store(true, Ordering::Relaxed);
        self.wake_writer();
        let writer = self.0.writer.lock().take();
        if let Some(writer) = writer {
            writer.thread().unpark();
            let _ = writer.join();
        }
    }
}

struct AuditWriter {
    log: Log,
    share: LogShare,
    /// Standard output, if the records are written there as well.
    stdout: Option<SyncSender<Vec<u8>>>,
    /// How many records before the next one are missing there, because nothing read them.
    stdout_lost: u64,
    /// `None` while the file cannot be opened.
    file: Option<File>,
    /// The number of records since the last sync.
    unsynced: u64,
    /// The losses that these records report.
    reported: u64,
    /// The records from this time on are lost if the file fails, in milliseconds since the Unix epoch.
    unsafe_since_ms: u64,
    /// The thread that deletes old files, and whether a file was begun since it started.
    pruning: Option<JoinHandle<()>>,
    must_prune: bool,
    pruner: Arc<Mutex<Pruner>>,
}

fn open(dir: &Path) -> std::io::Result<File> {
    fs::create_dir_all(dir)?;
    let mut file = OpenOptions::new().create(true).append(true).open(dir.join(CURRENT))?;
    if file.metadata()?.len() > 0 {
        // The last line may be incomplete.
        file.write_all(b"\n")?;
    }
    Ok(file)
}

impl AuditWriter {
    fn new(log: Log, share: LogShare) -> Self {
        let pruner = Pruner::new(log.0.searching.clone());
        let mut writer = Self {
            log,
            share,
            stdout: None,
            stdout_lost: 0,
            file: None,
            unsynced: 0,
            reported: 0,
            unsafe_since_ms: now_ms(),
            pruning: None,
            must_prune: false,
            pruner: Arc::new(Mutex::new(pruner)),
        };
        if let Err(error) = writer.reopen() {
            writer.fail(&error);
        }
        writer
    }

    fn shared(&self) -> &AuditState {
        &self.log.0
    }

    fn run(mut self) {
        let created = self.shared().dir.join(CURRENT).metadata().and_then(|metadata| metadata.created());
        let mut synced = Instant::now();
        let mut began = created.unwrap_or_else(|_| SystemTime::now());
        loop {
            let is_closed = self.shared().is_closed.load(Ordering::Relaxed);
            let waiting = self.log.take();
            if waiting.number > 0 {
                self.write(waiting);
            }
            if is_closed {
                break;
            }
            self.prune();
            std::thread::park_timeout(WRITE_EVERY);
            // A file that was begun with a date in the future must not stay the current one until then.
            let is_old = distance(began, SystemTime::now()) >= FILE_LIFETIME;
            let must_sync = self.unsynced > 0 || self.file.is_none() || is_old;
            if !must_sync && !self.must_prune {
                self.log.wait_for_work(IDLE_CHECKED_EVERY);
            }
            if !must_sync || synced.elapsed() < SYNC_EVERY {
                continue;
            }
            synced = Instant::now();
            let done = self.sync().and_then(|size| {
                if size < self.share.max_size() / FILES && !is_old {
                    return Ok(());
                }
                began = SystemTime::now();
                self.rotate()
            });
            if let Err(error) = done {
                self.fail(&error);
            }
        }
        if let Err(error) = self.sync() {
            self.fail(&error);
        }
    }

    /// Writes some lines. If records were lost before them, adds one that says how many.
    fn write(&mut self, mut lines: Lines) {
        let lost = self.shared().lost.load(Ordering::Relaxed);
        if lost > 0 {
            self.share.gaps.add(Gap::new(GapCause::ReadsLost, &self.share.node, self.unsafe_since_ms, now_ms()));
        }
        let Some(file) = &mut self.file else {
            self.shared().lost.fetch_add(lines.number, Ordering::Relaxed);
            return;
        };
        if self.reported == 0 && lost > 0 {
            lines.push(&self.log.gap(lost));
            self.reported = lost;
        }
        self.unsynced += lines.number;
        if let Err(error) = file.write_all(&lines.text) {
            self.fail(&error);
        }
        let Some(stdout) = &self.stdout else { return };
        let number = lines.number;
        if self.stdout_lost > 0 {
            lines.push(&self.log.gap(self.stdout_lost));
        }
        match stdout.try_send(lines.text) {
            Ok(()) => self.stdout_lost = 0,
            Err(TrySendError::Full(_)) => {
                if self.stdout_lost == 0 {
                    tracing::warn!("nothing reads the standard output; the audit log now only goes to the files");
                }
                self.stdout_lost += number;
            }
            Err(TrySendError::Disconnected(_)) => {
                tracing::warn!("the standard output is closed; the audit log now only goes to the files");
                self.stdout = None;
            }
        }
    }

    /// Counts everything since the last sync as lost.
    fn fail(&mut self, error: &std::io::Error) {
        let before = self.shared().lost.load(Ordering::Relaxed);
        // At least one, so that pushes are refused.
        self.shared().lost.fetch_add(self.unsynced.max(u64::from(before == 0)), Ordering::Relaxed);
        if before == 0 {
            tracing::error!(
                %error, dir = %self.shared().dir.display(),
                "cannot write the audit log; this node refuses pushes until it can"
            );
        }
        self.unsynced = 0;
        self.reported = 0;
        self.file = None;
    }

    fn reopen(&mut self) -> std::io::Result<()> {
        self.file = Some(open(&self.shared().dir)?);
        Ok(())
    }

    /// Syncs the current file and returns its size in bytes. Opens it again after a failure.
    fn sync(&mut self) -> std::io::Result<u64> {
        let Some(file) = &mut self.file else {
            self.reopen()?;
            // Reports the gap, also if there are no requests now.
            self.write(Lines::default());
            return Ok(0);
        };
        file.sync_data()?;
        let metadata = file.metadata()?;
        if metadata.nlink() == 0 {
            self.unsafe_since_ms = now_ms().saturating_sub(FILE_LIFETIME.as_millis() as u64);
            return Err(std::io::Error::new(ErrorKind::NotFound, "somebody deleted the file"));
        }
        self.shared().lost.fetch_sub(self.reported, Ordering::Relaxed);
        self.unsynced = 0;
        self.reported = 0;
        self.unsafe_since_ms = now_ms();
        Ok(metadata.len())
    }

    /// Begins a new file.
    fn rotate(&mut self) -> std::io::Result<()> {
        let dir = self.shared().dir.clone();
        let rotated = format!("audit-{}.jsonl", rfc3339(now_ms()).replace(':', "-"));
        fs::rename(dir.join(CURRENT), dir.join(rotated))?;
        self.must_prune = true;
        self.reopen()
    }

    /// Deletes old files if a new one was begun, or enough time has passed, and indexes the others. In another thread,
    /// because it reads them, and records must not wait.
    fn prune(&mut self) {
        let is_due = self.must_prune || self.log.is_expiry_due();
        if !is_due || self.pruning.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        let as_of = self.shared().expiry.lock().begin_pruning();
        let dir = self.shared().dir.clone();
        let share = self.share.clone();
        let pruner = self.pruner.clone();
        let log = self.log.clone();
        let prune = move || {
            if let Err(error) = pruner.lock().prune(&dir, &share, as_of) {
                tracing::warn!(%error, dir = %dir.display(), "cannot delete old audit files");
            }
            if let Err(error) = log.index_files() {
                tracing::warn!(%error, dir = %dir.display(), "cannot index the audit files");
            }
        };
        self.pruning = std::thread::Builder::new().name("audit-pruning".to_owned()).spawn(prune).ok();
        self.must_prune = self.pruning.is_none();
    }
}

#[cfg(test)]
mod tests {
    use super::super::pruning::files;
    use super::super::tests::{record, share};
    use super::*;

    fn lines(number: u64) -> Lines {
        let mut lines = Lines::default();
        lines.push(&record(number));
        lines
    }

    #[test]
    fn records_that_cannot_be_written_are_counted_and_reported() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = Log::new(folder.path().join("audit"), "n1");
        fs::write(&log.0.dir, "a file where the directory should be").expect("written");
        let mut writer = AuditWriter::new(log.clone(), share(1 << 20));
        writer.write(lines(1));
        assert!(writer.sync().is_err() && log.is_broken());
        fs::remove_file(&log.0.dir).expect("removed");
        writer.sync().expect("opened");
        writer.write(lines(2));
        writer.sync().expect("synced");
        assert!(!log.is_broken());
        let written = fs::read_to_string(log.0.dir.join(CURRENT)).expect("written");
        assert!(written.contains("team/app-2") && written.contains("\"lost\":2"), "{written}");
    }

    #[test]
    fn a_deleted_file_is_written_again_and_the_gap_is_reported() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = Log::new(folder.path().to_owned(), "n1");
        let mut writer = AuditWriter::new(log.clone(), share(1 << 20));
        fs::remove_file(folder.path().join(CURRENT)).expect("removed");
        writer.write(lines(1));
        assert!(writer.sync().is_err());
        writer.fail(&ErrorKind::NotFound.into());
        assert!(log.is_broken());
        writer.sync().expect("opened");
        let written = fs::read_to_string(folder.path().join(CURRENT)).expect("written");
        assert!(written.contains("\"lost\":1"), "{written}");
    }

    #[test]
    fn standard_output_continues_when_something_reads_it_again() {
        let folder = tempfile::tempdir().expect("a folder");
        let (stdout, read) = sync_channel(1);
        let writer = AuditWriter::new(Log::new(folder.path().to_owned(), "n1"), share(1 << 20));
        let mut writer = AuditWriter { stdout: Some(stdout), ..writer };
        for number in 1..=3 {
            writer.write(lines(number));
        }
        assert!(read.recv().is_ok_and(|first| first == lines(1).text));
        writer.write(lines(4));
        let next = String::from_utf8(read.recv().expect("lines")).expect("text");
        assert!(next.contains("team/app-4") && next.contains("\"lost\":2"), "{next}");
    }

    #[test]
    fn only_the_client_that_outruns_the_disk_is_slowed_down() {
        let log = Log::new("unused".into(), "n1");
        let add = |who: &str, bytes: usize| {
            let who = who.into();
            let path = "x".repeat(bytes).into();
            log.add(&AuditRecord { who, path, authenticated_by: Some("password".into()), ..AuditRecord::default() });
        };
        let slowed = || ["robot:ci", "user:alice"].map(|who| log.is_behind_with(&Holder::Account(who.into())));
        add("robot:ci", BEHIND_FROM);
        add("user:alice", 100);
        assert_eq!(slowed(), [false, false]);
        add("robot:ci", BEHIND_SHARE);
        assert_eq!(slowed(), [true, false]);
        assert_eq!(log.take().number, 3);
        assert_eq!(slowed(), [false, false]);
    }

    #[test]
    fn a_writer_only_waits_while_it_has_no_work() {
        let causes: [fn(&Log); 3] = [|log| log.add(&record(1)), |log| log.expire_as_of(SystemTime::now()), Log::close];
        for cause in causes {
            let log = Log::new("unused".into(), "n1");
            let (done, woken) = sync_channel(1);
            let writer = log.clone();
            std::thread::spawn(move || {
                writer.wait_for_work(FILE_LIFETIME);
                done.send(())
            });
            assert!(woken.recv_timeout(Duration::from_millis(20)).is_err(), "it has no work yet");
            cause(&log);
            woken.recv_timeout(Duration::from_secs(60)).expect("woken");
        }
    }

    #[test]
    fn files_only_expire_by_the_time_that_was_given() {
        let folder = tempfile::tempdir().expect("a folder");
        let log = Log::new(folder.path().to_owned(), "n1");
        let mut writer = AuditWriter::new(log.clone(), share(1 << 20));
        let old = folder.path().join("audit-1.jsonl");
        let written = SystemTime::now() - 100 * FILE_LIFETIME;
        File::create(&old).expect("created").set_modified(written).expect("dated");

        writer.rotate().expect("rotated");
        let mut prunes = || {
            writer.prune();
            writer.pruning.take().is_some_and(|thread| thread.join().is_ok())
        };
        assert!(prunes() && old.exists(), "no time was given");
        let minute = Duration::from_secs(60);
        let expires = written + FILE_LIFETIME;
        log.expire_as_of(expires - minute);
        assert!(prunes() && old.exists(), "it is too young");
        log.expire_as_of(expires + minute);
        assert!(!prunes(), "the time has hardly moved");
        log.expire_as_of(expires + 60 * minute);
        assert!(prunes() && !old.exists());
    }

    #[test]
    fn old_files_are_deleted_when_all_are_too_large() {
        let folder = tempfile::tempdir().expect("a folder");
        let mut writer = AuditWriter::new(Log::new(folder.path().to_owned(), "n1"), share(1000));
        for number in 0..20 {
            writer.write(lines(number));
            writer.sync().expect("synced");
            // Files are told apart by their milliseconds.
            std::thread::sleep(Duration::from_millis(2));
            writer.rotate().expect("rotated");
            writer.prune();
            writer.pruning.take().expect("a thread").join().expect("pruned");
        }
        let sizes = files(folder.path())
            .expect("listed")
            .iter()
            .map(|(_, path)| path.metadata().expect("a file").len())
            .sum::<u64>();
        assert!((300..=1000).contains(&sizes), "{sizes}");
    }
}
