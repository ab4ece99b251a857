//! Explains why an image may run or not, with every policy and rule.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::Admission;
pub(crate) use super::decide::Effect;
use super::decide::{Approvals, Known, Reason, SEE_EXPLAIN, Subject, applies, decide_pod, exceptions_for, known};
use super::lookups::Lookups;
use super::state::AsOf;
use super::webhooks::Grounds;
use crate::documents::demand::{APPROVAL, Demand};
use crate::documents::identity::signer_for;
use crate::documents::image_reference::without_scheme;
use crate::documents::policy::{CompiledVerb, Mode, Policy};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::trust::signatures::search::Attached;
use crate::trust::signatures::{Statement, Unusable};
use crate::values::name;
use crate::values::timestamp::rfc3339;

/// How long a request waits for a quorum. The webhooks wait as long if the API server has a timeout of five seconds.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);

/// The decision on an image in a pod, and its reasons.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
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
    /// The block that stops the image, with its reason; missing if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blocked: Option<String>,
    /// Why a block may concern the image although none was found; missing if all of the image was checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) blocks_unchecked: Option<String>,
    /// The signed statements that policies demand of the image. If they demand none, a signature by any signer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) demands: Vec<DemandExplanation>,
    /// The exceptions that apply to the image.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) exceptions: Vec<String>,
    /// Those that would apply, but have ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ended_exceptions: Vec<String>,
}

/// A signed statement that is demanded, and all signatures that were examined for it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DemandExplanation {
    /// Such as `signature by release`.
    pub(crate) demand: String,
    pub(crate) signatures: Vec<SignatureExplanation>,
}

/// Whether a signature or an attestation counts.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct SignatureExplanation {
    /// The manifest that contains it, as `REPOSITORY@DIGEST`.
    pub(crate) manifest: String,
    /// What it is, who made it and when, as far as that is known.
    pub(crate) summary: String,
    /// Why it does not count; null if it does.
    pub(crate) objection: Option<String>,
    /// For a verified keyless signature by none of the signers, the lines of a signer document that would accept it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) signer: Option<Vec<String>>,
}

/// The result of one policy.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PolicyExplanation {
    pub(crate) name: String,
    pub(crate) revision: u64,
    pub(crate) mode: Mode,
    pub(crate) rules: Vec<RuleExplanation>,
    pub(crate) findings: Vec<FindingExplanation>,
}

/// Whether a rule applies to the image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct RuleExplanation {
    pub(crate) name: String,
    /// `deny`, `approve` or `require`.
    pub(crate) verb: String,
    pub(crate) matches: bool,
}

/// An objection to the image.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FindingExplanation {
    /// The rule; null if no rule approves the image.
    pub(crate) rule: Option<String>,
    pub(crate) effect: Effect,
    /// A short description of the objection.
    pub(crate) summary: String,
    /// The full description, with a suggestion what to do.
    pub(crate) reason: String,
}

/// Explains whether an image may run in a pod of a namespace. `account` is the ServiceAccount that creates the pod, as
/// `NAMESPACE/NAME`.
///
/// # Errors
/// No namespace or ServiceAccount can have this name, or the state cannot be read.
pub(crate) async fn explained(
    admission: &Arc<Admission>,
    namespace: String,
    image: String,
    account: Option<String>,
) -> Result<Explanation, HttpError> {
    if account.as_ref().is_some_and(|account| account.split('/').count() != 2) {
        return Err(HttpError::bad_request(Code::Unsupported, "expected a ServiceAccount as NAMESPACE/NAME"));
    }
    name::check_namespace(&namespace).map_err(|reason| HttpError::bad_request(Code::Unsupported, reason))?;
    let image = without_scheme(&image).to_owned();
    let asked = image.clone();
    let (lookups, is_stale) = Lookups::for_images(admission, |_| vec![asked], QUORUM_TIMEOUT).await;
    let admission = admission.clone();
    let explain = move || {
        admission.on_grounds(is_stale, &lookups, |grounds, state| {
            let pod = Subject { account: account.clone(), ..Subject::pod(&namespace, &image, grounds.now_ms) };
            explain(grounds, state, &pod, &image)
        })
    };
    Ok(blocking_http(explain).await?.0)
}

