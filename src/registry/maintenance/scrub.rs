//! The scrub re-reads this node's files at a limited rate and compares them with their digests. A damaged file is set
//! aside, and repair fetches a good copy from another node. Missing checksums are created.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use flotilla_raft::{Task, WholeState as _};
use flotilla_storage::{Algorithm, BlobFile, BlobStore, Digest, Hasher, StorageError, Summing, durable_file};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, Semaphore};

use super::Maintenance;
use super::byte_rate::Rate;
use crate::blobs::DigestGuard;
use crate::process::blocking::blocking;
use crate::process::platform;
use crate::values::timestamp::rfc3339;

/// Stores the position, so that the scrub continues there after a restart.
const POSITION_FILE: &str = "scrub.json";

/// How often the position is stored.
const WRITTEN_EVERY: Duration = Duration::from_secs(10);

/// How many blobs are read from the state at a time.
const PAGE: usize = 64;

/// How many bytes of a file are read at a time.
const READ_BYTES: usize = 1 << 20;

/// The minimum rate of a regular scrub, in bytes per second. Small stores are finished early.
const RATE_MIN: u64 = 1 << 20;

/// How many suspected files are verified at a time.
const SUSPECTS_MAX: usize = 2;

/// How long to wait for a suspected file that is being fetched or verified.
const CLAIMED_WITHIN: Duration = Duration::from_secs(600);

/// How often to check whether a suspected file is still being fetched or verified.
const CLAIMED_EVERY: Duration = Duration::from_millis(100);

/// After this time without a suspected file, an earlier failure to verify a file no longer counts.
const QUIET_FOR: Duration = Duration::from_secs(10 * 60);

/// How often to check whether a scrub is due.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// The scrub of one node.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NodeScrub {
    /// The node's name.
    pub(crate) name: String,
    /// Null if the node did not respond.
    pub(crate) scrub: Option<ScrubStatus>,
}

/// How far a node has verified its files.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ScrubStatus {
    /// When the current or last pass began (RFC 3339). Null before the first pass.
    pub(crate) began: Option<String>,
    /// When it ended. Null while it is running.
    pub(crate) ended: Option<String>,
    /// Number of files verified by this pass.
    pub(crate) checked: u64,
    /// Size of these files in bytes.
    pub(crate) checked_bytes: u64,
    /// Size of all blob files on the node in bytes.
    pub(crate) total_bytes: u64,
    /// Number of files found damaged since the pass began, by the pass or by reads.
    pub(crate) damaged: u64,
}

/// One pass over all files.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Pass {
    /// When the pass began, in milliseconds since the Unix epoch; 0 if there has been no pass yet.
    began_ms: u64,
    /// When the pass ended; `None` while it is running.
    ended_ms: Option<u64>,
    /// The last digest that was verified.
    after: Option<String>,
    checked: u64,
    checked_bytes: u64,
    damaged: u64,
}

/// Counters since the start of the node.
#[derive(Debug, Default)]
struct Counted {
    checked: AtomicU64,
    checked_bytes: AtomicU64,
    damaged: AtomicU64,
}

/// The scrub of one node.
pub(crate) struct Scrub {
    pass: Mutex<Pass>,
    file: PathBuf,
    period: Duration,
    /// Notified when a pass is requested.
    asked: Notify,
    suspects: Arc<Semaphore>,
    counted: Counted,
}

impl Scrub {
    /// Continues where the last run of this node stopped. A position that cannot be read is ignored.
    pub(super) fn new(dir: &Path, period: Duration) -> Self {
        let file = dir.join(POSITION_FILE);
        let read = durable_file::read(&file).ok().flatten();
        let pass = read.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
        let suspects = Arc::new(Semaphore::new(SUSPECTS_MAX));
        Self { pass: Mutex::new(pass), file, period, asked: Notify::new(), suspects, counted: Counted::default() }
    }

    /// Begins a pass over all files now, at the rate of repair. A pass in progress is abandoned.
    pub(crate) fn run_now(&self) {
        self.asked.notify_one();
    }

