//! Why requests to nodes fail, and which of them are repeated.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use actix_web::http::header::HttpDate;
use anyhow::{anyhow, bail};
use parking_lot::Mutex;
use reqwest::header::DATE;
use reqwest::{Response, StatusCode};
use serde::Deserialize;

use super::sent_login::SentLogin;
use crate::terminal::output::complain;
use crate::values::timestamp::{now, to_second};

/// How long to repeat work that fails temporarily.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// The pause before work is repeated.
pub(crate) const PAUSE: Duration = Duration::from_secs(1);

/// After this time, the reason for repeating work is printed again.
const TOLD_AGAIN_AFTER: Duration = Duration::from_secs(20);

/// A node refuses a proof of the secret that is a minute ahead of its clock. The header `Date` may be a few seconds old.
const CLOCKS_DIFFER_FROM: Duration = Duration::from_secs(55);

#[derive(Deserialize)]
struct Errors {
    errors: Vec<OneError>,
}

#[derive(Deserialize)]
struct OneError {
    code: String,
    message: String,
}

/// Why the cluster secret does not log in. Waiting does not help.
#[derive(Debug, thiserror::Error)]
pub(super) enum UnusableSecret {
    #[error("the cluster secret is only used with https://. Use --user, or the URL http://127.0.0.1:5000 on the node")]
    PlainHttp,
    #[error("{0} does not accept the cluster secret: it belongs to another cluster, or the clocks differ")]
    Refused(String),
    #[error(
        "{node} does not accept the cluster secret, and the clocks differ: it is {there} there, and {here} on this machine. \
         Correct the wrong one"
    )]
    ClocksDiffer { node: String, there: String, here: String },
}

impl UnusableSecret {
    /// Why the sender of this response has refused a proof.
    pub(super) fn refused_in(response: &Response) -> Self {
        let date = response.headers().get(DATE).and_then(|date| date.to_str().ok());
        Self::refused(response.url().origin().ascii_serialization(), date, now())
    }

    fn refused(node: String, date: Option<&str>, here: Duration) -> Self {
        let date = date.and_then(|date| date.parse::<HttpDate>().ok());
        match date.and_then(|date| SystemTime::from(date).duration_since(UNIX_EPOCH).ok()) {
            Some(there) if there.abs_diff(here) >= CLOCKS_DIFFER_FROM => {
                Self::ClocksDiffer { node, there: to_second(there.as_secs()), here: to_second(here.as_secs()) }
            }
            _ => Self::Refused(node),
        }
    }
}

/// No node has answered, or none can serve the request for now. This has an exit status of its own.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct NoAnswer(pub(crate) String);

/// Why a request failed.
pub(crate) enum Failure {
    /// The same request would fail again.
    Final(anyhow::Error),
    /// No node answered, or it was busy.
    Temporary(anyhow::Error),
}

impl Failure {
    /// The reason.
    pub(crate) fn into_error(self) -> anyhow::Error {
        match self {
            Self::Final(error) | Self::Temporary(error) => error,
        }
    }

    /// Replaces the many layers in which the HTTP library wraps the reason for a response that has broken off.
    fn in_plain_words(self) -> Self {
        let is_cut_off = |error: &anyhow::Error| error.downcast_ref().is_some_and(reqwest::Error::is_decode);
        match self {
            Self::Temporary(error) if is_cut_off(&error) => {
                Self::Temporary(anyhow!("cannot read the response: {}", error.root_cause()))
            }
            other => other,
        }
    }
}

/// The context of an error that was temporary, but lasted too long.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum GaveUp {
    #[error("gave up after a minute")]
    AfterAMinute,
    /// The registry wants no requests for longer than that.
    #[error("stopped (run this again later to continue)")]
    AtOnce,
}

/// Returns the response if its status is a success.
pub(crate) async fn succeeded(answer: Response) -> Result<Response, Failure> {
    let status = answer.status();
    let is_final = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
    accepted(answer).await.map_err(if is_final { Failure::Final } else { Failure::Temporary })
}

