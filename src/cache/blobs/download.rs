//! Fills an arrival: asks one source after another for the bytes that are still missing.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::Member;
use flotilla_storage::{Digest, StorageError};
use futures::{FutureExt as _, future};

use super::attempts::Attempts;
use super::source::Incoming;
use super::{BlobDownload, Interrupted, PAUSE};
use crate::blobs::StagingWriter;
use crate::cache::client::RemoteError;
use crate::process::blocking::blocking;

/// How long it is remembered that the upstream sent a wrong blob.
const REMEMBERED_FOR: Duration = Duration::from_secs(2);

impl BlobDownload {
    /// Fetches the blob, tells its readers how that ended, and removes the arrival.
    pub(super) async fn run(self) {
        // After a panic, the next request must be able to begin again.
        let end = AssertUnwindSafe(self.fetch()).catch_unwind().await.unwrap_or_else(|_| Err(RemoteError::panicked()));
        let Self { fetcher, cached, digest, progress, .. } = self;
        if let Err(problem) = &end {
            tracing::warn!(error = %problem, repository = %cached.repository, %digest, "cannot fetch a blob");
        }
        let is_wrong = end.as_ref().is_err_and(RemoteError::is_invalid);
        progress.send_modify(|progress| progress.end = Some(end));
        if is_wrong {
            // Other nodes that were reading it ask again, and must not cause another download.
            tokio::time::sleep(REMEMBERED_FOR).await;
        }
        fetcher.0.arrivals.lock().remove(&(cached.repository, digest));
    }

    async fn fetch(&self) -> Result<(), RemoteError> {
        let Self { fetcher, cached, digest, progress, .. } = self;
        // First, because no other node can help if this one has no space.
        fetcher.0.blobs.require_free_space().await?;
        if fetcher.has(cached, digest).await? {
            return Ok(());
        }
        let mut attempts = Attempts::new(self.for_peer);
        let mut file = None;
        let mut relay = self.relay.clone();
        loop {
            let nodes = if self.for_peer { vec![None] } else { fetcher.nodes_for(digest.as_bytes()) };
            // Only the first attempt uses the relay. Later, that node might be reading from this one.
            let is_relay = relay.is_some();
            let peer = if is_relay { relay.take() } else { attempts.choose(&nodes)? };
            let peer = peer.as_ref();
            progress.send_if_modified(|progress| {
                std::mem::replace(&mut progress.is_relayed, peer.is_some()) != peer.is_some()
            });
            let Some((mut writer, incoming)) = self.connect(peer, is_relay, file.take(), attempts.failures > 0).await?
            else {
                return Ok(());
            };
            let before = writer.len();
            let Err(interrupted) = async { self.receive(incoming?, peer, &mut writer).await }.await else {
                return self.keep(writer, peer).await;
            };
            tracing::debug!(problem = %interrupted.problem, %digest, "a blob was interrupted on its way");
            // Besides the clients, the list of arrivals has a receiver.
            let is_wanted = progress.receiver_count() > 1;
            if !attempts.failed(peer.map(|peer| peer.id), interrupted, writer.len() - before, self.has_begun())
                || !is_wanted
            {
                return Err(attempts.last);
            }
            file = Some(writer);
            tokio::time::sleep(PAUSE).await;
        }
    }

    /// Whether clients know the size of the blob, so that they must get the rest from this arrival.
    fn has_begun(&self) -> bool {
        self.progress.borrow().size.is_some()
    }

