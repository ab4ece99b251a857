//! Reads manifests and reports, within the memory and the time of a request.

use std::io::Read as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use tokio::time::{Instant, timeout_at};

use super::{Examiner, ReportKey, Unread};
use crate::http::error::{Code, HttpError};
use crate::http::memory::Share;
use crate::registry::image::{Descriptor, Manifest};
use crate::registry::oci::scans::REPORT_TYPE;
use crate::registry::view::Repository;
use crate::trust::scans::{self, Report, ReportSummary, Tables};
use crate::trust::signatures::formats::{Format, Layer, SIZE_MAX, payload};
use crate::trust::signatures::search::Files;

/// The memory for parsing a manifest or a configuration, as a multiple of its size.
pub(super) const DOCUMENT_MEMORY: usize = 12;

/// The memory for parsing a report, as a multiple of its size.
const REPORT_MEMORY: usize = 1 + scans::KEPT_PER_BYTE;

/// The annotation with the size of a compressed report of the scanner. It comes from the signed summary.
pub(super) const UNCOMPRESSED_BYTES: &str = "uncompressed-bytes";

impl Files for Examiner {
    fn read(&self, digest: &Digest, size: u64, factor: usize) -> Result<(Bytes, Share), String> {
        let deadline = self.waiter.deadline;
        // An expired timeout still polls its future once, which would start the read.
        if Instant::now() >= deadline {
            return Err(Unread::late().0);
        }
        let read = async {
            let bytes = usize::try_from(size).unwrap_or(usize::MAX).saturating_mul(factor);
            let mut waiting = pin!(self.shared.memory.wait(bytes));
            let memory = match futures::poll!(&mut waiting) {
                std::task::Poll::Ready(memory) => memory,
                std::task::Poll::Pending if self.waiter.step_aside().is_zero() => return Err(Unread::late().0),
                std::task::Poll::Pending => waiting.await,
            };
            let memory = memory.map_err(|error| error.message())?;
            let content = self.shared.oci.read_file(digest, size).await.map_err(|error| error.message())?;
            Ok((content, memory))
        };
        self.runtime.block_on(async { timeout_at(deadline, read).await }).map_err(|_| Unread::late().0)?
    }

    fn begin_waiting(&self) -> Option<Duration> {
        Some(self.waiter.step_aside())
    }
}

