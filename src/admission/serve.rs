//! The port of the webhooks: handles requests, time limits and stale data.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::http::StatusCode;
use actix_web::http::header::RETRY_AFTER;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, web};
use bytes::Bytes;
use flotilla_storage::StorageError;
use tokio::time::timeout;

use super::Admission;
use super::explain::{Explanation, explain};
use super::fetch::fetch;
use super::hooks::{Grounds, Reply, Webhook, WebhookAnswer, answer, undecided};
use super::metrics::{DENIED, Denial, FAILED};
use super::review::{Head, Review};
use super::state::{AsOf, Compiled, NoDocuments};
use crate::config::WithoutQuorum;
use crate::documents::images::ImageRules;
use crate::documents::policy::Policy;
use crate::http::body::read_body;
use crate::http::memory::Share;
use crate::http::request::query;
use crate::timestamp::rfc3339;

/// The maximum size of a review, in bytes. It contains an object of up to the API server's own limit, and its previous
/// version.
const BODY_MAX: u64 = 8 << 20;

/// The share of the client's timeout in which we respond.
const SHARE: f64 = 0.8;

/// The share of that time for a decision. The rest is for a response without one.
const DECIDED_WITHIN: f64 = 0.95;

/// The time limit if the client does not send a timeout.
const DEADLINE: Duration = Duration::from_secs(2);

/// How long the readiness probe waits for a quorum. Kubernetes gives a probe one second.
const PROBE_PATIENCE: Duration = Duration::from_millis(500);

/// Read barriers that fail within this time of each other count as one period of stale data. Probes cause one every ten
/// seconds.
const ASKED_WITHIN: Duration = Duration::from_secs(60);

/// The maximum timeout that a client can request (Kubernetes allows 30 s).
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A stopping node closes this port after so long without a review, and at the latest after the second time.
const QUIET_FOR: Duration = Duration::from_secs(1);
const DRAINED_WITHIN: Duration = Duration::from_secs(5);

/// Why a node cannot decide anything.
const BEHIND: &str = "this node has not caught up with the cluster since it was started";
const UNREADABLE: &str = "this node cannot read its state";

/// The validating webhook.
pub(crate) async fn validate(admission: Arc<Admission>, request: HttpRequest, payload: web::Payload) -> HttpResponse {
    call(Webhook::Validate, &admission, &request, payload).await
}

/// The mutating webhook.
pub(crate) async fn mutate(admission: Arc<Admission>, request: HttpRequest, payload: web::Payload) -> HttpResponse {
    call(Webhook::Mutate, &admission, &request, payload).await
}

/// Readiness probe: whether this node can make decisions.
pub(crate) async fn readyz(admission: Arc<Admission>) -> HttpResponse {
    if admission.readiness.is_stopping() {
        return HttpResponse::ServiceUnavailable().body("this node is stopping\n");
    }
    // Must check by itself: once this fails, the node receives no reviews that would update the result.
    let is_stale = admission.catch_up(PROBE_PATIENCE).await;
    match web::block(move || admission.standing(is_stale).refusal).await {
        Ok(None) => HttpResponse::Ok().body("ready\n"),
        Ok(Some(reason)) => HttpResponse::ServiceUnavailable().body(format!("{reason}\n")),
        Err(_) => HttpResponse::ServiceUnavailable().body("this node is stopping\n"),
    }
}

async fn call(
    webhook: Webhook,
    admission: &Arc<Admission>,
    request: &HttpRequest,
    payload: web::Payload,
) -> HttpResponse {
    let began = Instant::now();
    *admission.called.lock() = Some(began);
    let limit = deadline(query(request, "timeout").as_deref());
    let mut memory = admission.bodies.share();
    let body = timeout(limit, read_body(request, payload, BODY_MAX, limit, &mut memory)).await;
    let body = match body {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => return error.error_response(),
        Err(_) => return HttpResponse::build(StatusCode::REQUEST_TIMEOUT).body("the body did not arrive in time\n"),
    };
    let left = limit.mul_f64(DECIDED_WITHIN).saturating_sub(began.elapsed());
    let decided = timeout(left, decide(admission, webhook, limit / 4, body.clone(), memory)).await;
    let (reply, unavailable) = decided.unwrap_or_else(|_| {
        (without_decision(webhook, &body, "there was no decision within the time limit; retry"), None)
    });
    match reply {
        Reply::BadRequest(reason) => {
            tracing::warn!(target: "flotilla::admission", ?webhook, reason, "received an invalid review");
            HttpResponse::BadRequest().body(format!("{reason}\n"))
        }
        Reply::Review(answer) => {
            admission.metrics.answered(answer.counted.clone(), began.elapsed(), answer.is_stale);
            if answer.counted.decision == DENIED {
                admission.metrics.denied(Denial {
                    time: rfc3339(admission.consensus.now_ms()),
                    namespace: answer.namespace.clone(),
                    name: answer.name.clone(),
                    reason: answer.response.result.message.clone(),
                });
            }
            log(&answer, began.elapsed());
            respond(admission, &answer, unavailable)
        }
    }
}

