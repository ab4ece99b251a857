//! Which requirements of a rule an image does not meet.

use super::{Facts, Known, Reason, Requirement};
use crate::documents::policy::{CompiledRule, CompiledVerb};
use crate::trust::signatures::Proof;

/// The objections of a rule that applies to an image. `needs_pin` says that its policy pins this object.
pub(super) fn unmet(facts: &dyn Facts, rule: &CompiledRule, known: &Known, needs_pin: bool) -> Vec<Reason> {
    let CompiledVerb::Require { exists, digest, immutable_tag, max_age_ms, demands } = &rule.verb else {
        return Vec::new();
    };
    let is_immutable = || {
        let tag = known.repository.as_ref().zip(known.reference.tag.as_ref());
        tag.is_some_and(|(repository, tag)| facts.rules().is_immutable(repository, tag))
    };
    let is_young = |age_ms: u64| known.time_ms.is_some_and(|time_ms| known.now_ms.saturating_sub(time_ms) <= age_ms);
    let mut reasons = Vec::new();
    for (is_unmet, requirement) in [
        (*exists && known.time_ms.is_none(), Requirement::Exists),
        (*digest && !known.is_pinned, Requirement::Digest),
        (*immutable_tag && !known.is_pinned && !is_immutable(), Requirement::ImmutableTag),
        (max_age_ms.is_some_and(|age_ms| !is_young(age_ms)), Requirement::MaxAge),
    ] {
        if is_unmet {
            reasons.push(Reason::Unmet(requirement));
        }
    }
    if let Some(scans) = &known.scans
        && let Some(check) = known.scan_check(rule, facts.rules())
    {
        reasons.extend(check.objections(scans).into_iter().map(Reason::Scan));
    }
    for demand in demands {
        match known.proofs.get(demand) {
            Some(Proof::Found) => {}
            Some(Proof::Undecided(reason)) => reasons.push(Reason::Undecided(reason.clone())),
            Some(Proof::Missing(cause)) => reasons.push(Reason::Unsigned(demand.clone(), cause.clone())),
            None => reasons.push(Reason::Unsigned(demand.clone(), None)),
        }
    }

    let lacks_tag = known.digest.is_none() && known.repository.as_ref().is_some_and(|name| !facts.may_have_tag(name));
    if lacks_tag && !reasons.is_empty() {
        return vec![Reason::NoSuchTag];
    }
    // The tag could move before the pull, and then an image would run that was never checked.
    let rests_on_digest = max_age_ms.is_some() || rule.scanned.is_some() || !demands.is_empty();
    if reasons.is_empty() && rests_on_digest && needs_pin && !known.is_pinned {
        reasons.push(Reason::Unpinned);
    }
    reasons
}
