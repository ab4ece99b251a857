//! What the scanner signs about one platform of an image, and how several such summaries add up.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::findings::DatedFinding;
use crate::documents::scan_limit::{END_OF_LIFE, NO_PACKAGES, SCAN_FAILED, UNKNOWN_DISTRIBUTION};
use crate::documents::scan_settings::ScanSettings;
use crate::values::timestamp::rfc3339;

/// The type of the statement with a summary.
pub(crate) const SUMMARY_PREDICATE: &str = "urn:flotilla:scan-summary:v1";

/// The largest signed summary, in bytes.
pub(crate) const SUMMARY_MAX: u64 = 4 << 20;

/// After this time, an image is scanned again even if the database is the same.
pub(crate) const RESCAN_AFTER_MS: u64 = 24 * 60 * 60 * 1000;

/// After this time, a failed scan is repeated if somebody waits for it.
pub(crate) const RETRY_AWAITED_AFTER: Duration = Duration::from_secs(60);

/// The version of the rules that decide the outcome of a scan. Raise it to have all earlier scans repeated.
pub(crate) const OUTCOME_RULES: u32 = 1;

/// How a scan has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ScanOutcome {
    Complete,
    /// Trivy has judged the image, but its distribution publishes no more advisories.
    EndOfLife,
    NoPackages,
    UnknownDistribution,
    /// Trivy has judged the other layers.
    UnreadLayer,
    #[serde(other)]
    Failed,
}

impl ScanOutcome {
    /// The name by which an exception accepts it; `None` if it needs none.
    pub(crate) fn flaw(self) -> Option<&'static str> {
        match self {
            Self::Complete => None,
            Self::EndOfLife => Some(END_OF_LIFE),
            Self::NoPackages => Some(NO_PACKAGES),
            Self::UnknownDistribution => Some(UNKNOWN_DISTRIBUTION),
            Self::UnreadLayer | Self::Failed => Some(SCAN_FAILED),
        }
    }

    /// How much it tells. No scan replaces one that tells more.
    fn rank(self) -> u8 {
        match self {
            Self::Complete => 3,
            Self::EndOfLife => 2,
            Self::NoPackages | Self::UnknownDistribution | Self::UnreadLayer => 1,
            Self::Failed => 0,
        }
    }
}

/// The outcome and the times of a scan, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScanHead {
    pub(crate) outcome: ScanOutcome,
    /// When its database was built.
    pub(crate) database_ms: u64,
    /// When it was made, by the registry's clock.
    pub(crate) scanned_ms: u64,
    /// When the first scan was made that told as much.
    pub(crate) first_scanned_ms: u64,
    /// When the database of that scan was built.
    pub(crate) first_database_ms: u64,
    /// The version of the rules that have decided its outcome.
    #[serde(default)]
    rules: u32,
}

impl ScanHead {
    /// A scan that knows of no earlier one.
    pub(crate) fn first(outcome: ScanOutcome, database_ms: u64, scanned_ms: u64) -> Self {
        Self {
            outcome,
            database_ms,
            scanned_ms,
            first_scanned_ms: scanned_ms,
            first_database_ms: database_ms,
            rules: OUTCOME_RULES,
        }
    }

    /// Whether it needs no repetition before the next database. One by earlier rules may be wrongly complete.
    pub(crate) fn is_settled(&self) -> bool {
        self.outcome != ScanOutcome::Failed && self.rules >= OUTCOME_RULES
    }

    /// If two sites have each made a first scan, that with the older database counts: the image may run because of it.
    fn origin(&self) -> (u64, u64) {
        (self.first_database_ms, self.first_scanned_ms)
    }

    /// A scan with a newer database is newer, whenever it was made or pushed.
    pub(crate) fn recency(&self) -> (u64, u64) {
        (self.database_ms, self.scanned_ms)
    }

    /// Whether nothing is lost without the other scan.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let has_its_dates = self.origin() <= other.origin() || other.outcome == ScanOutcome::Failed;
        let tells_as_much = match self.outcome.rank().cmp(&other.outcome.rank()) {
            Ordering::Greater => true,
            Ordering::Equal => has_its_dates,
            Ordering::Less => false,
        };
        tells_as_much && self.recency() >= other.recency()
    }

    /// Says that the scan is outdated; `None` if its database is recent.
    pub(crate) fn age_gap(&self, settings: &ScanSettings, now_ms: u64) -> Option<String> {
        settings
            .is_outdated(self.database_ms, now_ms)
            .then(|| format!("its scan is outdated, with a database of {:.10}", rfc3339(self.database_ms)))
    }

    /// Whether all times can be printed.
    pub(super) fn has_valid_times(&self) -> bool {
        const YEAR_9000_MS: u64 = 221_845_392_000_000;
        self.database_ms.max(self.scanned_ms).max(self.first_scanned_ms) < YEAR_9000_MS
    }
}