    /// Adds the counters to the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        let ended_ms = self.pass.lock().ended_ms.unwrap_or(0);
        let ended = ConstGauge::new((ended_ms / 1000) as i64);
        registry.register(
            "scrub_ended_timestamp_seconds",
            "When the last scrub of all files ended, in seconds since the Unix epoch",
            ended,
        );
        let mut counter = |name: &str, help: &str, value: &AtomicU64| {
            registry.register(name, help, ConstCounter::new(value.load(Ordering::Relaxed)));
        };
        counter("scrub_checked_files", "Blob files verified since the start", &self.counted.checked);
        counter("scrub_checked_bytes", "Bytes of blob files verified since the start", &self.counted.checked_bytes);
        counter("scrub_damaged_files", "Blob files found damaged and set aside since the start", &self.counted.damaged);
    }

    fn begin(&self, now_ms: u64) {
        *self.pass.lock() = Pass { began_ms: now_ms, ..Pass::default() };
    }

    fn is_due(&self, now_ms: u64) -> bool {
        let pass = self.pass.lock();
        // A pass that is dated in the future must not put off the next one until then.
        pass.ended_ms.is_none() || now_ms.abs_diff(pass.began_ms) >= self.period.as_millis() as u64
    }

    fn checked(&self, digest: &Digest, bytes: u64) {
        let mut pass = self.pass.lock();
        pass.after = Some(digest.to_string());
        pass.checked += 1;
        pass.checked_bytes += bytes;
        self.counted.checked.fetch_add(1, Ordering::Relaxed);
        self.counted.checked_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Counts a damaged file, whether the pass or a read found it.
    fn damaged(&self) {
        self.pass.lock().damaged += 1;
        self.counted.damaged.fetch_add(1, Ordering::Relaxed);
    }

    /// Stores the position. Does blocking I/O.
    fn write(&self) {
        let written = serde_json::to_vec(&*self.pass.lock());
        let written = written.map_err(|error| StorageError::corrupt(error.to_string()));
        if let Err(error) = written.and_then(|bytes| durable_file::write_atomically(&self.file, &bytes)) {
            tracing::warn!(%error, "cannot store the position of the scrub");
        }
    }
}

impl Maintenance {
    /// The progress of this node's scrub.
    pub(crate) fn scrub_status(&self) -> ScrubStatus {
        let pass = self.scrub().pass.lock().clone();
        ScrubStatus {
            began: (pass.began_ms > 0).then(|| rfc3339(pass.began_ms)),
            ended: pass.ended_ms.map(rfc3339),
            checked: pass.checked,
            checked_bytes: pass.checked_bytes,
            total_bytes: self.blobs.counts().held_bytes,
            damaged: pass.damaged,
        }
    }

    /// The scrubs of all members, sorted by name. With `start`, each member begins a pass.
    pub(crate) async fn scrubs(&self, start: bool) -> Vec<NodeScrub> {
        let members = self.consensus.members();
        let asked = members.iter().map(async |member| {
            let scrub = match member.id == self.blobs.node_id() {
                true => {
                    if start {
                        self.scrub().run_now();
                    }
                    Ok(self.scrub_status())
                }
                false => self.blobs.peers().scrub(member, start).await,
            };
            let scrub = scrub.inspect_err(|error| tracing::debug!(%error, "a node did not report its scrub")).ok();
            NodeScrub { name: member.record.name.clone(), scrub }
        });
        let mut scrubs = futures::future::join_all(asked).await;
        scrubs.sort_by(|one, other| one.name.cmp(&other.name));
        scrubs
    }

    /// Verifies all files once in each configured period.
    pub(super) async fn scrub_by_itself(self, task: Task) {
        let mut is_asked = false;
        loop {
            if is_asked || self.scrub().is_due(self.consensus.now_ms()) {
                is_asked = tokio::select! {
                    // Requested during a pass: begin again without waiting.
                    () = self.scrub().asked.notified(), if !is_asked => true,
                    () = self.pass(is_asked, &task) => false,
                };
                continue;
            }
            tokio::select! {
                () = tokio::time::sleep(LOOK_EVERY) => {}
                () = self.scrub().asked.notified() => is_asked = true,
            }
        }
    }

    /// Stores the position of the scrub.
    pub(super) async fn save_scrub(&self) {
        let maintenance = self.clone();
        let _ = blocking(move || maintenance.scrub().write()).await;
    }

    /// Runs one pass. Continues the last pass if that was interrupted, unless a new pass was requested.
    async fn pass(&self, is_asked: bool, task: &Task) {
        let is_over = {
            let pass = self.scrub().pass.lock();
            pass.began_ms == 0 || pass.ended_ms.is_some()
        };
        if is_asked || is_over {
            self.scrub().begin(self.consensus.now_ms());
        }
        if is_asked {
            // The pass must include what was pushed just before. Without a quorum, the known files are still verified.
            let _ = self.consensus.read_barrier().await;
        }
        if let Err(error) = self.verify_files(is_asked, task).await {
            task.report(Err(error));
            // Pause, so that a failing disk is not read again and again.
            tokio::time::sleep(LOOK_EVERY).await;
            return;
        }
        let pass = {
            let mut pass = self.scrub().pass.lock();
            pass.ended_ms = Some(self.consensus.now_ms());
            pass.clone()
        };
        tracing::info!(files = pass.checked, bytes = pass.checked_bytes, damaged = pass.damaged, "verified all files");
        task.succeeded();
        self.save_scrub().await;
    }

