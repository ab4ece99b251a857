//! Trivy's own JSON format.

use super::content::Report;
use super::json::Json;
use super::tables::{Package, Severity, Vulnerability};

pub(super) fn read(document: Json<'_>, report: &mut Report) {
    let [created, metadata, results] = document.fields(["CreatedAt", "Metadata", "Results"]);
    let [os, architecture, variant] = metadata.get("ImageConfig").texts(["os", "architecture", "variant"]);
    report.summary.format = "Trivy";
    report.set_tool("trivy");
    report.set_time(&created.text());
    report.set_platform(&os, &architecture, &variant);
    report.set_image(&metadata.get("RepoDigests").joined(Json::text), &metadata.get("ImageID").text());
    results.each(|result| {
        let [class, kind, packages, findings, suppressed] =
            result.fields(["Class", "Type", "Packages", "Vulnerabilities", "ExperimentalModifiedFindings"]);
        // Without such a result, Trivy has only looked for secrets or licences, or did not recognise the image.
        if matches!(&*class.text(), "os-pkgs" | "lang-pkgs") || findings.is_list() {
            report.mark_as_scan();
        }
        report.summary.is_partial |= findings.exists() && !findings.is_list();
        let kind = kind.text();
        packages.each(|package| add_package(package, &kind, report));
        findings.each(|finding| add_finding(finding, report));
        // What an ignore file or VEX has suppressed is still in the image.
        suppressed.each(|entry| {
            if entry.get("Type").text() == "vulnerability" {
                report.summary.suppressed += 1;
                add_finding(entry.get("Finding"), report);
            }
        });
    });
}

fn add_finding(finding: Json<'_>, report: &mut Report) {
    let [id, aliases, severity, package, version, fixed] =
        finding.fields(["VulnerabilityID", "VendorIDs", "Severity", "PkgName", "InstalledVersion", "FixedVersion"]);
    report.add_finding(Vulnerability {
        severity: Severity::of(&severity.text()),
        id: &id.text(),
        aliases: &aliases.joined(Json::text),
        package: &package.text(),
        version: &version.text(),
        fixed: &fixed.text(),
    });
}

/// `kind` is that of its result, for a package without a URL.
fn add_package(package: Json<'_>, kind: &str, report: &mut Report) {
    let [identifier, fields @ ..] = package.fields(["Identifier", "Name", "Epoch", "Version", "Release", "SrcName"]);
    let [name, epoch, mut version, release, source] = fields.map(Json::text);
    if !release.is_empty() {
        version = format!("{version}-{release}").into();
    }
    if !matches!(&*epoch, "" | "0") {
        version = format!("{epoch}:{version}").into();
    }
    let url = identifier.get("PURL").text();
    let package = Package::new(&name, &version, &url).built_from(&source);
    report.add_package(if url.is_empty() { Package { kind, ..package } } else { package });
}
