//! Says why the reports of an image may not list everything. No other report makes up for one that cannot be read, because that
//! may be by another tool.

use flotilla_storage::Digest;

use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};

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
        // With the whole digest, by which it can be deleted.
        Some(format!("the report {} is unreadable, because {reason}", self.file.manifest))
    }
}
