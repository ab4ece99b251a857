//! The JSON formats of Grype and of Syft, which have the same outline.

use super::content::Report;
use super::json::Json;
use super::tables::{Package, Severity, Vulnerability};

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [matches, source, descriptor] = document.fields(["matches", "source", "descriptor"]);
    if descriptor.get("name").text() == "grype" {
        report.mark_as_scan();
    }
    matches.each(|found| {
        let [vulnerability, related, artifact] = found.fields(["vulnerability", "relatedVulnerabilities", "artifact"]);
        let [id, severity, fix] = vulnerability.fields(["id", "severity", "fix"]);
        let [package, version] = artifact.texts(["name", "version"]);
        if !vulnerability.exists() {
            report.summary.is_partial = true;
            return;
        }
        report.add_finding(Vulnerability {
            severity: Severity::of(&severity.text()),
            id: &id.text(),
            // For the packages of languages, the id is GitHub's, and the CVE is only here.
            aliases: &related.joined(|other| other.get("id").text()),
            package: &package,
            version: &version,
            fixed: &fix.get("versions").joined(Json::text),
        });
    });
    if report.summary.findings.is_some() {
        report.summary.format = "Grype";
        report.set_tool("grype");
        report.set_time(&descriptor.get("timestamp").text());
        set_platform(source.get("target"), report);
    }
}

pub(super) fn read_syft(document: Json<'_>, report: &mut Report) {
    let [artifacts, source, descriptor] = document.fields(["artifacts", "source", "descriptor"]);
    if descriptor.get("name").text() != "syft" {
        return;
    }
    report.summary.format = "Syft";
    report.set_tool("syft");
    set_platform(source.get("metadata"), report);
    artifacts.each(|artifact| {
        let [name, version, url] = artifact.texts(["name", "version", "purl"]);
        report.add_package(Package::new(&name, &version, &url));
    });
}

fn set_platform(image: Json<'_>, report: &mut Report) {
    let [os, architecture, variant] = image.texts(["os", "architecture", "architectureVariant"]);
    report.set_platform(&os, &architecture, &variant);
}
