//! The connection between the scanner and the process that runs Trivy. They share no files, so no link that Trivy plants can
//! make the scanner read its key.
//!
//! Each frame begins with its length. A connection has one request and one reply.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::trust::scanning::findings::DatedFinding;
use crate::trust::scanning::summary::ScanOutcome;

/// The largest frame, in bytes.
pub(super) const FRAME_MAX: usize = 16 << 20;

/// Both processes must have the same release, because one decides what the other signs.
pub(super) const RELEASE: &str = env!("CARGO_PKG_VERSION");

#[derive(Serialize, Deserialize)]
pub(super) enum TrivyRequest {
    /// The reply is a [`TrivyState`].
    State { key_file: PathBuf },
    /// The manifest follows, and then each of its blobs as frames that end with an empty one. The reply is a [`TrivyReply`].
    /// A database that was built before `oldest_ms` is not used.
    Scan { media_type: String, database_ms: u64, oldest_ms: u64 },
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TrivyState {
    pub(super) release: String,
    /// `None` if Trivy cannot scan.
    pub(super) database_ms: Option<u64>,
    pub(super) java_index_ms: Option<u64>,
    pub(super) trouble: Option<String>,
    pub(super) can_read_key: bool,
}

/// A frame with the compressed report follows. It is empty if there is none.
#[derive(Serialize, Deserialize)]
pub(super) enum TrivyReply {
    /// For a reason that has nothing to do with the image, so nothing is signed.
    Unavailable(String),
    Scanned(TrivyFindings),
}

/// A summary without its times.
#[derive(Serialize, Deserialize)]
pub(super) struct TrivyFindings {
    pub(super) outcome: ScanOutcome,
    pub(super) reason: String,
    /// Whether the image is the cause if the scan has failed.
    pub(super) blames_image: bool,
    pub(super) findings: Vec<DatedFinding>,
    /// The size of the uncompressed report.
    pub(super) report_bytes: u64,
}

impl TrivyFindings {
    /// A result without findings or a report.
    pub(super) fn none(outcome: ScanOutcome, reason: impl ToString) -> Self {
        Self { outcome, reason: reason.to_string(), blames_image: true, findings: Vec::new(), report_bytes: 0 }
    }

    /// A scan that has met a limit of the scanner.
    pub(super) fn unfinished(reason: String) -> Self {
        Self { blames_image: false, ..Self::none(ScanOutcome::Failed, reason) }
    }
}

pub(super) struct Frames(pub(super) UnixStream);

impl Frames {
    /// Connects, and sends a request.
    pub(super) async fn ask(socket: &Path, request: &TrivyRequest) -> anyhow::Result<Self> {
        let stream = UnixStream::connect(socket).await;
        let mut frames =
            Self(stream.with_context(|| format!("cannot reach `flotilla scanner trivy` at {}", socket.display()))?);
        frames.send_json(request).await?;
        Ok(frames)
    }

    pub(super) async fn send(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.0.write_u32(bytes.len().try_into()?).await?;
        Ok(self.0.write_all(bytes).await?)
    }

    pub(super) async fn send_json(&mut self, value: &impl Serialize) -> anyhow::Result<()> {
        self.send(&serde_json::to_vec(value)?).await
    }

    pub(super) async fn receive(&mut self) -> anyhow::Result<Vec<u8>> {
        let length = self.0.read_u32().await? as usize;
        ensure!(length <= FRAME_MAX, "a message has more than {} MiB", FRAME_MAX >> 20);
        let mut bytes = vec![0; length];
        self.0.read_exact(&mut bytes).await?;
        Ok(bytes)
    }

    pub(super) async fn receive_json<T: DeserializeOwned>(&mut self) -> anyhow::Result<T> {
        Ok(serde_json::from_slice(&self.receive().await?)?)
    }
}
