//! Decides about many images at once, for operators: which would be refused now, or with other documents.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{DocumentName, WholeState as _};

use super::Admission;
use super::decide::{Effect, decide_pod};
use super::lookups::Lookups;
use super::standing::Standing;
use super::state::AsOf;
use crate::documents::Document;
use crate::documents::images::ImageRules;
use crate::http::error::{Code, HttpError, blocking_http};

/// How long all decisions together wait for signatures, and for the tags of upstreams.
const PATIENCE: Duration = Duration::from_secs(8);

/// An image in a namespace.
pub(crate) type Placed = (String, String);

/// What the decisions assume.
#[derive(Clone)]
pub(crate) enum Assumption {
    /// No upstream answers.
    Offline,
    /// These documents have been applied and deleted.
    Changed { applied: Vec<Document>, deleted: Vec<DocumentName> },
}

/// What would happen to a new pod.
pub(crate) struct PodVerdict {
    /// Why it would be refused; `None` if it would be admitted.
    pub(crate) refusal: Option<String>,
    /// Whether it would name its image by a digest.
    pub(crate) is_pinned: bool,
    /// Whether this registry knows the digest of its image.
    is_resolved: bool,
}

impl Admission {
    /// The settings for images, with all names of this registry.
    ///
    /// # Errors
    /// They cannot be read.
    pub(crate) async fn image_rules(self: &Arc<Self>) -> Result<Arc<ImageRules>, HttpError> {
        let admission = self.clone();
        blocking_http(move || admission.decidable().map(|standing| standing.documents.rules)).await
    }

    /// The verdict on a new pod with each image.
    ///
    /// # Errors
    /// No decision is possible, or a document is invalid.
    pub(crate) async fn verdicts(
        self: &Arc<Self>,
        images: Arc<[Placed]>,
        assumption: Assumption,
    ) -> Result<Vec<PodVerdict>, HttpError> {
        let offline = Lookups::within(self, PATIENCE).offline();
        let stored = self.decide_all(images.clone(), assumption.clone(), offline).await?;
        if matches!(assumption, Assumption::Offline) || !self.fetcher.has_upstreams() {
            return Ok(stored);
        }
        // A review would fetch all of them. But an upstream may count that as a pull, so those that are admitted anyway are
        // left alone. Comparing a tag that is here costs nothing.
        let open = images.iter().zip(stored).filter(|(_, verdict)| verdict.is_resolved || verdict.refusal.is_some());
        let mut wanted: Vec<String> = open.map(|((_, image), _)| image.clone()).collect();
        wanted.dedup();
        let lookups = Lookups::for_preview(self, &*self.image_rules().await?, &wanted, PATIENCE).await;
        self.decide_all(images, assumption, lookups).await
    }

    async fn decide_all(
        self: &Arc<Self>,
        images: Arc<[Placed]>,
        assumption: Assumption,
        lookups: Lookups,
    ) -> Result<Vec<PodVerdict>, HttpError> {
        let admission = self.clone();
        blocking_http(move || {
            loop {
                let Standing { revision, mut documents, .. } = admission.decidable()?;
                if let Assumption::Changed { applied, deleted } = &assumption {
                    let changed = admission.documents.with(documents, applied, deleted);
                    documents =
                        changed.map_err(|invalid| HttpError::bad_request(Code::Unsupported, invalid.to_string()))?;
                }
                let facts = AsOf::new(admission.consensus.registry().clone(), documents, revision, &lookups);
                let verdict = |(namespace, image): &Placed| {
                    let (decision, runs_as) =
                        decide_pod(&facts, &facts.documents.policies, namespace, image, admission.consensus.now_ms())?;
                    let denial = decision.findings.iter().find(|finding| finding.effect == Effect::Deny);
                    Ok(PodVerdict {
                        refusal: denial.map(|finding| format!("{}: {}", finding.source(), finding.reason.in_short())),
                        is_pinned: runs_as.contains('@'),
                        is_resolved: decision.images.iter().all(|image| image.digest.is_some()),
                    })
                };
                let verdicts = images.iter().map(verdict).collect::<Result<_, HttpError>>()?;
                // Each signature is asked for once, and only until the deadline.
                if !lookups.take_fetched() || lookups.is_late() {
                    return Ok::<_, HttpError>(verdicts);
                }
            }
        })
        .await
    }

    fn decidable(&self) -> Result<Standing, HttpError> {
        let mut standing = self.standing(false);
        standing.refusal.take().map_or(Ok(standing), |refusal| Err(HttpError::unavailable(refusal)))
    }
}
