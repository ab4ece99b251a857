//! All findings of each image, for overviews.

use std::collections::HashSet;

use flotilla_storage::StorageError;
use roaring::RoaringBitmap;

use super::candidates::Candidate;
use super::question::Question;
use super::rows::{PackageRow, Rows, VulnerabilityRow};
use super::searcher::{Gap, Searcher};
use crate::trust::inspection::attached_file::ReportList;
use crate::trust::scans::Severity;

/// The findings of one image.
pub(crate) struct ImageFindings<'a> {
    pub(crate) candidate: &'a Candidate,
    /// Why there may be more.
    pub(crate) gap: Option<Gap>,
    /// Whether some platform only has scans that no signer vouches for.
    pub(crate) is_unverified: bool,
    rows: &'a Rows,
    all: RoaringBitmap,
    /// Those that no signer vouches for.
    claims: RoaringBitmap,
}

/// A vulnerability in a package of an image.
#[derive(Clone, Copy)]
pub(crate) struct IndexedFinding<'a> {
    pub(crate) vulnerability: &'a VulnerabilityRow,
    /// A small number that stands for the `vulnerability`.
    pub(crate) vulnerability_number: usize,
    pub(crate) package: &'a PackageRow,
    pub(crate) is_verified: bool,
}

/// Selects findings.
pub(crate) struct FindingFilter(RoaringBitmap);

impl<'a> ImageFindings<'a> {
    pub(crate) fn matching(&self, filter: &FindingFilter) -> impl Iterator<Item = IndexedFinding<'a>> {
        (&self.all & &filter.0).into_iter().map(|number| {
            let (vulnerability, package) = self.rows.finding(number);
            let vulnerability_number = self.rows.vulnerability_number(number);
            IndexedFinding { vulnerability, vulnerability_number, package, is_verified: !self.claims.contains(number) }
        })
    }

    pub(crate) fn count(&self, filter: &FindingFilter) -> u64 {
        self.all.intersection_len(&filter.0)
    }

    pub(crate) fn has_findings(&self) -> bool {
        !self.all.is_empty()
    }

    /// Whether it has findings that no signer vouches for.
    pub(crate) fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Keeps a finding once if two tools word it differently, as the page of an image does.
    fn drop_repetitions(&mut self) {
        let mut listed = HashSet::new();
        for number in (&self.all - &self.claims).into_iter().chain(&self.claims) {
            let (vulnerability, package) = self.rows.finding(number);
            if !listed.insert((vulnerability.severity, &vulnerability.id, &package.name, &package.version)) {
                self.all.remove(number);
            }
        }
        self.claims &= &self.all;
    }
}

impl FindingFilter {
    /// The findings that pass both filters.
    pub(crate) fn and(&self, other: &Self) -> Self {
        Self(&self.0 & &other.0)
    }
}

impl<'a> Searcher<'a> {
    /// The findings of each candidate, except for charts and the like.
    pub(crate) fn findings(&self) -> Result<Vec<ImageFindings<'a>>, StorageError> {
        let mut all = Vec::new();
        for candidate in self.candidates() {
            let mut found = ImageFindings {
                candidate,
                gap: None,
                is_unverified: false,
                rows: &self.contents.rows,
                all: RoaringBitmap::new(),
                claims: RoaringBitmap::new(),
            };
            match self.see(candidate)? {
                Err(gap) => found.gap = Some(gap),
                Ok(seen) if seen.needs_no_reports() && !candidate.runs() => continue,
                Ok(seen) => {
                    // The verified reports come first.
                    for report in &seen.reports {
                        if !report.is_verified() {
                            found.claims |= &report.findings.rows - &found.all;
                        }
                        found.all |= &report.findings.rows;
                    }
                    if seen.reports.iter().all(|report| report.findings.rows.len() < found.all.len()) {
                        found.drop_repetitions();
                    }
                    let coverage = self.coverage(&seen, ReportList::Findings);
                    found.is_unverified = coverage.best.iter().any(|report| !report.is_verified());
                    found.gap = coverage.gap;
                }
            }
            all.push(found);
        }
        Ok(all)
    }

    /// Selects the findings whose severity `is_wanted`.
    pub(crate) fn severity_filter(&self, is_wanted: impl Fn(Severity) -> bool) -> FindingFilter {
        FindingFilter(self.contents.rows.findings_where(|row| is_wanted(row.severity), &RoaringBitmap::new()))
    }

    /// Selects the findings of a vulnerability, or those in a package.
    pub(crate) fn filter(&self, question: &Question) -> FindingFilter {
        let packages = self.wanted_packages(question);
        FindingFilter(self.contents.rows.findings_where(|row| question.is_vulnerability(row), &packages))
    }

    pub(super) fn wanted_packages(&self, question: &Question) -> RoaringBitmap {
        let wanted = question.packages().map(|wanted| self.contents.rows.packages_where(|row| wanted.matches(row)));
        wanted.unwrap_or_default()
    }
}
