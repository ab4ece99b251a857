//! What is known about an image: who signed it, how it was built, and what scans and SBOMs say (ADR 0024).
//!
//! [`search`] finds what is attached to one manifest and verifies it, [`attachments`] does that for a whole image and
//! decides which reports count, and [`description`] and [`facts`] put the result into words. That is read on
//! request and only remembered in memory. The [`index`] has the same for all images.
//! Nothing here asks an upstream, or affects a pull or an admission.
//! The only thing that it changes is that the leader deletes [`old_scans`], if they are superseded or a rule says so.

mod about;
mod answers;
mod attached_file;
mod attachments;
mod description;
mod facts;
mod files;
mod gaps;
mod helm_files;
pub(crate) mod index;
mod memo;
mod old_scans;
mod outline;
mod own_scans;
mod release;
mod scan_jobs;
mod search;
mod series;
mod summary;
mod tag_changes;
mod tagged_images;
mod waiting;

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Consensus, Registry, RepositoryName, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::scanning::stored::{ScanReadError, VerifiedSummaries};
use crate::access::fairness;
use crate::documents::access::Permission;
use crate::documents::scan_settings::ScanSettings;
use crate::documents::scanner::ScannerKeys;
use crate::documents::signer::Signer;
use crate::http::error::{HttpError, blocking_in_turn};
use crate::http::memory::Budget;
use crate::registry::maintenance::Maintenance;
use crate::registry::oci::Oci;
use crate::registry::view::View;
use crate::trust::helm::HelmFiles;
use crate::trust::scans::{ReportSummary, Tables};
use crate::trust::signatures::VerifiedStatements;
use crate::trust::signatures::formats::Format;
pub(crate) use about::About;
pub(crate) use answers::{ListedFinding, ListedPackage, WantedRows};
pub(crate) use description::{Attachment, AttachmentRole, Inspection};
pub(crate) use facts::{Assurance, Fact, Topic};
use memo::Memo;
pub(crate) use old_scans::OldScans;
use outline::Outline;
use release::CurrentTags;
pub(crate) use scan_jobs::{JobList, ScanReason};
use search::OlderFiles;
pub(crate) use search::Wanted;
pub(crate) use summary::{ImageSummary, platform_name};
use tag_changes::LastChanges;
pub(crate) use tagged_images::{ImageWithTags, ImagesByTags};
use waiting::{WAITING_MAX, Waiter};

/// The most memory for reading and parsing, in bytes. The webhooks have a separate budget, so that no page can delay an
/// admission review.
const READING_MAX: usize = 128 << 20;

/// The most memory for the remembered tables of reports, in bytes.
const TABLES_MAX: u64 = 32 << 20;

/// The most memory for the remembered tags of repositories, in bytes.
const TAG_LISTS_MAX: u64 = 32 << 20;

/// The most memory for each other kind of remembered result, in bytes.
const OTHERS_MAX: u64 = 8 << 20;

/// How many verified signatures are remembered.
const VERIFIED_MAX: usize = 20_000;

/// How long a request about one image may read files.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(12);

/// How long after its deadline a request may continue with results that are already in memory.
const EXTRA_TIME: Duration = Duration::from_secs(2);

/// Identifies a report in the memos.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct ReportKey {
    blob: Digest,
    /// How the report is signed; `None` if it is not.
    format: Option<Format>,
    /// The size of a compressed report of the scanner once it is uncompressed.
    uncompressed_bytes: Option<u64>,
}

/// Inspects images. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inspector(Arc<InspectorInner>);

struct InspectorInner {
    consensus: Consensus,
    oci: Arc<Oci>,
    maintenance: Maintenance,
    memory: Budget,
    /// Has one permit for each request that may wait for another request.
    waiting: Arc<Semaphore>,
    verified: VerifiedStatements,
    verified_summaries: VerifiedSummaries,
    older_files: OlderFiles,
    hasher: RandomState,
    summaries: Memo<ReportKey, ReportSummary>,
    tables: Memo<ReportKey, Tables>,
    outlines: Memo<(RepositoryName, Digest), Outline>,
    /// The files of Helm charts, by the digest of their archive.
    helm_files: Memo<Digest, HelmFiles>,
    /// Tells whether the entries of `releases` and `images_by_tags` are still valid.
    last_changes: Mutex<LastChanges>,
    releases: Memo<RepositoryName, CurrentTags>,
    images_by_tags: Memo<RepositoryName, ImagesByTags>,
}

