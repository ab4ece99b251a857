//! Keeps the index up to date, in short slices between the requests of clients.

use std::collections::HashMap;
use std::time::Duration;

use flotilla_raft::{RepositoryName, Task, Tasks};
use flotilla_storage::{Digest, StorageError};
use tokio::time::Instant;

use super::changes::{Touched, trust_revision};
use super::image::{ImageKey, IndexedImage};
use super::{FEW_MAX, ImageIndex};
use crate::http::error::HttpError;
use crate::process::blocking::blocking;
use crate::registry::image::ImageGraph;
use crate::trust::inspection::{Examiner, READ_TIMEOUT};

/// How long the worker begins to read further images before it looks at the load.
const SLICE: Duration = Duration::from_millis(10);

/// After a slice, the worker pauses this long for each request that the node has served meanwhile, but at most so many times as
/// long as the slice took, and at most [`IDLE_PAUSE`].
const PAUSE_PER_REQUEST: Duration = Duration::from_millis(4);
const PAUSE_FACTOR_MAX: u32 = 30;

/// How often a worker without work looks for changes.
const IDLE_PAUSE: Duration = Duration::from_secs(1);

/// A slice hangs after this time.
const SLICE_LIMIT: Duration = Duration::from_secs(10 * 60);

/// How often all manifests are compared with the index: usually, and while it is known to lack some.
const SWEEP_EVERY: Duration = Duration::from_secs(6 * 60 * 60);
const SWEEP_EVERY_WHILE_LACKING: Duration = Duration::from_secs(10 * 60);
const FIRST_SWEEP_AFTER: Duration = Duration::from_secs(20);

/// How many manifests a sweep lists at a time.
const SWEEP_PAGE: usize = 500;

/// When an image that could not be read in full is read again. The delay doubles each time.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(2);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3 * 60);

/// The most images that wait for a retry. A sweep finds the others.
const RETRIES_MAX: usize = 10_000;

/// The index is saved when a crash would lose this much work, and otherwise at this interval.
const UNSAVED_WORK_MAX: Duration = Duration::from_secs(10);
const SAVE_EVERY: Duration = Duration::from_secs(5 * 60);

/// How many tags of a manifest are searched for one that names an image.
const TAGS_MAX: usize = 16;

/// What only the worker needs to know.
struct Worker {
    index: ImageIndex,
    /// `None` between sweeps.
    sweep: Option<Sweep>,
    next_sweep: Instant,
    /// When the next sweep begins if the index lacks images by then.
    next_early_sweep: Instant,
    retries: HashMap<ImageKey, Retry>,
    /// The retries that are due.
    due: Vec<ImageKey>,
    unsaved_work: Duration,
    saved_at: Instant,
    saved_revision: u64,
}

/// A walk through all manifests. It finds the images that are older than the index, and whatever no change has recorded.
#[derive(Default)]
struct Sweep {
    repository: Option<RepositoryName>,
    /// The last manifest that was listed; `None` if the repository is finished.
    after: Option<Digest>,
    listed: Vec<ImageKey>,
    has_failed: bool,
}

struct Retry {
    at: Instant,
    delay: Duration,
}

/// How much the index needs to know about a manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Nothing,
    /// It has no tag, but may be the base of other images.
    Manifests,
    Reports,
}

impl ImageIndex {
    pub(crate) fn start(&self, tasks: &Tasks) {
        let index = self.clone();
        tasks.spawn("image index", |task| index.run(task));
    }

    async fn run(self, task: Task) {
        let mut worker = Worker::new(self.clone());
        loop {
            task.begin(SLICE_LIMIT);
            let began = Instant::now();
            let load_before = self.load();
            let revision = self.0.inspector.0.consensus.applied_index();
            let sliced = self.0.inspector.examine_for(None, READ_TIMEOUT, move |examiner| {
                let has_more = worker.slice(examiner, revision);
                Ok((worker, has_more))
            });
            let has_more;
            (worker, has_more) = match sliced.await {
                Ok((worker, has_more)) => (worker, has_more.map_err(HttpError::from)),
                Err(error) => (Worker::new(self.clone()), Err(error)),
            };
            let mut pause = IDLE_PAUSE;
            if matches!(has_more, Ok(true)) {
                let requests = u32::try_from(self.load().saturating_sub(load_before)).unwrap_or(u32::MAX);
                pause = pause.min(PAUSE_PER_REQUEST * requests).min(began.elapsed() * PAUSE_FACTOR_MAX);
                if self.0.asked.lock().ticket > *self.0.served.borrow() {
                    pause = Duration::ZERO;
                }
            }
            task.report(has_more.map(drop).map_err(|error| error.message()));
            if !pause.is_zero() {
                let _ = tokio::time::timeout(pause, self.0.wake.notified()).await;
            }
        }
    }

    /// A number that grows with the work for clients, here and through the log.
    fn load(&self) -> u64 {
        self.0.requests.load() + self.0.inspector.0.consensus.applied_index()
    }

    /// Saves the index, as a node does before it stops.
    pub(crate) async fn finish(self) {
        let _ = blocking(move || self.save()).await;
    }

