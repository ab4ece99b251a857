//! The scanner's requests to the registry.

use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest};
use registry_client::image::OCI_MANIFEST;
use reqwest::header::{ACCEPT, CONTENT_TYPE, USER_AGENT};
use reqwest::{Method, RequestBuilder, Response};
use serde_json::{Value, json};

use crate::client::api::{self, Node};
use crate::documents::scanner::SCANNER;
use crate::registry::image::Descriptor;
use crate::registry::oci::scans::{REPORT_TYPE, SCAN_TYPE, SUMMARY_TYPE};
use crate::trust::scanning::key::ScannerKey;
use crate::trust::scanning::protocol::{NEWS_WITHIN, NewsRequest, RoundPage, ScanJob, ScanNews, ScanOrder};
use crate::trust::scanning::stored::{SCAN_LABEL, ScanLabel};
use crate::trust::scanning::summary::ScanSummary;

const EMPTY_TYPE: &str = "application/vnd.oci.empty.v1+json";

/// How long a page of the round may take. The first lists all pods.
const ROUND_TIMEOUT: Duration = Duration::from_secs(12 * 60);

/// A registry, with the scanner's key as the login.
pub(super) struct ScannerConnection {
    node: Node,
    key: ScannerKey,
}

impl ScannerConnection {
    pub(super) fn new(node: &Node, key: ScannerKey) -> Self {
        Self { node: node.with_login(SCANNER, &key.token().0), key }
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        let fill = |request: RequestBuilder| fill(request.header(USER_AGENT, SCANNER).timeout(api::RETRY_TIMEOUT));
        let response = self.node.open(method, path, fill).await?;
        ensure!(
            response.status() != reqwest::StatusCode::UNAUTHORIZED,
            "the registry does not accept this key: see `flotilla status` and `flotilla scanner init --help`"
        );
        api::accepted(response).await
    }

    fn path(&self, resource: &str) -> String {
        format!("/api/v1/scanner/{resource}?key={}", self.key.fingerprint)
    }

    pub(super) async fn news(&self, asked: &NewsRequest) -> anyhow::Result<ScanNews> {
        let fill = |request: RequestBuilder| request.json(asked).timeout(2 * NEWS_WITHIN);
        let sent = self.send(Method::POST, &self.path("news"), fill).await;
        Ok(sent.inspect_err(|_| self.node.reconnect())?.json().await?)
    }

    pub(super) async fn round(&self, database_ms: u64, after: Option<&str>) -> anyhow::Result<RoundPage> {
        let fill = |request: RequestBuilder| {
            request.query(&[("database_ms", database_ms)]).query(&[("after", after)]).timeout(ROUND_TIMEOUT)
        };
        Ok(self.send(Method::GET, &self.path("round"), fill).await?.json().await?)
    }

    pub(super) async fn order(&self, database_ms: u64, job: &ScanJob) -> anyhow::Result<ScanOrder> {
        let fill = |request: RequestBuilder| request.query(&[("database_ms", database_ms)]).query(job);
        Ok(self.send(Method::GET, &self.path("order"), fill).await?.json().await?)
    }

    /// A verified manifest, with its media type.
    pub(super) async fn manifest(&self, job: &ScanJob) -> anyhow::Result<(String, Bytes)> {
        let path = format!("/v2/{}/manifests/{}", job.repository, job.digest);
        let response = self.send(Method::GET, &path, |request| request.header(ACCEPT, "*/*")).await?;
        let media_type = response.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
        let media_type = media_type.unwrap_or(OCI_MANIFEST).to_owned();
        let body = response.bytes().await?;
        ensure!(Digest::of(job.digest.algorithm(), &body) == job.digest, "its manifest has arrived damaged");
        Ok((media_type, body))
    }

    /// Begins the download of a blob.
    pub(super) async fn blob(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        limit: Duration,
    ) -> anyhow::Result<Response> {
        self.send(Method::GET, &format!("/v2/{repository}/blobs/{digest}"), |request| request.timeout(limit)).await
    }

    /// Signs a summary, and stores it with its report. `subject` is the descriptor of the scanned manifest.
    pub(super) async fn store(
        &self,
        repository: &RepositoryName,
        subject: &Descriptor,
        summary: &ScanSummary,
        report: Bytes,
    ) -> anyhow::Result<()> {
        let mut layers = vec![self.upload(repository, SUMMARY_TYPE, self.key.sign(subject.digest, summary)?).await?];
        if !report.is_empty() {
            layers.push(self.upload(repository, REPORT_TYPE, report).await?);
        }
        let label = serde_json::to_string(&ScanLabel { scan: summary.scan, key: self.key.fingerprint })?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "artifactType": SCAN_TYPE,
            "config": self.upload(repository, EMPTY_TYPE, Bytes::from("{}")).await?,
            "layers": layers,
            "subject": {"mediaType": subject.media_type, "digest": subject.digest, "size": subject.size},
            "annotations": {SCAN_LABEL: label},
        });
        let body = manifest.to_string();
        let path = format!("/v2/{repository}/manifests/{}", Digest::of(Algorithm::Sha256, body.as_bytes()));
        self.send(Method::PUT, &path, |request| request.header(CONTENT_TYPE, OCI_MANIFEST).body(body)).await.map(drop)
    }

    /// Returns the descriptor of the blob.
    async fn upload(&self, repository: &RepositoryName, media_type: &str, content: Bytes) -> anyhow::Result<Value> {
        let digest = Digest::of(Algorithm::Sha256, &content);
        let descriptor = json!({"mediaType": media_type, "digest": digest, "size": content.len()});
        let path = format!("/v2/{repository}/blobs/uploads/?digest={digest}");
        self.send(Method::POST, &path, |request| request.body(content)).await?;
        Ok(descriptor)
    }
}
