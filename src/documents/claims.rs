//! The claims of an issuer from which names and groups may be read.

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
}

fn find<'a>(claims: &'a Map<String, Value>, path: &str) -> Option<&'a Value> {
    let nested = |(dot, _): (usize, &str)| find(claims.get(&path[..dot])?.as_object()?, &path[dot + 1..]);
    claims.get(path).or_else(|| path.match_indices('.').find_map(nested))
}
