//! What a policy demands to be signed: the image itself, or a statement about it.

use std::fmt;
use std::time::Duration;

use flotilla_raft::{DocumentKind, DocumentName};
use serde::{Deserialize, Serialize};

#[cfg(test)]
use super::stand_ins;
use crate::values::duration;
use crate::values::timestamp;

/// The type of statement that `cosign sign` makes. Only this one approves an image: CI signs failed scans with the same key.
pub(crate) const APPROVAL: &str = "https://sigstore.dev/cosign/sign/v1";

/// The type of an SBOM in SPDX. GitHub appends the version of SPDX, as in `/v2.3`, and cosign does not.
const SPDX: &str = "https://spdx.dev/Document";

/// The earliest warning before an attestation becomes too old.
const NOTICE_MAX: Duration = Duration::from_secs(7 * 24 * 60 * 60);

/// The types for which `cosign attest --type` has short names.
const SHORT_NAMES: [(&str, &str); 10] = [
    ("vuln", "https://cosign.sigstore.dev/attestation/vuln/v1"),
    ("custom", "https://cosign.sigstore.dev/attestation/v1"),
    ("slsaprovenance", "https://slsa.dev/provenance/v0.2"),
    ("slsaprovenance02", "https://slsa.dev/provenance/v0.2"),
    ("slsaprovenance1", "https://slsa.dev/provenance/v1"),
    ("spdx", SPDX),
    ("spdxjson", SPDX),
    ("cyclonedx", "https://cyclonedx.org/bom"),
    ("link", "https://in-toto.io/Link/v1"),
    ("openvex", "https://openvex.dev/ns"),
];

/// The requirement `attested`, as it is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(crate) struct Attested {
    /// The type of the statement: the URI of its predicate, or a short name of `cosign attest --type`, such as `vuln`,
    /// `spdxjson` or `cyclonedx`.
    #[serde(rename = "type")]
    kind: String,
    /// One of these signers must have signed the statement.
    #[cfg_attr(test, schema(value_type = Vec<stand_ins::Name>, min_items = 1))]
    by: Vec<String>,
    /// The maximum age of the statement, measured from the timestamp inside it, or else from the verified time of
    /// its keyless signature.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<stand_ins::DurationText>))]
    max_age: Option<String>,
}

/// A statement about an image that one of some signers must have made.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand {
    pub(crate) signers: Vec<String>,
    /// The type of its predicate.
    pub(crate) kind: String,
    pub(crate) max_age: Option<Duration>,
}

impl Demand {
    /// How long before an attestation becomes too old operators are warned.
    pub(crate) fn notice(&self) -> Duration {
        self.max_age.map_or(Duration::ZERO, |age| (age / 4).min(NOTICE_MAX))
    }

    /// Reads the requirement `signed`.
    ///
    /// # Errors
    /// It is invalid. The message begins with the field.
    pub(super) fn signed(signers: Vec<String>) -> Result<Self, String> {
        Ok(Self { signers: names("signed", signers)?, kind: APPROVAL.to_owned(), max_age: None })
    }

    /// Reads the requirement `attested`.
    pub(super) fn attested(Attested { kind, by, max_age }: Attested) -> Result<Self, String> {
        let max_age = max_age
            .as_deref()
            .map(duration::parse)
            .transpose()
            .map_err(|error| format!("attested.max_age: {error}"))?;
        if max_age.is_some_and(|age| age.is_zero()) {
            return Err("attested.max_age: must be greater than 0".to_owned());
        }
        let kind = statement_type(&kind).map_err(|reason| format!("attested.type: {reason}"))?;
        Ok(Self { signers: names("attested.by", by)?, kind, max_age })
    }
}

/// Reads the type of a statement: a URI, or one of cosign's short names.
pub(crate) fn statement_type(text: &str) -> Result<String, String> {
    let text = text.trim();
    match SHORT_NAMES.iter().find(|(short, _)| *short == text) {
        Some((_, uri)) => Ok((*uri).to_owned()),
        None if reqwest::Url::parse(text).is_ok() => Ok(text.to_owned()),
        None => Err(format!("expected a URI, or one of {}", SHORT_NAMES.map(|(short, _)| short).join(", "))),
    }
}

/// Whether a statement of the type `kind` is one of the type `wanted`. SPDX without a version stands for all versions.
pub(crate) fn is_of_type(kind: &str, wanted: &str) -> bool {
    if wanted == SPDX
        && let Some(version) = kind.strip_prefix(SPDX).and_then(|rest| rest.strip_prefix("/v"))
    {
        return version.starts_with(|first: char| first.is_ascii_digit());
    }
    kind == wanted
}

/// The short name of a type of statement, or else its URI.
pub(crate) fn short_type(uri: &str) -> &str {
    SHORT_NAMES.iter().find(|(_, long)| is_of_type(uri, long)).map_or(uri, |(short, _)| short)
}

fn names(field: &str, signers: Vec<String>) -> Result<Vec<String>, String> {
    match signers.iter().find(|name| DocumentName::new(DocumentKind::Signer, name).is_err()) {
        Some(odd) => Err(format!("{field}: {odd:.60} cannot be the name of a signer")),
        None if signers.is_empty() => Err(format!("{field}: name at least one signer")),
        None => Ok(signers),
    }
}

impl fmt::Display for Demand {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind.as_str() {
            APPROVAL => out.write_str("signature")?,
            kind => write!(out, "attestation of type {kind}")?,
        }
        if !self.signers.is_empty() {
            write!(out, " by {}", self.signers.join(" or "))?;
        }
        self.max_age.map_or(Ok(()), |age| write!(out, " from the last {}", timestamp::duration(age)))
    }
}
