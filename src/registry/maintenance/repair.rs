//! Fetches blobs that belong on this node but are missing.
//!
//! Normally, the node that receives a push sends the blob to the others. Repair finds the blobs that did not arrive: it
//! looks for each blob shortly after its name was committed, and compares all blobs from time to time.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use flotilla_raft::{AppliedBlob, SHORT_ROUND, Task, WholeState as _};
use flotilla_storage::{Digest, SealError, StorageError};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::{RecvError, TryRecvError};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use super::Maintenance;
use super::confirmation::Outstanding;
use crate::blobs::{BlobError, Compared, Presence, ScannedBlobs, StagingWriter, Traffic, placement};
use crate::peers::client::Checks;
use crate::process::backoff::Backoff;
use crate::process::blocking::blocking;
use crate::values::timestamp;

/// How long after the commit of its name to look for a blob. Until then, it is usually still being sent.
const GRACE: Duration = Duration::from_millis(300);

/// How long to wait while a copy that may be the missing blob is still arriving.
const ARRIVING: Duration = Duration::from_secs(1);

/// How many times to wait for a copy that is still arriving.
const ARRIVING_TIMES: u8 = 10;

/// The most committed names that have not been looked for. If there are more, a scan finds the rest.
const FRESH_MAX: usize = 10_000;

/// The most missing blobs that pushes in progress can explain.
const UNDER_WAY_MAX: usize = 100;

/// How many blobs are fetched at a time. Repair must leave disk and network to clients.
const FETCHES: usize = 3;

/// How often all blobs are compared.
const SCAN_EVERY: Duration = Duration::from_secs(600);

/// How often the table of copies is built again, to find the blobs that need fewer copies since a deletion.
const REPLICAS_EVERY: Duration = Duration::from_secs(24 * 60 * 60);

/// How many rows of the state a scan reads at a time.
const SCAN_ROWS: usize = 200;

/// How often a few files are looked for between two scans.
const SPOT_CHECK_EVERY: Duration = Duration::from_secs(2);

/// How many files one spot check looks for.
const SPOT_CHECK_ROWS: usize = 20;

/// The pause after the first failed fetch of a blob. The pause doubles with each further failure.
const FIRST_PAUSE: Duration = Duration::from_secs(1);

/// The longest pause after a failed fetch.
const LAST_PAUSE: Duration = Duration::from_secs(8);

/// The repair of one node.
pub(super) struct Repair {
    maintenance: Maintenance,
    fresh: VecDeque<Fresh>,
    failed: HashMap<Digest, Pause>,
    fetches: JoinSet<(Digest, Result<bool, BlobError>)>,
    fetching: Vec<Digest>,
    /// The revisions that the current or last scan uses.
    compared: Compared,
    /// What the table of copies was built for; `None` if it has not been built, or has missed links since.
    replicas_built: Option<ReplicasBuild>,
    /// The scan in progress.
    scan: Option<Scan>,
    /// When the next scan is due.
    next_scan: Instant,
    /// Whether events were missed since the scan began, so that another scan must follow at once.
    missed: bool,
    /// Whether this node had caught up with its cluster when the current or last scan began.
    has_caught_up: bool,
    /// Whether every blob of the applied state is either counted or in `fresh`.
    is_complete: bool,
    /// Why this node could not store the last blob that it fetched.
    disk_error: Option<StorageError>,
    spot_check: SpotCheck,
}

/// What a table of copies is valid for.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ReplicasBuild {
    rules_revision: u64,
    /// The number of the day. It follows the date, so that all nodes lower a number of copies at about the same time.
    day: u64,
}

/// The next check of a few files between two scans.
#[derive(Clone, Copy)]
struct SpotCheck {
    due: Instant,
    /// The digest after which the check continues.
    after: Option<Digest>,
}

/// A comparison of all blobs, one page at a time, so that fetches and events do not have to wait for it.
struct Scan {
    started: Instant,
    after: Option<Digest>,
    seen: ScannedBlobs,
}

/// A blob whose name was committed.
struct Fresh {
    digest: Digest,
    size: u64,
    /// When to look for the blob.
    due: Instant,
    /// How many times looking for the blob was postponed.
    postponements: u8,
}

