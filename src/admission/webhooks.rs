//! The two webhooks, without the network: they turn the body of a request into a response.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use flotilla_raft::named_enum;
use flotilla_storage::StorageError;
use kube::core::admission::{AdmissionResponse, Operation};
use serde_json::{Value, json};

use super::answer;
use super::caller::{Caller, hide_digests};
use super::decide::{Decision, Effect, Facts, Subject, decide, pin};
use super::metrics::{self, ALLOWED, Answered, DENIED, FAILED, UNREGULATED};
use super::review::{Head, HeadOfRequest, Pinning, Review, Unreadable};
use crate::documents::policy::Policy;

/// Why a registry that [awaits its restore](Grounds::awaits_restore) gives no verdict.
pub(super) const AWAITS_RESTORE: &str = "the registry has not restored its policies and blocks yet";

named_enum! {
    /// The two webhooks.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum Webhook {
        /// Replaces tags of this registry with digests.
        Mutate = "mutate",
        /// Allows or denies an object. It does not rely on the result of the other webhook.
        Validate = "validate",
    }
}

/// The data that a decision is based on.
pub(crate) struct Grounds<'a> {
    pub(crate) facts: &'a dyn Facts,
    pub(crate) policies: &'a [Policy],
    /// The current time for calculating ages, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// Whether the data may be stale, because there was no quorum.
    pub(crate) is_stale: bool,
    /// Why no decision is possible, if that is the case.
    pub(crate) refusal: Option<String>,
    /// Whether policies and blocks are still to come from a backup. Denials hold, but nothing can be admitted.
    pub(crate) awaits_restore: bool,
}

/// The response to the API server.
#[derive(Debug, Clone)]
pub(crate) enum Reply {
    Review(Box<WebhookAnswer>),
    /// HTTP 400: the request is not a review.
    BadRequest(String),
}

/// A response, with the data for the log and the metrics.
#[derive(Debug, Clone)]
pub(crate) struct WebhookAnswer {
    pub(crate) response: AdmissionResponse,
    pub(crate) counted: Answered,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) user: String,
    /// Whether the decision may be based on stale data.
    pub(crate) is_stale: bool,
    /// Whether tags stay unpinned because the caller is unknown.
    pub(crate) lacks_key: bool,
}

/// Handles a call.
pub(crate) fn answer(
    webhook: Webhook,
    caller: Caller,
    grounds: &Grounds<'_>,
    body: &[u8],
) -> Result<Reply, StorageError> {
    let review = match Review::parse(body, grounds.facts.rules()) {
        Ok(review) => review,
        Err(Unreadable::NoReview(reason)) => return Ok(Reply::BadRequest(reason)),
        Err(Unreadable::Denied { uid, reason }) => {
            let head = Head::of(body).unwrap_or_default();
            return Ok(Reply::Review(Box::new(unreadable(webhook, &uid, &head, &reason))));
        }
    };
    let request = review.request;
    let missing_template = review.missing_template;
    let subject = Subject {
        namespace: request.namespace.unwrap_or_default(),
        is_template: review.is_template,
        is_fixed: review.pinning.is_fixed,
        system: review.system,
        now_ms: grounds.now_ms,
        account: request.user_info.service_account(),
        images: review.images,
    };
    // An object without images to check is always allowed.
    let is_decided = !subject.images.is_empty() && grounds.refusal.is_none();
    let (mut response, decision, mode) = match &grounds.refusal {
        _ if subject.images.is_empty() => (answer::allowed(&request.uid), ALLOWED, "none"),
        Some(refusal) => (refused(webhook, &request.uid, refusal), FAILED, "none"),
        None => judged(webhook, grounds, &request.uid, &subject, review.pinning)?,
    };
    let mut lacks_key = false;
    if caller == Caller::Unknown {
        // The other call, which has the key, comes first. So this one usually finds nothing to pin.
        lacks_key = response.patch.is_some();
        if lacks_key {
            response = answer::allowed(&request.uid);
        }
        hide_digests(&mut response, &subject.images);
    }
    if let Some(place) = missing_template
        && webhook == Webhook::Validate
        && grounds.policies.iter().any(|policy| policy.selects(&subject.namespace))
    {
        answer::warn_of_missing(&mut response, &place);
    }
    let is_stale = grounds.is_stale && is_decided;
    if is_stale {
        answer::mark_stale(&mut response);
    }
    let resource = match &request.sub_resource {
        Some(part) if !part.is_empty() => format!("{}/{part}", request.resource.resource),
        _ => request.resource.resource,
    };
    let operation = match request.operation {
        Operation::Create => "CREATE",
        Operation::Update => "UPDATE",
        Operation::Delete => "DELETE",
        Operation::Connect => "CONNECT",
    };
    let webhook = webhook.name();
    Ok(Reply::Review(Box::new(WebhookAnswer {
        response,
        counted: Answered { webhook, resource: metrics::resource(&resource), operation, decision, mode },
        namespace: subject.namespace,
        name: request.name,
        user: request.user_info.username.unwrap_or_default(),
        is_stale,
        lacks_key,
    })))
}

