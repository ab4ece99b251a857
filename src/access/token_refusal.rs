//! Why the token of an issuer logs nobody in.

use std::fmt;

/// The bearer of the token sees all of it. So does `flotilla status` if there is a remedy.
#[derive(Debug)]
pub(crate) struct TokenRefusal {
    pub(super) reason: String,
    /// Only set if the issuer has signed the token, and an operator can help. Then neither text repeats a part of the token.
    pub(super) remedy: Option<String>,
}

impl TokenRefusal {
    /// A refusal that is no problem of the node: anyone could have made the token, or it is meant to fail.
    pub(super) fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into(), remedy: None }
    }

    /// The refusal of a token with a valid signature, for a reason that an operator can fix.
    pub(super) fn fixable(reason: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { reason: reason.into(), remedy: Some(remedy.into()) }
    }
}

impl fmt::Display for TokenRefusal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.remedy {
            Some(remedy) => write!(out, "{}. {remedy}", self.reason),
            None => out.write_str(&self.reason),
        }
    }
}