/// The pause before a failed fetch is retried.
struct Pause {
    until: Instant,
    length: Duration,
    /// The pauses after further failures.
    backoff: Backoff,
}

impl Repair {
    /// Creates a repair whose first step is a scan.
    pub(super) fn new(maintenance: Maintenance) -> Self {
        Self {
            maintenance,
            fresh: VecDeque::new(),
            failed: HashMap::new(),
            fetches: JoinSet::new(),
            fetching: Vec::new(),
            compared: Compared::default(),
            replicas_built: None,
            scan: None,
            next_scan: Instant::now(),
            missed: false,
            has_caught_up: false,
            is_complete: false,
            disk_error: None,
            spot_check: SpotCheck { due: Instant::now(), after: None },
        }
    }

    /// Runs until told to stop.
    pub(super) async fn run(mut self, task: Task) {
        let mut applied = self.maintenance.consensus.applied_blobs();
        let own = self.maintenance.own.clone();
        loop {
            // Questions are taken before events, so that the answers cover everything that was applied before the
            // questions.
            let questions = own.questions.take();
            self.receive_waiting(&mut applied);
            task.begin(10 * SHORT_ROUND);
            let stepped = self.step().await;
            if stepped.is_err() {
                self.scan = None;
                self.next_scan = Instant::now() + FIRST_PAUSE;
                self.is_complete = false;
            }
            self.publish_counts();
            if self.maintenance.blobs.local_blobs().missing(1, |_| false).is_empty() {
                self.disk_error = None;
            }
            task.report(stepped.and(self.disk_error.clone().map_or(Ok(()), Err)));
            for question in questions {
                // The caller may have given up.
                let _ = question.send(self.outstanding());
            }
            let wake = self.wake_at();
            tokio::select! {
                () = sleep_until(wake) => {}
                () = own.questions.asked() => {}
                Some(fetched) = self.fetches.join_next() => self.fetched(fetched.ok()),
                event = applied.recv() => match event {
                    Ok(event) => self.applied(event),
                    Err(RecvError::Lagged(_)) => self.lagged(&mut applied),
                    Err(RecvError::Closed) => return,
                },
            }
        }
    }

    fn receive_waiting(&mut self, applied: &mut Receiver<AppliedBlob>) {
        loop {
            match applied.try_recv() {
                Ok(event) => self.applied(event),
                Err(TryRecvError::Lagged(_)) => self.lagged(applied),
                Err(TryRecvError::Empty | TryRecvError::Closed) => return,
            }
        }
    }

    /// Notes that events were missed, which only a scan can make up for. Skips all waiting events as well: if they were
    /// read one by one while the buffer is full, the next event would be missed again.
    fn lagged(&mut self, applied: &mut Receiver<AppliedBlob>) {
        *applied = applied.resubscribe();
        self.links_missed();
    }

    /// Notes that the state has links that this node was not told about.
    fn links_missed(&mut self) {
        self.missed = true;
        self.replicas_built = None;
    }

    fn publish_counts(&self) {
        let consensus = &self.maintenance.consensus;
        let counts = self.maintenance.blobs.counts();
        if self.is_complete { consensus.set_blob_counts(counts) } else { consensus.set_incomplete_blob_counts(counts) }
    }

    fn outstanding(&self) -> Outstanding {
        if !self.is_complete {
            return Outstanding::Unknown;
        }
        let Some(missing) = self.maintenance.blobs.local_blobs().all_missing(UNDER_WAY_MAX) else {
            return Outstanding::Many;
        };
        Outstanding::Few(self.fresh.iter().map(|fresh| (fresh.digest, fresh.size)).chain(missing).collect())
    }

    fn applied(&mut self, event: AppliedBlob) {
        match event {
            AppliedBlob::Linked(file) => {
                let default = self.maintenance.config.replicas;
                self.maintenance.blobs.replicas().write().linked(&file, default);
                self.committed(file.digest, file.size);
            }
            AppliedBlob::Collected => {}
            AppliedBlob::Everything => self.links_missed(),
        }
    }

