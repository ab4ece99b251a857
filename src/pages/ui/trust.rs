//! Signatures and findings in a few words. A signature says who made an image, not that it is safe, so it is never green.

use maud::{Markup, Render, html};

use super::text::{capitalized, limited, number};
use super::{Icon, Tone, badge};
use crate::trust::inspection::{Assurance, AttachmentRole, Inspection};
use crate::trust::scans::Severity;

/// How many severities [`findings`] names.
const SEVERITIES_MAX: usize = 2;

/// Marks a statement for which no signer of this registry vouches.
pub(in crate::pages) fn unverified() -> Markup {
    html! { span title="Anybody who may push could have written it" { (badge(Tone::Neutral, None, "Unverified")) } }
}

/// A severity with a text, such as `2 critical`. The number of filled bars tells it apart without colour.
pub(in crate::pages) fn severity(severity: Severity, text: impl Render) -> Markup {
    let filled = match severity {
        Severity::Critical => 4,
        Severity::High => 3,
        Severity::Medium => 2,
        Severity::Low => 1,
        Severity::Unrated => 0,
    };
    html! { span.severity.(severity) {
        svg viewBox="0 0 15 12" aria-hidden="true" { @for bar in 0..4 {
            rect.off[bar >= filled] x=(bar * 4) y=(9 - bar * 3) width="3" height=(3 + bar * 3) {}
        } }
        (text)
    } }
}

/// Whether an image is signed, and by which signer of this registry.
pub(in crate::pages) fn signature(image: &Inspection) -> Markup {
    let facts = image.signed();
    let Some(fact) = facts.first() else { return html! {} };
    let words = capitalized(limited(&fact.brief));
    html! { span title=(limited(&fact.text)) { @match fact.assurance {
        Assurance::Verified => (badge(Tone::Neutral, Some(Icon::Signature), html! { bdi { (words) } })),
        Assurance::Unverified => small { bdi { (words) } " (unverified)" },
        Assurance::Known | Assurance::Missing => small { (words) },
    } } }
}

/// The worst findings of an image, by the highest count of any current scan; or why none are known.
pub(in crate::pages) fn findings(image: &Inspection) -> Markup {
    let mut counts = [0; Severity::ALL.len()];
    let mut is_scanned = false;
    let mut is_unverified = false;
    for scan in image.attachments.iter().filter(|one| one.role == AttachmentRole::Scan && one.is_current) {
        let (Some(found), None) = (scan.findings, &scan.objection) else { continue };
        is_scanned = true;
        is_unverified |= scan.assurance() == Assurance::Unverified;
        for (severity, count) in found.each() {
            counts[severity as usize] = count.max(counts[severity as usize]);
        }
    }
    let found = Vec::from_iter(Severity::ALL.into_iter().zip(counts).filter(|(_, count)| *count > 0));
    let others: u64 = found.iter().skip(SEVERITIES_MAX).map(|(_, count)| count).sum();
    let gap = image.findings_gap.as_ref().or(image.unread.as_ref());
    let is_incomplete = gap.is_some() || !image.unscanned.is_empty();
    let doubt = if gap.is_some() { None } else { image.unusable_scan() };
    html! { span.row {
        @for (level, count) in found.iter().take(SEVERITIES_MAX) { (severity(*level, format!("{} {level}", number(*count)))) }
        @if others > 0 { small { "+" (number(others)) } }
        @if let Some(doubt) = &doubt {
            small title=(limited(&doubt.text)) { (capitalized(limited(&doubt.brief))) }
        } @else if !is_scanned {
            small title=[gap] { @if gap.is_some() { "Scan unknown" } @else if image.kind == "image" { "Not scanned" } @else { "–" } }
        } @else if is_incomplete {
            small title=[gap] { "Scan incomplete" }
        } @else if found.is_empty() {
            small { "No findings" @if is_unverified { " (unverified)" } }
        }
    } }
}
