//! Says why the reports of an image may not list everything. No other report makes up for one that cannot be read, because that
//! may be by another tool.

use flotilla_storage::Digest;

use super::attachments::{Attachments, PlacedFile};
use super::search::{AttachedFile, LABEL_MAX};
use crate::image::{ShortDigest, TITLE};
use crate::signatures::formats::SIZE_MAX;

/// One of the two lists that a report can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportList {
    Findings,
    Packages,
}

impl Attachments {
    /// Why this list may lack something for one of these platforms, whatever other reports there are.
    pub(super) fn gap(&self, list: ReportList, platforms: &[Digest]) -> Option<String> {
        let mut relevant = self.all.iter().filter(|one| one.platforms.iter().any(|part| platforms.contains(part)));
        self.unread.clone().or_else(|| relevant.find_map(|one| one.gap(list)))
    }
}

impl PlacedFile {
    /// Whether it has this list, and no newer report has replaced it.
    pub(super) fn is_current(&self, list: ReportList) -> bool {
        match list {
            ReportList::Findings => self.has_current_findings,
            ReportList::Packages => self.has_current_packages,
        }
    }

    fn gap(&self, list: ReportList) -> Option<String> {
        let reason = if self.is_current(list) && self.file.report.as_ref().is_some_and(|report| report.is_partial) {
            "it has malformed entries, or too many".to_owned()
        } else {
            self.file.why_unreadable(list)?
        };
        Some(format!("the report {} is unreadable, because {reason}", ShortDigest::text_of(&self.file.manifest)))
    }
}

impl AttachedFile {
    /// Why it cannot be read, if it may have this list. Asking again does not change that.
    pub(super) fn why_unreadable(&self, list: ReportList) -> Option<String> {
        let layer = self.layer.as_ref()?;
        if self.report.as_ref().is_some_and(|report| report.is_too_costly) {
            return self.objection.clone();
        }
        if layer.size > SIZE_MAX {
            // These formats are only sometimes scans.
            let may_have_list =
                self.is_labelled_as(list) || self.has_in_label(|word| matches!(word, "cyclonedx" | "sarif"));
            return if may_have_list { self.objection.clone() } else { None };
        }
        let is_recognised = self.report.as_ref().is_some_and(|report| !report.format.is_empty());
        if is_recognised || self.objection.is_some() || self.is_signature() || !self.is_labelled_as(list) {
            return None;
        }
        Some("it has no result in a supported format".to_owned())
    }

    /// Whether its types or its name suggest a report with this list.
    pub(super) fn is_labelled_as(&self, list: ReportList) -> bool {
        self.has_in_label(|word| match list {
            ReportList::Findings => matches!(word, "trivy" | "grype" | "scan") || word.starts_with("vuln"),
            ReportList::Packages => matches!(word, "sbom" | "spdx" | "cyclonedx" | "syft"),
        })
    }

    fn has_in_label(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        let mut labels = vec![self.kind(), &self.label.media_type];
        if let Some(layer) = &self.layer {
            labels.extend([&layer.media_type, layer.annotation(TITLE)]);
        }
        let text = String::from_iter(labels.iter().flat_map(|label| label.chars().take(LABEL_MAX).chain([' '])));
        text.to_lowercase().split(|letter: char| !letter.is_ascii_alphabetic()).any(is_wanted)
    }
}