/// Repeats work that fails temporarily for up to a minute after the first failure, as during an election or while a node
/// restarts.
///
/// # Errors
/// The last failure; with the context [`GaveUp`] if it was temporary.
pub(crate) async fn with_retries<T>(mut work: impl AsyncFnMut() -> Result<T, Failure>) -> anyhow::Result<T> {
    let mut failing_since = None;
    loop {
        let result = work().await.map_err(Failure::in_plain_words);
        // Not since the beginning: the first node may have failed in the middle of a large blob.
        let since = *failing_since.get_or_insert_with(Instant::now);
        match result {
            Ok(done) => return Ok(done),
            Err(Failure::Final(error)) => return Err(error),
            Err(Failure::Temporary(error)) if error.is::<UnusableSecret>() => return Err(error),
            Err(Failure::Temporary(error)) if since.elapsed() > RETRY_TIMEOUT => {
                return Err(error.context(GaveUp::AfterAMinute));
            }
            Err(Failure::Temporary(error)) => tell_retry(format!("{error:#}")),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Says why work is repeated, unless that has just been said: many requests may fail for one reason.
fn tell_retry(reason: String) {
    static LAST: Mutex<Option<(String, Instant)>> = Mutex::new(None);
    let mut last = LAST.lock();
    if last.as_ref().is_none_or(|(told, at)| *told != reason || at.elapsed() >= TOLD_AGAIN_AFTER) {
        complain(format_args!("{reason}; trying again"));
        *last = Some((reason, Instant::now()));
    }
}

/// Returns the response if its status is a success.
pub(crate) async fn accepted(answer: Response) -> anyhow::Result<Response> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let origin = answer.url().origin().ascii_serialization();
    let login = answer.extensions().get::<SentLogin>().cloned();
    let body = answer.text().await.unwrap_or_default();
    if let Some(SentLogin { description, advice }) = login {
        bail!("{origin} refuses {description}: {}. {advice}", refusal(status, &body));
    }
    let advice = match status {
        StatusCode::UNAUTHORIZED => ". Run `flotilla login URL`, or use --user NAME or --secret-file FILE",
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::GATEWAY_TIMEOUT => {
            bail!(NoAnswer(refusal(status, &body)))
        }
        _ => "",
    };
    bail!("{}{advice}", refusal(status, &body))
}

/// Corrects the refusal of a command that needs `admin`, but begins with a request for which `audit` is enough.
pub(crate) fn if_not_admin(error: anyhow::Error) -> anyhow::Error {
    match format!("{error:#}").split_once("needs the permission audit") {
        Some((before, after)) => anyhow::anyhow!("{before}needs the permission admin{after}"),
        None => error,
    }
}

/// The reason in the body of an error.
pub(crate) fn refusal(status: StatusCode, body: &str) -> String {
    match serde_json::from_str::<Errors>(body) {
        Ok(Errors { errors }) if !errors.is_empty() => {
            let reason = |error: OneError| match error.code.as_str() {
                // The code for everything that has no code in the specification. It would not help the user.
                "UNSUPPORTED" => error.message,
                code => format!("{} ({code})", error.message),
            };
            let reasons: Vec<_> = errors.into_iter().map(reason).collect();
            reasons.join("; ")
        }
        _ => {
            let advice = match status {
                StatusCode::NOT_FOUND => " (is this a node of Flotilla?)",
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if !body.is_empty() => {
                    " (this response is not from Flotilla: check the URL, and any proxy in between)"
                }
                _ => "",
            };
            format!("status {status}: {}{advice}", body.chars().take(200).collect::<String>().trim())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_told_in_the_nodes_own_words() {
        let body = r#"{"errors":[{"code":"DENIED","message":"tag v1 is immutable","detail":null}]}"#;
        assert_eq!(refusal(StatusCode::FORBIDDEN, body), "tag v1 is immutable (DENIED)");
        assert_eq!(refusal(StatusCode::BAD_GATEWAY, "<html>"), "status 502 Bad Gateway: <html>");
        assert!(refusal(StatusCode::UNAUTHORIZED, "<html>").contains("not from Flotilla"));
    }

    #[test]
    fn clocks_that_differ_are_named_with_their_times() {
        let refused = |date| UnusableSecret::refused("n1".to_owned(), date, Duration::ZERO).to_string();
        let ahead = refused(Some("Tue, 10 Feb 1970 00:00:00 GMT"));
        assert!(
            ahead.contains("it is 1970-02-10T00:00:00Z there, and 1970-01-01T00:00:00Z on this machine"),
            "{ahead}"
        );
        for date in [Some("Thu, 01 Jan 1970 00:00:02 GMT"), Some("soon"), None] {
            assert!(refused(date).contains("another cluster"));
        }
    }

    #[tokio::test]
    async fn a_secret_that_cannot_be_used_is_not_tried_again() {
        let mut attempts = 0;
        let result: anyhow::Result<()> = with_retries(async || {
            attempts += 1;
            Err(Failure::Temporary(anyhow::Error::new(UnusableSecret::PlainHttp).context("cannot ask the node")))
        })
        .await;
        assert!(result.is_err() && attempts == 1);
    }
}
