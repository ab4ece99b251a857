//! Signatures and attestations of images, as cosign makes them.
//!
//! [`search`] finds them in the state of this node, and [`formats`] verifies each one. That leaves a [`Statement`]: what is
//! said about which images, and by which signers. A certificate that comes with a signature only counts if a signer's root
//! verifies it ([`keyless`]).

pub(crate) mod formats;
mod keyless;
mod predicate;
pub(crate) mod search;
pub(crate) mod signing;

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::Digest;
use quick_cache::sync::Cache;

use crate::documents::demand::{APPROVAL, Demand, is_of_type, short_type};
use crate::values::sigstore::SigningCertificate;
use crate::values::timestamp::{self, rfc3339};

/// How many verified signatures are remembered.
const VERIFIED_MAX: usize = 10_000;

/// How far the clock of whoever made a statement may be ahead.
const CLOCK_AHEAD: Duration = Duration::from_secs(10 * 60);

/// What somebody has signed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Statement {
    /// The signers that have signed it.
    pub(crate) signers: Vec<String>,
    /// If there is none: a method that cannot be verified, but whose signatures look like this one.
    pub(crate) perhaps_made_with: Option<&'static str>,
    /// The manifests that it is about.
    pub(crate) subjects: Vec<Digest>,
    /// The type of its predicate.
    pub(crate) kind: String,
    /// The time in its signed text, in milliseconds since the Unix epoch.
    pub(crate) time_ms: Option<u64>,
    /// If it is keyless: who made it, or claims to.
    pub(crate) certificate: Option<SigningCertificate>,
    /// Whether that was verified with another root than the public one.
    pub(crate) has_own_root: bool,
    /// The keyless signers whose root verifies it, but who have not made it, each with the difference.
    pub(crate) mismatches: Vec<(String, String)>,
    /// The keyless signers whose root does not verify the statement, each with the reason.
    pub(crate) failures: Vec<(String, String)>,
    /// The keyless signers whose identity it claims, but whose root lacks its authority or log.
    pub(crate) outdated_roots: Vec<String>,
}

/// Why a signature cannot be used.
pub(crate) enum Unusable {
    /// It is invalid; a retry will not help.
    Invalid(String),
    /// It cannot be read now.
    Unread(String),
}

/// What an image has instead of a statement that counts. The later ones say more.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortfall {
    /// Nothing that is valid and about this image.
    Unsigned,
    /// This registry does not have the image.
    UnknownImage,
    /// A keyless one that the signer's root does not verify.
    Unverified,
    OtherSigner,
    TooOld,
}

/// Why a statement does not meet a demand, or why an image has none that does.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cause {
    pub(crate) shortfall: Shortfall,
    pub(crate) reason: String,
}

impl Shortfall {
    pub(crate) fn because(self, reason: impl Into<String>) -> Cause {
        Cause { shortfall: self, reason: reason.into() }
    }
}

impl Statement {
    /// Whether a root has verified its certificate.
    pub(crate) fn is_certified(&self) -> bool {
        self.signed_ms().is_some()
    }

    /// When it was made, in milliseconds since the Unix epoch: by its own text, or else by a log or a timestamp authority.
    pub(crate) fn made_ms(&self) -> Option<u64> {
        self.time_ms.or(self.signed_ms())
    }

    fn signed_ms(&self) -> Option<u64> {
        self.certificate.as_ref()?.signed_ms
    }

