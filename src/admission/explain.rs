//! Explains why an image may run or not, with every policy and rule.

mod verdict;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::RepositoryName;
use flotilla_storage::StorageError;
use serde::{Deserialize, Serialize};

use super::Admission;
pub(crate) use super::decide::Effect;
use super::decide::{Finding, Known, Reason, Subject, applies, decide_pod, exceptions_for, known};
use super::lookups::Lookups;
pub(crate) use super::lookups::PlannedImage;
use super::state::AsOf;
use super::webhooks::{AWAITS_RESTORE, Grounds};
use crate::documents::access::Permission;
use crate::documents::demand::{APPROVAL, Demand};
use crate::documents::identity::signer_for;
use crate::documents::image_reference::{ImageReference, without_scheme};
use crate::documents::policy::{CompiledVerb, Mode, Policy};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::registry::view::View;
use crate::trust::signatures::search::Attached;
use crate::trust::signatures::{Statement, Unusable};
use crate::values::name;
use crate::values::timestamp::rfc3339;
pub(crate) use verdict::coverage;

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
    /// Why the cooldown of its upstream stops the image; missing if it does not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cooldown: Option<String>,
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
    /// Without the permission `audit`, only those that apply to the image.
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
    /// Whether this is the most important objection of all policies.
    #[serde(default)]
    pub(crate) is_first: bool,
}

/// The pod that a client asks about.
#[derive(Clone)]
pub(crate) struct AskedPod {
    pub(crate) namespace: String,
    /// The ServiceAccount that creates it, as `NAMESPACE/NAME`.
    pub(crate) account: Option<String>,
    /// An image that counts as promoted.
    pub(crate) planned: Option<PlannedImage>,
}

impl AskedPod {
    pub(crate) fn in_namespace(namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), account: None, planned: None }
    }
}

impl Admission {
    /// Explains whether a pod may run an image, which is written as in a pod. Commands, pages and promotions all ask this.
    ///
    /// # Errors
    /// The client may neither audit nor pull the image, no namespace or ServiceAccount can have this name, or the state cannot be
    /// read.
    pub(crate) async fn explain(
        self: &Arc<Self>,
        view: &View,
        image: &str,
        pod: AskedPod,
    ) -> Result<Explanation, HttpError> {
        let image = without_scheme(image);
        self.check_may_ask(view, image).await?;
        self.explain_permitted(view, image, pod).await
    }

    /// As [`Admission::explain`], for a client that may ask about the image.
    async fn explain_permitted(
        self: &Arc<Self>,
        view: &View,
        image: &str,
        pod: AskedPod,
    ) -> Result<Explanation, HttpError> {
        let AskedPod { namespace, account, planned } = pod;
        if account.as_ref().is_some_and(|account| account.split('/').count() != 2) {
            return Err(HttpError::bad_request(Code::Unsupported, "expected a ServiceAccount as NAMESPACE/NAME"));
        }
        name::check_namespace(&namespace).map_err(|reason| HttpError::bad_request(Code::Unsupported, reason))?;
        let image = image.to_owned();
        let asked = if planned.is_some() { Vec::new() } else { vec![image.clone()] };
        let (mut lookups, is_stale) = Lookups::for_images(self, |_| asked, QUORUM_TIMEOUT).await;
        lookups.planned = planned;
        let admission = self.clone();
        let view = view.clone();
        let explain = move || {
            admission.on_grounds(is_stale, &lookups, |grounds, state| {
                let pod = Subject { account: account.clone(), ..Subject::pod(&namespace, &image, grounds.now_ms) };
                explain(grounds, state, &view, &pod, &image)
            })
        };
        Ok(blocking_http(explain).await?.0)
    }

