//! Answers which images have a vulnerability, a package, a commit, a layer or a base (ADR 0047).
//!
//! The index only knows what is *in* an image. Its tags, and who may see it, are read from the state for each search. So an
//! image that the index lacks is still counted, as one that could not be judged.
//!
//! The [`worker`] is the only writer. It follows the [`changes`], [reads](reading) each [`image`] into the [`contents`], and saves them in a
//! [file](IndexFile). A [`searcher`] joins them with the [`candidates`] of one client, and gives an [`answer`] to a [`question`].

mod answer;
mod asking;
mod bases;
mod candidates;
mod changes;
mod contents;
mod file;
mod findings;
mod image;
mod question;
mod reading;
mod rows;
mod searcher;
mod worker;

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::{BlobStore, Digest};
use indexmap::IndexMap;
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};
use tokio::sync::{Notify, Semaphore, watch};

use super::{Inspector, READ_TIMEOUT};
use crate::http::error::HttpError;
use crate::http::record::RequestMetrics;
use crate::process::config::Config;
use crate::registry::view::{Repository, View};
pub(crate) use answer::{AnswerPage, BaseImage, ExposedImage, Exposure, GapCounts, GapKind, Lineage, ReportMatch};
pub(crate) use asking::Judgement;
use candidates::Candidates;
pub(crate) use candidates::{ImagesInUse, SearchScope, UsedImage};
use changes::Touched;
use contents::IndexContents;
pub(crate) use file::IndexFile;
pub(crate) use findings::{FindingFilter, ImageFindings, IndexedFinding};
use image::ImageKey;
pub(crate) use question::{CommitQuestion, Question};
pub(crate) use searcher::Searcher;

/// How long a request waits for the latest changes to be indexed, and the page of an image then for its own configuration.
const CHANGES_WAIT: Duration = Duration::from_secs(1);

/// A search only waits for tagged images if it lacks at most this many. It always waits for those that run.
const FEW_MAX: usize = 200;

/// The most searches that wait at a time, each with its candidates in memory, and the most images that they wait for.
const WAITING_MAX: usize = 16;
const ASKED_MAX: usize = 50_000;

/// The index of one node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct ImageIndex(Arc<IndexInner>);

struct IndexInner {
    inspector: Inspector,
    /// Tells how much of the disk is free.
    store: BlobStore,
    /// Tells how busy the node is.
    requests: RequestMetrics,
    memory_max_bytes: usize,
    min_free_bytes: u64,
    file: IndexFile,
    asked: Mutex<AskedImages>,
    memory_bytes: Gauge,
    waiting: Semaphore,
    wake: Notify,
    /// The last [ticket](AskedImages::ticket) that the worker has served.
    served: watch::Sender<u64>,
}

/// What searches are waiting for.
#[derive(Default)]
struct AskedImages {
    /// Each with whether it runs.
    images: IndexMap<ImageKey, bool>,
    /// The number of searches that have waited.
    ticket: u64,
}

impl ImageIndex {
    pub(crate) fn new(
        file: IndexFile,
        inspector: Inspector,
        store: BlobStore,
        requests: RequestMetrics,
        config: &Config,
    ) -> Self {
        Self(Arc::new(IndexInner {
            inspector,
            store,
            requests,
            memory_max_bytes: usize::try_from(config.index_memory.as_u64()).unwrap_or(usize::MAX),
            min_free_bytes: config.min_free.as_u64(),
            file,
            asked: Mutex::default(),
            memory_bytes: Gauge::default(),
            waiting: Semaphore::new(WAITING_MAX),
            wake: Notify::new(),
            served: watch::Sender::new(0),
        }))
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let help = "Memory of the index of images, which `index_memory` limits";
        registry.register_with_unit("index_memory", help, Unit::Bytes, self.0.memory_bytes.clone());
    }

