//! Scans and SBOMs in the form that Trivy and syft give them, for tests that need many, or wrong ones.

use std::time::{Duration, SystemTime};

use anyhow::Result;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::client::{Client, Way};
use crate::image::{OCI_MANIFEST, descriptor, sha256};
use crate::signing::{BUNDLE, EMPTY, Key};

/// The type of the statements of `cosign attest --type vuln`.
pub const SCAN: &str = "https://cosign.sigstore.dev/attestation/vuln/v1";

/// The type of the statements of `cosign attest --type spdxjson`.
pub const SBOM: &str = "https://spdx.dev/Document";

/// The id of a vulnerability, its severity, its package, and the installed and the fixed version.
pub type Finding<'a> = [&'a str; 5];

/// What `trivy --format cosign-vuln` wrote so many hours ago. The architecture may be empty.
pub fn scan(findings: &[Finding<'_>], architecture: &str, hours_ago: u64) -> Value {
    let time = humantime::format_rfc3339(SystemTime::now() - Duration::from_hours(hours_ago)).to_string();
    let findings = findings.iter().map(|[id, severity, package, installed, fixed]| {
        json!({
            "VulnerabilityID": id, "Severity": severity, "PkgName": package,
            "InstalledVersion": installed, "FixedVersion": fixed, "Description": "A flaw. ".repeat(100),
        })
    });
    let result = json!({
        "SchemaVersion": 2, "CreatedAt": time, "Metadata": {"ImageConfig": {"os": "linux", "architecture": architecture}},
        "Results": [{"Class": "os-pkgs", "Type": "alpine", "Vulnerabilities": Vec::from_iter(findings)}],
    });
    json!({"scanner": {"result": result}, "metadata": {"scanFinishedOn": time}})
}

/// An SBOM with these names and versions. Each package takes about 1 KB.
pub fn sbom(packages: impl IntoIterator<Item = (String, String)>) -> Value {
    let package = |(name, version): (String, String)| {
        let names = (0..6).map(|number| format!("cpe:2.3:a:vendor-{number}:{name}:{version}:*:*:*:*:*:*:*"));
        let references = names.chain([format!("pkg:apk/alpine/{name}@{version}")]);
        let references = references
            .map(|it| json!({"referenceCategory": "SECURITY", "referenceType": "cpe23Type", "referenceLocator": it}));
        json!({"name": name, "versionInfo": version, "licenseDeclared": "MIT", "externalRefs": Vec::from_iter(references)})
    };
    let packages = Vec::from_iter(packages.into_iter().map(package));
    json!({"spdxVersion": "SPDX-2.3", "creationInfo": {"creators": ["Tool: syft-1.44.0"]}, "packages": packages})
}

/// A manifest in a repository, to which reports are attached.
#[derive(Clone, Copy)]
pub struct Subject<'a> {
    /// The client that pushes them.
    pub client: &'a Client,
    /// The repository.
    pub repository: &'a str,
    /// The digest of the manifest.
    pub digest: &'a str,
}

impl Subject<'_> {
    /// Attaches a signed statement, as `cosign attest` does. Returns the digest of its manifest.
    pub async fn attest(self, key: &Key, kind: &str, predicate: &Value) -> Result<String> {
        let annotations = json!({"dev.sigstore.bundle.predicateType": kind});
        self.attach(BUNDLE, key.bundle(self.digest, kind, predicate)?.to_string(), annotations).await
    }

    /// Attaches a file, as `oras attach` does. Returns the digest of its manifest.
    pub async fn attach(self, media_type: &str, content: String, annotations: Value) -> Result<String> {
        let Self { client, repository, digest } = self;
        let config = Bytes::from("{}");
        let layer = Bytes::from(content);
        for blob in [&config, &layer] {
            client.push_blob(repository, blob, Way::Post).await?;
        }
        let manifest = json!({
            "schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": media_type, "annotations": annotations,
            "config": descriptor(EMPTY, &config), "layers": [descriptor(media_type, &layer)],
            "subject": {"mediaType": OCI_MANIFEST, "digest": digest, "size": 1},
        });
        let manifest = Bytes::from(manifest.to_string());
        client.put_manifest(repository, &sha256(&manifest), OCI_MANIFEST, manifest.clone()).await?.expect(&[201])?;
        Ok(sha256(&manifest))
    }
}