impl Inspector {
    pub(crate) fn new(consensus: Consensus, oci: Arc<Oci>, maintenance: Maintenance) -> Self {
        Self(Arc::new(InspectorInner {
            consensus,
            oci,
            maintenance,
            memory: Budget::new(READING_MAX),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            older_files: OlderFiles::default(),
            hasher: RandomState::new(),
            verified: VerifiedStatements::up_to(VERIFIED_MAX),
            verified_summaries: VerifiedSummaries::default(),
            summaries: Memo::new(OTHERS_MAX),
            tables: Memo::new(TABLES_MAX),
            outlines: Memo::new(OTHERS_MAX),
            helm_files: Memo::new(OTHERS_MAX),
            last_changes: Mutex::default(),
            releases: Memo::new(OTHERS_MAX),
            images_by_tags: Memo::new(TAG_LISTS_MAX),
        }))
    }

    /// Runs `work` on a blocking thread, with what a client may see. Files that cannot be read within `timeout` count
    /// as unknown. What was read is remembered, so the next request gets further.
    ///
    /// # Errors
    /// Returns the error of `work`, or 429 if the node is busy.
    pub(crate) async fn examine<T: Send + 'static>(
        &self,
        view: &View,
        timeout: Duration,
        work: impl FnOnce(&Examiner) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        self.examine_for(Some(view.clone()), timeout, work).await
    }

    /// Implements [`Inspector::examine`]. Without a `view`, `work` sees all repositories.
    async fn examine_for<T: Send + 'static>(
        &self,
        view: Option<View>,
        timeout: Duration,
        work: impl FnOnce(&Examiner) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let shared = self.0.clone();
        let runtime = Handle::current();
        let turn = fairness::turn().await?;
        let examined = blocking_in_turn(None, move || {
            let signers = shared.maintenance.documents().signers(shared.consensus.registry())?;
            let credentials = Vec::from_iter(signers.iter().map(|signer| (&signer.name, signer.fingerprint())));
            let signers_hash = shared.hasher.hash_one(credentials);
            let documents = shared.maintenance.documents();
            let scanner = documents.scanner(shared.consensus.registry())?.content;
            let scanning = documents.settings(shared.consensus.registry()).map(|it| it.scanning()).unwrap_or_default();
            let began = Instant::now();
            let waiter = Waiter::new(turn, shared.waiting.clone(), began + timeout);
            let older_deadline = began + timeout / 2;
            let examiner =
                Examiner { shared, view, signers, signers_hash, scanner, scanning, runtime, waiter, older_deadline };
            // The turn ends when the result has been taken, so that results cannot pile up.
            Ok::<_, HttpError>((work(&examiner)?, examiner.waiter))
        });
        let (result, _waiter) = examined.await?;
        Ok(result)
    }
}

/// Reads images for one request. Its methods block.
pub(crate) struct Examiner {
    shared: Arc<InspectorInner>,
    /// What the client may see; `None` for the node's own tasks.
    view: Option<View>,
    signers: Vec<Arc<Signer>>,
    /// A hash of the names and the credentials of the signers.
    signers_hash: u64,
    scanner: Arc<ScannerKeys>,
    scanning: ScanSettings,
    runtime: Handle,
    waiter: Waiter,
    /// After this time, no older report is read for the first time, so that those of one image leave time for the newest reports
    /// of other images.
    older_deadline: Instant,
}

impl Examiner {
    fn registry(&self) -> &Registry {
        self.shared.consensus.registry()
    }

    fn sees(&self, repository: &RepositoryName) -> bool {
        self.view.as_ref().is_none_or(|view| view.sees(repository) || view.client().may(Permission::Audit, None))
    }

    fn check_time(&self) -> Result<(), Unread> {
        if Instant::now() < self.waiter.deadline + EXTRA_TIME { Ok(()) } else { Err(Unread::late()) }
    }

    fn check_time_for_older(&self) -> Result<(), Unread> {
        if Instant::now() < self.older_deadline {
            return Ok(());
        }
        Err(Unread("there was not enough time for its older reports; ask again".to_owned()))
    }
}

/// Why something cannot be read now.
#[derive(Debug, Clone)]
struct Unread(String);

impl Unread {
    fn late() -> Self {
        Self("there was not enough time; ask again".to_owned())
    }
}

impl From<ScanReadError> for Unread {
    fn from(error: ScanReadError) -> Self {
        Self(error.to_string())
    }
}

impl From<StorageError> for Unread {
    fn from(error: StorageError) -> Self {
        Self(error.to_string())
    }
}