    /// Explains whether a pod may run an image of a repository, under the name that fares best: that of this registry, or of the
    /// registry that the image is a copy from. `ending` is the tag or digest with its separator. `host` counts as the name of
    /// this registry while it has none. The caller has checked the client's permissions for the repository.
    pub(crate) async fn explain_stored(
        self: &Arc<Self>,
        view: &View,
        (repository, ending): (&RepositoryName, &str),
        host: &str,
        pod: AskedPod,
    ) -> Result<Explanation, HttpError> {
        let rules = self.image_rules().await?;
        // An earlier alias may give the same name to another repository.
        let leads_here = |name: &String| {
            let image = ImageReference::parse(name).ok();
            image.and_then(|image| rules.repository_of(&image.registry, &image.repository)).as_ref() == Some(repository)
        };
        let mut names = rules.distinct_names_of(repository).into_iter().filter(leads_here);
        let first = names.next().unwrap_or_else(|| format!("{host}/{repository}"));
        let mut best = self.explain_permitted(view, &format!("{first}{ending}"), pod.clone()).await?;
        for name in names {
            if best.is_approved() {
                break;
            }
            let other = self.explain_permitted(view, &format!("{name}{ending}"), pod.clone()).await?;
            if other.is_approved() {
                best = other;
            }
        }
        Ok(best)
    }

    /// Refuses a question about an image that the client may not pull, before anything is looked up for it.
    async fn check_may_ask(self: &Arc<Self>, view: &View, image: &str) -> Result<(), HttpError> {
        let client = view.client();
        if client.may(Permission::Audit, None) {
            return Ok(());
        }
        let denied = |message: String| Err(HttpError::forbidden(message));
        if client.is_stranger() {
            return denied("asking about policies needs an account of this registry".to_owned());
        }
        let image = ImageReference::parse(image).map_err(|invalid| {
            HttpError::bad_request(Code::Unsupported, format!("this is not the name of an image: {invalid}"))
        })?;
        let rules = self.image_rules().await?;
        match rules.repository_of(&image.registry, &image.repository) {
            Some(repository) if view.sees(&repository) => Ok(()),
            Some(repository) => {
                denied(format!("{} may not pull {repository}, and so may not ask about it", client.name()))
            }
            None => {
                let own = rules.names.all().next().map(|name| format!(" The names of its images begin with {name}/"));
                denied(format!(
                    "{} is not an image of this registry, so asking about it needs the permission audit.{}",
                    image.name(),
                    own.unwrap_or_default()
                ))
            }
        }
    }
}

/// Explains the decision on an image in a pod. Its tag is replaced with a digest first, as the webhooks would do it.
fn explain(
    grounds: &Grounds<'_>,
    state: &AsOf<'_>,
    view: &View,
    pod: &Subject,
    text: &str,
) -> Result<Explanation, StorageError> {
    let Grounds { facts, policies, now_ms, .. } = *grounds;
    let may_audit = view.client().may(Permission::Audit, None);
    let (decision, runs_as) = decide_pod(facts, policies, pod.clone())?;
    let (of_policies, others): (Vec<_>, Vec<_>) =
        decision.by_importance().into_iter().partition(|finding| finding.is_of_policy());
    let parsed = known(facts, pod, text, runs_as != text)?;
    let known = parsed.as_ref().ok();
    let selected = || policies.iter().filter(|policy| policy.selects(&pod.namespace));
    let mut ended_exceptions = Vec::new();
    for (policy, known) in selected().filter_map(|policy| Some((policy, known?))) {
        for rule in policy.rules.iter() {
            let ended = exceptions_for(rule, known).filter(|exception| exception.has_ended(now_ms));
            ended_exceptions.extend(ended.map(|exception| policy.name_of(rule, exception)));
        }
    }
    let mut explained = Vec::from_iter(selected().map(|policy| explain_policy(policy, known, &of_policies)));
    if !may_audit {
        explained.iter_mut().for_each(|policy| policy.rules.retain(|rule| rule.matches));
    }
    // Any digest can be written after a name, and its block may be about another team.
    let is_foreign_digest = !may_audit && known.map_or(Ok(false), |known| state.lacks_manifest(known))?;
    let awaits_restore = grounds.awaits_restore && decision.is_allowed();
    let refusal = grounds.refusal.clone().or_else(|| awaits_restore.then(|| AWAITS_RESTORE.to_owned()));
    Ok(Explanation {
        allowed: decision.is_allowed() && refusal.is_none(),
        refusal,
        stale: grounds.is_stale,
        revision: decision.revision,
        reference: known.map(|known| known.reference.to_string()),
        invalid: parsed.as_ref().err().map(ToString::to_string),
        repository: known.and_then(|known| Some(known.repository.as_ref()?.to_string())),
        digest: known.and_then(|known| Some(known.digest?.to_string())),
        runs_as: Some(runs_as),
        exceptions: decision.images.iter().flat_map(|image| image.exceptions.clone()).collect(),
        ended_exceptions,
        policies: explained,
        blocked: others.iter().find_map(|finding| match &finding.reason {
            Reason::Blocked(..) if is_foreign_digest => Some("it is blocked; use another image".to_owned()),
            reason @ Reason::Blocked(..) => Some(format!("{}: {reason}", finding.source())),
            _ => None,
        }),
        blocks_unchecked: others.iter().find_map(|finding| match &finding.reason {
            Reason::BlocksUnchecked(reason) => Some(reason.clone()),
            _ => None,
        }),
        cooldown: others.iter().find(|finding| finding.reason.is_cooldown()).map(|finding| finding.reason.to_string()),
        demands: known
            .map_or(Ok(Vec::new()), |known| demands(state, view, known, known.demands(selected()), now_ms))?,
    })
}

