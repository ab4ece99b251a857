//! Decides about many images at once, for operators: which would be refused now, or with other documents.

use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::WholeState as _;

use super::Admission;
use super::decide::{Effect, decide_pod};
use super::lookups::Lookups;
use super::standing::Standing;
use super::state::AsOf;
use crate::documents::Document;
use crate::documents::images::ImageRules;
use crate::http::error::{Code, HttpError, blocking_http};

/// How long all decisions together wait for signatures.
const PATIENCE: Duration = Duration::from_secs(8);

/// An image in a namespace.
pub(crate) type Placed = (String, String);

/// What the decisions assume.
pub(crate) enum Assumption {
    /// No upstream answers.
    Offline,
    /// These documents have been applied.
    Applied(Vec<Document>),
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

    /// For each image, why a new pod with it would be refused; `None` if it would be admitted.
    ///
    /// # Errors
    /// No decision is possible, or a document is invalid.
    pub(crate) async fn refusals(
        self: &Arc<Self>,
        images: Arc<[Placed]>,
        assumption: Assumption,
    ) -> Result<Vec<Option<String>>, HttpError> {
        let (admission, lookups) = (self.clone(), Lookups::within(self, PATIENCE));
        let (lookups, applied) = match assumption {
            Assumption::Offline => (lookups.offline(), Vec::new()),
            Assumption::Applied(documents) => (lookups, documents),
        };
        blocking_http(move || {
            loop {
                let Standing { revision, documents, .. } = admission.decidable()?;
                let documents = admission.documents.with(documents, &applied);
                let documents =
                    documents.map_err(|invalid| HttpError::bad_request(Code::Unsupported, invalid.to_string()))?;
                let facts = AsOf::new(admission.consensus.registry().clone(), documents, revision, &lookups);
                let refusal = |(namespace, image): &Placed| {
                    let (decision, _) =
                        decide_pod(&facts, &facts.documents.policies, namespace, image, admission.consensus.now_ms())?;
                    let denial = decision.findings.iter().find(|finding| finding.effect == Effect::Deny);
                    Ok(denial.map(|finding| format!("{}: {}", finding.source(), finding.reason.in_short())))
                };
                let refusals = images.iter().map(refusal).collect::<Result<_, HttpError>>()?;
                // Each signature is asked for once, and only until the deadline.
                if !lookups.take_fetched() || lookups.is_late() {
                    return Ok::<_, HttpError>(refusals);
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
