//! Reads what other tools say about an image: scans, SBOMs and records of builds.
//!
//! A format is recognised by its content, because media types are whatever the pusher has typed. Nothing here knows who wrote a
//! report, or touches the state. A text that is not understood says nothing, so it never looks like a clean scan.

mod budget;
mod content;
#[cfg(test)]
mod converted;
mod cyclonedx;
mod grype;
mod json;
mod provenance;
mod ratings;
mod sarif;
mod spdx;
mod tables;
#[cfg(test)]
mod tests;
mod trivy;

use std::borrow::Cow;

use crate::trust::signatures::formats::decoded;
pub(crate) use budget::{Cost, KEPT_PER_BYTE};
pub(crate) use content::{Build, Report, ReportSummary, SeverityCounts};
use json::Json;
pub(crate) use tables::{Severity, Tables, Vulnerability};

/// How many envelopes, statements and predicates a report may be wrapped in.
const WRAPPERS_MAX: usize = 6;

/// Reads a report, within a [`budget`] in proportion to its size. Does blocking I/O.
pub(crate) fn read(bytes: &[u8]) -> Report {
    let mut report = Report::default();
    let account = budget::within(bytes.len(), || read_text(&text_of(bytes), &mut report, WRAPPERS_MAX));
    if account.is_used_up {
        report = Report::default();
        report.summary.is_too_costly = true;
    }
    report.cost = account.spent;
    report.finished()
}

/// What an in-toto statement says, as a file that other tools can read; `None` if the bytes are no statement. Does blocking I/O.
pub(crate) fn predicate(statement: &[u8]) -> Option<Vec<u8>> {
    let predicate = Json::parse(std::str::from_utf8(statement).ok()?)?.get("predicate");
    predicate
        .exists()
        .then(|| if predicate.is_text() { predicate.text().into_owned() } else { predicate.raw().into() }.into())
}

fn text_of(bytes: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Cow::Borrowed(text),
        // PowerShell writes UTF-16.
        Err(_) => crate::values::text::decode(bytes).unwrap_or_default().into(),
    }
}

fn read_text(text: &str, report: &mut Report, wrappers: usize) {
    let text = text.trim_start_matches(crate::values::text::BOM).trim();
    match Json::parse(text) {
        Some(document) => read_json(document, report, wrappers),
        None if !budget::may_read(text) => {}
        None if text.starts_with('<') => cyclonedx::read_xml(text, report),
        None => spdx::read_tags(text, report),
    }
}

fn read_json(document: Json<'_>, report: &mut Report, wrappers: usize) {
    let Some(wrappers) = wrappers.checked_sub(1) else { return };
    if document.is_text() {
        return read_text(&document.text(), report, wrappers);
    }
    let [envelope, payload, kind, predicate, scanner, custom, trivy, grype, sarif, spdx, graph, bom, syft] = document
        .fields([
            "dsseEnvelope",
            "payload",
            "predicateType",
            "predicate",
            "scanner",
            "Data",
            "SchemaVersion",
            "matches",
            "runs",
            "spdxVersion",
            "@graph",
            "bomFormat",
            "artifacts",
        ]);
    if kind.is_text() {
        report.set_statement_type(&kind.text());
    }
    if payload.is_text() {
        read_text(&text_of(&decoded(&payload.text()).unwrap_or_default()), report, wrappers);
    } else if let Some(inner) = [envelope, predicate, scanner.get("result"), custom].into_iter().find(Json::exists) {
        read_json(inner, report, wrappers);
    } else if trivy.exists() {
        trivy::read(document, report);
    } else if grype.is_list() {
        grype::read(document, report);
    } else if sarif.is_list() {
        sarif::read(sarif, report);
    } else if spdx.is_text() {
        spdx::read(document, report);
    } else if graph.is_list() {
        spdx::read_graph(graph, report);
    } else if bom.text() == "CycloneDX" {
        cyclonedx::read(document, report);
    } else if syft.is_list() {
        grype::read_syft(document, report);
    } else {
        provenance::read(document, report);
    }
}
