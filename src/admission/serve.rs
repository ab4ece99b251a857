//! The port of the webhooks: handles requests and time limits.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::http::StatusCode;
use actix_web::http::header::RETRY_AFTER;
use actix_web::{HttpRequest, HttpResponse, ResponseError as _, web};
use bytes::Bytes;
use tokio::time::timeout;

use super::Admission;
use super::basis::UNREADABLE;
use super::caller::Caller;
use super::lookups::Lookups;
use super::metrics::{DENIED, Denial, FAILED};
use super::review::{Head, Review};
use super::webhooks::{AWAITS_RESTORE, Reply, Webhook, WebhookAnswer, answer, undecided};
use crate::documents::images::ImageRules;
use crate::http::body::read_body;
use crate::http::memory::Share;
use crate::http::request::query;
use crate::process::blocking::blocking;
use crate::values::timestamp::rfc3339;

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
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum timeout that a client can request (Kubernetes allows 30 s).
const TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// A stopping node closes this port after so long without a review, and at the latest after the second time.
const QUIET_FOR: Duration = Duration::from_secs(1);
const DRAINED_WITHIN: Duration = Duration::from_secs(5);

/// Why a node that has fallen behind a working majority neither admits nor pins.
const UNFIT: &str = "this node is unfit, so its policies, blocks and tags may be old";

/// The validating webhook.
pub(crate) async fn validate(admission: Arc<Admission>, request: HttpRequest, payload: web::Payload) -> HttpResponse {
    call(Webhook::Validate, &admission, &request, payload).await
}

/// The mutating webhook.
pub(crate) async fn mutate(admission: Arc<Admission>, request: HttpRequest, payload: web::Payload) -> HttpResponse {
    call(Webhook::Mutate, &admission, &request, payload).await
}

/// The validating webhook, asked a second time in case the first call is lost (ADR 0017). It only allows or denies: the
/// first call is the one that is counted, logged and annotated.
pub(crate) async fn confirm(admission: Arc<Admission>, request: HttpRequest, payload: web::Payload) -> HttpResponse {
    match review(Webhook::Validate, &admission, &request, payload).await {
        Ok((mut answer, unavailable)) => {
            answer.response.warnings = None;
            answer.response.audit_annotations.clear();
            respond(&admission, &answer, unavailable)
        }
        Err(refusal) => refusal,
    }
}

