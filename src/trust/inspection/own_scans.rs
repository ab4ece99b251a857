//! Shows the results of Flotilla's scanner to whoever may pull the image, although they are in another repository.

use bytes::Bytes;
use flotilla_raft::{Annotations, RepositoryName};
use flotilla_storage::Digest;

use super::attached_file::{AttachedFile, Label};
use super::files::UNCOMPRESSED_BYTES;
use super::{Examiner, Unread};
use crate::documents::access::Permission;
use crate::documents::scanner::SCANNER;
use crate::http::error::{Code, HttpError};
use crate::registry::image::Descriptor;
use crate::registry::oci::scans::{REPORT_TYPE, SCAN_TYPE};
use crate::registry::view::Repository;
use crate::trust::scanning::stored::{ScanHistory, ScanReader, StoredScan};
use crate::trust::scanning::summary::CompressedReport;

/// The scanner's result for one platform.
pub(super) struct OwnScan {
    /// Its report, as if it were attached to the image.
    pub(super) file: Option<AttachedFile>,
    pub(super) gap: Option<ScanGap>,
}

/// Why a platform may have more findings than the scanner lists.
#[derive(Debug)]
pub(super) struct ScanGap {
    pub(super) platform: Digest,
    pub(super) reason: String,
    /// Whether the scan is complete, and only its database is too old.
    pub(super) is_only_outdated: bool,
}

impl Examiner {
    pub(super) fn scan_reader(&self) -> ScanReader<'_> {
        ScanReader {
            registry: self.registry(),
            keys: &self.scanner,
            verified: &self.shared.verified_summaries,
            files: self,
        }
    }

    /// The scans of a manifest, if the client may see them. The caller has checked that it sees the repository.
    fn visible_history(&self, repository: Option<&RepositoryName>, subject: &Digest) -> Result<ScanHistory, Unread> {
        if self.view.as_ref().is_some_and(|view| !view.client().may(Permission::Audit, None)) {
            // An index can name a manifest of another team.
            let Some(repository) = repository else { return Ok(ScanHistory::default()) };
            if self.registry().manifest(repository, subject)?.is_none() {
                return Ok(ScanHistory::default());
            }
        }
        Ok(self.scan_reader().history(subject)?)
    }

    /// `None` if the manifest has no scan that the client may see.
    pub(super) fn own_scan(
        &self,
        repository: Option<&RepositoryName>,
        subject: Digest,
    ) -> Result<Option<OwnScan>, Unread> {
        let history = self.visible_history(repository, &subject)?;
        let Some(result) = history.result() else { return Ok(None) };
        let is_only_outdated = result.gap(&self.scanning, result.best.scan.database_ms).is_none();
        let reason = result.gap(&self.scanning, self.shared.consensus.now_ms());
        let gap = reason.map(|reason| ScanGap { platform: subject, reason, is_only_outdated });
        let Some((stored, report)) = best_report(&history) else { return Ok(Some(OwnScan { file: None, gap })) };
        let layer = Descriptor {
            media_type: REPORT_TYPE.to_owned(),
            digest: report.digest,
            size: report.bytes,
            platform: None,
            annotations: Annotations::from_iter([(UNCOMPRESSED_BYTES, report.uncompressed_bytes.to_string().as_str())]),
        };
        let file = AttachedFile {
            report: Some(self.summary(&stored.repository, &layer)?),
            repository: stored.repository.clone(),
            manifest: stored.manifest,
            subject,
            layer: Some(layer),
            label: Label::new(SCAN_TYPE, None),
            arrived_ms: result.checked().scanned_ms,
            statement: None,
            signers: vec![SCANNER.to_owned()],
            objection: None,
            database_ms: Some(result.best.scan.database_ms),
        };
        Ok(Some(OwnScan { file: Some(file), gap }))
    }

    /// Trivy's report about a manifest. A block withholds it, like the image's other attachments.
    ///
    /// # Errors
    /// 404 if there is none that the client may see, 503 if it cannot be read.
    pub(crate) fn scan_report(&self, repository: &Repository, subject: &Digest) -> Result<Bytes, HttpError> {
        let unavailable = |Unread(reason)| HttpError::unavailable(reason);
        let missing = || HttpError::not_found(Code::BlobUnknown, "this image has no report of the scanner");
        if let Some(view) = &self.view
            && view.withholds(subject)?
        {
            return Err(missing());
        }
        let history = self.visible_history(Some(repository.name()), subject).map_err(unavailable)?;
        let (stored, report) = best_report(&history).ok_or_else(missing)?;
        let text =
            self.with_uncompressed(&stored.repository, &report.digest, report.uncompressed_bytes, <[u8]>::to_vec);
        self.shared.oci.lists.share().hold(text.map_err(unavailable)?)
    }
}

fn best_report(history: &ScanHistory) -> Option<(&StoredScan, CompressedReport)> {
    let report = history.result()?.best.report?;
    history.current.iter().find(|(_, summary)| summary.report == Some(report)).map(|(stored, _)| (stored, report))
}