    async fn step(&mut self) -> Result<(), StorageError> {
        let consensus = &self.maintenance.consensus;
        let current = Compared { layout: consensus.layout_revision(), rules: consensus.rules().revision() };
        let is_due = self.scan.is_none() && (self.missed || self.next_scan <= Instant::now());
        let has_caught_up = self.maintenance.own.readiness.has_caught_up();
        let has_changed = current != self.compared || has_caught_up != self.has_caught_up;
        if has_changed || self.missed {
            self.is_complete = false;
        }
        if has_changed || is_due {
            self.compared = current;
            self.has_caught_up = has_caught_up;
            self.begin_scan().await?;
        }
        self.scan_a_page().await?;
        self.check_some_files().await?;
        self.look_for_fresh().await?;
        self.begin_fetches();
        Ok(())
    }

    /// When to continue even if no event arrives.
    fn wake_at(&self) -> Instant {
        if self.scan.is_some() {
            return Instant::now();
        }
        // Other nodes wait for the scan that follows catching up.
        let soon = Instant::now() + if self.has_caught_up { Duration::from_secs(1) } else { GRACE };
        let fresh = self.fresh.front().map_or(soon, |fresh| fresh.due);
        soon.min(fresh)
    }

    fn committed(&mut self, digest: Digest, size: u64) {
        if let Some(scan) = &mut self.scan {
            // The scan may have passed this digest already.
            scan.seen.add(&digest);
        }
        // A blob that is pushed to many repositories is committed once for each of them.
        if self.maintenance.blobs.local_blobs().is_held(&digest) {
            return;
        }
        if self.fresh.len() >= FRESH_MAX {
            self.missed = true;
            return;
        }
        self.fresh.push_back(Fresh { digest, size, due: Instant::now() + GRACE, postponements: 0 });
    }

    async fn look_for_fresh(&mut self) -> Result<(), StorageError> {
        let now = Instant::now();
        let due = self.fresh.iter().take_while(|fresh| fresh.due <= now).count();
        let due: Vec<Fresh> = self.fresh.drain(..due).collect();
        if due.is_empty() {
            return Ok(());
        }
        let found = self.compare(due.iter().map(|fresh| (fresh.digest, fresh.size)).collect()).await?;
        let missing = found.into_iter().filter(|(_, found)| *found == Presence::Missing);
        let missing: HashSet<Digest> = missing.map(|(digest, _)| digest).collect();
        for fresh in due {
            let arriving = self.maintenance.blobs.copies().is_arriving(fresh.size, ARRIVING);
            if missing.contains(&fresh.digest) && arriving && fresh.postponements < ARRIVING_TIMES {
                self.fresh.push_back(Fresh { due: now + ARRIVING, postponements: fresh.postponements + 1, ..fresh });
            }
        }
        Ok(())
    }

    /// Looks for a few files that should be here. If one file is missing, others probably are as well, so a scan
    /// follows.
    async fn check_some_files(&mut self) -> Result<(), StorageError> {
        let SpotCheck { due, after } = self.spot_check;
        if self.scan.is_some() || Instant::now() < due {
            return Ok(());
        }
        let registry = self.maintenance.consensus.registry().clone();
        let mut page = blocking(move || registry.file_blobs(after.as_ref(), SPOT_CHECK_ROWS)).await??;
        self.spot_check = SpotCheck { due: Instant::now() + SPOT_CHECK_EVERY, after: page.next };
        page.blobs.retain(|(digest, _)| self.maintenance.blobs.local_blobs().is_held(digest));
        let found = self.compare(page.blobs).await?;
        if found.iter().any(|(_, presence)| *presence == Presence::Missing) {
            self.missed = true;
        }
        Ok(())
    }

    /// Looks for blobs on the disk, and counts them.
    async fn compare(&self, blobs: Vec<(Digest, u64)>) -> Result<Vec<(Digest, Presence)>, StorageError> {
        let maintenance = self.maintenance.clone();
        blocking(move || {
            let compared = blobs.into_iter().map(|(digest, size)| {
                let found = maintenance.look_for(&digest, size)?;
                if found == Presence::Missing {
                    maintenance.blobs.note_if_vanished(&digest)?;
                }
                maintenance.blobs.local_blobs().record(&digest, size, found);
                Ok((digest, found))
            });
            compared.collect()
        })
        .await?
    }

