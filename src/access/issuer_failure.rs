//! Why a node cannot get the keys of an issuer: a few words for clients, and the whole error for operators.

use std::fmt;

use flotilla_raft::network::ConnectionFailure;
use tokio::time::error::Elapsed;

use crate::process::outgoing;
use crate::values::escape;

/// The most characters of an error that are kept. The issuer chooses parts of it.
const DETAILS_MAX: usize = 600;

/// A failed attempt to read what an issuer publishes. Anyone may see what it displays.
#[derive(Debug, Clone)]
pub(crate) struct IssuerFailure {
    issuer: String,
    /// Whether the connection has failed, the time has run out, or the status was 5xx.
    is_silent: bool,
    /// The status, or what is wrong with the connection.
    cause: Option<String>,
    /// Only for operators, because it names addresses.
    details: String,
    /// What operators can do.
    pub(super) remedy: &'static str,
}

impl IssuerFailure {
    /// A failure of the OpenID Connect issuer at this URL.
    pub(super) fn of_open_id(url: &str, error: &anyhow::Error) -> Self {
        let mut failure = Self {
            issuer: url.to_owned(),
            is_silent: is_timeout(error),
            cause: None,
            details: details(error),
            remedy: "Compare `url` in `flotilla get issuer` with the settings at the issuer",
        };
        let request = error.chain().find_map(|error| error.downcast_ref::<reqwest::Error>());
        if let Some(status) = request.and_then(reqwest::Error::status) {
            failure.is_silent = status.is_server_error();
            failure.cause = Some(format!("status {status}"));
        } else if let Some(request) = request
            && !request.is_builder()
        {
            let connection = ConnectionFailure::of(request);
            failure.is_silent = !connection.is_from_a_server();
            failure.cause = Some(outgoing::explain(&connection));
            failure.remedy = "Check `url` and `ca` in `flotilla get issuer`, and the issuer's certificate";
        }
        if failure.is_silent {
            failure.remedy =
                "Check that the issuer runs and that this node can reach it, and `url` in `flotilla get issuer`";
        }
        failure
    }

    /// A failure of the API server, which issues the tokens of ServiceAccounts.
    pub(super) fn of_kubernetes(error: &anyhow::Error) -> Self {
        let is_silent = match error.downcast_ref::<kube::Error>() {
            Some(kube::Error::Api(refused)) => refused.code >= 500,
            Some(_) => true,
            None => is_timeout(error),
        };
        Self {
            issuer: "kubernetes".to_owned(),
            is_silent,
            cause: None,
            details: details(error),
            remedy: "Check that this node can reach the API server, and may read /openid/v1/jwks there",
        }
    }

    /// What is wrong, for operators.
    pub(super) fn reason(&self) -> String {
        format!("{}: {}", self.summary(), self.details)
    }

    fn summary(&self) -> String {
        let verdict = if self.is_silent { "does not answer" } else { "cannot be used" };
        match &self.cause {
            Some(cause) => format!("the issuer {} {verdict} ({cause})", self.issuer),
            None => format!("the issuer {} {verdict}", self.issuer),
        }
    }
}

impl fmt::Display for IssuerFailure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step =
            if self.is_silent { "try again later" } else { "an administrator finds the reason in `flotilla status`" };
        write!(out, "{}; {step}", self.summary())
    }
}

fn is_timeout(error: &anyhow::Error) -> bool {
    error.chain().any(|error| error.is::<Elapsed>())
}

fn details(error: &anyhow::Error) -> String {
    escape::line(&format!("{error:#}")).chars().take(DETAILS_MAX).collect()
}
