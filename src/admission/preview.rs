//! Decides about many images at once, for operators: which would be refused now, or with other documents.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{DocumentName, WholeState as _};
use flotilla_storage::StorageError;

use super::Admission;
use super::basis::DecisionBasis;
use super::decide::scans::{ScanConsequence, ScanObjection};
use super::decide::{Decision, Finding, Reason, Subject, decide_pod};
use super::lookups::Lookups;
use super::state::AsOf;
use crate::documents::Document;
use crate::documents::images::ImageRules;
use crate::documents::policy::{Mode, Policy};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::values::timestamp;

/// How long all decisions together wait for signatures, and for the tags of upstreams.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);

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
    /// The exceptions that apply to it.
    pub(crate) exceptions: BTreeSet<String>,
    /// Why it would soon be refused, because an attestation or a grace expires. Only known with [`Assumption::Offline`].
    pub(crate) expiring: Option<String>,
}

impl PodVerdict {
    fn of(facts: &AsOf<'_>, pod: Subject, looks_ahead: bool) -> Result<Self, StorageError> {
        let policies = &facts.documents.policies;
        let (decision, runs_as) = decide_pod(facts, policies, pod.clone())?;
        let mut expiring = None;
        if looks_ahead && decision.is_allowed() {
            facts.looks_ahead.set(true);
            let later = decide_pod(facts, policies, pod);
            facts.looks_ahead.set(false);
            expiring = expiry(policies, &later?.0)
                .or_else(|| decision.findings.iter().find_map(|finding| end_of_grace(policies, finding)));
        }
        Ok(Self {
            refusal: decision.cause().map(|finding| format!("{}: {}", finding.source(), finding.reason.in_short())),
            is_pinned: runs_as.contains('@'),
            is_resolved: decision.images.iter().all(|image| image.digest.is_some()),
            exceptions: decision.images.into_iter().flat_map(|image| image.exceptions).collect(),
            expiring,
        })
    }
}

/// What expires, according to a decision that looks ahead on an image that is admitted now.
fn expiry(policies: &[Policy], later: &Decision) -> Option<String> {
    let denial = later.cause()?;
    let policy = policies.iter().find(|policy| policy.name == denial.policy)?;
    let demand = match &denial.reason {
        Reason::Unsigned(demand, _) => demand,
        // For a cached image, the upstream may have a newer one.
        _ => policy
            .rules
            .iter()
            .filter(|rule| Some(&rule.name) == denial.rule.as_ref())
            .flat_map(|rule| rule.demands())
            .last()?,
    };
    Some(format!("its {demand} expires within {} (policy {})", timestamp::duration(demand.notice()), policy.name))
}

/// When an enforced policy will begin to deny an image for a vulnerability that it only warns of now.
fn end_of_grace(policies: &[Policy], finding: &Finding) -> Option<String> {
    let Reason::Scan(ScanObjection { consequence: ScanConsequence::Deadline(deadline_ms), short, .. }) =
        &finding.reason
    else {
        return None;
    };
    let policy = policies.iter().find(|policy| policy.name == finding.policy && policy.mode == Mode::Enforce)?;
    Some(format!(
        "its grace for the {short} ends at {} (policy {})",
        timestamp::to_second(deadline_ms / 1000),
        policy.name
    ))
}

/// Whether a policy denies images once their attestations or findings are too old.
pub(crate) fn limits_age(policy: &Policy) -> bool {
    let mut demands = policy.rules.iter().flat_map(|rule| rule.demands());
    let has_grace = policy.rules.iter().flat_map(|rule| rule.scanned).any(|limit| limit.grace_ms.is_some());
    policy.mode == Mode::Enforce && (has_grace || demands.any(|demand| demand.max_age.is_some()))
}

impl Admission {
    /// The settings for images, with all names of this registry.
    pub(crate) async fn image_rules(self: &Arc<Self>) -> Result<Arc<ImageRules>, HttpError> {
        let admission = self.clone();
        blocking_http(move || admission.decidable().map(|standing| standing.documents.rules)).await
    }

    /// The policies in force.
    pub(crate) async fn policies(self: &Arc<Self>) -> Result<Arc<Vec<Policy>>, HttpError> {
        let admission = self.clone();
        blocking_http(move || admission.decidable().map(|standing| standing.documents.policies)).await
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
        let mut offline = Lookups::within(self, LOOKUP_TIMEOUT).offline();
        if matches!(assumption, Assumption::Offline) {
            offline
                .assume_no_upstreams(&*self.image_rules().await?, images.iter().map(|(_, image)| image.as_str()))
                .await;
        }
        let stored = self.decide_all(images.clone(), assumption.clone(), offline).await?;
        if matches!(assumption, Assumption::Offline) || !self.fetcher.has_upstreams() {
            return Ok(stored);
        }
        // A review would fetch all of them. But an upstream may count that as a pull, so those that are admitted anyway are
        // left alone. Comparing a tag that is here costs nothing.
        let open = images.iter().zip(stored).filter(|(_, verdict)| verdict.is_resolved || verdict.refusal.is_some());
        let mut wanted: Vec<String> = open.map(|((_, image), _)| image.clone()).collect();
        wanted.dedup();
        let lookups = Lookups::for_preview(self, &*self.image_rules().await?, &wanted, LOOKUP_TIMEOUT).await;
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
                let DecisionBasis { revision, mut documents, .. } = admission.decidable()?;
                if let Assumption::Changed { applied, deleted } = &assumption {
                    let changed = admission.documents.with(documents, applied, deleted);
                    documents =
                        changed.map_err(|invalid| HttpError::bad_request(Code::Unsupported, invalid.to_string()))?;
                }
                let facts = AsOf::new(admission.consensus.registry().clone(), documents, revision, &lookups);
                let looks_ahead =
                    matches!(assumption, Assumption::Offline) && facts.documents.policies.iter().any(limits_age);
                let verdict = |(namespace, image): &Placed| {
                    PodVerdict::of(&facts, Subject::pod(namespace, image, admission.consensus.now_ms()), looks_ahead)
                };
                let verdicts = images.iter().map(verdict).collect::<Result<_, _>>()?;
                // Each signature is asked for once, and only until the deadline.
                if !lookups.take_fetched() || lookups.is_late() {
                    return Ok::<_, HttpError>(verdicts);
                }
            }
        })
        .await
    }

    pub(super) fn decidable(&self) -> Result<DecisionBasis, HttpError> {
        let mut standing = self.standing(false);
        standing.refusal.take().map_or(Ok(standing), |refusal| Err(HttpError::unavailable(refusal)))
    }
}
