//! Judges the scans of an image by the requirement `scanned` (invariant I54).

use std::collections::BTreeMap;

use crate::documents::exception::Exception;
use crate::documents::scan_limit::{SCAN_FAILED, ScanLimit};
use crate::documents::scan_settings::ScanSettings;
use crate::trust::scanning::findings::{self, DatedFinding};
use crate::trust::scanning::stored::ScanTarget;
use crate::trust::scanning::summary::{RETRY_AWAITED_AFTER, ScanOutcome, ScanResult, ScanSummary};
use crate::values::escape;
use crate::values::timestamp::to_second;

/// How many findings an objection names.
const NAMED_MAX: usize = 5;

/// What is known about the scans of an image.
#[derive(Debug, Clone)]
pub(crate) enum ImageScans {
    /// The scanner cannot get the image, for this reason.
    Unreachable(String),
    /// The scans cannot be read now, for this reason.
    Unread(String),
    /// Each platform, with its result if it has been scanned.
    Platforms(Vec<(ScanTarget, Option<ScanResult>)>),
}

/// What follows from an objection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ScanConsequence {
    Denial,
    /// The image is denied until its scan is there.
    Pending,
    /// The image will be denied from this time on, in milliseconds since the Unix epoch.
    Deadline(u64),
    Warning,
}

/// An objection to the scans of an image.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ScanObjection {
    pub(crate) consequence: ScanConsequence,
    /// At most 40 characters.
    pub(crate) short: String,
    /// The full description, with a suggestion what to do.
    pub(crate) text: String,
}

impl ScanObjection {
    fn new(consequence: ScanConsequence, short: &str, text: String) -> Self {
        Self { consequence, short: format!("{:.40}", escape::line(short)), text }
    }

    pub(crate) fn denies(&self) -> bool {
        matches!(self.consequence, ScanConsequence::Denial | ScanConsequence::Pending)
    }
}

/// What the scans of one image are judged by.
pub(crate) struct ScanCheck<'a> {
    pub(crate) limit: ScanLimit,
    /// The exceptions that apply to the image.
    pub(crate) exceptions: Vec<&'a Exception>,
    pub(crate) settings: &'a ScanSettings,
    pub(crate) now_ms: u64,
}

impl ScanCheck<'_> {
    /// The objections to an image. Platforms with the same one share it.
    pub(crate) fn objections(&self, scans: &ImageScans) -> Vec<ScanObjection> {
        let platforms = match scans {
            ImageScans::Platforms(platforms) => platforms,
            ImageScans::Unreachable(reason) => {
                let text = format!("it cannot be scanned, because {reason}");
                return vec![ScanObjection::new(ScanConsequence::Denial, "cannot be scanned", text)];
            }
            ImageScans::Unread(reason) => {
                let text = format!("its scans cannot be checked now: {reason}; try again");
                return vec![ScanObjection::new(ScanConsequence::Pending, "scans unavailable", text)];
            }
        };
        let mut found = BTreeMap::<ScanObjection, Vec<String>>::new();
        for (target, result) in platforms {
            for objection in self.to_platform(result.as_ref()) {
                found.entry(objection).or_default().extend(target.platform.as_ref().map(ToString::to_string));
            }
        }
        let mut objections = Vec::new();
        for (mut objection, names) in found {
            if !names.is_empty() && names.len() < platforms.len() {
                objection.text = format!("for {}, {}", names.join(" and "), objection.text);
            }
            objections.push(objection);
        }
        objections
    }

    /// Whether an exception accepts one of these ids.
    pub(crate) fn accepts<'i>(&self, ids: impl IntoIterator<Item = &'i str>) -> bool {
        ids.into_iter().any(|id| self.exceptions.iter().any(|it| !it.has_ended(self.now_ms) && it.accepts(id)))
    }

    fn to_platform(&self, result: Option<&ScanResult>) -> Vec<ScanObjection> {
        let Some(result) = result else {
            let text =
                "it has not been scanned yet; try again in a moment. `flotilla scanner wait IMAGE` waits, and says \
                        if the scanner is in trouble"
                    .to_owned();
            return vec![ScanObjection::new(ScanConsequence::Pending, "not scanned yet", text)];
        };
        let mut found = self.to_findings(&result.best);
        let Some(gap) = result.gap(self.settings, self.now_ms) else { return found };
        let later = result.later_flaw();
        let Some(flaw) = result.best.scan.outcome.flaw().or(later.map(|(flaw, _)| flaw)) else {
            found.push(ScanObjection::new(ScanConsequence::Warning, "scan outdated", gap));
            return found;
        };
        // An image that runs by an exception for its failed scan must not be denied because the next scan gets further.
        if self.accepts([flaw]) || (result.has_failed && self.accepts([SCAN_FAILED])) {
            // The exception accepts the flaw, but not that the image is no longer scanned.
            if let Some(gap) = result.checked().age_gap(self.settings, self.now_ms) {
                found.push(ScanObjection::new(ScanConsequence::Warning, "scan outdated", gap));
            }
            return found;
        }
        let scan = result.best.scan;
        let retry_ms = scan.scanned_ms + RETRY_AWAITED_AFTER.as_millis() as u64;
        let consequence = match later {
            Some((_, since_ms)) => self.consequence_of_later(since_ms),
            None if scan.outcome == ScanOutcome::Failed && retry_ms <= self.now_ms => ScanConsequence::Pending,
            None => ScanConsequence::Denial,
        };
        let text = if result.best.is_about_image() {
            format!(
                "{gap}; use another image{}, or ask for an exception with `findings: [{flaw}]`",
                before(consequence)
            )
        } else {
            format!("{gap}; the scanner may need more time, memory or room, so tell an administrator")
        };
        found.push(ScanObjection::new(consequence, &flaw.replace('-', " "), text));
        found
    }

    /// What follows from something that was found after the first complete scan.
    fn consequence_of_later(&self, since_ms: u64) -> ScanConsequence {
        match self.limit.grace_ms.map(|grace_ms| since_ms.saturating_add(grace_ms)) {
            Some(deadline_ms) if deadline_ms <= self.now_ms => ScanConsequence::Denial,
            Some(deadline_ms) => ScanConsequence::Deadline(deadline_ms),
            None => ScanConsequence::Warning,
        }
    }

    fn to_findings(&self, summary: &ScanSummary) -> Vec<ScanObjection> {
        let mut denied = Vec::new();
        let mut later = Vec::new();
        let mut consequence = ScanConsequence::Warning;
        for finding in &summary.findings {
            let Some(since_ms) = finding.exceeds_since_ms(&self.limit) else { continue };
            if self.accepts(finding.ids()) {
                continue;
            }
            let own = self.consequence_of_later(since_ms);
            if since_ms <= summary.scan.first_scanned_ms || own == ScanConsequence::Denial {
                denied.push(finding);
            } else {
                consequence = consequence.min(own);
                later.push(finding);
            }
        }
        let mut found = Vec::new();
        if let Some(first) = denied.first() {
            let text = format!("it has {}; update the image, or ask for an exception", named(&denied));
            found.push(ScanObjection::new(ScanConsequence::Denial, &format!("has {}", first.id), text));
        }
        if let Some(first) = later.first() {
            let text = format!("a later scan has found {}; update the image{}", named(&later), before(consequence));
            found.push(ScanObjection::new(consequence, &format!("new {}", first.id), text));
        }
        found
    }
}