/// Whether a platform with these scans should be scanned with a database. One that is not settled is repeated
/// after `retry_after`.
pub(crate) fn is_due(scans: &[ScanHead], database_ms: u64, now_ms: u64, retry_after: Duration) -> bool {
    let has_better = |scan: &ScanHead| scan.outcome != ScanOutcome::Failed && scan.database_ms > database_ms;
    let is_fresh = |scan: &ScanHead| {
        let lasts_ms = if scan.is_settled() { RESCAN_AFTER_MS } else { retry_after.as_millis() as u64 };
        scan.database_ms == database_ms && now_ms.saturating_sub(scan.scanned_ms) < lasts_ms
    };
    !scans.iter().any(|scan| has_better(scan) || is_fresh(scan))
}

/// The result of one scan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ScanSummary {
    pub(crate) scan: ScanHead,
    /// Why it is not complete; empty if it is.
    pub(crate) reason: String,
    /// If it has failed, whether the image is the cause, and not a limit of the scanner.
    #[serde(default)]
    pub(crate) blames_image: bool,
    /// The high and critical findings, the worst first.
    pub(crate) findings: Vec<DatedFinding>,
    /// `None` if Trivy wrote none.
    pub(crate) report: Option<CompressedReport>,
    /// The fingerprints of the keys that vouch for its dates. Whoever verifies it adds that of its own signature.
    #[serde(default)]
    pub(crate) dated_by: BTreeSet<Digest>,
}

/// What is kept of Trivy's report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CompressedReport {
    pub(crate) digest: Digest,
    pub(crate) bytes: u64,
    pub(crate) uncompressed_bytes: u64,
}

impl ScanSummary {
    fn lacks_dates_of(&self, earlier: &Self) -> bool {
        earlier.scan.outcome.rank() == self.scan.outcome.rank() && earlier.scan.origin() < self.scan.origin()
    }

    /// Takes over the dates of first sight from an earlier scan, unless it has them already.
    pub(crate) fn inherit(&mut self, earlier: &Self) {
        if !self.lacks_dates_of(earlier) {
            return;
        }
        self.dated_by.extend(&earlier.dated_by);
        self.scan.first_scanned_ms = earlier.scan.first_scanned_ms;
        self.scan.first_database_ms = earlier.scan.first_database_ms;
        self.date_findings_by(earlier);
    }

    /// Gives each finding the dates that it had in an earlier scan, or else dates after the first scan.
    fn date_findings_by(&mut self, earlier: &Self) {
        let mut known = HashMap::<(&str, &str, &str), Vec<&DatedFinding>>::new();
        for finding in &earlier.findings {
            known.entry((&finding.id, &finding.package, &finding.version)).or_default().push(finding);
        }
        for finding in &mut self.findings {
            let mut dated = finding.clone();
            dated.date_after(earlier.scan.first_scanned_ms);
            // An advisory gets another id once it has a CVE.
            for id in finding.ids() {
                for earlier in
                    known.get(&(id, finding.package.as_str(), finding.version.as_str())).into_iter().flatten()
                {
                    dated.inherit(earlier);
                }
            }
            *finding = dated;
        }
    }

    /// Drops the dates of earlier scans, so that this one counts as the first.
    pub(crate) fn make_first(&mut self) {
        let scanned_ms = self.scan.scanned_ms;
        self.scan.first_scanned_ms = scanned_ms;
        self.scan.first_database_ms = self.scan.database_ms;
        self.dated_by.clear();
        for finding in &mut self.findings {
            finding.since_ms = scanned_ms;
            finding.severe_since_ms = scanned_ms;
            finding.fixable_since_ms = scanned_ms;
        }
    }

    /// Whether the image is the reason if the scan is not complete.
    pub(crate) fn is_about_image(&self) -> bool {
        self.scan.outcome != ScanOutcome::Failed || self.blames_image
    }

    /// Adds what a later scan that tells less has found. One that has only met an end of life replaces the findings.
    fn add_later(&mut self, later: &Self) {
        let mut later = later.clone();
        later.date_findings_by(self);
        if later.scan.outcome == ScanOutcome::EndOfLife {
            self.findings.clear();
            self.report = later.report;
        }
        self.findings.extend(later.findings);
        self.findings.sort();
        self.findings.dedup_by(|one, other| one.is_same_as(other));
    }

