//! The high and critical findings in a summary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::documents::scan_limit::{DeniedSeverity, ScanLimit};

/// The room for the findings in a summary, in bytes. Base64 makes them a third larger.
const FINDINGS_BYTES: usize = 5 << 19;

/// What the three dates add to a finding, in bytes.
const DATES_BYTES: usize = 40;

/// A vulnerability in a package.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct DatedFinding {
    pub(crate) severity: DeniedSeverity,
    pub(crate) id: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) aliases: Vec<String>,
    pub(crate) package: String,
    pub(crate) version: String,
    /// The version with a fix; empty if there is none.
    pub(crate) fixed: String,
    /// Since when every scan has listed it.
    pub(crate) since_ms: u64,
    /// Since when it has had this severity or a worse one.
    pub(crate) severe_since_ms: u64,
    /// Since when it has had a fix, if it has one.
    pub(crate) fixable_since_ms: u64,
    /// If this stands for the findings of one kind that a summary has no room for, their number. No exception accepts those.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unlisted: Option<u64>,
}

impl DatedFinding {
    /// Its id and its aliases.
    pub(crate) fn ids(&self) -> impl Iterator<Item = &str> {
        std::iter::once(&self.id).chain(&self.aliases).map(String::as_str)
    }

    /// Since when it exceeds a limit; `None` if it does not.
    pub(crate) fn exceeds_since_ms(&self, limit: &ScanLimit) -> Option<u64> {
        if self.severity > limit.deny || (limit.fixable && self.fixed.is_empty()) {
            return None;
        }
        let since_ms = if limit.deny == DeniedSeverity::Critical { self.severe_since_ms } else { self.since_ms };
        Some(if limit.fixable { since_ms.max(self.fixable_since_ms) } else { since_ms })
    }

    /// Whether both only differ in their dates.
    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        (self.severity, &self.id, &self.package, &self.version, &self.fixed)
            == (other.severity, &other.id, &other.package, &other.version, &other.fixed)
    }

    /// Makes it a finding that a scan at this time did not have.
    pub(super) fn date_after(&mut self, time_ms: u64) {
        for since_ms in [&mut self.since_ms, &mut self.severe_since_ms, &mut self.fixable_since_ms] {
            *since_ms = (*since_ms).max(time_ms + 1);
        }
    }

    pub(super) fn inherit(&mut self, earlier: &Self) {
        self.since_ms = self.since_ms.min(earlier.since_ms);
        if earlier.severity <= self.severity {
            self.severe_since_ms = self.severe_since_ms.min(earlier.severe_since_ms);
        }
        if !earlier.fixed.is_empty() {
            self.fixable_since_ms = self.fixable_since_ms.min(earlier.fixable_since_ms);
        }
    }
}

/// Such as `CVE-2026-1234 (critical) in libssl3 3.5.1, fixed in 3.5.2`.
impl fmt::Display for DatedFinding {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.60} ({}) in {:.100} {:.60}", self.id, self.severity.name(), self.package, self.version)?;
        if self.fixed.is_empty() {
            out.write_str(", without a fix")
        } else {
            write!(out, ", fixed in {:.60}", self.fixed)
        }
    }
}

/// How many findings these stand for.
pub(crate) fn count<'a>(findings: impl IntoIterator<Item = &'a DatedFinding>) -> u64 {
    findings.into_iter().map(|finding| finding.unlisted.unwrap_or(1)).sum()
}

/// The findings for a summary. If there are more than about 12,000, the least urgent ones are only counted.
pub(crate) fn fitted(findings: BTreeSet<DatedFinding>) -> Vec<DatedFinding> {
    let mut by_urgency = Vec::from_iter(findings);
    by_urgency.sort_by_key(|finding| (finding.severity, finding.fixed.is_empty()));
    let mut listed = Vec::new();
    let mut unlisted = BTreeMap::<(DeniedSeverity, bool), u64>::new();
    let mut bytes = 0;
    for finding in by_urgency {
        bytes += serde_json::to_vec(&finding).map_or(0, |text| text.len()) + DATES_BYTES;
        if bytes <= FINDINGS_BYTES {
            listed.push(finding);
        } else {
            *unlisted.entry((finding.severity, !finding.fixed.is_empty())).or_default() += 1;
        }
    }
    listed.sort();
    for ((severity, has_fix), count) in unlisted {
        // Later scans take over the dates by these names.
        let fixed = if has_fix { "a later version" } else { "" };
        listed.push(DatedFinding {
            severity,
            id: "unlisted".to_owned(),
            package: severity.name().to_owned(),
            version: fixed.to_owned(),
            fixed: fixed.to_owned(),
            unlisted: Some(count),
            ..DatedFinding::default()
        });
    }
    listed
}