/// The words for a deadline, if there is one.
fn before(consequence: ScanConsequence) -> String {
    match consequence {
        ScanConsequence::Deadline(time_ms) => format!(" before {}, when it will be denied", to_second(time_ms / 1000)),
        _ => String::new(),
    }
}

fn named(all: &[&DatedFinding]) -> String {
    let listed = all.iter().filter(|finding| finding.unlisted.is_none());
    let mut names = Vec::from_iter(listed.take(NAMED_MAX).map(ToString::to_string));
    let rest = findings::count(all.iter().copied()) - names.len() as u64;
    if rest > 0 {
        let what = if names.is_empty() { "findings" } else { "more" };
        names.push(format!("{rest} {what} that `flotilla inspect IMAGE --findings` lists"));
    }
    names.join(", and ")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::documents::policy::Policy;
    use crate::trust::scanning::summary::ScanHead;

    #[test]
    fn an_exception_for_a_failed_scan_outlasts_it_but_accepts_no_other_image() {
        let text = "{kind: policy, name: a, mode: enforce, default: approve, rules: [{images: ['**'], \
                    verb: {require: {scanned: {deny: critical}}}, \
                    except: [{findings: [scan-failed], images: ['**'], reason: large, until: 2099-01-01}]}]}";
        let policy = Policy::parse(text, 1).unwrap();
        let exceptions = policy.rules[0].exceptions.iter().collect();
        let settings = ScanSettings::default();
        let check = ScanCheck { limit: ScanLimit::default(), exceptions, settings: &settings, now_ms: 10 };
        let is_accepted = |outcomes: &[ScanOutcome]| {
            let scans = outcomes.iter().zip(1..).map(|(outcome, time_ms)| ScanSummary {
                scan: ScanHead::first(*outcome, time_ms, time_ms),
                reason: String::new(),
                blames_image: true,
                findings: Vec::new(),
                report: None,
                dated_by: [].into(),
            });
            check.to_platform(ScanResult::of(scans.map(Arc::new).collect()).as_ref()).is_empty()
        };
        assert!(is_accepted(&[ScanOutcome::Failed, ScanOutcome::EndOfLife]));
        assert!(!is_accepted(&[ScanOutcome::EndOfLife]));
    }

    #[test]
    fn an_accepted_end_of_life_does_not_hide_that_the_scan_is_outdated() {
        let text = "{kind: policy, name: a, mode: enforce, default: approve, rules: [{images: ['**'], \
                    verb: {require: {scanned: {deny: critical}}}, \
                    except: [{findings: [end-of-life], images: ['**'], reason: legacy, until: 2099-01-01}]}]}";
        let policy = Policy::parse(text, 1).unwrap();
        let exceptions = policy.rules[0].exceptions.iter().collect();
        let settings = ScanSettings::default();
        let now_ms = 2 * settings.max_database_age.as_millis() as u64;
        let check = ScanCheck { limit: ScanLimit::default(), exceptions, settings: &settings, now_ms };
        let objections = |last_ms: u64| {
            let scans = [(ScanOutcome::Complete, 1), (ScanOutcome::EndOfLife, last_ms)];
            let scans = scans.into_iter().map(|(outcome, time_ms)| ScanSummary {
                scan: ScanHead::first(outcome, time_ms, time_ms),
                reason: String::new(),
                blames_image: false,
                findings: Vec::new(),
                report: None,
                dated_by: [].into(),
            });
            check.to_platform(ScanResult::of(scans.map(Arc::new).collect()).as_ref())
        };
        assert!(objections(now_ms).is_empty());
        let outdated = objections(2);
        assert_eq!(outdated.len(), 1);
        assert_eq!(outdated[0].short, "scan outdated");
        assert!(!outdated[0].denies());
    }
}
