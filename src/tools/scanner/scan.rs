//! One scan: passes an image to Trivy, dates the findings, and stores the result.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use bytesize::ByteSize;
use flotilla_raft::Annotations;
use flotilla_storage::{Algorithm, Digest, Hasher};

use super::backlog::ScanLane;
use super::connection::ScannerConnection;
use super::socket::{Frames, TrivyFindings, TrivyReply, TrivyRequest};
use crate::registry::image::{Artifact, Descriptor, Manifest, Platform};
use crate::registry::oci::manifest_document::FOREIGN_LAYERS;
use crate::trust::scanning::protocol::{ScanJob, ScanOrder};
use crate::trust::scanning::summary::{CompressedReport, ScanHead, ScanOutcome, ScanSummary};
use crate::values::timestamp;

/// A larger image leaves the quick lane to others.
const LARGE_BYTES: u64 = 500 << 20;

/// The largest configuration whose operating system is read, in bytes.
const CONFIG_MAX: u64 = 1 << 20;

/// The options for each scan.
pub(crate) struct ScanOptions {
    /// Where Trivy's process listens.
    pub(crate) socket: PathBuf,
    /// How long a download, and Trivy, may take for one platform.
    pub(crate) max_time: Duration,
    /// The scan of a larger image fails.
    pub(crate) max_size: ByteSize,
}

/// What has become of a job.
pub(super) enum JobResult {
    Skipped,
    /// It is an index with these platforms.
    Split(Vec<ScanJob>),
    /// It is too large for its lane.
    Deferred,
    Stored(ScanSummary),
}

/// An attempt at a job.
pub(super) struct ScanAttempt<'a> {
    pub(super) registry: &'a ScannerConnection,
    pub(super) options: &'a ScanOptions,
    pub(super) job: &'a ScanJob,
    pub(super) database_ms: u64,
    /// Whether the manifest has just arrived, and nobody waits for it.
    pub(super) is_only_pushed: bool,
    /// Whether an earlier attempt has ended with an error.
    pub(super) is_repeated: bool,
}