    /// Begins a scan, and abandons any scan in progress.
    async fn begin_scan(&mut self) -> Result<(), StorageError> {
        let started = Instant::now();
        self.scan = None;
        self.missed = false;
        self.build_replicas_if_due().await?;
        self.scan = Some(Scan { started, after: None, seen: ScannedBlobs::default() });
        Ok(())
    }

    /// Builds the table of copies, unless it is up to date. That may read every link in the registry. The links that
    /// are made meanwhile wait as events.
    async fn build_replicas_if_due(&mut self) -> Result<(), StorageError> {
        let rules = self.maintenance.consensus.rules();
        let day = timestamp::now().as_secs() / REPLICAS_EVERY.as_secs();
        let wanted = ReplicasBuild { rules_revision: rules.revision(), day };
        if self.replicas_built == Some(wanted) {
            return Ok(());
        }
        let registry = self.maintenance.consensus.registry().clone();
        let default = self.maintenance.config.replicas;
        let replicas = blocking(move || registry.replicas(&rules, default)).await??;
        *self.maintenance.blobs.replicas().write() = replicas;
        self.replicas_built = Some(wanted);
        Ok(())
    }

    async fn scan_a_page(&mut self) -> Result<(), StorageError> {
        let Some(mut scan) = self.scan.take() else { return Ok(()) };
        let registry = self.maintenance.consensus.registry().clone();
        let after = scan.after;
        let page = blocking(move || registry.file_blobs(after.as_ref(), SCAN_ROWS)).await??;
        for (digest, _) in self.compare(page.blobs).await? {
            scan.seen.add(&digest);
        }
        if page.next.is_some() {
            scan.after = page.next;
            self.scan = Some(scan);
            return Ok(());
        }
        self.next_scan = Instant::now() + SCAN_EVERY;
        if self.missed {
            // The blobs that this scan found are counted, but there may be others.
            return Ok(());
        }
        self.maintenance.blobs.local_blobs().compared(&scan.seen, self.compared);
        self.is_complete = self.has_caught_up;
        let counts = self.maintenance.blobs.counts();
        let duration_ms = scan.started.elapsed().as_millis();
        tracing::debug!(?counts, duration_ms, "compared the blobs on this node with those that it should have");
        Ok(())
    }

    fn begin_fetches(&mut self) {
        let now = Instant::now();
        self.failed.retain(|_, pause| now < pause.until + LAST_PAUSE);
        let free = FETCHES.saturating_sub(self.fetching.len());
        if free == 0 {
            return;
        }
        let fresh = &self.fresh;
        let waits = |digest: &Digest| {
            self.fetching.contains(digest)
                || self.failed.get(digest).is_some_and(|pause| now < pause.until)
                || fresh.iter().any(|fresh| fresh.digest == *digest)
        };
        for (digest, size) in self.maintenance.blobs.local_blobs().missing(free, waits) {
            self.fetching.push(digest);
            let maintenance = self.maintenance.clone();
            self.fetches.spawn(async move { (digest, maintenance.fetch(digest, size).await) });
        }
        if self.fetching.is_empty() && self.scan.is_none() && self.maintenance.blobs.local_blobs().needs_scan() {
            self.next_scan = self.next_scan.min(now + FIRST_PAUSE);
        }
    }

    fn fetched(&mut self, fetched: Option<(Digest, Result<bool, BlobError>)>) {
        let Some((digest, result)) = fetched else {
            // A fetch panicked. We do not know which one, but all others still report when they are done.
            self.fetching.clear();
            return;
        };
        self.fetching.retain(|other| *other != digest);
        match &result {
            // A full disk is reported as a separate problem.
            Err(BlobError::Storage(StorageError::Full { .. })) | Ok(false) => {}
            Err(BlobError::Storage(error)) => self.disk_error = Some(error.clone()),
            Ok(true) | Err(_) => self.disk_error = None,
        }
        match result {
            Ok(true) => {
                self.failed.remove(&digest);
                tracing::debug!(%digest, "fetched a missing blob");
            }
            Ok(false) | Err(_) => {
                let last = self.failed.get(&digest);
                let before = last.map(|pause| pause.length);
                let mut backoff = last.map_or(Backoff::new(FIRST_PAUSE, LAST_PAUSE), |pause| pause.backoff);
                let length = backoff.advance();
                self.failed.insert(digest, Pause { until: Instant::now() + length, length, backoff });
                let is_nowhere = matches!(result, Err(BlobError::Unreachable));
                // The first failure does not count, because a push may still be sending the blob.
                if is_nowhere && before.is_some() {
                    self.maintenance.blobs.local_blobs().nowhere(&digest);
                }
                if is_nowhere && self.maintenance.blobs.disk().is_unreadable(&digest) {
                    // Try the unreadable file again: perhaps the disk only failed for a while.
                    self.maintenance.blobs.suspect(digest);
                }
                let is_lasting = length == LAST_PAUSE && before != Some(LAST_PAUSE);
                if is_lasting && is_nowhere {
                    tracing::error!(
                        %digest,
                        "no reachable node has this blob; bring back the nodes that are down, or push it again"
                    );
                }
                tracing::debug!(%digest, ?result, "cannot fetch a missing blob yet");
            }
        }
    }
}