/// The response according to the policies, with its labels for the metrics.
fn judged(
    webhook: Webhook,
    grounds: &Grounds<'_>,
    uid: &str,
    subject: &Subject,
    Pinning { is_fixed, kept }: Pinning,
) -> Result<(AdmissionResponse, &'static str, &'static str), StorageError> {
    let Grounds { facts, policies, .. } = *grounds;
    match webhook {
        Webhook::Mutate if is_fixed && kept.is_empty() => Ok((answer::allowed(uid), ALLOWED, "none")),
        Webhook::Mutate => {
            let mut open = subject.clone();
            open.images.retain(|image| !is_fixed && !kept.contains_key(image));
            let (mut pins, decision) = pin(facts, policies, &open)?;
            pins.extend(kept);
            let response = answer::patched(uid, &pins, &decision)
                .unwrap_or_else(|error| answer::denied(uid, &format!("the response cannot be created: {error}")));
            let counted = if decision.is_unregulated() { UNREGULATED } else { ALLOWED };
            Ok((response, counted, mode(&decision)))
        }
        Webhook::Validate => {
            let decision = decide(facts, policies, subject)?;
            if grounds.awaits_restore && decision.is_allowed() {
                return Ok((refused(webhook, uid, AWAITS_RESTORE), FAILED, "none"));
            }
            let counted = match () {
                () if !decision.is_allowed() => DENIED,
                () if decision.is_unregulated() => UNREGULATED,
                () => ALLOWED,
            };
            Ok((answer::decided(uid, &subject.namespace, &decision), counted, mode(&decision)))
        }
    }
}

/// The response if no decision was possible. `validate` denies. `mutate` allows the object unchanged, because
/// `validate` will still check it, unless an operator has removed that webhook in an emergency.
fn refused(webhook: Webhook, uid: &str, reason: &str) -> AdmissionResponse {
    match webhook {
        Webhook::Validate => answer::denied(uid, reason),
        Webhook::Mutate => answer::unpinned(uid, reason),
    }
}

/// The response if there was no decision in time, or none is possible.
pub(crate) fn undecided(webhook: Webhook, head: Head, reason: &str) -> WebhookAnswer {
    let response = refused(webhook, &head.request.uid, reason);
    WebhookAnswer { response, ..unreadable(webhook, "", &head, reason) }
}

/// The response to a review that is invalid except for its uid.
fn unreadable(webhook: Webhook, uid: &str, head: &Head, reason: &str) -> WebhookAnswer {
    let HeadOfRequest { operation, namespace, resource, .. } = &head.request;
    let operations = ["CREATE", "UPDATE", "DELETE", "CONNECT"];
    let counted = Answered {
        webhook: webhook.name(),
        resource: metrics::resource(&resource.resource),
        operation: operations.into_iter().find(|known| known == operation).unwrap_or("none"),
        decision: FAILED,
        mode: "none",
    };
    WebhookAnswer {
        response: answer::denied(uid, reason),
        counted,
        namespace: namespace.clone(),
        name: String::new(),
        user: String::new(),
        is_stale: false,
        lacks_key: false,
    }
}

impl WebhookAnswer {
    /// The review for the API server. Kubernetes expects the patch in base64, but the crate would write a list of
    /// numbers.
    pub(crate) fn review(&self) -> Value {
        let mut review = json!({
            "apiVersion": self.response.types.api_version,
            "kind": self.response.types.kind,
            "response": self.response,
        });
        if let Some(patch) = &self.response.patch {
            review["response"]["patch"] = BASE64_STANDARD.encode(patch).into();
        }
        review
    }
}

fn mode(decision: &Decision) -> &'static str {
    match decision.findings.iter().map(|finding| finding.effect).min() {
        None => "none",
        Some(Effect::Deny) => "enforce",
        Some(Effect::Warn) => "warn",
        Some(Effect::Audit) => "audit",
    }
}
