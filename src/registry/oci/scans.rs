//! How the Distribution API treats the scanner: its reads are no pulls, and its repositories only take scans.

use actix_web::HttpRequest;
use actix_web::http::header::USER_AGENT;
use flotilla_raft::ManifestPut;
use flotilla_raft::command::INLINE_BODY_MAX;

use crate::documents::scanner::SCANNER;
use crate::http::error::HttpError;
use crate::http::request::{client, header};
use crate::registry::image::Manifest;

/// The artifact type of a manifest with a scan.
pub(crate) const SCAN_TYPE: &str = "application/vnd.flotilla.scan.v1";

/// The media types of its layers.
pub(crate) const SUMMARY_TYPE: &str = "application/vnd.dev.sigstore.bundle.v0.3+json";
pub(crate) const REPORT_TYPE: &str = "application/vnd.flotilla.scan.report.v1+gzip";

/// Whether the scanner has sent a request. Without logins, only its user agent can tell.
pub(crate) fn is_from_scanner(request: &HttpRequest) -> bool {
    client(request).is_ok_and(|client| {
        &**client.name() == SCANNER || (client.is_unrestricted() && header(request, USER_AGENT) == Some(SCANNER))
    })
}

/// Refuses a manifest for a repository of the scanner, unless it has the form of a scan.
pub(super) fn check(put: &ManifestPut, bytes: &[u8]) -> Result<(), HttpError> {
    let has_layers_of_scan = || {
        let layers = Manifest::read(bytes).layers;
        let types = Vec::from_iter(layers.iter().map(|layer| layer.media_type.as_str()));
        matches!(types[..], [SUMMARY_TYPE] | [SUMMARY_TYPE, REPORT_TYPE])
    };
    let is_scan = put.artifact_type.as_deref() == Some(SCAN_TYPE)
        && put.subject.is_some()
        && put.tags.is_empty()
        && put.size <= INLINE_BODY_MAX
        && has_layers_of_scan();
    if is_scan || !put.repository.holds_scans() {
        return Ok(());
    }
    let message =
        format!("{} only takes the results of `flotilla scanner run`: use another repository", put.repository);
    Err(HttpError::forbidden(message))
}