/// Readiness probe: whether this node can make decisions.
pub(crate) async fn readyz(admission: Arc<Admission>) -> HttpResponse {
    if admission.readiness.is_stopping() {
        return HttpResponse::ServiceUnavailable().body("this node is stopping\n");
    }
    if let Some(ailment) = admission.consensus.why_unfit() {
        return HttpResponse::ServiceUnavailable().body(format!("this node is unfit, because {ailment}\n"));
    }
    if !admission.is_readable_within(PROBE_TIMEOUT / 2).await {
        return HttpResponse::ServiceUnavailable().body(format!("{UNREADABLE}\n"));
    }
    // Must check by itself: once this fails, the node receives no reviews that would update the result.
    let is_stale = admission.catch_up(PROBE_TIMEOUT).await;
    match blocking(move || admission.standing(is_stale).refusal).await {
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
    let (answer, unavailable) = match review(webhook, admission, request, payload).await {
        Ok(reviewed) => reviewed,
        Err(refusal) => return refusal,
    };
    admission.metrics.answered(answer.counted.clone(), began.elapsed(), answer.is_stale);
    if answer.lacks_key {
        admission.callers.note_unpinned();
    }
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

/// Returns the answer, and the reason if this node cannot decide anything. The error is the response to a request that is
/// not a review.
async fn review(
    webhook: Webhook,
    admission: &Arc<Admission>,
    request: &HttpRequest,
    payload: web::Payload,
) -> Result<(Box<WebhookAnswer>, Option<String>), HttpResponse> {
    let began = Instant::now();
    let caller = admission.caller(request).map_err(|refusal| *refusal)?;
    *admission.called.lock() = Some(began);
    let limit = deadline(query(request, "timeout").as_deref());
    let mut memory = admission.bodies.share();
    let body = timeout(limit, read_body(request, payload, BODY_MAX, limit, &mut memory)).await;
    let body = match body {
        Ok(Ok(body)) => body,
        Ok(Err(error)) => return Err(error.error_response()),
        Err(_) => return Err(HttpResponse::RequestTimeout().body("the body did not arrive in time\n")),
    };
    let mut decided = None;
    if admission.is_readable_within(limit / 8).await {
        let left = limit.mul_f64(DECIDED_WITHIN).saturating_sub(began.elapsed());
        decided = timeout(left, decide(admission, webhook, caller, limit / 4, body.clone(), memory)).await.ok();
    }
    let (reply, unavailable) = match decided {
        // A majority has newer blocks, policies and tags, so another node must decide. A denial holds, because
        // `failurePolicy: Ignore` would turn a 503 into an approval.
        Some((Reply::Review(answer), _))
            if answer.is_stale && answer.response.allowed && admission.consensus.why_unfit().is_some() =>
        {
            (without_decision(webhook, &body, UNFIT), Some(UNFIT.to_owned()))
        }
        Some(decided) => decided,
        None if admission.is_readable_within(Duration::ZERO).await => {
            (without_decision(webhook, &body, "there was no decision within the time limit; retry"), None)
        }
        None => (without_decision(webhook, &body, UNREADABLE), Some(UNREADABLE.to_owned())),
    };
    match reply {
        Reply::BadRequest(reason) => {
            tracing::warn!(target: "flotilla::admission", ?webhook, reason, "received an invalid review");
            Err(HttpResponse::BadRequest().body(format!("{reason}\n")))
        }
        Reply::Review(answer) => Ok((answer, unavailable)),
    }
}

/// Returns the reply, and the reason if this node cannot decide anything.
async fn decide(
    admission: &Arc<Admission>,
    webhook: Webhook,
    caller: Caller,
    max_wait: Duration,
    body: Bytes,
    memory: Share,
) -> (Reply, Option<String>) {
    let review = body.clone();
    let images = move |rules: &ImageRules| {
        let images = Review::parse(&review, rules).map(|review| review.images).unwrap_or_default();
        images.into_iter().map(|image| image.text).collect()
    };
    let (lookups, is_stale) = Lookups::for_images(admission, images, max_wait).await;
    let admission = admission.clone();
    let review = body.clone();
    let decided = blocking(move || {
        // This continues after a timeout, and the body uses memory until it ends.
        let _memory = memory;
        match admission.on_grounds(is_stale, &lookups, |grounds, _| answer(webhook, caller, grounds, &review)) {
            Ok(answered) => answered,
            Err(error) => {
                tracing::error!(%error, "cannot decide a review");
                (without_decision(webhook, &review, UNREADABLE), Some(UNREADABLE.to_owned()))
            }
        }
    });
    decided.await.unwrap_or_else(|error| {
        let is_bug = matches!(error, flotilla_storage::StorageError::Panicked);
        let reason = if is_bug { "internal error; see the node's log" } else { "this node is stopping" };
        (without_decision(webhook, &body, reason), None)
    })
}

/// The HTTP response. `unavailable` is why this node cannot decide anything.
fn respond(admission: &Admission, answer: &WebhookAnswer, unavailable: Option<String>) -> HttpResponse {
    let mut response = HttpResponse::Ok();
    let is_undecided = answer.counted.decision == FAILED;
    // The API server keeps using a connection after its node has left the Service. If the machine dies, each idle connection
    // would let one review time out, however much later.
    response.force_close();
    let reason = match unavailable {
        Some(reason) if is_undecided && !answer.response.allowed => reason,
        _ => return response.json(answer.review()),
    };
    // Then the API server asks again, perhaps another node. If none can decide, that would only hide the reason.
    if reason == UNFIT || (admission.consensus.quorum_reachable() && reason != AWAITS_RESTORE) {
        response.insert_header((RETRY_AFTER, "1"));
    }
    // `failurePolicy` only applies to a call that fails, not to a denial.
    // The API server only shows the reason if it comes as a `Status`.
    let status =
        serde_json::json!({"kind": "Status", "apiVersion": "v1", "status": "Failure", "code": 503, "message": reason});
    response.status(StatusCode::SERVICE_UNAVAILABLE).json(status)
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

impl Admission {
    async fn is_readable_within(&self, limit: Duration) -> bool {
        timeout(limit, self.consensus.wait_until_readable()).await.unwrap_or(false)
    }

    /// Waits until the API server no longer sends reviews to this stopping node.
    pub(crate) async fn drain(&self) {
        let began = Instant::now();
        let is_called = || self.called.lock().is_some_and(|called| called.elapsed() < QUIET_FOR);
        while is_called() && began.elapsed() < DRAINED_WITHIN {
            tokio::time::sleep(QUIET_FOR / 10).await;
        }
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
