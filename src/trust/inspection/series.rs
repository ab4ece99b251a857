//! Decides which attachments can replace each other. Both the search for attachments and the deletion of old scans use
//! this rule.

use flotilla_storage::Digest;

use super::attached_file::{AttachedFile, ReportList};

/// The properties that attachments of one manifest must share for the newest to replace the others. As a result, no
/// tool replaces the scans of another tool, nobody replaces a verified scan by attaching unverified scans, and a policy
/// keeps the scan that it depends on.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct Series<'a> {
    signers: &'a [String],
    is_signed: bool,
    /// The issuer in the file's certificate.
    issuer: Option<&'a str>,
    kind: &'a str,
    /// Whether the report lacks a time. Such a report may be older than any other.
    is_undated: bool,
    has_objection: bool,
    may_be_unreadable_scan: bool,
    report: Option<ReportKind<'a>>,
}

/// What a report is, and what it is about.
#[derive(Debug, PartialEq, Eq, Hash)]
struct ReportKind<'a> {
    format: &'a str,
    tool: &'a str,
    platform: Option<String>,
    image: &'a [Digest],
    has_findings: bool,
    has_packages: bool,
    is_partial: bool,
}

impl<'a> Series<'a> {
    /// The series of a file whose report has been read.
    pub(super) fn of(file: &'a AttachedFile) -> Self {
        let certificate = file.statement.as_ref().and_then(|statement| statement.certificate.as_ref());
        Self {
            signers: &file.signers,
            is_signed: file.statement.is_some(),
            issuer: certificate.map(|certificate| certificate.issuer.as_str()),
            kind: file.kind_or_media_type(),
            is_undated: file.is_undated(),
            has_objection: file.objection.is_some(),
            may_be_unreadable_scan: file.why_unreadable(ReportList::Findings).is_some(),
            report: file.report.as_deref().map(|report| ReportKind {
                format: report.format,
                tool: &report.tool,
                platform: report.platform.as_ref().map(ToString::to_string),
                image: &report.image,
                has_findings: report.findings.is_some(),
                has_packages: report.packages.is_some(),
                is_partial: report.is_partial,
            }),
        }
    }
}
