//! The JSON formats of Grype and of Syft, which have the same outline.

use super::content::Report;
use super::json::Json;
use super::tables::{Package, Severity, Vulnerability};

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [matches, ignored, source, descriptor] = document.fields(["matches", "ignoredMatches", "source", "descriptor"]);
    if descriptor.get("name").text() == "grype" {
        report.mark_as_scan();
    }
    let mut add = |found: Json<'_>| {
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
    };
    matches.each(&mut add);
    // `--only-fixed` hides findings that are as real as the others. Other rules say that a finding does not apply.
    ignored.each(|found| {
        if !found.get("appliedIgnoreRules").joined(|rule| rule.get("fix-state").text()).is_empty() {
            add(found);
        }
    });
    if report.summary.findings.is_some() {
        report.summary.format = "Grype";
        report.set_tool("grype");
        report.set_time(&descriptor.get("timestamp").text());
        set_image(source.get("target"), report);
    }
}

pub(super) fn read_syft(document: Json<'_>, report: &mut Report) {
    let [artifacts, source, descriptor] = document.fields(["artifacts", "source", "descriptor"]);
    if descriptor.get("name").text() != "syft" {
        return;
    }
    report.summary.format = "Syft";
    report.set_tool("syft");
    set_image(source.get("metadata"), report);
    artifacts.each(|artifact| {
        let [name, version, url] = artifact.texts(["name", "version", "purl"]);
        report.add_package(Package::new(&name, &version, &url));
    });
}

fn set_image(image: Json<'_>, report: &mut Report) {
    let [os, architecture, variant] = image.texts(["os", "architecture", "architectureVariant"]);
    report.set_platform(&os, &architecture, &variant);
    report.set_image(&image.get("repoDigests").joined(Json::text), &image.get("imageID").text());
}
