//! What is attached to an example release: a signature, an SBOM, a record of its build, and scans.

use serde_json::{Value, json};

use super::catalog::{ExampleFinding, PACKAGES};
use super::images::ExampleImage;
use super::manifest::ManifestWithBlobs;
use super::signing::ExampleKey;
use crate::documents::demand::APPROVAL;
use crate::values::timestamp::{now, to_second};

const PROVENANCE: &str = "https://slsa.dev/provenance/v1";
const SBOM: &str = "https://spdx.dev/Document";
const SCAN: &str = "https://cosign.sigstore.dev/attestation/vuln/v1";

/// The attachments of a release, whose manifest is `subject`.
pub(super) fn attachments(
    release: &ExampleImage<'_>,
    subject: &ManifestWithBlobs,
    key: &ExampleKey,
) -> anyhow::Result<Vec<ManifestWithBlobs>> {
    let mut attachments = Vec::new();
    if release.repository.is_signed {
        attachments.push(key.attest(subject, APPROVAL, &json!({}))?);
        attachments.push(key.attest(subject, SBOM, &sbom())?);
        attachments.push(key.attest(subject, PROVENANCE, &provenance(release))?);
    }
    if let Some(findings) = release.repository.findings {
        for architecture in release.repository.architectures {
            attachments.push(key.attest(subject, SCAN, &scan(findings, architecture))?);
        }
    }
    Ok(attachments)
}

fn sbom() -> Value {
    let packages = PACKAGES.map(|package| {
        let url = format!("pkg:generic/{}@{}", package.name, package.version);
        json!({
            "SPDXID": format!("SPDXRef-{}", package.name),
            "name": package.name,
            "versionInfo": package.version,
            "externalRefs": [{"referenceCategory": "PACKAGE-MANAGER", "referenceType": "purl", "referenceLocator": url}],
        })
    });
    json!({
        "spdxVersion": "SPDX-2.3",
        "creationInfo": {"created": to_second(now().as_secs()), "creators": ["Tool: example-1.0"]},
        "packages": packages,
    })
}

fn provenance(release: &ExampleImage<'_>) -> Value {
    json!({
        "buildDefinition": {
            "externalParameters": {"workflow": {"repository": release.source(), "path": ".ci/release.yml"}},
            "resolvedDependencies": [{"uri": release.source(), "digest": {"gitCommit": release.commit()}}],
        },
        "runDetails": {"metadata": {"finishedOn": to_second(now().as_secs())}},
    })
}

/// A scan as `trivy --format cosign-vuln` writes it.
fn scan(findings: &[ExampleFinding], architecture: &str) -> Value {
    let time = to_second(now().as_secs());
    let mut vulnerabilities = Vec::new();
    for finding in findings {
        vulnerabilities.push(json!({
            "VulnerabilityID": finding.id,
            "Severity": finding.severity,
            "PkgName": finding.package.name,
            "InstalledVersion": finding.package.version,
            "FixedVersion": finding.fixed,
            "Title": "An example. This vulnerability does not exist.",
        }));
    }
    let result = json!({
        "SchemaVersion": 2,
        "CreatedAt": time,
        "Metadata": {"ImageConfig": {"os": "linux", "architecture": architecture}},
        "Results": [{"Class": "os-pkgs", "Type": "generic", "Vulnerabilities": vulnerabilities}],
    });
    json!({"scanner": {"result": result}, "metadata": {"scanFinishedOn": time}})
}