    /// Asks a source for what the file lacks, and meanwhile creates the file if there is none. `None` if the repository has the
    /// blob after all.
    async fn connect(
        &self,
        peer: Option<&Member>,
        is_relay: bool,
        file: Option<StagingWriter>,
        has_failed: bool,
    ) -> Result<Option<(StagingWriter, Result<Incoming, Interrupted>)>, RemoteError> {
        let Self { fetcher, cached, digest, .. } = self;
        let offset = file.as_ref().map_or(0, StagingWriter::len);
        if peer.is_none() {
            if !self.has_begun() && self.mount().await? {
                return Ok(None);
            }
            tracing::info!(repository = %cached.repository, %digest, offset, "fetching a blob from its upstream");
        }
        // Another node may have stored it a moment ago. The first node that is asked for it looks itself.
        let is_unsure = !self.has_begun() && (peer.is_none() || has_failed);
        // `Err(None)` cancels the other two steps.
        let looked = async {
            let is_here = is_unsure
                && fetcher.0.consensus.read_barrier().await.is_ok()
                && fetcher.has(cached, digest).await.map_err(|error| Some(error.into()))?;
            if is_here { Err(None) } else { Ok(()) }
        };
        let begun = async {
            match file {
                Some(file) => Ok(file),
                None => self.begin().await.map_err(Some),
            }
        };
        match future::try_join3(looked, begun, async { Ok(self.ask(peer, is_relay, offset).await) }).await {
            Ok(((), file, incoming)) => Ok(Some((file, incoming))),
            Err(problem) => problem.map_or(Ok(None), Err),
        }
    }

    /// Writes what arrives. Returns when the blob is complete.
    async fn receive(
        &self,
        incoming: Incoming,
        peer: Option<&Member>,
        writer: &mut StagingWriter,
    ) -> Result<(), Interrupted> {
        let Self { fetcher, digest, progress, .. } = self;
        let Incoming { bytes, size, mut skipped, is_kept } = incoming;
        let wrong = |reason: &str| RemoteError::invalid(format!("the blob {reason}"));
        let known = progress.borrow().size;
        if known.is_some_and(|known| known != size) {
            return Err(wrong("changed its size during the download").into());
        }
        if known.is_none() {
            if size > fetcher.0.config.max_blob_size.as_u64() {
                return Err(wrong("is larger than max_blob_size").into());
            }
            // There is no byte to hold back until the digest has been verified.
            if size == 0 && *digest != Digest::of(digest.algorithm(), b"") {
                return Err(wrong("is empty").into());
            }
            let is_kept = match is_kept {
                Some(is_kept) => is_kept && fetcher.0.blobs.is_within_limit(size),
                None => self.can_keep(size).await? && fetcher.leaves_reserve(*digest, size).await?,
            };
            progress.send_modify(|progress| {
                progress.size = Some(size);
                progress.is_kept = is_kept;
            });
        }

        // The last byte is held back until the digest has been verified.
        let readable_max = size.saturating_sub(1);
        let mut pieces = fetcher.0.blobs.pieces(bytes).at_once();
        while let Some(piece) = fetcher.while_reachable(peer, pieces.next()).await? {
            let mut piece = piece.map_err(|error| RemoteError::unavailable(error.to_string()))?;
            let known = usize::try_from(skipped).unwrap_or(usize::MAX).min(piece.len());
            drop(piece.split_to(known));
            skipped -= known as u64;
            if writer.len() + piece.len() as u64 > size {
                return Err(wrong("is longer than announced").into());
            }
            progress.send_modify(|progress| {
                progress.bytes.append(piece.clone());
                progress.readable = progress.bytes.len().min(readable_max);
            });
            // Clients may have read more than the file has now, so another attempt cannot continue it.
            let failed = |error: StorageError| Interrupted { is_final: true, problem: error.into() };
            writer.write(piece).await.map_err(failed)?;
            writer.flush().await.map_err(failed)?;
            // Clients have nothing new to read, so they are not woken.
            progress.send_if_modified(|progress| {
                progress.bytes.mark_written(1);
                false
            });
        }
        if writer.len() != size {
            return Err(RemoteError::unavailable("the connection ended early").into());
        }
        Ok(())
    }

    /// Begins the file of a blob.
    async fn begin(&self) -> Result<StagingWriter, RemoteError> {
        let Self { fetcher, progress, .. } = self;
        let disk = fetcher.0.blobs.disk().clone();
        let begun = blocking(move || {
            let mut staging = disk.stage_in_transit()?;
            let file = staging.share()?;
            Ok::<_, StorageError>((staging, file))
        });
        let (staging, file) = begun.await??;
        progress.send_modify(|progress| progress.file = Some(Arc::new(file)));
        Ok(StagingWriter::new(staging))
    }
}
