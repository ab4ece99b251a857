//! Signatures and attestations of images, as cosign makes them.
//!
//! [`search`] finds them in the state of this node, and [`formats`] verifies each one. That leaves a [`Statement`]: what is
//! said about which images, and by which signers. No key is ever taken from a signature.

pub(crate) mod formats;
mod predicate;
pub(crate) mod search;

use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::Digest;
use quick_cache::sync::Cache;

use crate::documents::demand::{APPROVAL, Demand};
use crate::timestamp::{self, rfc3339};

/// How many verified signatures are remembered.
const VERIFIED_MAX: usize = 10_000;

/// How far the clock of whoever made a statement may be ahead.
const CLOCK_AHEAD: Duration = Duration::from_secs(10 * 60);

/// What somebody has signed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Statement {
    /// The signers whose key verifies it.
    pub(crate) signers: Vec<String>,
    /// If there is none: a method that cannot be verified, but whose signatures look like this one.
    pub(crate) perhaps_made_with: Option<&'static str>,
    /// The manifests that it is about.
    pub(crate) subjects: Vec<Digest>,
    /// The type of its predicate.
    pub(crate) kind: String,
    /// The time in its signed text, in milliseconds since the Unix epoch.
    pub(crate) time_ms: Option<u64>,
}

impl Statement {
    /// Checks whether it meets a demand for a manifest.
    ///
    /// # Errors
    /// Why it does not.
    pub(crate) fn check(&self, subject: &Digest, demand: &Demand, now_ms: u64) -> Result<(), String> {
        if !self.signers.iter().any(|signer| demand.signers.contains(signer)) {
            let method =
                self.perhaps_made_with.map(|method| format!(", or it uses {method}, which cannot be verified"));
            let signers = demand.signers.join(" or ");
            return Err(format!("it was not made with the key of {signers}{}", method.unwrap_or_default()));
        }
        if !self.subjects.contains(subject) {
            return Err("it is about another image".to_owned());
        }
        if self.kind != demand.kind {
            let reason = if demand.kind == APPROVAL {
                "an attestation does not approve an image"
            } else {
                "it is not an attestation of this type"
            };
            return Err(reason.to_owned());
        }
        let Some(max_age) = demand.max_age else { return Ok(()) };
        let time_ms = self.time_ms.ok_or("its signed text does not say when it was made")?;
        if Duration::from_millis(time_ms.saturating_sub(now_ms)) > CLOCK_AHEAD {
            return Err(format!("it is dated in the future ({})", rfc3339(time_ms)));
        }
        match Duration::from_millis(now_ms.saturating_sub(time_ms)) <= max_age {
            true => Ok(()),
            false => Err(format!("it is older than {}", timestamp::duration(max_age))),
        }
    }
}

/// Whether an image has what a policy demands.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Proof {
    Found,
    /// With the cause, if there is more to say than that nothing is attached.
    Missing(Option<String>),
    /// A signature that may count cannot be read now, for this reason.
    Undecided(String),
}

/// The results of verifications, by a hash of the layer and the keys. They stay valid whatever documents change.
pub(crate) struct VerifiedStatements(Cache<Digest, Result<Arc<Statement>, String>>);

impl Default for VerifiedStatements {
    fn default() -> Self {
        Self(Cache::new(VERIFIED_MAX))
    }
}