    /// The rate at which a pass takes the whole period, for the files that this node has now.
    fn slow_rate(&self) -> u64 {
        (self.blobs.counts().held_bytes / self.scrub().period.as_secs().max(1)).max(RATE_MIN)
    }

    /// Verifies the files from the position of the pass on. A requested pass runs at the rate of repair.
    async fn verify_files(&self, is_asked: bool, task: &Task) -> Result<(), StorageError> {
        let maintenance = self.clone();
        blocking(move || {
            let returned = take_back(maintenance.blobs.disk())?;
            returned.iter().try_for_each(|digest| maintenance.count(digest))
        })
        .await??;
        let mut bytes = if is_asked { self.config.repair_rate.as_u64() } else { self.slow_rate() };
        let mut rate = Rate::new(bytes);
        let mut written = Instant::now();
        let mut after = self.scrub().pass.lock().after.as_ref().and_then(|after| after.parse::<Digest>().ok());
        loop {
            let registry = self.consensus.registry().clone();
            let from = after;
            let page = blocking(move || registry.file_blobs(from.as_ref(), PAGE)).await??;
            for (digest, size) in page.blobs {
                // The size of all files is only known some time after the start, and changes. The rate is not adjusted
                // for every push, because a new limiter allows a second's worth of bytes at once.
                let wanted = self.slow_rate();
                if !is_asked && wanted.abs_diff(bytes) > bytes / 10 {
                    bytes = wanted;
                    rate = Rate::new(bytes);
                }
                // If the file is being fetched or verified, it is hashed anyway.
                let Some(claim) = self.blobs.claims().claim_to_verify(digest) else { continue };
                if self.check(claim, Some(&rate)).await? {
                    self.scrub().checked(&digest, size);
                }
                if written.elapsed() >= WRITTEN_EVERY {
                    task.succeeded();
                    self.save_scrub().await;
                    written = Instant::now();
                }
            }
            after = page.next;
            if after.is_none() {
                return Ok(());
            }
        }
    }

    /// Verifies files that may be damaged.
    pub(super) async fn verify_suspected(self, task: Task) {
        let mut suspected = self.blobs.suspected();
        task.succeeded();
        loop {
            match tokio::time::timeout(QUIET_FOR, suspected.recv()).await {
                Ok(Ok(digest)) => self.verify_soon(digest, task.clone()),
                // The scrub verifies them later.
                Ok(Err(RecvError::Lagged(_))) => {}
                Ok(Err(RecvError::Closed)) => return,
                Err(_) => task.succeeded(),
            }
        }
    }

    fn verify_soon(&self, digest: Digest, task: Task) {
        // Too many files are being verified. The scrub verifies this one later.
        let Ok(permit) = self.scrub().suspects.clone().try_acquire_owned() else { return };
        let maintenance = self.clone();
        tokio::spawn(async move {
            let began = Instant::now();
            // The pull that suspected the file may be fetching a copy from another node.
            let claim = loop {
                match maintenance.blobs.claims().claim_to_verify(digest) {
                    Some(claim) => break claim,
                    None if began.elapsed() > CLAIMED_WITHIN => return,
                    None => tokio::time::sleep(CLAIMED_EVERY).await,
                }
            };
            let checked = maintenance.check(claim, None).await;
            task.report(checked.map(drop).map_err(|error| format!("cannot verify {digest}: {error}")));
            drop(permit);
        });
    }

    /// Compares a file with its digest, and sets it aside if it is damaged. Returns false if the file does not exist or
    /// cannot be read. The claim ensures that no other task verifies the file, or replaces it with a good copy, in the
    /// meantime.
    async fn check(&self, claim: DigestGuard, rate: Option<&Rate>) -> Result<bool, StorageError> {
        let digest = claim.digest();
        let disk = self.blobs.disk().clone();
        let blob = match blocking(move || disk.open_blob(&digest)).await? {
            Ok(Some(blob)) => blob,
            Ok(None) => return Ok(false),
            Err(error) if error.is_out_of_files() => return Ok(false),
            Err(error) => {
                tracing::error!(%digest, %error, "cannot open the file of a blob; fetching another copy");
                return self.mark_unreadable(digest, None).await.map(|()| false);
            }
        };
        let mut reading = Verification::new(blob, digest.algorithm());
        while !reading.is_at_end() {
            if let Some(rate) = rate {
                let left = usize::try_from(reading.blob.size - reading.offset).unwrap_or(READ_BYTES);
                rate.wait(READ_BYTES.min(left)).await;
            }
            let (read, result) = blocking(move || {
                let mut reading = reading;
                let result = reading.step();
                (reading, result)
            })
            .await?;
            reading = read;
            match result {
                Ok(()) => {}
                // The file became shorter.
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => break,
                // A disk that fails for a while says nothing about its contents, so the file stays until there is
                // another copy.
                Err(error) => {
                    tracing::error!(%digest, %error, "cannot read the file of a blob; fetching another copy");
                    return self.mark_unreadable(digest, Some(reading.blob)).await.map(|()| false);
                }
            }
        }
        let maintenance = self.clone();
        if reading.hasher.finish() == digest {
            if self.blobs.disk().found_readable(&digest) {
                let maintenance = self.clone();
                blocking(move || maintenance.count(&digest)).await??;
            }
            let sums = reading.sums.finish();
            if !reading.blob.has_sums(&sums) {
                blocking(move || maintenance.blobs.disk().keep_sums(&digest, &sums)).await?;
            }
            return Ok(true);
        }
        blocking(move || maintenance.set_aside(&digest, &reading.blob)).await??;
        Ok(true)
    }

