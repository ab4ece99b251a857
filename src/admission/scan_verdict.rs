//! Tells a pipeline whether an image meets the requirement `scanned`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{RepositoryName, Tag, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::Admission;
use super::basis::DecisionBasis;
use super::decide::scans::{ScanCheck, ScanConsequence};
use super::decide::{Facts as _, Subject, covers, known};
use super::lookups::Lookups;
use super::state::AsOf;
use crate::documents::scan_limit::ScanLimit;
use crate::http::error::{Code, HttpError, blocking_http};

/// How long a verdict may read summaries.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

/// Whether an image passes its scans.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ScanVerdict {
    /// The image, with its repository and its digest.
    pub(crate) image: String,
    pub(crate) passed: bool,
    /// Whether it only lacks scans. The scanner has been asked for them.
    pub(crate) pending: bool,
    /// The policies that require a scan of it, in any mode. If there are none, a critical finding fails it.
    pub(crate) policies: BTreeSet<String>,
    /// Why it has not passed.
    pub(crate) objections: BTreeSet<String>,
    pub(crate) warnings: BTreeSet<String>,
}

/// An image that a client may pull.
pub(crate) struct AwaitedImage {
    pub(crate) repository: RepositoryName,
    pub(crate) tag: Option<Tag>,
    pub(crate) digest: Digest,
    /// Where it is to run; `None` for anywhere.
    pub(crate) namespace: Option<String>,
}

impl Admission {
    /// The verdict on an image, under the name of its repository that fares best.
    pub(crate) async fn scan_verdict(self: &Arc<Self>, image: AwaitedImage) -> Result<ScanVerdict, HttpError> {
        let admission = self.clone();
        let lookups = Lookups::within(self, READ_TIMEOUT).awaited(self);
        blocking_http(move || {
            let DecisionBasis { revision, documents, .. } = admission.decidable()?;
            let registry = admission.consensus.registry();
            let facts = AsOf::new(registry.clone(), documents, revision, &lookups);
            let mut names = Vec::from_iter(facts.rules().names_of(&image.repository));
            if names.is_empty() {
                names.push(format!("registry.invalid/{}", image.repository));
            }
            let mut verdicts = Vec::new();
            for name in names {
                verdicts.extend(image.verdict(&facts, &name, admission.consensus.now_ms())?);
            }
            verdicts
                .into_iter()
                .max_by_key(|verdict| (verdict.passed, verdict.pending))
                .ok_or_else(|| HttpError::bad_request(Code::Unsupported, "no pod can name this image"))
        })
        .await
    }
}

impl AwaitedImage {
    /// `None` if the name is too long for a pod.
    fn verdict(&self, facts: &AsOf<'_>, name: &str, now_ms: u64) -> Result<Option<ScanVerdict>, StorageError> {
        let tag = self.tag.as_ref().map_or_else(String::new, |tag| format!(":{tag}"));
        let text = format!("{name}{tag}@{}", self.digest);
        let pod = Subject::pod(self.namespace.as_deref().unwrap_or_default(), &text, now_ms);
        let Ok(mut image) = known(facts, &pod, &text, false)? else { return Ok(None) };
        image.repository = Some(self.repository.clone());

        let mut verdict =
            ScanVerdict { image: format!("{}{tag}@{}", self.repository, self.digest), ..ScanVerdict::default() };
        let mut checks = Vec::new();
        for policy in facts.documents.policies.iter() {
            if self.namespace.as_ref().is_some_and(|namespace| !policy.selects(namespace)) {
                continue;
            }
            for rule in policy.rules.iter().filter(|rule| rule.scanned.is_some() && covers(rule, &image)) {
                verdict.policies.insert(policy.name.clone());
                checks.extend(image.scan_check(rule, facts.rules()));
            }
        }
        if verdict.policies.is_empty() {
            checks.push(ScanCheck {
                limit: ScanLimit::default(),
                exceptions: Vec::new(),
                settings: &facts.rules().scanning,
                now_ms,
            });
        }

        let scans = facts.scans(&image)?;
        let mut is_denied = facts.block(&image)?.is_some();
        if is_denied {
            verdict.objections.insert("it is blocked".to_owned());
        }
        for objection in checks.iter().flat_map(|check| check.objections(&scans)) {
            is_denied |= objection.consequence == ScanConsequence::Denial;
            let list = if objection.denies() { &mut verdict.objections } else { &mut verdict.warnings };
            list.insert(objection.text);
        }
        verdict.passed = verdict.objections.is_empty();
        verdict.pending = !verdict.passed && !is_denied;
        Ok(Some(verdict))
    }
}