    /// What is wrong with the scan, as a clause; `None` if it is complete.
    pub(crate) fn shortcoming(&self) -> Option<String> {
        let what = match self.scan.outcome {
            ScanOutcome::Complete => return None,
            ScanOutcome::EndOfLife => "its distribution is past its end of life",
            ScanOutcome::NoPackages => "its scan found no packages",
            ScanOutcome::UnknownDistribution => "the scanner does not know its distribution",
            ScanOutcome::UnreadLayer | ScanOutcome::Failed => "its scan failed",
        };
        Some(format!("{what} ({:.300})", self.reason))
    }
}

/// What all scans of a platform add up to. It does not depend on the order in which they arrived, so the scans of backups
/// and of two sites can be mixed.
#[derive(Debug, Clone)]
pub(crate) struct ScanResult {
    /// The newest of the scans that tell most, with the earliest dates of first sight. Policies read this one.
    pub(crate) best: Arc<ScanSummary>,
    /// The newest scan of all.
    pub(crate) latest: Arc<ScanSummary>,
    /// What the scans after `best` add up to, apart from those that have met a limit of the scanner.
    later: Option<Box<Self>>,
    /// Whether any of the scans has failed.
    pub(crate) has_failed: bool,
}

/// The newest of the scans that tell most, with the dates of the earlier ones. They are sorted by their recency.
fn best_of<'a>(scans: impl Iterator<Item = &'a Arc<ScanSummary>>) -> Option<Arc<ScanSummary>> {
    scans.cloned().reduce(|best, mut next| {
        if next.scan.outcome.rank() < best.scan.outcome.rank() {
            return best;
        }
        if next.lacks_dates_of(&best) {
            Arc::make_mut(&mut next).inherit(&best);
        }
        next
    })
}

/// The scans whose dates a new one may take over: the best for each amount that they tell.
pub(crate) fn predecessors(scans: &[Arc<ScanSummary>]) -> Vec<ScanSummary> {
    let ranks = BTreeSet::from_iter(scans.iter().map(|summary| summary.scan.outcome.rank()));
    let up_to = |rank: u8| ScanResult::of(scans.iter().filter(|it| it.scan.outcome.rank() <= rank).cloned().collect());
    ranks.into_iter().filter_map(up_to).map(|result| Arc::unwrap_or_clone(result.best)).collect()
}

impl ScanResult {
    /// `None` without a scan.
    pub(crate) fn of(mut scans: Vec<Arc<ScanSummary>>) -> Option<Self> {
        scans.sort_by_key(|summary| summary.scan.recency());
        let latest = scans.last()?.clone();
        let mut best = best_of(scans.iter())?;
        let later = scans.iter().filter(|it| it.scan.recency() > best.scan.recency() && it.is_about_image());
        let later = Self::of(later.cloned().collect()).map(Box::new);
        if let Some(later) = &later {
            Arc::make_mut(&mut best).add_later(&later.best);
        }
        let has_failed = scans.iter().any(|it| it.scan.outcome == ScanOutcome::Failed);
        Some(Self { best, latest, later, has_failed })
    }

    /// The name of the flaw that the image has got after a complete scan, and since when it has had that. Like a later finding,
    /// it only warns.
    pub(crate) fn later_flaw(&self) -> Option<(&'static str, u64)> {
        if self.best.scan.outcome != ScanOutcome::Complete {
            return None;
        }
        let later = self.later.as_ref()?.best.scan;
        Some((later.outcome.flaw()?, later.first_scanned_ms.max(self.best.scan.scanned_ms + 1)))
    }

    /// The last scan that has told something about the image.
    pub(crate) fn checked(&self) -> ScanHead {
        self.later.as_ref().map_or(self.best.scan, |later| later.checked())
    }

    /// Why the image may have findings that `best` does not list.
    pub(crate) fn gap(&self, settings: &ScanSettings, now_ms: u64) -> Option<String> {
        if let Some(reason) = self.best.shortcoming().or_else(|| self.later.as_ref()?.best.shortcoming()) {
            return Some(reason);
        }
        if let Some(reason) = self.latest.shortcoming() {
            let time = rfc3339(self.best.scan.database_ms);
            return Some(format!("{reason}, so the result with the database of {time:.10} counts"));
        }
        self.best.scan.age_gap(settings, now_ms)
    }
}

#[cfg(test)]
mod tests;
