//! Which rules and exceptions apply to an image. What admits an image needs proof of its name, tag and digest; what stops it
//! does not.

use flotilla_raft::Tag;
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;

use super::Known;
use crate::documents::exception::Exception;
use crate::documents::image_pattern::Pattern;
use crate::documents::policy::{CompiledRule, CompiledVerb, Mode, Otherwise, Policy};

/// What policies that are evaluated together say about the approval of an image. Nothing else in one policy affects
/// another.
#[derive(Clone, Copy, Default)]
pub(crate) struct Approvals {
    /// Whether a policy denies what is not approved.
    is_needed: bool,
    pub(super) is_given: bool,
    /// Whether the image would also be approved without its tag.
    is_given_without_tag: bool,
}

impl Approvals {
    /// The approvals of the enforced policies, which are evaluated together.
    pub(crate) fn enforced<'a>(policies: impl Iterator<Item = &'a Policy>, known: &Known) -> Self {
        let enforced = policies.filter(|policy| policy.mode == Mode::Enforce);
        enforced.fold(Self::default(), |approvals, policy| approvals.with(policy, known))
    }

    /// The approvals that count for a policy. A policy that is not enforced is evaluated as if it were, in addition to
    /// the enforced ones.
    pub(crate) fn beside(self, policy: &Policy, known: &Known) -> Self {
        if policy.mode == Mode::Enforce { self } else { self.with(policy, known) }
    }

    fn with(self, policy: &Policy, known: &Known) -> Self {
        let approves = |tag| {
            policy.rules.iter().any(|rule| matches!(rule.verb, CompiledVerb::Approve) && approved(rule, known, tag))
        };
        Self {
            is_needed: self.is_needed || policy.default == Otherwise::Deny,
            is_given: self.is_given || approves(known.proven_tag.as_ref()),
            is_given_without_tag: self.is_given_without_tag || approves(None),
        }
    }
}

/// Whether a rule applies to an image.
pub(crate) fn applies(approvals: Approvals, rule: &CompiledRule, known: &Known) -> bool {
    match rule.verb {
        CompiledVerb::Approve => approved(rule, known, known.proven_tag.as_ref()),
        CompiledVerb::Deny => objectionable(rule, known, deniable_tag(approvals, known)),
        CompiledVerb::Require { .. } => objectionable(rule, known, required_tag(known)),
    }
}

/// Whether a rule is about an image, whatever its exceptions say.
pub(crate) fn covers(rule: &CompiledRule, known: &Known) -> bool {
    may_be(&rule.images, known, known.reference.tag.as_ref())
}

/// The tag that requirements consider. It needs no proof, which images of other registries often lack.
pub(super) fn required_tag(known: &Known) -> Option<&Tag> {
    if known.reference.digest.is_some() && Bug::IgnoreTagBeforeDigest.is_planted() {
        return None;
    }
    known.reference.tag.as_ref()
}

/// The tag that denials consider. Before a digest it is only a label, unless the image owes its approval to it: what a
/// tag approves, that tag must also be able to deny.
pub(super) fn deniable_tag(approvals: Approvals, known: &Known) -> Option<&Tag> {
    let needs_tag = approvals.is_needed && !approvals.is_given_without_tag;
    if known.reference.digest.is_none() || needs_tag { known.proven_tag.as_ref() } else { None }
}

/// Whether a denial or a requirement applies to an image with this tag.
pub(super) fn objectionable(rule: &CompiledRule, known: &Known, tag: Option<&Tag>) -> bool {
    may_be(&rule.images, known, tag) && !is_excepted(rule, known)
}

/// Whether an approval applies to an image with this tag.
fn approved(rule: &CompiledRule, known: &Known, tag: Option<&Tag>) -> bool {
    is_surely(&rule.images, known, tag) && !is_excepted(rule, known)
}

fn is_excepted(rule: &CompiledRule, known: &Known) -> bool {
    exceptions_for(rule, known).any(|exception| exception.findings.is_none() && !exception.has_ended(known.now_ms))
}

/// The exceptions of a rule that concern an image, also those that have ended. One to an approval matches as a requirement does,
/// and the others as an approval does.
pub(crate) fn exceptions_for<'a>(rule: &'a CompiledRule, known: &'a Known) -> impl Iterator<Item = &'a Exception> {
    let written = known.reference.tag.as_ref();
    let is_covered = !rule.exceptions.is_empty() && may_be(&rule.images, known, written);
    let names = move |patterns: &Vec<Pattern>| match rule.verb {
        CompiledVerb::Approve => may_be(patterns, known, written),
        CompiledVerb::Deny | CompiledVerb::Require { .. } => is_surely(patterns, known, known.proven_tag.as_ref()),
    };
    let all = rule.exceptions.iter();
    all.filter(move |it| is_covered && it.selects(&known.namespace) && it.images.as_ref().is_none_or(names))
}

/// Whether a pattern matches an image with this tag, under any of its names.
fn may_be(patterns: &[Pattern], known: &Known, tag: Option<&Tag>) -> bool {
    let is_named = |pattern: &Pattern| known.names().any(|name| pattern.matches_name(name));
    // The digest that the tag points at counts, too, because it is what would run.
    let is_about = |pattern: &Pattern| matches(pattern, tag, known.digest.as_ref());
    patterns.iter().any(|pattern| is_about(pattern) && is_named(pattern))
}

/// Whether a pattern matches an image with this tag, under the name in the reference. The same image under another name may
/// come from another registry.
fn is_surely(patterns: &[Pattern], known: &Known, tag: Option<&Tag>) -> bool {
    // The tag may move before the image is pulled, so the digest only counts if it is part of the reference.
    let digest = if known.is_pinned { known.digest.as_ref() } else { None };
    let is_about = |pattern: &Pattern| matches(pattern, tag, digest);
    patterns.iter().any(|pattern| is_about(pattern) && pattern.matches_name(&known.name))
}

fn matches(pattern: &Pattern, tag: Option<&Tag>, digest: Option<&Digest>) -> bool {
    pattern.tag.as_ref().is_none_or(|wanted| tag.is_some_and(|tag| wanted.is_match(tag.as_str())))
        && pattern.digest.as_ref().is_none_or(|wanted| digest.is_some_and(|digest| wanted.is_match(digest.to_string())))
}
