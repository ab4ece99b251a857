//! Explains why an image may run or not, with every policy and rule.

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Admission;
pub(crate) use super::decide::Effect;
use super::decide::{Image, Subject, applies, decide, known, pin};
use super::fetch::fetch;
use super::hooks::Grounds;
use crate::documents::policy::{CompiledVerb, Mode, Policy};
use crate::http::error::{HttpError, blocking_http};

/// How long a request waits for a quorum. The webhooks wait as long if the API server has a timeout of five seconds.
const PATIENCE: Duration = Duration::from_secs(1);

/// The decision on an image in a pod, and its reasons.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct Explanation {
    /// Whether the image may run.
    pub(crate) allowed: bool,
    /// Why no decision is possible; null if there is one.
    pub(crate) refusal: Option<String>,
    /// Whether the decision may be based on stale data.
    pub(crate) stale: bool,
    /// The revision of the data.
    pub(crate) revision: u64,
    /// The full name of the image; null if it is not valid.
    pub(crate) reference: Option<String>,
    /// Why the name of the image is not valid; null if it is.
    pub(crate) invalid: Option<String>,
    /// The repository of this registry that the name refers to; null if it refers to another registry.
    pub(crate) repository: Option<String>,
    /// The digest of the image; null if this registry does not have it.
    pub(crate) digest: Option<String>,
    /// The image as the webhooks would write it into the pod, for example with a digest.
    pub(crate) runs_as: Option<String>,
    /// The policies for the namespace.
    pub(crate) policies: Vec<PolicyExplanation>,
}

/// The result of one policy.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct PolicyExplanation {
    pub(crate) name: String,
    pub(crate) revision: u64,
    pub(crate) mode: Mode,
    pub(crate) rules: Vec<RuleExplanation>,
    pub(crate) findings: Vec<FindingExplanation>,
}

/// Whether a rule applies to the image.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct RuleExplanation {
    pub(crate) name: String,
    /// `deny`, `approve` or `require`.
    pub(crate) verb: String,
    pub(crate) matches: bool,
}

/// An objection to the image.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub(crate) struct FindingExplanation {
    /// The rule; null if no rule approves the image.
    pub(crate) rule: Option<String>,
    pub(crate) effect: Effect,
    /// A short description of the objection.
    pub(crate) summary: String,
    /// The full description, with a suggestion what to do.
    pub(crate) reason: String,
}

/// Explains whether an image may run in a pod of a namespace.
///
/// # Errors
/// The state cannot be read.
pub(crate) async fn explained(
    admission: &Arc<Admission>,
    namespace: String,
    image: String,
) -> Result<Explanation, HttpError> {
    let asked = image.clone();
    fetch(admission, |_| vec![asked], 2 * PATIENCE).await;
    let is_stale = admission.catch_up(PATIENCE).await;
    let admission = admission.clone();
    blocking_http(move || admission.explained(is_stale, &namespace, &image)).await
}

/// Explains the decision on an image in a pod. Its tag is replaced with a digest first, as the webhooks would do it.
///
/// # Errors
/// The state cannot be read.
pub(super) fn explain(grounds: &Grounds<'_>, namespace: &str, text: &str) -> Result<Explanation, StorageError> {
    let Grounds { facts, policies, now_ms, .. } = *grounds;
    let image = Image {
        field: "spec.containers[0].image".into(),
        pointer: "/spec/containers/0/image".into(),
        container: String::new(),
        text: text.to_owned(),
    };
    let mut subject = Subject { namespace: namespace.to_owned(), is_template: false, now_ms, images: vec![image] };
    let (pins, mut findings) = pin(facts, policies, &subject)?;
    for (image, pinned) in subject.images.iter_mut().zip(&pins) {
        image.text = pinned.1.clone();
    }
    let decision = decide(facts, policies, &subject)?;
    findings.findings.extend(decision.findings.iter().cloned());
    let known = known(facts, text, false)?;
    let explain_policy = |policy: &Policy| PolicyExplanation {
        name: policy.name.to_string(),
        revision: policy.revision,
        mode: policy.mode,
        rules: Vec::from_iter(policy.rules.iter().map(|rule| {
            let verb = match rule.verb {
                CompiledVerb::Deny => "deny",
                CompiledVerb::Approve => "approve",
                CompiledVerb::Require { .. } => "require",
            };
            let matches = known.as_ref().is_ok_and(|known| applies(rule, known));
            RuleExplanation { name: rule.name.to_string(), verb: verb.to_owned(), matches }
        })),
        findings: Vec::from_iter(
            findings.findings.iter().filter(|finding| finding.policy == policy.name.as_str()).map(|finding| {
                let rule = finding.rule.as_ref().map(ToString::to_string);
                let summary = finding.reason.in_short().to_owned();
                FindingExplanation { rule, effect: finding.effect, summary, reason: finding.reason.to_string() }
            }),
        ),
    };
    Ok(Explanation {
        allowed: decision.is_allowed() && grounds.refusal.is_none(),
        refusal: grounds.refusal.clone(),
        stale: grounds.is_stale,
        revision: decision.revision,
        reference: known.as_ref().ok().map(|known| known.reference.to_string()),
        invalid: known.as_ref().err().map(ToString::to_string),
        repository: known.as_ref().ok().and_then(|known| Some(known.repository.as_ref()?.to_string())),
        digest: known.as_ref().ok().and_then(|known| Some(known.digest?.to_string())),
        runs_as: subject.images.first().map(|image| image.text.clone()),
        policies: policies.iter().filter(|policy| policy.selects(namespace)).map(explain_policy).collect(),
    })
}
