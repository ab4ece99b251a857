//! What is known about an image: who signed it, how it was built, and what scans and SBOMs say (ADR 0024).
//!
//! [`search`] finds what is attached to one manifest and verifies it, [`attachments`] does that for a whole image and decides
//! which reports count, and [`description`] and [`facts`] put the result into words. Everything is read on request and only
//! remembered in memory. Nothing here asks an upstream, or affects a pull or an admission.

mod about;
mod answers;
mod attachments;
mod description;
mod facts;
mod files;
mod memo;
mod old_scans;
mod outline;
mod search;
mod summary;

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Consensus, Registry, RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::documents::access::Permission;
use crate::documents::signer::Signer;
use crate::http::error::{HttpError, blocking_http};
use crate::http::memory::Budget;
use crate::http::view::View;
use crate::oci::Oci;
use crate::reports::{Question, ReportSummary, Tables};
use crate::signatures::VerifiedStatements;
use crate::signatures::formats::Format;
use crate::upkeep::Upkeep;
pub(crate) use about::About;
pub(crate) use answers::{ReportMatch, WantedRows};
pub(crate) use description::{Attachment, AttachmentRole, Inspection};
pub(crate) use facts::{Assurance, Fact};
use memo::Memo;
pub(crate) use old_scans::OldScans;
use outline::Outline;
pub(crate) use search::Wanted;
pub(crate) use summary::{ImageSummary, platform_name};

/// The most memory for reading and parsing, in bytes. It is not that of the webhooks, so that no page can delay a review.
const READING_MAX: usize = 128 << 20;

/// The most memory for the tables of reports, and for each other kind of result, in bytes.
const TABLES_MAX: u64 = 32 << 20;
const OTHERS_MAX: u64 = 8 << 20;

/// How many verified signatures are remembered.
const VERIFIED_MAX: usize = 20_000;

/// How long a request about one image may read files.
pub(crate) const PATIENCE: Duration = Duration::from_secs(12);

/// How much longer it may take for what is in memory.
const EXTRA_TIME: Duration = Duration::from_secs(2);

/// A blob, and how it is signed.
type ReportKey = (Digest, Option<Format>);

/// Inspects images. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inspector(Arc<InspectorInner>);

struct InspectorInner {
    consensus: Consensus,
    oci: Arc<Oci>,
    upkeep: Upkeep,
    memory: Budget,
    verified: VerifiedStatements,
    summaries: Memo<ReportKey, ReportSummary>,
    tables: Memo<ReportKey, Tables>,
    /// These stay when the tables of all images that run do not fit into memory.
    answers: Memo<(ReportKey, Question), Tables>,
    outlines: Memo<(RepositoryName, Digest), Outline>,
    /// By the size of the repository and the time of its last push.
    newest_tags: Memo<(RepositoryName, u64, u64), Option<Tag>>,
}

impl Inspector {
    pub(crate) fn new(consensus: Consensus, oci: Arc<Oci>, upkeep: Upkeep) -> Self {
        Self(Arc::new(InspectorInner {
            consensus,
            oci,
            upkeep,
            memory: Budget::new(READING_MAX),
            verified: VerifiedStatements::up_to(VERIFIED_MAX),
            summaries: Memo::new(OTHERS_MAX),
            tables: Memo::new(TABLES_MAX),
            answers: Memo::new(OTHERS_MAX),
            outlines: Memo::new(OTHERS_MAX),
            newest_tags: Memo::new(OTHERS_MAX),
        }))
    }

    /// Runs `work` on a blocking thread, with what a client may see. Files that cannot be read within `patience` count as
    /// unknown. What was read is remembered, so the next request gets further.
    ///
    /// # Errors
    /// Those of `work`, or 429 if the node is busy.
    pub(crate) async fn examine<T: Send + 'static>(
        &self,
        view: &View,
        patience: Duration,
        work: impl FnOnce(&Examiner) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        self.examine_for(Some(view.clone()), patience, work).await
    }

    async fn examine_for<T: Send + 'static>(
        &self,
        view: Option<View>,
        patience: Duration,
        work: impl FnOnce(&Examiner) -> Result<T, HttpError> + Send + 'static,
    ) -> Result<T, HttpError> {
        let (shared, runtime) = (self.0.clone(), Handle::current());
        blocking_http(move || {
            let signers = shared.upkeep.documents().signers(shared.consensus.registry())?;
            work(&Examiner { shared, view, signers, runtime, deadline: Instant::now() + patience })
        })
        .await
    }
}

/// Reads images for one request. Its methods block.
pub(crate) struct Examiner {
    shared: Arc<InspectorInner>,
    /// `None` for the node's own tasks.
    view: Option<View>,
    signers: Vec<Arc<Signer>>,
    runtime: Handle,
    /// No file is read after this.
    deadline: Instant,
}

impl Examiner {
    fn registry(&self) -> &Registry {
        self.shared.consensus.registry()
    }

    fn sees(&self, repository: &RepositoryName) -> bool {
        self.view.as_ref().is_none_or(|view| view.sees(repository) || view.client().may(Permission::Audit, None))
    }

    fn check_time(&self) -> Result<(), Unread> {
        if Instant::now() < self.deadline + EXTRA_TIME { Ok(()) } else { Err(Unread::late()) }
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

impl From<StorageError> for Unread {
    fn from(error: StorageError) -> Self {
        Self(error.to_string())
    }
}