    /// Does blocking I/O.
    fn save(&self) {
        match self.0.store.free_bytes() {
            Ok(free_bytes) => self.0.file.save(free_bytes.saturating_sub(self.0.min_free_bytes)),
            Err(error) => tracing::warn!(%error, "cannot save the index of images, because the free space is unknown"),
        }
    }
}

impl Worker {
    fn new(index: ImageIndex) -> Self {
        Self {
            index,
            sweep: None,
            next_sweep: Instant::now() + FIRST_SWEEP_AFTER,
            next_early_sweep: Instant::now() + FIRST_SWEEP_AFTER,
            retries: HashMap::new(),
            due: Vec::new(),
            unsaved_work: Duration::ZERO,
            saved_at: Instant::now(),
            saved_revision: 0,
        }
    }

    /// Works for a moment, and returns whether there is more to do. The `examiner` was made after `revision` was applied.
    fn slice(&mut self, examiner: &Examiner, revision: u64) -> Result<bool, StorageError> {
        let index = self.index.clone();
        let contents = index.contents();
        let ticket = index.0.asked.lock().ticket;
        let position = contents.read().position;
        // A new node has no state until it has joined its cluster.
        if revision == 0 {
            index.0.served.send_replace(ticket);
            return Ok(false);
        }
        let touched = Touched::since(examiner, position)?;
        // A writer that waits for one search would make all later ones wait.
        let has_news = touched.has_gap || touched.position != position;
        if has_news && contents.write().follow(touched) {
            self.sweep = Some(Sweep::default());
        }

        let began = Instant::now();
        let mut has_more = true;
        while has_more && began.elapsed() < SLICE {
            // The examiner has the signers of its own time.
            let checked_revision = examiner.shared.consensus.applied_index();
            if trust_revision(examiner.registry())? > revision {
                break;
            }
            has_more = self.step(examiner, checked_revision)?;
        }
        let changed = contents.read().changed.len();
        if index.0.asked.lock().images.is_empty() && (changed == 0 || changed > FEW_MAX) {
            index.0.served.send_replace(ticket);
        }
        index.0.memory_bytes.set(contents.read().bytes() as i64);
        self.save_if_due(revision);
        Ok(has_more)
    }

    /// Does the most urgent thing. Returns false if there was nothing to do.
    fn step(&mut self, examiner: &Examiner, revision: u64) -> Result<bool, StorageError> {
        let asked = self.index.0.asked.lock().images.pop();
        let Some((key, runs)) = asked.or_else(|| Some((self.next_unasked()?, false))) else {
            return self.list_more(examiner);
        };
        let began = Instant::now();
        let retry = self.retries.remove(&key);
        // One damaged repository must not stop the work on all others. Its images count as not indexed.
        let needs_retry = match self.update(examiner, &key, runs, revision) {
            Ok(()) => self.index.contents().read().images.get(&key).is_some_and(IndexedImage::needs_retry),
            Err(error) => {
                let repository = key.repository.as_ref().map(RepositoryName::as_str);
                tracing::warn!(repository, digest = %key.digest, %error, "cannot index an image");
                self.index.contents().write().remove(&key);
                self.note_failure();
                true
            }
        };
        self.index.contents().write().changed.swap_remove(&key);
        if needs_retry && self.retries.len() < RETRIES_MAX {
            let delay = retry.map_or(FIRST_RETRY_DELAY, |retry| RETRY_DELAY_MAX.min(2 * retry.delay));
            self.retries.insert(key, Retry { at: Instant::now() + delay, delay });
        }
        self.unsaved_work += began.elapsed();
        Ok(true)
    }

    /// The index counts as partial until a whole sweep has succeeded.
    fn note_failure(&mut self) {
        self.index.contents().write().has_failed = true;
        if let Some(sweep) = &mut self.sweep {
            sweep.has_failed = true;
        }
    }

    fn is_sweep_due(&self, now: Instant) -> bool {
        let contents = self.index.contents().read();
        let is_lacking = contents.is_full() || contents.has_failed || self.retries.len() >= RETRIES_MAX;
        contents.needs_sweep || now >= if is_lacking { self.next_early_sweep } else { self.next_sweep }
    }

    fn next_unasked(&mut self) -> Option<ImageKey> {
        let changed = self.index.contents().read().changed.last().cloned();
        changed.or_else(|| self.sweep.as_mut()?.listed.pop()).or_else(|| self.due.pop())
    }

