//! Responses and failures, and what they prove about an operation.

use std::time::Duration;

use bytes::Bytes;
use reqwest::header::HeaderMap;
use serde_json::Value;

const SHOWN_BODY_BYTES: usize = 300;

/// What a client knows about the end of its operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Acknowledged.
    Ok,
    /// Refused: it had no effect and never will.
    Failed,
    /// No answer, or one that proves nothing: it may have had its effect, or may yet.
    Unknown,
    /// An answer with other content than was pushed. No fault excuses this.
    Wrong,
}

/// Why an operation did not succeed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// An answer with a status that is not the wanted one.
    #[error("{request} → {status} {body}")]
    Refused {
        /// Method, node and path.
        request: String,
        /// The answer's status.
        status: u16,
        /// The beginning of the answer's body.
        body: String,
    },
    /// No answer, or one that broke off.
    #[error("{request}: no answer: {reason}")]
    Lost {
        /// Method, node and path.
        request: String,
        /// What happened to the connection.
        reason: String,
        /// Whether the request cannot have reached the node.
        is_unsent: bool,
    },
    /// An answer whose content is not what was pushed.
    #[error("{0}")]
    Wrong(String),
    /// A push that ended before its manifest was sent, so that nothing bears its name.
    #[error(transparent)]
    BeforeTheName(Box<RequestError>),
}

impl RequestError {
    pub(crate) fn lost(request: &str, error: reqwest::Error) -> Self {
        let is_unsent = error.is_connect();
        let reason = format!("{:#}", anyhow::Error::new(error.without_url()));
        Self::Lost { request: request.to_owned(), reason, is_unsent }
    }

    /// What the client knows about its operation. A response with a status of 5xx, or none at all, proves nothing.
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Refused { status, .. } if *status < 500 => Outcome::Failed,
            Self::BeforeTheName(_) => Outcome::Failed,
            Self::Refused { .. } | Self::Lost { .. } => Outcome::Unknown,
            Self::Wrong(_) => Outcome::Wrong,
        }
    }

    /// The status of the answer, if there was one.
    pub fn status(&self) -> Option<u16> {
        match self {
            Self::Refused { status, .. } => Some(*status),
            Self::BeforeTheName(inner) => inner.status(),
            Self::Lost { .. } | Self::Wrong(_) => None,
        }
    }
}

/// A complete answer.
#[derive(Clone, Debug)]
pub struct Reply {
    /// Method, node and path of the request.
    pub request: String,
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    /// From the request's first byte to the answer's last.
    pub took: Duration,
}

impl Reply {
    /// A header's first value.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON; null if it is none.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }

    /// The codes of an OCI error body.
    pub fn codes(&self) -> Vec<String> {
        let document = self.json();
        let errors = document["errors"].as_array().cloned().unwrap_or_default();
        errors.iter().filter_map(|error| Some(error["code"].as_str()?.to_owned())).collect()
    }

    /// The path and query of the `Location` header.
    pub fn location(&self) -> Result<String, RequestError> {
        let location =
            self.header("location").ok_or_else(|| RequestError::Wrong(format!("{} → no Location", self.request)))?;
        Ok(path_of(location).to_owned())
    }

    /// The reply, if its status is one of these.
    pub fn expect(self, allowed: &[u16]) -> Result<Self, RequestError> {
        if allowed.contains(&self.status) {
            return Ok(self);
        }
        let shown = &self.body[..self.body.len().min(SHOWN_BODY_BYTES)];
        Err(RequestError::Refused {
            body: String::from_utf8_lossy(shown).into_owned(),
            request: self.request,
            status: self.status,
        })
    }
}

/// The path and query of a URL; a path stays as it is.
pub fn path_of(location: &str) -> &str {
    match location.split_once("://") {
        Some((_, rest)) => rest.find('/').map_or("/", |slash| &rest[slash..]),
        None => location,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_proves_that_nothing_happened() {
        let refused = |status| RequestError::Refused { request: String::new(), status, body: String::new() };
        let lost = || RequestError::Lost { request: String::new(), reason: String::new(), is_unsent: false };
        assert_eq!(refused(404).outcome(), Outcome::Failed);
        assert_eq!(refused(503).outcome(), Outcome::Unknown);
        assert_eq!(lost().outcome(), Outcome::Unknown);
        let before = RequestError::BeforeTheName(Box::new(lost()));
        assert_eq!(before.outcome(), Outcome::Failed);
    }
}
