//! Images as a pipeline pushes them, with signatures and reports.

use anyhow::Result;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::client::{Client, Way};
use crate::image::{Image, OCI_INDEX, OCI_MANIFEST, sha256};
use crate::reports::{Finding, SBOM, SCAN, Subject, sbom, scan};
use crate::signing::Key;

/// The commit that all records of builds name.
pub(super) const COMMIT: &str = "4f2a9c1e07b3d58a6c90f1e2d3b4a5c6d7e8f901";

/// The most severe first.
pub(super) const FINDINGS: [Finding<'static>; 6] = [
    ["CVE-2026-1234", "CRITICAL", "libssl3", "3.5.1-r0", "3.5.2-r0"],
    ["GHSA-7wqh-767x-r66v", "HIGH", "github.com/open-telemetry/opentelemetry-collector-contrib", "v0.98.0", "0.108.0"],
    ["CVE-2026-2817", "HIGH", "libxml2", "2.13.4-r3", "2.13.8-r0"],
    ["CVE-2026-4410", "MEDIUM", "busybox", "1.37.0-r1", ""],
    ["CVE-2026-0872", "LOW", "zlib", "1.3.1-r2", "1.3.2-r0"],
    ["TEMP-0841856-B18BAF", "UNKNOWN", "bash", "5.2.37-r0", ""],
];

/// The keys of the signers `release` and `scanner`.
pub(super) struct PipelineKeys {
    release: Key,
    scanner: Key,
}

impl PipelineKeys {
    pub(super) fn new() -> Result<Self> {
        Ok(Self { release: Key::new()?, scanner: Key::new()? })
    }

    pub(super) fn documents(&self) -> String {
        format!("{}---\n{}", self.release.signer("release"), self.scanner.signer("scanner"))
    }

    pub(super) async fn sign(&self, subject: Subject<'_>) -> Result<()> {
        self.release.sign(subject.client, subject.repository, subject.digest).await.map(drop)
    }

    pub(super) async fn scan(&self, subject: Subject<'_>, findings: &[Finding<'_>], architecture: &str) -> Result<()> {
        subject.attest(&self.scanner, SCAN, &scan(findings, architecture, 4)).await.map(drop)
    }

    /// Attaches a record of the build and an SBOM.
    pub(super) async fn describe(&self, subject: Subject<'_>) -> Result<()> {
        let workflow = json!({"repository": source(subject.repository), "path": ".github/workflows/release.yml"});
        let dependency = json!({"digest": {"gitCommit": COMMIT}});
        let build = json!({"externalParameters": {"workflow": workflow}, "resolvedDependencies": [dependency]});
        subject.attest(&self.release, "https://slsa.dev/provenance/v1", &json!({"buildDefinition": build})).await?;
        let packages = FINDINGS.map(|[_, _, name, version, _]| (name.to_owned(), version.to_owned()));
        subject.attest(&self.release, SBOM, &sbom(packages)).await.map(drop)
    }
}

/// What an image is built from.
pub(super) struct BuildInput<'a> {
    pub(super) repository: &'a str,
    pub(super) description: &'a str,
    pub(super) version: &'a str,
    /// Each layer, with the command that created it.
    pub(super) layers: Vec<(&'a str, Bytes)>,
}

impl BuildInput<'_> {
    /// Pushes an image for one platform. Returns its digest.
    pub(super) async fn push(&self, client: &Client) -> Result<String> {
        let image = self.image("amd64");
        push_by_digest(client, self.repository, &image, &self.tags()).await?;
        Ok(image.digest)
    }

    /// Pushes an index with two platforms and an attestation, as docker does. Returns its digest.
    pub(super) async fn push_index(&self, client: &Client) -> Result<String> {
        let mut entries = Vec::new();
        for architecture in ["amd64", "arm64"] {
            let image = self.image(architecture);
            push_by_digest(client, self.repository, &image, &[]).await?;
            entries.push(entry(&image, "linux", architecture));
        }
        let statement = Image::of(json!({"os": "unknown"}).to_string().into(), vec![self.version.to_owned().into()]);
        push_by_digest(client, self.repository, &statement, &[]).await?;
        let mut attestation = entry(&statement, "unknown", "unknown");
        attestation["annotations"] = json!({"vnd.docker.reference.type": "attestation-manifest"});
        entries.push(attestation);

        let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string());
        let digest = sha256(&index);
        client
            .put_manifest(self.repository, &with_tags(&digest, &self.tags()), OCI_INDEX, index)
            .await?
            .expect(&[201])?;
        Ok(digest)
    }

    fn tags(&self) -> [String; 3] {
        let commit = sha256(format!("{}:{}", self.repository, self.version).as_bytes()).replace("sha256:", "sha-");
        [self.version.to_owned(), format!("{commit:.11}"), "latest".to_owned()]
    }

    fn image(&self, architecture: &str) -> Image {
        let history = Vec::from_iter(self.layers.iter().map(|(step, _)| json!({"created_by": step})));
        let labels = json!({
            "org.opencontainers.image.description": self.description,
            "org.opencontainers.image.source": source(self.repository),
        });
        let variables = [format!("VERSION={}", self.version)];
        let config = json!({
            "os": "linux", "architecture": architecture, "created": "2026-12-17T09:12:44Z", "history": history,
            "config": {"Env": variables, "Entrypoint": ["/start"], "User": "65532", "Labels": labels},
        });
        Image::of(config.to_string().into(), self.layers.iter().map(|(_, layer)| layer.clone()).collect())
    }
}

/// Pushes an image, and sets all its tags in one request.
pub(super) async fn push_by_digest(client: &Client, repository: &str, image: &Image, tags: &[String]) -> Result<()> {
    for blob in &image.blobs {
        client.push_blob(repository, blob, Way::Post).await?;
    }
    let reference = with_tags(&image.digest, tags);
    client.put_manifest(repository, &reference, OCI_MANIFEST, image.manifest.clone()).await?.expect(&[201])?;
    Ok(())
}

fn with_tags(digest: &str, tags: &[String]) -> String {
    tags.iter().fold(digest.to_owned(), |reference, tag| crate::client::with_query(&reference, &format!("tag={tag}")))
}

fn entry(image: &Image, os: &str, architecture: &str) -> Value {
    json!({
        "mediaType": OCI_MANIFEST, "digest": image.digest, "size": image.manifest.len(),
        "platform": {"os": os, "architecture": architecture},
    })
}

fn source(repository: &str) -> String {
    format!("https://git.example.com/{repository}")
}