    /// Checks whether it meets a demand for a manifest.
    ///
    /// # Errors
    /// Why it does not.
    pub(crate) fn check(&self, subject: &Digest, demand: &Demand, now_ms: u64) -> Result<(), Cause> {
        if !self.signers.iter().any(|signer| demand.signers.contains(signer)) {
            return Err(self.not_by(&demand.signers));
        }
        if !self.subjects.contains(subject) {
            return Err(Shortfall::Unsigned.because("it is about another image"));
        }
        if !is_of_type(&self.kind, &demand.kind) {
            return Err(Shortfall::Unsigned.because(match demand.kind.as_str() {
                APPROVAL => format!(
                    "an attestation does not approve an image; to require it, write `attested: {{type: {}, by: [{}]}}`",
                    short_type(&self.kind),
                    self.signers.join(", ")
                ),
                _ => "it is not an attestation of this type".to_owned(),
            }));
        }
        let Some(max_age) = demand.max_age else { return Ok(()) };
        let undated = || Shortfall::Unsigned.because("its signed text does not say when it was made");
        let time_ms = self.made_ms().ok_or_else(undated)?;
        if Duration::from_millis(time_ms.saturating_sub(now_ms)) > CLOCK_AHEAD {
            return Err(Shortfall::Unsigned.because(format!("it is dated in the future ({})", rfc3339(time_ms))));
        }
        match Duration::from_millis(now_ms.saturating_sub(time_ms)) <= max_age {
            true => Ok(()),
            false => Err(Shortfall::TooOld.because(format!("it is older than {}", timestamp::duration(max_age)))),
        }
    }

    /// Why none of these signers has signed it.
    fn not_by(&self, signers: &[String]) -> Cause {
        let first = |reasons: &[(String, String)]| {
            reasons.iter().find(|(signer, _)| signers.contains(signer)).map(|(_, reason)| reason.clone())
        };
        if let Some(difference) = first(&self.mismatches) {
            return Shortfall::OtherSigner.because(format!("somebody else made it: {difference}"));
        }
        if let Some(failure) = first(&self.failures) {
            return Shortfall::Unverified.because(failure);
        }
        if signers.is_empty() && self.certificate.is_some() && !self.is_certified() {
            return Shortfall::Unverified
                .because("Sigstore's public root does not verify it, so a signer needs its `root`");
        }
        if signers.is_empty() {
            return Shortfall::OtherSigner.because("there is no signer yet");
        }
        let signers = signers.join(" or ");
        Shortfall::OtherSigner.because(match (&self.certificate, self.perhaps_made_with) {
            (Some(_), _) => format!("it is keyless, and was not made with the key of {signers}"),
            (None, Some(method)) => {
                format!("it was not made with the key of {signers}, or it uses {method}, which cannot be verified")
            }
            (None, None) => format!("it was made with a key that is not that of {signers}"),
        })
    }
}

/// Whether an image has what a policy demands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Proof {
    Found,
    /// With the cause, if there is more to say than that nothing is attached.
    Missing(Option<Cause>),
    /// A signature that may count cannot be read now, for this reason.
    Undecided(String),
}

/// The results of verifications, by a hash of the layer and the signers. They stay valid whatever documents change.
pub(crate) struct VerifiedStatements(Cache<Digest, Result<Arc<Statement>, String>>);

impl VerifiedStatements {
    /// Remembers this many.
    pub(crate) fn up_to(count: usize) -> Self {
        Self(Cache::new(count))
    }
}

impl Default for VerifiedStatements {
    fn default() -> Self {
        Self::up_to(VERIFIED_MAX)
    }
}

#[cfg(test)]
mod tests {
    use flotilla_storage::Algorithm;

    use super::*;
    use crate::documents::demand::statement_type;

    #[test]
    fn an_spdx_statement_of_any_version_meets_a_demand_without_one() {
        let subject = Digest::of(Algorithm::Sha256, b"image");
        let meets = |kind: &str, demanded: &str| {
            let signers = vec!["ci".to_owned()];
            let demand =
                Demand { signers: signers.clone(), kind: statement_type(demanded).expect("valid"), max_age: None };
            let statement =
                Statement { signers, subjects: vec![subject], kind: kind.to_owned(), ..Statement::default() };
            statement.check(&subject, &demand, 0).is_ok()
        };
        assert!(meets("https://spdx.dev/Document", "spdxjson"));
        assert!(meets("https://spdx.dev/Document/v2.3", "spdxjson"));
        assert!(meets("https://spdx.dev/Document/v3", "spdx"));
        assert!(!meets("https://spdx.dev/Document/vague", "spdxjson"));
        assert!(!meets("https://spdx.dev/Document/v2.2", "https://spdx.dev/Document/v2.3"));
        assert!(!meets("https://spdx.dev/Document", "https://spdx.dev/Document/v2.3"));
        assert!(!meets("https://slsa.dev/provenance/v1/v2", "slsaprovenance1"));
    }
}