/// Explains the decision on an image in a pod. Its tag is replaced with a digest first, as the webhooks would do it.
fn explain(grounds: &Grounds<'_>, state: &AsOf<'_>, pod: &Subject, text: &str) -> Result<Explanation, StorageError> {
    let Grounds { facts, policies, now_ms, .. } = *grounds;
    let (decision, runs_as) = decide_pod(facts, policies, pod.clone())?;
    let (blocks, findings): (Vec<_>, Vec<_>) =
        decision.findings.iter().partition(|finding| matches!(finding.reason, Reason::Blocked(..)));
    let known = known(facts, pod, text, runs_as != text)?;
    let selected = || policies.iter().filter(|policy| policy.selects(&pod.namespace));
    let mut ended_exceptions = Vec::new();
    for (policy, known) in selected().filter_map(|policy| Some((policy, known.as_ref().ok()?))) {
        for rule in policy.rules.iter() {
            let ended = exceptions_for(rule, known).filter(|exception| exception.has_ended(now_ms));
            ended_exceptions.extend(ended.map(|exception| policy.name_of(rule, exception)));
        }
    }
    let enforced = known.as_ref().ok().map(|known| (known, Approvals::enforced(selected(), known)));
    let explain_rules = |policy: &Policy| {
        let beside = enforced.map(|(known, enforced)| (known, enforced.beside(policy, known)));
        Vec::from_iter(policy.rules.iter().map(|rule| {
            let verb = match rule.verb {
                CompiledVerb::Deny => "deny",
                CompiledVerb::Approve => "approve",
                CompiledVerb::Require { .. } => "require",
            };
            let matches = beside.is_some_and(|(known, approvals)| applies(approvals, rule, known));
            RuleExplanation { name: rule.name.to_string(), verb: verb.to_owned(), matches }
        }))
    };
    let explain_policy = |policy: &Policy| PolicyExplanation {
        name: policy.name.to_string(),
        revision: policy.revision,
        mode: policy.mode,
        rules: explain_rules(policy),
        findings: Vec::from_iter(findings.iter().filter(|finding| finding.policy == policy.name.as_str()).map(
            |finding| {
                let rule = finding.rule.as_ref().map(ToString::to_string);
                let summary = finding.reason.in_short().to_owned();
                FindingExplanation {
                    rule,
                    effect: finding.effect,
                    summary,
                    reason: finding.reason.to_string().trim_end_matches(SEE_EXPLAIN).to_owned(),
                }
            },
        )),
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
        runs_as: Some(runs_as),
        exceptions: decision.images.iter().flat_map(|image| image.exceptions.clone()).collect(),
        ended_exceptions,
        policies: selected().map(explain_policy).collect(),
        blocked: blocks.first().map(|finding| format!("{}: {}", finding.source(), finding.reason)),
        blocks_unchecked: findings.iter().find_map(|finding| match &finding.reason {
            Reason::BlocksUnchecked(reason) => Some(reason.clone()),
            _ => None,
        }),
        demands: known
            .as_ref()
            .map_or(Ok(Vec::new()), |known| demands(state, known, known.demands(selected()), now_ms))?,
    })
}

fn demands(
    state: &AsOf<'_>,
    image: &Known,
    demands: BTreeSet<&Demand>,
    now_ms: u64,
) -> Result<Vec<DemandExplanation>, StorageError> {
    let signers = state.documents.signers.iter().map(|signer| signer.name.clone()).collect();
    let any = Demand { signers, kind: APPROVAL.to_owned(), max_age: None };
    let unasked = demands.is_empty().then_some(&any);
    let explain = |demand: &Demand| {
        let mut signatures = Vec::new();
        state.any_signature(image, demand, &state.documents.signers, |repository, subject, attached| {
            let Attached { manifest, statement } = attached;
            let manifest = format!("{repository}@{manifest}");
            signatures.push(match statement {
                Ok(statement) => SignatureExplanation {
                    manifest,
                    summary: summary(&statement, image.digest == Some(*subject)),
                    objection: statement.check(subject, demand, now_ms).err().map(|cause| cause.reason),
                    signer: if statement.subjects.contains(subject) { missing_signer(&statement) } else { None },
                },
                Err(Unusable::Invalid(reason) | Unusable::Unread(reason)) => SignatureExplanation {
                    manifest,
                    summary: "not verified".to_owned(),
                    objection: Some(reason),
                    signer: None,
                },
            });
            false
        })?;
        let is_of_interest = !demand.signers.is_empty() || !signatures.is_empty();
        Ok(is_of_interest.then(|| DemandExplanation { demand: demand.to_string(), signatures }))
    };
    demands.into_iter().chain(unasked).map(explain).filter_map(Result::transpose).collect()
}

/// What a statement is, who made it and when. `is_own` says that it is attached to the image, and not to its index.
fn summary(statement: &Statement, is_own: bool) -> String {
    let what =
        if statement.kind == APPROVAL { "signature".to_owned() } else { format!("attestation {:?}", statement.kind) };
    let of = if is_own { "" } else { " of its index" };
    let signers = statement.signers.join(" and ");
    let by = match &statement.certificate {
        None if signers.is_empty() => "by an unknown key".to_owned(),
        Some(it) if statement.is_certified() && signers.is_empty() => {
            format!("by {} (issuer {})", it.identity, it.issuer)
        }
        Some(it) if statement.is_certified() => format!("by {signers} as {} (issuer {})", it.identity, it.issuer),
        Some(it) if signers.is_empty() => format!("that claims to be by {} (issuer {})", it.identity, it.issuer),
        _ => format!("by {signers}"),
    };
    let when = statement.made_ms().map_or_else(String::new, |time_ms| format!(", made at {}", rfc3339(time_ms)));
    format!("{what}{of} {by}{when}")
}

/// The document that would accept a keyless statement that no signer has made.
fn missing_signer(statement: &Statement) -> Option<Vec<String>> {
    if !statement.is_certified() || !statement.signers.is_empty() {
        return None;
    }
    let certificate = statement.certificate.as_ref()?;
    let mut lines: Vec<String> = signer_for(certificate).lines().map(str::to_owned).collect();
    if statement.has_own_root
        && let Some((name, _)) = statement.mismatches.first()
    {
        lines.push(format!("root: …  # as in the signer {name}"));
    }
    Some(lines)
}