impl ScanAttempt<'_> {
    /// Scans the manifest if that is due.
    ///
    /// # Errors
    /// The registry or Trivy is not available. That says nothing about the image, so nothing is signed.
    pub(super) async fn run(&self, lane: ScanLane) -> anyhow::Result<JobResult> {
        let Self { registry, job, database_ms, .. } = *self;
        let (time_ms, oldest_ms, earlier, repository) = match registry.order(database_ms, job).await? {
            ScanOrder::Skip => return Ok(JobResult::Skipped),
            ScanOrder::Split(jobs) => return Ok(JobResult::Split(jobs)),
            ScanOrder::Scan { time_ms, oldest_ms, earlier, repository } => (time_ms, oldest_ms, earlier, repository),
        };
        let (media_type, body) = registry.manifest(job).await?;
        let manifest = Manifest::read(&body);
        if manifest.manifests.iter().any(|entry| !entry.platform.as_ref().is_some_and(Platform::is_unknown)) {
            // A cache has only just fetched it.
            let ScanOrder::Split(jobs) = registry.order(database_ms, job).await? else {
                bail!("the registry knows no platform of this index")
            };
            return Ok(JobResult::Split(jobs));
        }
        // The platforms of an index arrive before it.
        if self.is_only_pushed && self.is_for_windows(&manifest).await? {
            return Ok(JobResult::Skipped);
        }
        if lane == ScanLane::Quick && manifest.blob_bytes() > LARGE_BYTES {
            return Ok(JobResult::Deferred);
        }

        let began = Instant::now();
        let (found, report) = self.examine(&media_type, &body, &manifest, oldest_ms).await?;
        let mut summary = dated(found, &report, database_ms, time_ms + began.elapsed().as_millis() as u64);
        for earlier in &earlier {
            summary.inherit(earlier);
        }
        let subject = Descriptor {
            media_type,
            digest: job.digest,
            size: body.len() as u64,
            platform: None,
            annotations: Annotations::default(),
        };
        registry.store(&repository, &subject, &summary, report.into()).await.context("cannot store the scan")?;
        Ok(JobResult::Stored(summary))
    }

    async fn is_for_windows(&self, manifest: &Manifest) -> anyhow::Result<bool> {
        let Some(config) = manifest.config.as_ref().filter(|config| config.size <= CONFIG_MAX) else {
            return Ok(false);
        };
        let response = self.registry.blob(&self.job.repository, config.digest, self.options.max_time).await?;
        let config: serde_json::Value = serde_json::from_slice(&response.bytes().await?).unwrap_or_default();
        Ok(config["os"] == "windows")
    }

    /// Trivy's findings, and its compressed report.
    async fn examine(
        &self,
        media_type: &str,
        body: &[u8],
        manifest: &Manifest,
        oldest_ms: u64,
    ) -> anyhow::Result<(TrivyFindings, Vec<u8>)> {
        let ScanOptions { socket, max_time, max_size } = self.options;
        let unfinished = |reason: String| Ok((TrivyFindings::unfinished(reason), Vec::new()));
        // Runtimes accept more than they should, so whatever has a file system goes to Trivy.
        let may_run = Artifact::of(manifest) == Artifact::Image || manifest.has_file_system_layer();
        if !may_run || !manifest.manifests.is_empty() {
            return Ok((TrivyFindings::none(ScanOutcome::NoPackages, "it is not a container image"), Vec::new()));
        }
        if manifest.blobs().map(|blob| blob.size).fold(0, u64::saturating_add) > max_size.as_u64() {
            return unfinished(format!("it is larger than the scanner's --max-size of {max_size}"));
        }

        for layer in &manifest.layers {
            let is_foreign = FOREIGN_LAYERS.iter().any(|prefix| layer.media_type.starts_with(prefix));
            if is_foreign && self.registry.blob(&self.job.repository, layer.digest, *max_time).await.is_err() {
                let reason = "it has a layer that is stored outside of the registry";
                return Ok((TrivyFindings::none(ScanOutcome::Failed, reason), Vec::new()));
            }
        }
        let request =
            TrivyRequest::Scan { media_type: media_type.to_owned(), database_ms: self.database_ms, oldest_ms };
        let mut frames = Frames::ask(socket, &request).await?;
        let sent = tokio::time::timeout(*max_time, async {
            frames.send(body).await?;
            for blob in manifest.blobs() {
                self.pass_blob(blob, &mut frames).await?;
            }
            anyhow::Ok(())
        });
        sent.await.context("its download takes longer than --max-time")??;
        let reply = tokio::time::timeout(*max_time, async {
            let reply: TrivyReply = frames.receive_json().await?;
            anyhow::Ok((reply, frames.receive().await?))
        });
        match reply.await {
            Ok(Ok((TrivyReply::Scanned(found), report))) => Ok((found, report)),
            Ok(Ok((TrivyReply::Unavailable(reason), _))) => bail!("{reason:.300}"),
            Ok(Err(error)) if !self.is_repeated => Err(error.context("`flotilla scanner trivy` has ended")),
            // Without a result, an image that exhausts the memory would end Trivy's container again and again.
            Ok(Err(error)) => unfinished(format!("Trivy has ended, perhaps for lack of memory: {error}")),
            Err(_) => unfinished(format!("Trivy took longer than {}", timestamp::duration(*max_time))),
        }
    }

    async fn pass_blob(&self, blob: &Descriptor, frames: &mut Frames) -> anyhow::Result<()> {
        let mut response = self.registry.blob(&self.job.repository, blob.digest, self.options.max_time).await?;
        let mut hasher = Hasher::new(blob.digest.algorithm());
        let mut bytes = 0;
        while let Some(chunk) = response.chunk().await? {
            bytes += chunk.len() as u64;
            ensure!(bytes <= blob.size, "the blob {} is larger than its manifest says", blob.digest);
            hasher.update(&chunk);
            if !chunk.is_empty() {
                frames.send(&chunk).await.context("`flotilla scanner trivy` does not take it: see its log")?;
            }
        }
        ensure!(hasher.finish() == blob.digest, "the blob {} has arrived damaged", blob.digest);
        frames.send(&[]).await
    }
}

/// The summary of a scan, as if it were the first.
fn dated(found: TrivyFindings, report: &[u8], database_ms: u64, time_ms: u64) -> ScanSummary {
    let described = CompressedReport {
        digest: Digest::of(Algorithm::Sha256, report),
        bytes: report.len() as u64,
        uncompressed_bytes: found.report_bytes,
    };
    let mut summary = ScanSummary {
        scan: ScanHead::first(found.outcome, database_ms, time_ms),
        reason: format!("{:.300}", found.reason),
        blames_image: found.blames_image,
        findings: found.findings,
        report: if report.is_empty() { None } else { Some(described) },
        dated_by: BTreeSet::new(),
    };
    summary.make_first();
    summary
}