impl Examiner {
    /// Passes the content of a manifest or a blob to `read`. Reading from a file reserves `factor` times `size` bytes
    /// of memory.
    fn with_content<T>(
        &self,
        digest: &Digest,
        size: u64,
        factor: usize,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, Unread> {
        if let Some(body) = self.registry().body(digest)? {
            return Ok(read(&body));
        }
        let (body, _memory) = self.read(digest, size, factor).map_err(Unread)?;
        Ok(read(&body))
    }

    /// Reads a manifest; `None` if the repository does not have it.
    pub(super) fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<Manifest>, Unread> {
        let record = self.registry().manifest(repository, digest)?;
        record.map(|record| self.with_content(digest, record.size, DOCUMENT_MEMORY, Manifest::read)).transpose()
    }

    /// Passes the content of a blob to `read`; `None` if the blob has more than `limit` bytes. `factor` is the memory
    /// that `read` needs, as a multiple of the blob's size.
    pub(super) fn with_blob<T>(
        &self,
        repository: &RepositoryName,
        digest: &Digest,
        limit: u64,
        factor: usize,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, Unread> {
        let size = self.size(repository, digest)?;
        if size > limit {
            return Ok(None);
        }
        self.with_content(digest, size, factor, read).map(Some)
    }

    /// The size of a blob. Fails if the repository does not hold the blob. A manifest may name blobs of other
    /// repositories, so this check must come before any remembered result is used.
    pub(super) fn size(&self, repository: &RepositoryName, blob: &Digest) -> Result<u64, Unread> {
        let link = self.registry().link(repository, blob)?;
        let link = link.ok_or_else(|| Unread(format!("the blob {blob} is not stored here")))?;
        Ok(link.size)
    }

    fn report(&self, repository: &RepositoryName, key: ReportKey) -> Result<Report, Unread> {
        if let Some(bytes) = key.uncompressed_bytes {
            return self.with_uncompressed(repository, &key.blob, bytes, scans::read);
        }
        // Only what is signed counts: anybody can add fields beside the payload of an envelope.
        let read = |content: &[u8]| match key.format {
            Some(format) => scans::read(&payload(format, content).unwrap_or_default()),
            None => scans::read(content),
        };
        Ok(self.with_blob(repository, &key.blob, SIZE_MAX, REPORT_MEMORY, read)?.unwrap_or_default())
    }

    /// Passes the content of a blob in gzip format to `read`. Only `bytes` are uncompressed.
    pub(super) fn with_uncompressed<T>(
        &self,
        repository: &RepositoryName,
        blob: &Digest,
        bytes: u64,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, Unread> {
        let bytes = bytes.min(SIZE_MAX);
        let factor = REPORT_MEMORY * bytes.div_ceil(self.size(repository, blob)?.max(1)) as usize;
        let uncompress = |content: &[u8]| {
            let mut text = Vec::new();
            flate2::read::GzDecoder::new(content).take(bytes).read_to_end(&mut text).ok()?;
            Some(read(&text))
        };
        self.with_blob(repository, blob, SIZE_MAX, factor, uncompress)?
            .flatten()
            .ok_or_else(|| Unread(format!("the report {blob} is damaged")))
    }

    /// The summary of the report in a layer. Reading the report also remembers its tables.
    pub(super) fn summary(
        &self,
        repository: &RepositoryName,
        layer: &Descriptor,
    ) -> Result<Arc<ReportSummary>, Unread> {
        self.size(repository, &layer.digest)?;
        let key = key_of(repository, layer);
        self.shared.summaries.get(&key, &self.waiter, || {
            let Report { summary, tables, .. } = self.report(repository, key)?;
            let build_bytes = summary.build.as_ref().map_or(0, |build| build.source.len() + build.workflow.len());
            let image_bytes = size_of_val(summary.image.as_slice());
            let bytes = build_bytes + image_bytes + summary.statement_type.len() + summary.tool.len();
            let table_bytes = tables.bytes();
            self.shared.tables.put(key, tables, table_bytes);
            Ok((summary, bytes))
        })
    }

    /// The tables of a layer whose [summary](Examiner::summary) has been read.
    pub(super) fn tables(&self, repository: &RepositoryName, layer: &Descriptor) -> Result<Arc<Tables>, Unread> {
        let key = key_of(repository, layer);
        self.shared.tables.get(&key, &self.waiter, || Ok(with_size(self.report(repository, key)?.tables)))
    }

    /// The predicate of the statement in a blob, which may be in an envelope or a bundle.
    ///
    /// # Errors
    /// 404 if the blob has no predicate, 503 if the blob cannot be read.
    pub(crate) fn predicate(&self, repository: &Repository, blob: &Digest) -> Result<Bytes, HttpError> {
        let read = |content: &[u8]| {
            let statement = [Format::Bundle, Format::Envelope].into_iter().find_map(|format| payload(format, content));
            scans::predicate(statement.as_deref().unwrap_or(content))
        };
        let read = self.with_blob(repository.name(), blob, SIZE_MAX, REPORT_MEMORY, read);
        let predicate = read.map_err(|Unread(reason)| HttpError::unavailable(reason))?.flatten();
        let predicate =
            predicate.ok_or_else(|| HttpError::not_found(Code::BlobUnknown, "this blob is no attestation"))?;
        self.shared.oci.lists.share().hold(predicate)
    }
}

fn key_of(repository: &RepositoryName, layer: &Descriptor) -> ReportKey {
    // Elsewhere, anybody who may push could claim the budget of a large report for a tiny blob.
    let is_compressed = repository.holds_scans() && layer.media_type == REPORT_TYPE;
    let uncompressed_bytes = if is_compressed { layer.annotation(UNCOMPRESSED_BYTES).parse().ok() } else { None };
    ReportKey { blob: layer.digest, format: Layer::of(layer).map(|signed| signed.format()), uncompressed_bytes }
}

fn with_size(tables: Tables) -> (Tables, usize) {
    let bytes = tables.bytes();
    (tables, bytes)
}