/// Returns the reply, and the reason if this node cannot decide anything.
async fn decide(
    admission: &Arc<Admission>,
    webhook: Webhook,
    patience: Duration,
    body: Bytes,
    memory: Share,
) -> (Reply, Option<String>) {
    let review = body.clone();
    let images = move |rules: &ImageRules| {
        let images = Review::parse(&review, rules).map(|review| review.images).unwrap_or_default();
        images.into_iter().map(|image| image.text).collect()
    };
    fetch(admission, images, 2 * patience).await;
    let is_stale = admission.catch_up(patience).await;
    let (now_ms, admission) = (admission.consensus.now_ms(), admission.clone());
    let review = body.clone();
    let decided = web::block(move || {
        // This continues after a timeout, and the body uses memory until it ends.
        let _memory = memory;
        let Standing { facts, policies, refusal, is_unavailable } = admission.standing(is_stale);
        let grounds = Grounds { facts: &facts, policies: &policies, now_ms, is_stale, refusal };
        match answer(webhook, &grounds, &review) {
            Ok(reply) => (reply, grounds.refusal.filter(|_| is_unavailable)),
            Err(error) => {
                tracing::error!(%error, "cannot decide a review");
                (without_decision(webhook, &review, UNREADABLE), Some(UNREADABLE.to_owned()))
            }
        }
    });
    decided.await.unwrap_or_else(|_| (without_decision(webhook, &body, "this node is stopping"), None))
}

/// The HTTP response. `unavailable` is why this node cannot decide anything.
fn respond(admission: &Admission, answer: &WebhookAnswer, unavailable: Option<String>) -> HttpResponse {
    let (mut response, is_undecided) = (HttpResponse::Ok(), answer.counted.decision == FAILED);
    // The API server keeps using a connection after its node has left the Service.
    if is_undecided || admission.readiness.is_stopping() {
        response.force_close();
    }
    let Some(reason) = unavailable.filter(|_| is_undecided && !answer.response.allowed) else {
        return response.json(answer.review());
    };
    // Then the API server asks again, perhaps another node. If none can decide, that would only hide the reason.
    if admission.consensus.quorum_reachable() {
        response.insert_header((RETRY_AFTER, "1"));
    }
    // `failurePolicy` only applies to a call that fails, not to a denial.
    response.status(StatusCode::SERVICE_UNAVAILABLE).content_type("text/plain; charset=utf-8").body(reason)
}

/// Responds without a decision. This needs the uid from the body; without it, the request is not a review.
fn without_decision(webhook: Webhook, body: &[u8], reason: &str) -> Reply {
    match Head::of(body) {
        Some(head) => Reply::Review(Box::new(undecided(webhook, head, reason))),
        None => Reply::BadRequest(reason.to_owned()),
    }
}

/// The time limit for a request. The API server sends its own timeout as `?timeout=5s`.
fn deadline(asked: Option<&str>) -> Duration {
    let asked = asked.and_then(|text| humantime::parse_duration(text).ok()).filter(|asked| !asked.is_zero());
    asked.map_or(DEADLINE, |asked| asked.min(TIMEOUT_MAX).mul_f64(SHARE))
}

fn log(answer: &WebhookAnswer, took: Duration) {
    let response = &answer.response;
    let note = |key: &str| response.audit_annotations.get(key).map(String::as_str).unwrap_or_default();
    tracing::info!(
        target: "flotilla::admission",
        webhook = answer.counted.webhook,
        uid = response.uid,
        resource = answer.counted.resource,
        operation = answer.counted.operation,
        namespace = answer.namespace,
        name = answer.name,
        user = answer.user,
        decision = answer.counted.decision,
        mode = answer.counted.mode,
        policy = note("policy"),
        pinned = note("pinned"),
        denied = note("denied"),
        warned = note("warned"),
        audited = note("audited"),
        digest = note("digest"),
        revision = note("revision"),
        reason = response.result.message,
        stale = answer.is_stale,
        duration_ms = took.as_millis() as u64,
        "reviewed"
    );
}

