//! Answers the scanner's questions about what to scan.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Changed, Place, Provenance, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use tokio::time::Instant;

use super::notes::NodeNotes;
use crate::documents::images::ImageRules;
use crate::documents::scan_settings::ScanSettings;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::registry::view::{View, VisibleChanges};
use crate::trust::inspection::{JobList, READ_TIMEOUT, ScanReason};
use crate::trust::scanning::protocol::{NEWS_WITHIN, NewsCursor, RoundPage, ScanJob, ScanNews, ScanOrder};
use crate::values::timestamp;

/// How often a request for news looks again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The most changes that are read at a time.
const CHANGES_MAX: usize = 1000;

/// How long a round waits for the lists of Kubernetes.
const LISTS_WITHIN: Duration = Duration::from_secs(50);

/// The most images that a round names as out of reach.
const UNREACHABLE_MAX: usize = 100;

/// How far the date of a database may be ahead, in milliseconds. Scans with it would outrank all others until then.
const DATABASE_AHEAD_MAX_MS: u64 = 60 * 60 * 1000;

/// What to say if no key is registered.
pub(crate) const NO_SCANNER: &str =
    "there is no scanner: set the chart's value scanner.enabled, or run `flotilla scanner init`";

/// Why nothing may be signed with a database; `None` if it is fine.
pub(super) fn database_flaw(settings: &ScanSettings, database_ms: u64, now_ms: u64) -> Option<String> {
    let date = timestamp::to_second(database_ms / 1000);
    if database_ms > now_ms + DATABASE_AHEAD_MAX_MS {
        return Some(format!("Trivy's database is dated in the future ({date})"));
    }
    let limit = timestamp::duration(settings.max_database_age);
    let is_outdated = settings.is_outdated(database_ms, now_ms);
    is_outdated
        .then(|| format!("Trivy's database is outdated: it is from {date}, but scanning.max_database_age is {limit}"))
}

/// The fingerprint of the scanner's key.
pub(crate) async fn current_key(node: &Node) -> Result<Option<Digest>, HttpError> {
    let registry = node.consensus.registry().clone();
    let documents = node.documents.clone();
    Ok(blocking_http(move || documents.scanner(&registry)).await?.content.current())
}

/// A request of the scanner.
pub(crate) struct ScannerCall<'a> {
    node: &'a Node,
    view: View,
    rules: Arc<ImageRules>,
    database_ms: u64,
}

impl<'a> ScannerCall<'a> {
    /// Checks that the scanner may work with a database, and brings this node up to date.
    ///
    /// # Errors
    /// 409 if the database is outdated, and 503 without a quorum.
    pub(crate) async fn new(node: &'a Node, view: View, database_ms: u64) -> Result<Self, HttpError> {
        node.consensus.read_barrier().await?;
        let rules = node.admission.image_rules().await?;
        if let Some(flaw) = database_flaw(&rules.scanning, database_ms, node.consensus.now_ms()) {
            return Err(HttpError::conflict(flaw));
        }
        Ok(Self { node, view, rules, database_ms })
    }

    /// Fills a list of jobs on a blocking thread.
    async fn list<T: Send + 'static>(
        &self,
        fill: impl FnOnce(&mut JobList<'_>) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<(Vec<ScanJob>, T), HttpError> {
        let rules = self.rules.clone();
        let database_ms = self.database_ms;
        let filled = self.node.inspector.examine(&self.view, READ_TIMEOUT, move |examiner| {
            let mut list = JobList::new(examiner, &rules, database_ms);
            let result = fill(&mut list)?;
            Ok((list.jobs, result))
        });
        filled.await
    }

    /// The images that were pushed, cached or denied after a cursor.
    pub(crate) async fn news(&self, mut cursor: NewsCursor, waits: bool) -> Result<ScanNews, HttpError> {
        let consensus = &self.node.consensus;
        let deadline = if waits { Instant::now() + NEWS_WITHIN } else { Instant::now() };
        // A restored registry begins with lower revisions.
        let end = Place::after(consensus.applied_index());
        let mut place = cursor.change.map_or(end, |place| place.min(end));
        loop {
            let mut awaited = Vec::new();
            for (id, notes) in NodeNotes::gather(self.node).await {
                let Some(last) = notes.requests.last() else { continue };
                // A node may have restarted with an earlier clock.
                let known = cursor.requests.insert(id, last.number).filter(|known| *known <= last.number);
                awaited.extend(notes.requests.into_iter().filter(|it| Some(it.number) > known).map(|it| it.job));
            }
            let view = self.view.clone();
            let (pushed, read) = self.list(move |list| Ok(add_changes(list, &view, place)?)).await?;
            place = read.end.unwrap_or(place);
            if !awaited.is_empty()
                || !pushed.is_empty()
                || Instant::now() >= deadline
                || self.node.readiness.is_stopping()
            {
                return Ok(ScanNews { awaited, pushed, cursor: NewsCursor { change: Some(place), ..cursor } });
            }
            if !read.is_full {
                tokio::time::sleep(LOOK_EVERY).await;
            }
        }
    }

    /// A page of the round. The first has what runs, and what a rollback would start.
    pub(crate) async fn round(&self, after: Option<String>) -> Result<RoundPage, HttpError> {
        if let Some(after) = after {
            let view = self.view.clone();
            let (jobs, next) = self.list(move |list| Ok(list.add_repositories(&view, &after)?)).await?;
            return Ok(RoundPage { jobs, warnings: Vec::new(), next });
        }
        let mut page = RoundPage { next: Some(String::new()), ..RoundPage::default() };
        let in_use = match self.node.maintenance.in_use().await {
            Ok(in_use) => in_use,
            Err(error) => {
                return Ok(RoundPage { warnings: vec![format!("cannot find out what runs: {error}")], ..page });
            }
        };
        let registry = self.node.consensus.registry().clone();
        let fill = move |list: &mut JobList<'_>| {
            for (repository, digest) in in_use.resolved(&registry)? {
                list.add(&repository, digest, ScanReason::InUse)?;
            }
            Ok(())
        };
        (page.jobs, ()) = self.list(fill).await?;
        let running = self.node.workloads.scans(LISTS_WITHIN).await;
        page.warnings = running.warnings;
        for image in running.images.into_iter().filter(|image| image.is_unreachable).take(UNREACHABLE_MAX) {
            page.warnings.push(format!("cannot reach {}: {}", image.image, image.gap.unwrap_or_default()));
        }
        Ok(page)
    }

    /// What to do about a job now.
    pub(crate) async fn order(&self, job: ScanJob) -> Result<ScanOrder, HttpError> {
        let order = self.list(move |list| list.order(&job).map_err(|error| HttpError::unavailable(error.to_string())));
        Ok(order.await?.1)
    }
}

/// Adds the manifests that have arrived after a place.
fn add_changes(list: &mut JobList<'_>, view: &View, after: Place) -> Result<VisibleChanges, StorageError> {
    let read = view.changes(after, CHANGES_MAX)?;
    for (_, change) in &read.changes {
        // What a restore or a new replica brings is not new, and comes with its scans.
        if change.what == Changed::ManifestPut
            && change.notes.provenance != Provenance::FirstComparison
            && let Some(digest) = change.digest
        {
            list.add(&change.repository, digest, ScanReason::Current)?;
        }
    }
    Ok(read)
}
