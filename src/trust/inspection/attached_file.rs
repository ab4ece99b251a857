//! One file that is attached to a manifest: who vouches for it, when it was made, and what it may be.

use std::sync::Arc;

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;

use crate::documents::demand::APPROVAL;
use crate::registry::image::{Descriptor, TITLE};
use crate::trust::scans::{Build, ReportSummary};
use crate::trust::signatures::Statement;
use crate::trust::signatures::formats::SIZE_MAX;

/// The most characters of a type or a name that count.
const LABEL_MAX: usize = 256;

/// One of the two lists that a report can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReportList {
    Findings,
    Packages,
}

/// A signature, a report or another file.
#[derive(Debug, Clone)]
pub(super) struct AttachedFile {
    pub(super) repository: RepositoryName,
    /// The manifest that contains the file.
    pub(super) manifest: Digest,
    /// The manifest that the file is attached to.
    pub(super) subject: Digest,
    /// The abridged layer with the file's content; `None` if the manifest has no layers.
    pub(super) layer: Option<Descriptor>,
    pub(super) label: Label,
    /// The latest time at which the file can have arrived here, in milliseconds since the Unix epoch.
    pub(super) arrived_ms: u64,
    pub(super) statement: Option<Arc<Statement>>,
    /// The signers of the file's statement, or else the signers of a manifest that contains the file.
    pub(super) signers: Vec<String>,
    /// Why the file does not count; `None` if it does.
    pub(super) objection: Option<String>,
    pub(super) report: Option<Arc<ReportSummary>>,
    /// If Flotilla's scanner has made it: when the database was built, in milliseconds since the Unix epoch.
    pub(super) database_ms: Option<u64>,
}

impl AttachedFile {
    pub(super) fn is_verified(&self) -> bool {
        !self.signers.is_empty()
    }

    /// Whether the file is a valid signature of its subject, by anybody.
    pub(super) fn is_signature(&self) -> bool {
        self.objection.is_none() && self.statement.as_ref().is_some_and(|statement| statement.kind == APPROVAL)
    }

    /// The type of the file's statement, as far as that is known or claimed; empty otherwise.
    pub(super) fn kind(&self) -> &str {
        let of_statement = self.statement.as_ref().map(|statement| &statement.kind);
        let of_report = self.report.as_ref().map(|report| &report.statement_type).filter(|kind| !kind.is_empty());
        let claimed = self.label.hint.as_ref();
        of_statement.or(of_report).or(claimed).map_or("", String::as_str)
    }

    /// The type of the file's statement, or else the media type of its content.
    pub(super) fn kind_or_media_type(&self) -> &str {
        if self.kind().is_empty() { &self.label.media_type } else { self.kind() }
    }

    /// The latest time at which the file can have been made, in milliseconds since the Unix epoch. No file is newer
    /// than its arrival.
    pub(super) fn time_ms(&self) -> u64 {
        self.stated_ms().min(self.arrived_ms)
    }

    /// The build that the certificate of a signature names, if it names a commit.
    pub(super) fn certified_build(&self) -> Option<Build> {
        // The certificate of a scan describes the job that scanned, and not the build.
        if !self.is_signature() {
            return None;
        }
        let certificate = self.statement.as_ref()?.certificate.as_ref()?;
        let claim = |name| certificate.claims.get(name).map_or("", String::as_str);
        Build::new(claim("repository"), claim("commit"), claim("workflow")).filter(|build| !build.commit.is_empty())
    }

    /// Whether the file has a report with this list.
    pub(super) fn has_list(&self, list: ReportList) -> bool {
        self.report.as_ref().is_some_and(|report| match list {
            ReportList::Findings => report.findings.is_some(),
            ReportList::Packages => report.packages.is_some(),
        })
    }

    /// Whether the file has a report that lists findings or packages.
    pub(super) fn has_any_list(&self) -> bool {
        self.has_list(ReportList::Findings) || self.has_list(ReportList::Packages)
    }

    /// Whether the file is a scan or an SBOM that does not say when it was made. Such a report may be far older than
    /// its signature and its arrival.
    pub(super) fn is_undated(&self) -> bool {
        self.has_any_list() && self.written_ms().is_none()
    }

    /// When the file says that it was written, or else when it was signed; `u64::MAX` if it says neither.
    pub(super) fn stated_ms(&self) -> u64 {
        self.written_ms().or(self.statement.as_deref().and_then(Statement::made_ms)).unwrap_or(u64::MAX)
    }

    /// The earliest time that the file's content states. A statement can be newer than the report in it.
    fn written_ms(&self) -> Option<u64> {
        let of_statement = self.statement.as_ref().and_then(|statement| statement.time_ms);
        let of_report = self.report.as_ref().and_then(|report| report.made_ms);
        of_statement.into_iter().chain(of_report).min()
    }

    /// Why the file cannot be read, if it may contain this list. The reason is permanent, so asking again does not
    /// help.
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

    /// Whether the file's types or its name suggest a report with this list.
    pub(super) fn is_labelled_as(&self, list: ReportList) -> bool {
        self.has_in_label(|word| match list {
            ReportList::Findings => matches!(word, "trivy" | "grype" | "scan") || word.starts_with("vuln"),
            ReportList::Packages => matches!(word, "sbom" | "spdx" | "cyclonedx" | "syft"),
        })
    }

    /// Whether `is_wanted` accepts any word of the file's types or name. The words are passed in lower case.
    fn has_in_label(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        let mut labels = vec![self.kind(), &self.label.media_type];
        if let Some(layer) = &self.layer {
            labels.extend([&layer.media_type, layer.annotation(TITLE)]);
        }
        let mut text = String::new();
        for label in labels {
            text.extend(label.chars().take(LABEL_MAX));
            text.push(' ');
        }
        text.to_lowercase().split(|letter: char| !letter.is_ascii_alphabetic()).any(is_wanted)
    }
}

/// What an attachment says about itself.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(super) struct Label {
    /// The artifact type of the attachment, or the media type of its layer.
    pub(super) media_type: String,
    /// The type of the attachment's statement, according to its annotations.
    pub(super) hint: Option<String>,
}

impl Label {
    pub(super) fn new(media_type: &str, hint: Option<&str>) -> Self {
        let cut = |text: &str| String::from_iter(text.chars().take(LABEL_MAX));
        Self { media_type: cut(media_type), hint: hint.map(cut) }
    }
}