/// The data that a response is based on.
struct Standing {
    facts: AsOf,
    policies: Arc<Vec<Policy>>,
    /// Why no decision is possible, if that is the case.
    refusal: Option<String>,
    /// Whether the cause is this node, and not an option or a document.
    is_unavailable: bool,
}

impl Admission {
    /// Reads the current data for decisions. `is_stale` says that there is no quorum to confirm it. Blocks.
    fn standing(&self, is_stale: bool) -> Standing {
        let (registry, revision) = (self.consensus.registry().clone(), self.consensus.applied_index());
        let (documents, unreadable) = match self.documents.at(&registry, revision) {
            Ok(documents) => (documents, None),
            Err(error) => (Compiled::default(), Some(error)),
        };
        let Compiled { policies, rules, .. } = documents;
        let (refusal, is_unavailable) = match (self.too_stale(is_stale), unreadable) {
            (Some(reason), _) => (Some(reason), false),
            _ if !self.readiness.has_caught_up() => (Some(BEHIND.to_owned()), true),
            (None, Some(NoDocuments::Storage(error))) => (Some(format!("{UNREADABLE}: {error}")), true),
            (None, unreadable) => (unreadable.map(|error| error.to_string()), false),
        };
        Standing { facts: AsOf { registry, rules, revision }, policies, refusal, is_unavailable }
    }

    /// Why this node answers reviews with 503, if it does. Blocks.
    pub(crate) fn unavailable(&self) -> Option<String> {
        let Standing { refusal, is_unavailable, .. } = self.standing(!self.consensus.quorum_reachable());
        refusal.filter(|_| is_unavailable)
    }

    /// Waits until the API server no longer sends reviews to this stopping node. Each response closes its connection: the API
    /// server would not repeat a review that it sends while the node closes one.
    pub(crate) async fn drain(&self) {
        let began = Instant::now();
        let is_called = || self.called.lock().is_some_and(|called| called.elapsed() < QUIET_FOR);
        while is_called() && began.elapsed() < DRAINED_WITHIN {
            tokio::time::sleep(QUIET_FOR / 10).await;
        }
    }

    /// Why the options forbid decisions with this node's data, if they do.
    fn too_stale(&self, is_stale: bool) -> Option<String> {
        if !is_stale {
            return None;
        }
        let stale_for = self.stale.lock().map_or(Duration::ZERO, |(since, _)| since.elapsed());
        let (settings, lost) = (&self.config.admission, self.consensus.quorum_lost_for().max(stale_for));
        match (settings.without_quorum, settings.max_staleness) {
            (WithoutQuorum::Deny, _) => Some(
                "the registry has no quorum, and admission.without_quorum is deny: bring back a majority of its nodes"
                    .into(),
            ),
            (WithoutQuorum::Local, Some(limit)) if lost > limit => Some(format!(
                "the registry has no quorum, and this node's data may be {} s old, more than \
                 admission.max_staleness allows",
                lost.as_secs()
            )),
            (WithoutQuorum::Local, _) => None,
        }
    }

    /// Waits for up to `patience` until this node is up to date. Returns whether its data may be stale.
    pub(super) async fn catch_up(&self, patience: Duration) -> bool {
        let is_stale = !matches!(timeout(patience, self.consensus.read_barrier()).await, Ok(Ok(())));
        let (mut stale, now) = (self.stale.lock(), Instant::now());
        // If the last failure was long ago, nothing is known about the time since then, so a new period starts.
        let since = stale.filter(|(_, last)| now - *last < ASKED_WITHIN).map_or(now, |(since, _)| since);
        *stale = is_stale.then_some((since, now));
        drop(stale);
        if !is_stale {
            self.readiness.caught_up();
        }
        is_stale
    }

    /// Explains the decision on an image in a pod.
    pub(super) fn explained(&self, is_stale: bool, namespace: &str, image: &str) -> Result<Explanation, StorageError> {
        let Standing { facts, policies, refusal, .. } = self.standing(is_stale);
        let now_ms = self.consensus.now_ms();
        let grounds = Grounds { facts: &facts, policies: &policies, now_ms, is_stale, refusal };
        explain(&grounds, namespace, image)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_comes_before_the_caller_stops_waiting() {
        assert_eq!(deadline(Some("5s")), Duration::from_secs(4));
        assert_eq!(deadline(Some("10s")), Duration::from_secs(8));
        assert_eq!(deadline(Some("1m")), Duration::from_secs(24));
        for odd in [None, Some(""), Some("0s"), Some("soon"), Some("-1s")] {
            assert_eq!(deadline(odd), DEADLINE, "{odd:?}");
        }
    }
}
