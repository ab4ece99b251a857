//! The verdict in words, as commands, pages and promotions show it.

use super::{Effect, Explanation, FindingExplanation, PolicyExplanation};
use crate::documents::policy::{Mode, rule_in_words};

impl Explanation {
    /// Whether the image may run, with the most important objection. It follows the name of the image in a sentence.
    pub(crate) fn verdict(&self, namespace: &str) -> String {
        if let Some(refusal) = &self.refusal {
            return format!("may not run in namespace {namespace}: no decision is possible, because {refusal}.");
        }
        if let Some(invalid) = &self.invalid {
            return format!("is not a valid image: {invalid}.");
        }
        if let Some(blocked) = &self.blocked {
            return format!("may not run in any namespace: {blocked}.");
        }
        if let Some(cooldown) = &self.cooldown {
            return format!("may not run yet: {cooldown}.");
        }
        let Some((policy, finding)) = self.first_finding() else {
            return format!("may run in namespace {namespace}.");
        };
        let name = &policy.name;
        let objection = objection(finding);
        match (finding.effect, policy.mode) {
            (Effect::Deny, _) => format!("may not run in namespace {namespace}. Policy {name} denies it: {objection}."),
            (_, Mode::Enforce) => format!("may run in namespace {namespace}. Policy {name} warns: {objection}."),
            (_, mode) => format!(
                "may run, but only because policy {name} is in {mode} mode. Enforced, it would be denied: {objection}."
            ),
        }
    }

    /// The most important objection of a policy.
    pub(crate) fn first_finding(&self) -> Option<(&PolicyExplanation, &FindingExplanation)> {
        let all = self.policies.iter().flat_map(|policy| policy.findings.iter().map(move |finding| (policy, finding)));
        all.min_by_key(|(_, finding)| (finding.effect, !finding.is_first))
    }

    /// Whether no enforced policy lacks an approval of the image. Only that depends on the name by which a pod calls it.
    pub(super) fn is_approved(&self) -> bool {
        let mut findings = self.policies.iter().flat_map(|policy| &policy.findings);
        !findings.any(|finding| finding.effect == Effect::Deny && finding.rule.is_none())
    }

    /// The sentence that names all policies for the namespace.
    pub(crate) fn coverage(&self, namespace: &str) -> String {
        coverage(namespace, self.policies.iter().map(|policy| (policy.name.as_str(), policy.mode)))
    }
}

/// The sentence that names the policies for a namespace.
pub(crate) fn coverage<'a>(namespace: &str, policies: impl Iterator<Item = (&'a str, Mode)>) -> String {
    let names = Vec::from_iter(policies.map(|(name, mode)| format!("{name} ({mode})")));
    if names.is_empty() {
        return format!("No policy covers the namespace {namespace}.");
    }
    format!("Policies for the namespace {namespace}: {}.", names.join(", "))
}

/// A finding in a few words, with its rule.
fn objection(FindingExplanation { rule, summary, .. }: &FindingExplanation) -> String {
    match rule.as_deref().map(rule_in_words) {
        Some(rule) if summary == "denied" => format!("{rule} forbids it"),
        Some(rule) => format!("{summary} ({rule})"),
        None => summary.clone(),
    }
}
