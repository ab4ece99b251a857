//! Why a policy or a block objects to an image, in short and in full.

use std::fmt;

use super::scans::ScanObjection;
use super::{Blocked, SEE_EXPLAIN};
use crate::documents::demand::{APPROVAL, Demand};
use crate::trust::signatures::{Cause, Shortfall};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// The text is not a valid image name.
    Unreadable(String),
    Denied,
    NotApproved,
    /// The image does not meet a requirement.
    Unmet(Requirement),
    /// The image is blocked, for this reason.
    Blocked(Blocked, String),
    /// The image lacks this signed statement, perhaps for this cause.
    Unsigned(Demand, Option<Cause>),
    /// It is not known whether the image has a signed statement, for this reason.
    Undecided(String),
    /// It is not known whether the image or one of its platforms is blocked, for this reason.
    BlocksUnchecked(String),
    /// The image does not meet the requirement `scanned`.
    Scan(ScanObjection),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requirement {
    Exists,
    Digest,
    ImmutableTag,
    MaxAge,
}

impl Reason {
    /// A short description, without a suggestion what to do.
    pub(crate) fn in_short(&self) -> &str {
        match self {
            Self::Unreadable(_) => "not a valid reference",
            Self::Denied => "denied",
            Self::NotApproved => "no rule approves it",
            Self::Unmet(Requirement::Exists) => "not in this registry",
            Self::Unmet(Requirement::Digest) => "not named by its digest",
            Self::Unmet(Requirement::ImmutableTag) => "its tag can be moved",
            Self::Unmet(Requirement::MaxAge) => "too old, or not here",
            Self::Blocked(..) => "blocked",
            Self::Unsigned(_, Some(Cause { shortfall: Shortfall::UnknownImage, .. })) => "unknown image",
            Self::Unsigned(_, Some(Cause { shortfall: Shortfall::Unverified, .. })) => "signature not verified",
            Self::Unsigned(_, Some(Cause { shortfall: Shortfall::TooOld, .. })) => "attestation too old",
            Self::Unsigned(demand, Some(Cause { shortfall: Shortfall::OtherSigner, .. })) => {
                if demand.kind == APPROVAL { "signed by somebody else" } else { "attested by somebody else" }
            }
            Self::Unsigned(demand, _) if demand.kind == APPROVAL => "not signed",
            Self::Unsigned(..) => "not attested",
            Self::Undecided(_) => "signatures unavailable",
            Self::BlocksUnchecked(_) => "not fully checked",
            Self::Scan(objection) => &objection.short,
        }
    }
}

/// The full description, with a suggestion what to do.
impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(error) => write!(out, "the reference is not valid: {error}"),
            Self::Denied => out.write_str("denied; use another image, or ask for the rule to be changed"),
            Self::NotApproved => out.write_str("no rule approves it; use an approved image, or ask for a rule"),
            Self::Unmet(Requirement::Exists) => out.write_str(
                "this registry does not have it; push it first, or try again if it comes from another registry",
            ),
            Self::Unmet(Requirement::Digest) => out.write_str("it must be named by its digest, as in NAME@sha256:…"),
            Self::Unmet(Requirement::ImmutableTag) => {
                out.write_str("its tag can be moved; name it by an immutable tag of this registry, or by its digest")
            }
            Self::Unmet(Requirement::MaxAge) => {
                out.write_str("it is too old, or not in this registry; build and push it again")
            }
            Self::Blocked(Blocked::Itself, reason) => write!(out, "it is blocked ({reason}); use another image"),
            Self::Blocked(Blocked::Part(digest), reason) => write!(
                out,
                "its platform {:.19}… is blocked ({reason}); build that platform again or, if it is harmless, narrow the block \
                 with `flotilla block --platform`",
                digest.to_string()
            ),
            Self::Blocked(Blocked::DeletedTag, reason) => {
                write!(
                    out,
                    "its tag named an image that is blocked ({reason}), and worker nodes may still have it; use another tag"
                )
            }
            Self::Blocked(Blocked::MovedTag, reason) => write!(
                out,
                "its tag named an image that is blocked ({reason}), and worker nodes may still have it; add the digest of the \
                 current one, as the mutating webhook does"
            ),
            Self::Unsigned(demand, None) => write!(out, "it has no {demand}{SEE_EXPLAIN}"),
            Self::Unsigned(demand, Some(cause)) => write!(out, "it has no {demand} ({}){SEE_EXPLAIN}", cause.reason),
            Self::Undecided(reason) => write!(out, "its signatures cannot be checked now: {reason}; try again"),
            Self::Scan(objection) => out.write_str(&objection.text),
            Self::BlocksUnchecked(reason) => write!(out, "it may be blocked or have a blocked platform: {reason}"),
        }
    }
}
