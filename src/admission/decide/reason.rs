//! Why a policy or a block objects to an image, in short and in full.

use std::fmt;

use super::Blocked;
use super::scans::{ScanConsequence, ScanObjection};
use crate::documents::demand::{APPROVAL, Demand};
use crate::trust::signatures::{Cause, Shortfall};

/// An objection. A cause comes before whatever it may entail.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reason {
    /// The text is not a valid image name.
    Unreadable(String),
    /// The image is blocked, for this reason.
    Blocked(Blocked, String),
    /// A rule denies the image, perhaps because its tag matches this pattern.
    Denied(Option<String>),
    /// With another name of the same repository, if a rule approves that.
    NotApproved(Option<String>),
    /// The upstream has not had the image for long enough, as this text says.
    Cooldown(String),
    /// The image may be in its cooldown, and its upstream cannot be asked, for this reason.
    AgeUnknown(String),
    /// A requirement cannot be met, because the repository lacks the tag.
    NoSuchTag,
    /// It is not known whether the image has a signed statement, for this reason.
    Undecided(String),
    /// The image lacks this signed statement, perhaps for this cause.
    Unsigned(Demand, Option<Cause>),
    /// The image does not meet the requirement `scanned`.
    Scan(ScanObjection),
    /// The image does not meet a requirement.
    Unmet(Requirement),
    /// The image that the tag names has passed, but the pod does not name its digest.
    Unpinned,
    /// It is not known whether the image or one of its platforms is blocked, for this reason.
    BlocksUnchecked(String),
    /// As [`Reason::AgeUnknown`], where a denial could stop a cold start or a pod with its own login.
    CooldownUnchecked(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Requirement {
    Exists,
    MaxAge,
    Digest,
    ImmutableTag,
}

impl Reason {
    /// Whether pinning would end the objection.
    pub(super) fn is_lack_of_digest(&self) -> bool {
        matches!(self, Self::Unpinned | Self::Unmet(Requirement::Digest | Requirement::ImmutableTag))
    }

    /// Whether the objection may end at any moment, without a change of the image.
    pub(super) fn is_pending(&self) -> bool {
        matches!(self, Self::Undecided(_) | Self::Scan(ScanObjection { consequence: ScanConsequence::Pending, .. }))
    }

    /// Whether the cooldown of an upstream stops the image for now.
    pub(crate) fn is_cooldown(&self) -> bool {
        matches!(self, Self::Cooldown(_) | Self::AgeUnknown(_))
    }

    /// A short description, without a suggestion what to do.
    pub(crate) fn in_short(&self) -> &str {
        match self {
            Self::Unreadable(_) => "not a valid reference",
            Self::Denied(_) => "denied",
            Self::NotApproved(_) => "no rule approves it",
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
            Self::Cooldown(_) => "too new",
            Self::AgeUnknown(_) | Self::CooldownUnchecked(_) => "age not checked",
            Self::NoSuchTag => "no such tag",
            Self::Unpinned => "not pinned",
            Self::Scan(objection) => &objection.short,
        }
    }
}

/// The full description, with a suggestion what to do.
impl fmt::Display for Reason {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(error) => write!(out, "the reference is not valid: {error}"),
            Self::Denied(Some(tags)) => write!(out, "tags that match {tags:?} are denied; use another tag, or ask for the rule to be changed"),
            Self::Denied(None) => out.write_str("denied; use another image, or ask for the rule to be changed"),
            Self::NotApproved(Some(name)) => write!(out, "no rule approves it under this name; write {name} instead"),
            Self::NotApproved(None) => out.write_str("no rule approves it; use an approved image, or ask for a rule"),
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
                "its platform {:.19}… is blocked ({reason}); build that platform again or, if it is harmless, ask an \
                 administrator to narrow the block to the other platforms",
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
            Self::Unsigned(demand, None) => write!(out, "it has no {demand}; {}", remedy(demand)),
            Self::Unsigned(demand, Some(Cause { shortfall: Shortfall::UnknownImage, reason })) => {
                write!(out, "{reason}, so it has no {demand}; check the name, or push it here first")
            }
            Self::Unsigned(demand, Some(cause)) => write!(out, "it has no {demand} ({}); {}", cause.reason, remedy(demand)),
            Self::Cooldown(reason) => out.write_str(reason),
            Self::AgeUnknown(reason) => write!(out, "it may be too new for its upstream's min_age: {reason}; try again later"),
            Self::CooldownUnchecked(reason) => write!(out, "it may be too new for its upstream's min_age: {reason}"),
            Self::NoSuchTag => out.write_str("its repository has no such tag; check the name, or push it first"),
            Self::Unpinned => out.write_str(
                "its tag was not replaced with its digest, so another image could run than the one that was checked; add the \
                 digest, as in NAME:TAG@sha256:…, or try again. If this persists, the mutating webhook is not working",
            ),
            Self::Undecided(reason) => write!(out, "its signatures cannot be checked now: {reason}; try again"),
            Self::Scan(objection) => out.write_str(&objection.text),
            Self::BlocksUnchecked(reason) => write!(out, "it may be blocked or have a blocked platform: {reason}"),
        }
    }
}

fn remedy(demand: &Demand) -> &'static str {
    if demand.kind == APPROVAL { "have it signed" } else { "have it attested" }
}
