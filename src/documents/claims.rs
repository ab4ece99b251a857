//! The claims of an issuer from which names and groups may be read.

use flotilla_raft::rules::GlobMatcher;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The claim with an e-mail address.
pub(super) const EMAIL: &str = "email";

/// The claims by which issuers say that an e-mail address is verified. The second is that of Entra ID.
const EMAIL_VERIFIED: [&str; 2] = ["email_verified", "xms_edov"];

/// What an issuer says about a client. An unverified e-mail address counts as missing, because at some issuers, people can
/// enter any address.
#[derive(Debug)]
pub(crate) struct TrustedClaims {
    claims: Map<String, Value>,
    /// The address that was left out.
    unverified_email: Option<Value>,
}

/// Why claims do not meet a condition. Cookies hold its position in this list.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Mismatch {
    /// The claim did not arrive.
    Missing,
    /// It is an e-mail address that the issuer has not verified.
    Unverified,
    /// The pattern is one of its values, apart from capitals or a path such as Keycloak's `/payments`.
    Spelling,
    /// None of its values matches.
    OtherValue,
}

impl TrustedClaims {
    /// Takes the claims of one token, or of one response of the userinfo endpoint.
    pub(crate) fn new(mut claims: Map<String, Value>) -> Self {
        let is_true = |value: &Value| *value == true || *value == "true" || *value == "1";
        let is_verified = EMAIL_VERIFIED.iter().filter_map(|name| claims.get(*name)).any(is_true);
        let unverified_email = if is_verified { None } else { claims.remove(EMAIL) };
        Self { claims, unverified_email }
    }

    /// Adds the claims that are missing. The further ones may verify an address by repeating it, but never replace it.
    pub(crate) fn add(&mut self, mut further: Self) {
        if self.unverified_email.as_ref().is_some_and(|address| further.get(EMAIL) != Some(address)) {
            further.claims.retain(|name, _| name != EMAIL && !EMAIL_VERIFIED.contains(&name.as_str()));
        }
        for (name, value) in further.claims {
            self.claims.entry(name).or_insert(value);
        }
    }

    /// The claim with this name, or else the nested one with this path. The names on a path may contain dots themselves.
    pub(super) fn get(&self, path: &str) -> Option<&Value> {
        find(&self.claims, path)
    }

    /// The text of a claim, or the texts in its list.
    pub(super) fn texts(&self, path: &str) -> Vec<&str> {
        match self.get(path) {
            Some(Value::String(text)) => vec![text],
            Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// All claims, even an unverified address. Only for showing them.
    pub(crate) fn as_arrived(&self) -> Map<String, Value> {
        let mut claims = self.claims.clone();
        if let Some(address) = &self.unverified_email {
            claims.insert(EMAIL.to_owned(), address.clone());
        }
        claims
    }

    /// Whether a claim matches a pattern. Of a list, one element is enough.
    pub(super) fn matches(&self, path: &str, pattern: &GlobMatcher) -> bool {
        match self.get(path) {
            Some(Value::String(text)) => pattern.is_match(text),
            Some(Value::Array(values)) => values.iter().filter_map(Value::as_str).any(|text| pattern.is_match(text)),
            Some(value @ (Value::Bool(_) | Value::Number(_))) => pattern.is_match(value.to_string()),
            _ => false,
        }
    }

    /// Why a claim does not match a pattern, given that it does not.
    pub(super) fn mismatch(&self, path: &str, pattern: &GlobMatcher) -> Mismatch {
        let values = match self.get(path) {
            None if path == EMAIL && self.unverified_email.is_some() => return Mismatch::Unverified,
            None | Some(Value::Null) => return Mismatch::Missing,
            Some(Value::Array(values)) => values.as_slice(),
            Some(value) => std::slice::from_ref(value),
        };
        let wanted = pattern.as_str().trim_start_matches('/');
        let is_near = |sent: &str| {
            let last = sent.rsplit_once('/').map_or(sent, |(_, last)| last);
            sent.trim_start_matches('/').eq_ignore_ascii_case(wanted) || last.eq_ignore_ascii_case(wanted)
        };
        if values.iter().filter_map(Value::as_str).any(is_near) { Mismatch::Spelling } else { Mismatch::OtherValue }
    }
}

fn find<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |(dot, _): (usize, &str)| find(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(nested))
}
