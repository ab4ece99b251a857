//! Whether an image may run in a namespace, and why.

use maud::{Markup, html};

use super::ui::{self, Tone, capitalized};
use crate::admission::explain::Explanation;

/// The verdict, the policies for the namespace, and all their reasons.
pub(super) fn in_full(explanation: &Explanation, namespace: &str) -> Markup {
    let tone = match (explanation.allowed, explanation.first_finding()) {
        (false, _) => Tone::Bad,
        (true, Some(_)) => Tone::Warning,
        (true, None) => Tone::Good,
    };
    let reasons = reasons(explanation);
    let content = html! {
        p {
            @if let Some(reference) = &explanation.reference { code { (reference) } } @else { "This" }
            " " (ui::with_readable_times(&explanation.verdict(namespace))) " " (explanation.coverage(namespace))
            @if explanation.repository.is_some() && explanation.digest.is_none() { " This registry has no such image." }
            @if explanation.stale { " There is no quorum, so this may be out of date." }
        }
        @if !reasons.is_empty() { ul { @for reason in &reasons { li { (ui::with_readable_times(reason)) "." } } } }
    };
    ui::notice(tone, &content)
}

fn reasons(explanation: &Explanation) -> Vec<String> {
    let mut reasons = Vec::new();
    let mut matching = Vec::new();
    for policy in &explanation.policies {
        for finding in &policy.findings {
            reasons.push(format!("{} (policy {})", capitalized(&finding.reason), policy.name));
        }
        for rule in policy.rules.iter().filter(|rule| rule.matches) {
            matching.push(format!("{} ({} by policy {})", rule.name, rule.verb, policy.name));
        }
    }
    if !matching.is_empty() {
        reasons.push(format!("Matching rules: {}", matching.join(", ")));
    }
    reasons.extend(explanation.exceptions.iter().map(|name| format!("Exception: {name}")));
    reasons.extend(explanation.ended_exceptions.iter().map(|name| format!("An exception has ended: {name}")));
    for demand in &explanation.demands {
        for signature in &demand.signatures {
            let summary = capitalized(&signature.summary);
            reasons.push(match &signature.objection {
                Some(reason) => format!("{summary}: no {}, because {reason}", demand.demand),
                None => format!("{summary}: it meets the requirement"),
            });
        }
    }
    if explanation.allowed
        && let Some(image) = &explanation.runs_as
    {
        reasons.push(format!("It runs as {image}"));
    }
    reasons
}