    /// Finds more work for the background. Returns false if there is none.
    fn list_more(&mut self, examiner: &Examiner) -> Result<bool, StorageError> {
        let now = Instant::now();
        let Some(sweep) = &mut self.sweep else {
            self.due.extend(self.retries.iter().filter(|(_, retry)| retry.at <= now).map(|(key, _)| key.clone()));
            if self.is_sweep_due(now) {
                let mut contents = self.index.contents().write();
                contents.tidy(self.index.0.memory_max_bytes);
                // No repository lists the images of other registries.
                let elsewhere = contents.images.iter().filter(|(_, image)| image.stored_ms.is_none());
                let listed = elsewhere.map(|(key, _)| key.clone()).collect();
                self.sweep = Some(Sweep { listed, ..Sweep::default() });
            }
            return Ok(self.sweep.is_some() || !self.due.is_empty());
        };

        let registry = examiner.registry();
        if sweep.after.is_none() {
            sweep.repository = registry.repositories(sweep.repository.as_ref().map(RepositoryName::as_str), 1)?.pop();
        }
        let Some(repository) = &sweep.repository else {
            let mut contents = self.index.contents().write();
            contents.needs_sweep = false;
            contents.has_failed = sweep.has_failed;
            self.sweep = None;
            self.next_sweep = now + SWEEP_EVERY;
            self.next_early_sweep = now + SWEEP_EVERY_WHILE_LACKING;
            return Ok(true);
        };
        let after = sweep.after.take();
        if repository.holds_scans() {
            return Ok(true);
        }
        match registry.manifests_at(repository, u64::MAX, after.as_ref(), SWEEP_PAGE) {
            Ok(page) => {
                if page.len() == SWEEP_PAGE {
                    sweep.after = page.last().map(|(digest, _)| *digest);
                }
                let key = |(digest, _)| ImageKey { repository: Some(repository.clone()), digest };
                sweep.listed.extend(page.into_iter().map(key));
            }
            Err(error) => {
                tracing::warn!(%repository, %error, "cannot list the manifests of a repository for the index");
                self.note_failure();
            }
        }
        Ok(true)
    }

    /// Brings the entry of a manifest up to date with `revision`.
    fn update(&self, examiner: &Examiner, key: &ImageKey, runs: bool, revision: u64) -> Result<(), StorageError> {
        let contents = self.index.contents();
        let now_ms = examiner.shared.consensus.now_ms();
        let has_run = contents.read().images.get(key).filter(|image| image.has_run_lately(now_ms)).map(|it| it.ran_ms);
        let ran_ms = if runs { Some(now_ms) } else { has_run };
        let need = if ran_ms.is_some() { Need::Reports } else { need_by_tags(examiner, key)? };
        if need == Need::Nothing || (!runs && contents.read().has_left_out(key)) {
            contents.write().remove(key);
            return Ok(());
        }

        let inputs = examiner.inputs(key)?;
        let is_same = |image: &IndexedImage| {
            image.inputs.stamp == inputs.stamp
                && image.reports.is_some() == (need == Need::Reports)
                && !image.needs_retry()
        };
        let is_unchanged = contents.read().images.get(key).is_some_and(is_same);
        let mut read = None;
        if !is_unchanged {
            let mut image = examiner.read_manifests(key)?;
            if need == Need::Reports {
                examiner.read_reports(key, &mut image, contents, self.index.0.memory_max_bytes / 4);
            }
            read = Some(image);
        }

        let mut contents = contents.write();
        let Some(mut image) = read.or_else(|| contents.remove(key)) else { return Ok(()) };
        image.inputs = inputs;
        image.checked_revision = revision;
        image.ran_ms = ran_ms.unwrap_or(0);
        contents.insert(key.clone(), image);
        contents.limit(self.index.0.memory_max_bytes, now_ms);
        Ok(())
    }

    fn save_if_due(&mut self, revision: u64) {
        let is_unsaved = revision != self.saved_revision || !self.unsaved_work.is_zero();
        if self.unsaved_work >= UNSAVED_WORK_MAX || (is_unsaved && self.saved_at.elapsed() >= SAVE_EVERY) {
            self.index.save();
            self.unsaved_work = Duration::ZERO;
            self.saved_at = Instant::now();
            self.saved_revision = revision;
        }
    }
}

impl IndexedImage {
    fn needs_retry(&self) -> bool {
        self.is_partly_read() || self.awaits_config
    }
}

fn need_by_tags(examiner: &Examiner, key: &ImageKey) -> Result<Need, StorageError> {
    let registry = examiner.registry();
    let Some(repository) = &key.repository else { return Ok(Need::Nothing) };
    let images = ImageGraph::new(registry, repository);
    let tags = registry.tags_of(repository, &key.digest, None, TAGS_MAX)?;
    for tag in &tags {
        if !images.is_attachment_tag(tag, &key.digest)? {
            return Ok(Need::Reports);
        }
    }
    // A signature can be under the tags of many images, and an ordinary tag may follow them.
    if tags.len() == TAGS_MAX {
        return Ok(Need::Reports);
    }
    let Some(record) = images.record(&key.digest)?.filter(|record| record.subject.is_none()) else {
        return Ok(Need::Nothing);
    };
    let former_tags = registry.former_tags_of(repository, &key.digest, TAGS_MAX)?;
    for tag in &former_tags {
        if !images.is_attachment_tag(tag, &key.digest)? {
            return Ok(Need::Manifests);
        }
    }
    // A build can name its base by a digest alone.
    let is_image = !record.blobs.is_empty() || !record.manifests.is_empty();
    if is_image && tags.is_empty() && former_tags.is_empty() && !images.is_listed(&key.digest)? {
        return Ok(Need::Manifests);
    }
    Ok(Need::Nothing)
}