    /// Marks this node's file as unreadable, so that repair replaces it with a copy from another node.
    async fn mark_unreadable(&self, digest: Digest, blob: Option<BlobFile>) -> Result<(), StorageError> {
        let maintenance = self.clone();
        blocking(move || {
            maintenance.blobs.disk().found_unreadable(&digest, blob.as_ref());
            maintenance.count(&digest)
        })
        .await?
    }

    /// Sets a damaged file aside, so that repair fetches a good copy. Does blocking I/O.
    fn set_aside(&self, digest: &Digest, blob: &BlobFile) -> Result<(), StorageError> {
        self.scrub().damaged();
        let aside = self.blobs.disk().set_aside(blob)?;
        tracing::error!(%digest, aside = ?aside, "the file of a blob is damaged and was set aside");
        self.count(digest)
    }

    /// Looks for a file again, and counts it. Does blocking I/O.
    fn count(&self, digest: &Digest) -> Result<(), StorageError> {
        if let Some(size) = self.consensus.registry().file_blob(digest)? {
            self.blobs.local_blobs().record(digest, size, self.look_for(digest, size)?);
        }
        Ok(())
    }
}

/// Returns files to the store that were set aside, but are intact: the memory or the controller may have been at fault.
/// Does blocking I/O.
pub(crate) fn take_back(disk: &BlobStore) -> Result<Vec<Digest>, StorageError> {
    let mut returned = Vec::new();
    for file in disk.not_replaced()? {
        let digest = *file.digest();
        if Verification::new(file, digest.algorithm()).verify(&digest).unwrap_or(false) {
            disk.take_back(&digest)?;
            tracing::warn!(%digest, "a file that was set aside as damaged is intact: check the memory of this machine");
            returned.push(digest);
        }
    }
    Ok(returned)
}

/// A file that is being hashed.
pub(crate) struct Verification {
    blob: BlobFile,
    offset: u64,
    hasher: Hasher,
    sums: Summing,
}

impl Verification {
    pub(crate) fn new(blob: BlobFile, algorithm: Algorithm) -> Self {
        Self { blob, offset: 0, hasher: Hasher::new(algorithm), sums: Summing::default() }
    }

    /// Whether the whole file has the digest. Does blocking I/O.
    pub(crate) fn verify(mut self, digest: &Digest) -> std::io::Result<bool> {
        while !self.is_at_end() {
            self.step()?;
        }
        Ok(self.hasher.finish() == *digest)
    }

    fn is_at_end(&self) -> bool {
        self.offset >= self.blob.size
    }

    fn step(&mut self) -> std::io::Result<()> {
        use std::os::unix::fs::FileExt as _;
        let mut buffer = vec![0; READ_BYTES];
        let count = self.blob.file.read_at(&mut buffer, self.offset)?;
        if count == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
        self.hasher.update(&buffer[..count]);
        self.sums.update(&buffer[..count]);
        // Data that only the scrub reads must not replace clients' data in the page cache.
        platform::drop_from_cache(&self.blob.file, self.offset, count as u64);
        self.offset += count as u64;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pass_is_due_when_its_time_has_come_and_goes_on_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let scrub = Scrub::new(dir.path(), Duration::from_secs(10));
        assert!(scrub.is_due(1));
        scrub.begin(1_000);
        let digest = Digest::of(flotilla_storage::Algorithm::Sha256, b"a");
        scrub.checked(&digest, 5);
        scrub.damaged();
        scrub.write();
        let again = Scrub::new(dir.path(), Duration::from_secs(10));
        assert_eq!(*again.pass.lock(), *scrub.pass.lock());
        assert!(again.is_due(2_000));
        again.pass.lock().ended_ms = Some(3_000);
        assert!(!again.is_due(10_999));
        assert!(again.is_due(11_000));
        std::fs::write(dir.path().join(POSITION_FILE), "{").unwrap();
        assert_eq!(*Scrub::new(dir.path(), Duration::from_secs(10)).pass.lock(), Pass::default());
    }
}
