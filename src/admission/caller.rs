//! Who may learn the digests of private images from the webhooks (docs/adr/0042). Every pod can reach their port.
//!
//! Every caller gets a decision, so no pod is unchecked because a key is missing or outdated. But only a caller that is
//! known to be an API server gets tags pinned, and sees digests that its review does not contain.

use std::time::{Duration, Instant};

use actix_web::{HttpRequest, HttpResponse};
use flotilla_raft::level;
use kube::core::admission::AdmissionResponse;
use parking_lot::Mutex;

use super::Admission;
use super::decide::Image;
use crate::process::problems::{Problem, ProblemKind};

/// How often a refused caller is logged, and for how long a caller is a problem.
const LOGGED_EVERY: Duration = Duration::from_secs(10);
const REPORTED_FOR: Duration = Duration::from_secs(10 * 60);

/// With this many hexadecimal digits in a row, a text may have a digest, even a shortened one.
const DIGEST_DIGITS_MIN: usize = 12;

/// What is known about the sender of a review.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    /// It has the key, a listed address or a client certificate. Without logins, every caller counts as this.
    ApiServer,
    /// It may be any pod.
    Unknown,
}

/// When callers were last seen, for the problems that a wrong registration causes.
#[derive(Default)]
pub(super) struct SeenCallers {
    /// The address of a caller that `admission.callers` does not name, and when it was refused.
    refused: Mutex<Option<(String, Instant)>>,
    with_key: Mutex<Option<Instant>>,
    /// When a tag stayed unpinned, because its caller had no key.
    unpinned: Mutex<Option<Instant>>,
}

impl SeenCallers {
    pub(super) fn note_unpinned(&self) {
        *self.unpinned.lock() = Some(Instant::now());
    }
}

impl Admission {
    /// The key for the configuration of the mutating webhook; `None` if it needs none.
    pub(crate) fn webhook_key(&self) -> Option<String> {
        self.config.needs_webhook_key().then(|| self.secret.get().webhook_key())
    }

    /// Identifies the sender of a review. The error is the response to one that `admission.callers` does not name.
    pub(super) fn caller(&self, request: &HttpRequest) -> Result<Caller, Box<HttpResponse>> {
        self.check_address(request)?;
        if request.match_info().get("key").is_some_and(|key| self.secret.get().accepts_webhook_key(key)) {
            *self.callers.with_key.lock() = Some(Instant::now());
            return Ok(Caller::ApiServer);
        }
        // Until the upgrade is complete, the webhooks may be registered for a release that has no key.
        let is_key_needed = self.config.needs_webhook_key() && self.consensus.level() >= level::WEBHOOK_KEYS;
        Ok(if is_key_needed { Caller::Unknown } else { Caller::ApiServer })
    }

    fn check_address(&self, request: &HttpRequest) -> Result<(), Box<HttpResponse>> {
        let callers = &self.config.admission.callers;
        let address = request.peer_addr().map(|peer| peer.ip().to_canonical());
        if callers.is_empty() || address.is_some_and(|address| callers.iter().any(|network| network.contains(&address)))
        {
            return Ok(());
        }
        let address = address.map(|address| address.to_string()).unwrap_or_default();
        let mut refused = self.callers.refused.lock();
        if refused.as_ref().is_none_or(|(_, at)| at.elapsed() > LOGGED_EVERY) {
            tracing::warn!(target: "flotilla::admission", address, "refused a review: admission.callers does not name its sender");
            *refused = Some((address.clone(), Instant::now()));
        }
        Err(Box::new(HttpResponse::Forbidden().body(format!("admission.callers does not name {address}\n"))))
    }

    /// The problem that the API server seems to be taken for a stranger.
    pub(crate) fn caller_problem(&self) -> Option<Problem> {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| at.elapsed() < REPORTED_FOR);
        let name = &self.config.name;
        if let Some((address, refused_at)) = self.callers.refused.lock().clone()
            && is_recent(Some(refused_at))
            && !is_recent(*self.called.lock())
        {
            let message = format!("the only reviews come from {address}, and are refused, so `failurePolicy` decides");
            let remedy = "If that is the API server, add the address to `admission.callers`";
            return Some(Problem::new(ProblemKind::PodsUnchecked, name, message, remedy));
        }
        if is_recent(*self.callers.unpinned.lock()) && !is_recent(*self.callers.with_key.lock()) {
            let message = "tags are not pinned, because the mutating webhook is called without its key";
            let remedy = "Register the webhooks again with `flotilla policy webhooks`, or let the nodes patch those of the Helm chart";
            return Some(Problem::new(ProblemKind::PodsUnchecked, name, message, remedy));
        }
        None
    }
}

/// Takes all digests out of a response, except those in the images of its review.
pub(super) fn hide_digests(response: &mut AdmissionResponse, images: &[Image]) {
    let warnings = response.warnings.iter_mut().flatten();
    for text in warnings.chain(response.audit_annotations.values_mut()).chain([&mut response.result.message]) {
        *text = without_digests(text, |digits| images.iter().any(|image| image.text.contains(digits)));
    }
}

fn without_digests(text: &str, is_known: impl Fn(&str) -> bool) -> String {
    let mut shown = String::with_capacity(text.len());
    for part in text.split_inclusive(|letter: char| !letter.is_ascii_hexdigit()) {
        let digits = part.trim_end_matches(|letter: char| !letter.is_ascii_hexdigit());
        if digits.len() < DIGEST_DIGITS_MIN || is_known(digits) {
            shown.push_str(part);
        } else {
            shown.push('…');
            shown.push_str(part[digits.len()..].trim_start_matches('…'));
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_digests_that_the_caller_has_sent_stay() {
        let sent = "ab".repeat(32);
        let other = "cd".repeat(32);
        let text = format!("app@sha256:{sent}: its platform sha256:{other:.12}… is blocked; a=sha256:{other}");
        assert_eq!(
            without_digests(&text, |digits| sent.contains(digits)),
            format!("app@sha256:{sent}: its platform sha256:… is blocked; a=sha256:…")
        );
    }
}
