//! Explains why the reports of an image may be incomplete. No other report makes up for an unreadable report, because
//! the unreadable report may come from another tool.

use flotilla_storage::Digest;

use super::attached_file::ReportList;
use super::attachments::{Attachments, PlacedFile};

impl Attachments {
    /// Why this list may lack something for one of these platforms, whatever other reports there are.
    pub(super) fn gap(&self, list: ReportList, platforms: &[Digest]) -> Option<String> {
        if self.unread.is_some() {
            return self.unread.clone();
        }
        if list == ReportList::Findings
            && let Some(gap) = self.scan_gaps.iter().find(|gap| platforms.contains(&gap.platform))
        {
            return Some(gap.reason.clone());
        }
        let is_relevant = |placed: &&PlacedFile| placed.platforms.iter().any(|part| platforms.contains(part));
        self.all.iter().filter(is_relevant).find_map(|placed| placed.gap(list))
    }
}

impl PlacedFile {
    /// Whether the file has this list, and no newer report has replaced it.
    pub(super) fn is_current(&self, list: ReportList) -> bool {
        match list {
            ReportList::Findings => self.has_current_findings,
            ReportList::Packages => self.has_current_packages,
        }
    }

    /// Why this list may lack something that the file has.
    pub(super) fn gap(&self, list: ReportList) -> Option<String> {
        let reason = if self.is_current(list) && self.file.report.as_ref().is_some_and(|report| report.is_partial) {
            "it has malformed entries, or too many".to_owned()
        } else {
            self.file.why_unreadable(list)?
        };
        // The message has the whole digest, so that a user can delete the report.
        Some(format!("the report {} is unreadable, because {reason}", self.file.manifest))
    }
}