/// `findings` are those of all policies, the most important one first.
fn explain_policy(policy: &Policy, known: Option<&Known>, findings: &[&Finding]) -> PolicyExplanation {
    let rules = policy.rules.iter().map(|rule| {
        let verb = match rule.verb {
            CompiledVerb::Deny => "deny",
            CompiledVerb::Approve => "approve",
            CompiledVerb::Require { .. } => "require",
        };
        let matches = known.is_some_and(|known| applies(rule, known));
        RuleExplanation { name: rule.name.clone(), verb: verb.to_owned(), matches }
    });
    let own = findings.iter().enumerate().filter(|(_, finding)| finding.policy == policy.name);
    let findings = own.map(|(number, finding)| FindingExplanation {
        rule: finding.rule.clone(),
        effect: finding.effect,
        summary: finding.reason.in_short().to_owned(),
        reason: finding.reason.to_string(),
        is_first: number == 0,
    });
    PolicyExplanation {
        name: policy.name.clone(),
        revision: policy.revision,
        mode: policy.mode,
        rules: rules.collect(),
        findings: findings.collect(),
    }
}

fn demands(
    state: &AsOf<'_>,
    view: &View,
    image: &Known,
    demands: BTreeSet<&Demand>,
    now_ms: u64,
) -> Result<Vec<DemandExplanation>, StorageError> {
    let signers = state.documents.signers.iter().map(|signer| signer.name.clone()).collect();
    let any = Demand { signers, kind: APPROVAL.to_owned(), max_age: None };
    // Its name lists all signers, also those of other teams.
    let may_audit = view.client().may(Permission::Audit, None);
    let unasked = (demands.is_empty() && may_audit).then_some(&any);
    let explain = |demand: &Demand| {
        let mut signatures = Vec::new();
        state.any_signature(image, demand, &state.documents.signers, |repository, subject, attached| {
            if !may_audit && !view.sees(repository) {
                return false;
            }
            let Attached { manifest, statement } = attached;
            let manifest = format!("{repository}@{manifest}");
            signatures.push(match statement {
                Ok(statement) => SignatureExplanation {
                    manifest,
                    summary: summary(&statement, image.digest == Some(*subject)),
                    objection: statement.check(subject, demand, now_ms).err().map(|cause| cause.reason),
                    signer: if may_audit && statement.subjects.contains(subject) {
                        missing_signer(&statement)
                    } else {
                        None
                    },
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