impl Maintenance {
    /// Whether this node has a blob of this size, and whether it should have it. Reads the disk.
    pub(super) fn look_for(&self, digest: &Digest, size: u64) -> Result<Presence, StorageError> {
        let own = self.blobs.node_id();
        let members = self.consensus.members();
        let placed = placement::placed(digest, &members, self.blobs.copies_of(digest));
        // Other nodes may have a copy, which can replace a file that cannot be accessed.
        let found = self.blobs.disk().size(digest).unwrap_or_else(|error| {
            tracing::error!(%digest, %error, "cannot access the file of a blob; treating it as missing");
            None
        });
        let is_here = found == Some(size);
        let is_good = is_here && !self.blobs.disk().is_unreadable(digest);
        if found.is_some() && !is_here {
            // A file of another size is not a copy, whatever its name is.
            self.blobs.suspect(*digest);
        }
        Ok(match placed.contains(&own) {
            true if is_good => Presence::Held,
            true => Presence::Missing,
            // A file that cannot be read now may still be the last copy.
            false if is_here => Presence::Surplus,
            false => Presence::Elsewhere,
        })
    }

    /// Fetches a blob from any node that has it, and hashes the blob while it arrives. Returns `false` if the blob is
    /// no longer needed or is already being fetched, or if too many other blobs are being fetched.
    async fn fetch(&self, digest: Digest, size: u64) -> Result<bool, BlobError> {
        let Some(_claim) = self.blobs.claims().claim(digest) else { return Ok(false) };
        // A push was faster.
        if !self.blobs.local_blobs().is_missing(&digest) {
            return Ok(true);
        }
        self.blobs.disk().require_within_limit(size)?;
        let mut holders = self.blobs.holders_to_ask(&digest);
        let mut left = HashSet::new();
        while let Some(peer) = holders.pop_front() {
            let disk = self.blobs.disk().clone();
            let mut writer = StagingWriter::new(blocking(move || disk.stage()).await??);
            let asked = self.blobs.ask_holder(&peer, &digest, 0..size, Checks::IfPossible, Traffic::Repair).await;
            let Ok(mut response) = asked else { continue };
            while let Some(chunk) = response.next().await {
                self.own.repair_rate.wait(chunk.len()).await;
                writer.write(chunk).await?;
            }
            if writer.len() != size {
                // The faster nodes may not have the blob.
                if response.is_too_slow() && left.insert(peer.id) {
                    holders.push_back(peer);
                }
                continue;
            }
            match writer.seal(digest).await {
                Ok(_) => {
                    self.blobs.local_blobs().stored(&digest);
                    return Ok(true);
                }
                Err(SealError::Storage(error)) => return Err(error.into()),
                Err(SealError::DigestMismatch { actual }) => {
                    tracing::error!(%digest, %actual, node_id = format!("{:012x}", peer.id), "a node sent a damaged blob");
                    if let Err(error) = self.blobs.peers().suspect(&peer, &digest).await {
                        tracing::warn!(%digest, %error, "cannot report the damaged copy to its node");
                    }
                }
            }
        }
        // A scan may find a blob just before it is collected.
        let registry = self.consensus.registry().clone();
        if blocking(move || registry.file_blob(&digest)).await??.is_none() {
            self.blobs.local_blobs().forget_missing(&digest);
            return Ok(false);
        }
        Err(BlobError::Unreachable)
    }
}
