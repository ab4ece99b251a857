//! Which rules and exceptions apply to an image. What admits an image needs proof of its name, tag and digest; what stops it
//! does not.

use flotilla_raft::Tag;
use flotilla_storage::Digest;
use flotilla_storage::planted::Bug;

use super::Known;
use crate::documents::exception::Exception;
use crate::documents::image_pattern::Pattern;
use crate::documents::policy::{CompiledRule, CompiledVerb, Mode, Policy};

/// Whether any of the enforced policies approves an image. Nothing else in one policy affects another.
pub(super) fn is_approved<'a>(mut policies: impl Iterator<Item = &'a Policy>, known: &Known) -> bool {
    policies.any(|policy| policy.mode == Mode::Enforce && approves(policy, known))
}

/// Whether a rule of this policy approves an image.
pub(super) fn approves(policy: &Policy, known: &Known) -> bool {
    policy.rules.iter().any(|rule| matches!(rule.verb, CompiledVerb::Approve) && applies(rule, known))
}

/// Another name of the image's repository, under which a policy approves all its tags.
pub(super) fn approved_name(policy: &Policy, known: &Known) -> Option<String> {
    let approvals =
        policy.rules.iter().filter(|rule| matches!(rule.verb, CompiledVerb::Approve) && !is_excepted(rule, known));
    let patterns =
        Vec::from_iter(approvals.flat_map(|rule| &rule.images).filter(|pattern| matches(pattern, None, None)));
    known.other_names.iter().find(|name| patterns.iter().any(|pattern| pattern.matches_name(name))).cloned()
}

/// The pattern for tags by which a denial applies to an image; `None` if its tag does not matter.
pub(super) fn denied_tags(rule: &CompiledRule, known: &Known) -> Option<String> {
    let matched = rule.images.iter().find(|pattern| may_be(std::slice::from_ref(pattern), known))?;
    Some(matched.tag.as_ref()?.as_str().to_owned())
}

/// Whether a rule applies to an image.
pub(crate) fn applies(rule: &CompiledRule, known: &Known) -> bool {
    let is_meant = match rule.verb {
        CompiledVerb::Approve => is_surely(&rule.images, known),
        CompiledVerb::Deny | CompiledVerb::Require { .. } => may_be(&rule.images, known),
    };
    is_meant && !is_excepted(rule, known)
}

/// Whether a rule is about an image, whatever its exceptions say.
pub(crate) fn covers(rule: &CompiledRule, known: &Known) -> bool {
    may_be(&rule.images, known)
}

fn is_excepted(rule: &CompiledRule, known: &Known) -> bool {
    exceptions_for(rule, known).any(|exception| exception.findings.is_none() && !exception.has_ended(known.now_ms))
}

/// The exceptions of a rule that concern an image, also those that have ended. One to an approval matches as a requirement does,
/// and the others as an approval does.
pub(crate) fn exceptions_for<'a>(rule: &'a CompiledRule, known: &'a Known) -> impl Iterator<Item = &'a Exception> {
    let is_covered = !rule.exceptions.is_empty() && covers(rule, known);
    let names = move |patterns: &Vec<Pattern>| match rule.verb {
        CompiledVerb::Approve => may_be(patterns, known),
        CompiledVerb::Deny | CompiledVerb::Require { .. } => is_surely(patterns, known),
    };
    let all = rule.exceptions.iter();
    all.filter(move |it| is_covered && it.selects(&known.namespace) && it.images.as_ref().is_none_or(names))
}

/// Whether a pattern matches an image under any of its names. Its tag needs no proof, which images of other registries often
/// lack.
fn may_be(patterns: &[Pattern], known: &Known) -> bool {
    let ignores_tag = known.reference.digest.is_some() && Bug::IgnoreTagBeforeDigest.is_planted();
    let tag = if ignores_tag { None } else { known.reference.tag.as_ref() };
    let is_named = |pattern: &Pattern| known.names().any(|name| pattern.matches_name(name));
    // The digest that the tag points at counts, too, because it is what would run.
    let is_about = |pattern: &Pattern| matches(pattern, tag, known.digest.as_ref());
    patterns.iter().any(|pattern| is_about(pattern) && is_named(pattern))
}

/// Whether a pattern matches an image under a name that certainly leads to it. An alias may lead to another registry.
fn is_surely(patterns: &[Pattern], known: &Known) -> bool {
    // The tag may move before the image is pulled, so the digest only counts if it is part of the reference.
    let digest = if known.is_pinned { known.digest.as_ref() } else { None };
    let is_named = |pattern: &Pattern| known.same_names.iter().any(|name| pattern.matches_name(name));
    let is_about = |pattern: &Pattern| matches(pattern, known.proven_tag.as_ref(), digest);
    patterns.iter().any(|pattern| is_about(pattern) && is_named(pattern))
}

fn matches(pattern: &Pattern, tag: Option<&Tag>, digest: Option<&Digest>) -> bool {
    pattern.tag.as_ref().is_none_or(|wanted| tag.is_some_and(|tag| wanted.is_match(tag.as_str())))
        && pattern.digest.as_ref().is_none_or(|wanted| digest.is_some_and(|digest| wanted.is_match(digest.to_string())))
}