    /// Runs `work`, which must read no file, on a blocking thread, with the images in `scope` that the client may see. Waits up to `wait` for those
    /// that are not indexed yet.
    ///
    /// # Errors
    /// Returns the error of `work`, or 429 if the node is busy.
    pub(crate) async fn search<T: Send + 'static>(
        &self,
        view: &View,
        scope: SearchScope,
        wait: Duration,
        work: impl FnOnce(&Searcher<'_>) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let index = self.clone();
        let client_view = view.clone();
        let listed = self.0.inspector.examine(view, READ_TIMEOUT, move |examiner| {
            let candidates = Candidates::read(examiner, &client_view, scope)?;
            let contents = index.contents().read();
            let touched = Touched::since(examiner, contents.position)?;
            let has_news = !touched.images.is_empty() || !contents.changed.is_empty();
            let lacking = lacking(&contents, &touched, &candidates, examiner.shared.consensus.now_ms());
            Ok((candidates, lacking, has_news))
        });
        let (candidates, lacking, has_news) = listed.await?;
        if !lacking.is_empty() {
            self.wait_for(lacking, wait).await;
        } else if has_news {
            // A base need not be a candidate: it may have no tag, or be in another path.
            self.wait_for(Vec::new(), wait.min(CHANGES_WAIT)).await;
        }
        self.with_searcher(view, candidates, work).await
    }

    /// The base of an image, and whether other images may be built on it; `None` for anything but an image that the client may read.
    ///
    /// # Errors
    /// 429 if the node is busy, 500 if data is damaged.
    pub(crate) async fn lineage(
        &self,
        view: &View,
        repository: &Repository,
        digest: Digest,
    ) -> Result<Option<(Lineage, bool)>, HttpError> {
        self.wait_for(Vec::new(), CHANGES_WAIT).await;
        let key = ImageKey { repository: Some(repository.name().clone()), digest };
        // This may wait for files, so it must not hold the lock of the contents.
        let read =
            self.0.inspector.examine(view, CHANGES_WAIT, move |examiner| Ok((examiner.read_manifests(&key)?, key)));
        let (image, key) = read.await?;
        self.with_searcher(view, Candidates::default(), move |searcher| Ok(searcher.lineage(&key, &image)?)).await
    }

    async fn with_searcher<T: Send + 'static>(
        &self,
        view: &View,
        candidates: Candidates,
        work: impl FnOnce(&Searcher<'_>) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let index = self.clone();
        let client_view = view.clone();
        let searched = self.0.inspector.examine(view, READ_TIMEOUT, move |examiner| {
            let contents = index.contents().read();
            work(&Searcher::new(examiner, &client_view, &contents, &candidates)?)
        });
        searched.await
    }

    /// Waits until the file has been read, so this must only be called on a blocking thread.
    fn contents(&self) -> &RwLock<IndexContents> {
        self.0.file.contents()
    }

    /// Waits until the worker has read these images, and those that have changed unless they are many.
    async fn wait_for(&self, images: Vec<(ImageKey, bool)>, limit: Duration) {
        let ticket = {
            let mut asked = self.0.asked.lock();
            let room = ASKED_MAX.saturating_sub(asked.images.len());
            for (key, runs) in images.into_iter().take(room) {
                *asked.images.entry(key).or_default() |= runs;
            }
            asked.ticket += 1;
            asked.ticket
        };
        self.0.wake.notify_one();
        // Without a place, or after the limit, the answer names the images that are still missing.
        let Ok(_place) = self.0.waiting.try_acquire() else { return };
        let _ = tokio::time::timeout(limit, self.0.served.subscribe().wait_for(|served| *served >= ticket)).await;
    }
}

/// The candidates that are worth waiting for, each with whether it runs.
fn lacking(contents: &IndexContents, touched: &Touched, candidates: &Candidates, now_ms: u64) -> Vec<(ImageKey, bool)> {
    let mut running = Vec::new();
    let mut tagged = Vec::new();
    for candidate in &candidates.all {
        let Some(key) = &candidate.key else { continue };
        let current = contents.images.get(key).filter(|image| image.reports.is_some() && touched.spares(image));
        if candidate.runs() {
            if current.is_none_or(|image| image.should_renew_run(now_ms)) {
                running.push((key.clone(), true));
            }
        } else if current.is_none() && tagged.len() <= FEW_MAX && !contents.has_left_out(key) {
            tagged.push((key.clone(), false));
        }
    }
    if tagged.len() > FEW_MAX {
        tagged.clear();
    }
    // The worker takes the last one first.
    tagged.append(&mut running);
    tagged
}
