//! Reads a blob from this node's file, or else from a node that has it. If that node fails, the next one continues.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use bytes::Bytes;
use flotilla_raft::{Member, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use tokio::time::timeout;

use super::file::FileReader;
use super::local_blobs::Presence;
use super::read_repair::ReadRepair;
use super::verified::verified;
use super::{BlobError, BlobStream, Blobs, placement};
use crate::peers::client::STALL_TIMEOUT;
use crate::process::blocking::blocking;

impl Blobs {
    /// Streams `range` of a blob of `size` bytes. An error after the first byte means that no node could continue, or
    /// that the whole blob was read and does not match its digest.
    ///
    /// # Errors
    /// Fails if no node can provide the first byte.
    pub(crate) async fn read(&self, digest: &Digest, size: u64, range: Range<u64>) -> Result<BlobStream, BlobError> {
        let is_whole = range.start == 0 && range.end == size && size > 0;
        match FileReader::open(self.disk().clone(), *digest, range.clone()).await {
            Ok(Some((file, first))) if file.is_verifiable() => {
                return Ok(self.stream_with_fallback(*digest, size, range, file, first));
            }
            Ok(Some((file, first))) if !is_whole => {
                // A part of a file without checksums cannot be verified. Have the whole file verified, which also
                // creates checksums for later reads.
                self.suspect(*digest);
                return Ok(self.stream_with_fallback(*digest, size, range, file, first));
            }
            Ok(Some((file, first))) => match self.stream_with_hashing(*digest, file.into_stream(first)).await {
                Some(hashed) => return Ok(hashed),
                None => tracing::warn!(%digest, "this node's copy of a blob is damaged; reading it from other nodes"),
            },
            Ok(None) if self.belongs_here(digest) => self.record_missing(digest, size),
            Ok(None) => {}
            // Other nodes have copies, so a file that cannot be read is no reason to fail a pull.
            Err(error) => {
                tracing::error!(%digest, %error, "cannot read this node's copy of a blob; reading it from other nodes");
                self.suspect(*digest);
            }
        }
        let remote = self.read_remote(digest, size, range, false).await?;
        if is_whole { Ok(Box::pin(verified(remote, *digest, || {}))) } else { Ok(remote) }
    }

    /// Streams this node's copy. If a piece of it cannot be read, copies on other nodes provide the rest.
    fn stream_with_fallback(
        &self,
        digest: Digest,
        size: u64,
        mut range: Range<u64>,
        file: FileReader,
        first: Bytes,
    ) -> BlobStream {
        range.start += first.len() as u64;
        let reader = FallbackReader { blobs: self.clone(), digest, size, range, source: ReadSource::File(file) };
        let rest = stream::unfold(reader, |mut reader| async move { reader.next().await.map(|item| (item, reader)) });
        let first = (!first.is_empty()).then_some(Ok(first));
        Box::pin(stream::iter(first).chain(rest))
    }

    /// Streams a local copy that has no checksums, and hashes it on the way. Returns `None` if the copy turns out to be
    /// damaged before anything was sent.
    async fn stream_with_hashing(
        &self,
        digest: Digest,
        local: impl Stream<Item = io::Result<Bytes>> + Send + 'static,
    ) -> Option<BlobStream> {
        let blobs = self.clone();
        let mut hashed = verified(Box::pin(local), digest, move || blobs.suspect(digest)).boxed();
        let first = hashed.next().await?.ok()?;
        // The verification creates checksums for later reads.
        self.suspect(digest);
        Some(Box::pin(stream::once(async { Ok(first) }).chain(hashed)))
    }

    /// Counts a file that has disappeared as missing, so that repair fetches it.
    fn record_missing(&self, digest: &Digest, size: u64) {
        if self.local_blobs().is_held(digest) {
            tracing::warn!(%digest, "this node's copy of a blob is missing; fetching it again");
            self.local_blobs().record(digest, size, Presence::Missing);
            self.local_blobs().note_vanished();
        }
    }

    /// Counts a blob as vanished if this node held it and something else has deleted its file. Does blocking I/O.
    pub(crate) fn note_if_vanished(&self, digest: &Digest) -> Result<(), StorageError> {
        let is_gone = self.local_blobs().is_held(digest) && matches!(self.disk().size(digest), Ok(None));
        // If the state no longer has the blob, garbage collection has just deleted the file.
        if is_gone && self.consensus().registry().file_blob(digest)?.is_some() {
            self.local_blobs().note_vanished();
        }
        Ok(())
    }

    /// Streams this node's own copy. Returns `None` if there is no copy, or if `only_verifiable` is set and the copy
    /// has no checksums.
    pub(crate) async fn read_local(
        &self,
        digest: &Digest,
        range: Range<u64>,
        only_verifiable: bool,
    ) -> Result<Option<BlobStream>, StorageError> {
        let opened = FileReader::open(self.disk().clone(), *digest, range).await;
        let Some((file, first)) = opened.inspect_err(|_| self.suspect(*digest))? else { return Ok(None) };
        if !file.is_verifiable() {
            self.suspect(*digest);
            if only_verifiable {
                return Ok(None);
            }
        }
        let blobs = self.clone();
        let digest = *digest;
        Ok(Some(Box::pin(file.into_stream(first).inspect_err(move |_| blobs.suspect(digest)))))
    }

    /// Streams a blob from other nodes. If `only_verifiable` is set, uses only copies that have checksums.
    async fn read_remote(
        &self,
        digest: &Digest,
        size: u64,
        range: Range<u64>,
        only_verifiable: bool,
    ) -> Result<BlobStream, BlobError> {
        let is_whole = range.start == 0 && range.end == size;
        let keeps_copy = is_whole && self.belongs_here(digest);
        let read_repair = if keeps_copy { ReadRepair::begin(self, *digest, size).await } else { None };
        let mut remote = RemoteReader {
            blobs: self.clone(),
            digest: *digest,
            range,
            only_verifiable,
            holders: self.holders_to_ask(digest),
            has_progressed: false,
            chunks: None,
            read_repair,
        };
        let Some(first) = remote.next().await else { return Ok(stream::empty().boxed()) };
        let first = first.map_err(|_| BlobError::Unreachable)?;
        let rest = stream::unfold(remote, |mut remote| async move { remote.next().await.map(|item| (item, remote)) });
        Ok(stream::once(async { Ok(first) }).chain(rest).boxed())
    }

    /// Whether a blob can be read: this node or another node that answers has a copy. Also true if the blob is not
    /// stored as a file.
    pub(crate) async fn is_available(&self, digest: &Digest) -> Result<bool, StorageError> {
        if self.local_blobs().is_held(digest) || self.consensus().registry().file_blob(digest)?.is_none() {
            return Ok(true);
        }
        // A file may be on the disk before it is counted as held.
        let disk = self.disk().clone();
        let wanted = *digest;
        if blocking(move || disk.size(&wanted)).await??.is_some() {
            return Ok(true);
        }
        for member in self.holders_to_ask(digest) {
            if matches!(self.peers().promise(&member, digest).await, Ok(Some(_))) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Whether this node should store a copy of a blob.
    pub(crate) fn belongs_here(&self, digest: &Digest) -> bool {
        let members = self.consensus().members();
        placement::placed(digest, &members, self.copies_of(digest)).contains(&self.node_id())
    }

    /// The sorted names of the nodes that should store a copy of a blob. Unreachable nodes are marked as such.
    pub(crate) fn holder_names(&self, digest: &Digest) -> Vec<String> {
        let members = self.consensus().members();
        let placed = placement::placed(digest, &members, self.copies_of(digest));
        let holders = members.iter().filter(|member| placed.contains(&member.id));
        let is_reachable = |member: &Member| member.id == self.node_id() || self.consensus().reachable(member.id);
        let name = |member: &Member| {
            if is_reachable(member) {
                member.record.name.clone()
            } else {
                format!("{} (unreachable)", member.record.name)
            }
        };
        let mut names: Vec<_> = holders.map(name).collect();
        names.sort();
        names
    }

    /// All other members, in the order in which they are asked for a blob: reachable nodes first, and within each group
    /// the nodes that should have the blob.
    pub(crate) fn holders_to_ask(&self, digest: &Digest) -> VecDeque<Member> {
        let own = self.node_id();
        let members = self.consensus().members();
        let mut ordered = placement::ordered(digest.as_bytes(), &members, self.copies_of(digest));
        // The sort is stable: reachable and unreachable nodes each stay in the order of placement.
        ordered.sort_by_key(|id| !self.consensus().reachable(*id));
        let others = ordered.into_iter().filter(|id| *id != own);
        others.filter_map(|id| members.iter().find(|member| member.id == id).cloned()).collect()
    }
}

/// A blob that is read from this node's file, or from other nodes once the file turned out to be damaged.
struct FallbackReader {
    blobs: Blobs,
    digest: Digest,
    size: u64,
    /// The part of the blob that has not been read yet.
    range: Range<u64>,
    source: ReadSource,
}

enum ReadSource {
    File(FileReader),
    Others(BlobStream),
}

impl FallbackReader {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        if let ReadSource::File(file) = &mut self.source {
            match file.next().await? {
                Ok(piece) => {
                    self.range.start += piece.len() as u64;
                    return Some(Ok(piece));
                }
                Err(error) => {
                    let digest = self.digest;
                    tracing::error!(%digest, %error, "a blob is damaged on this node; reading the rest from other nodes");
                    self.blobs.suspect(digest);
                    // The bytes already sent can no longer be hashed, so only copies with checksums can be used.
                    match self.blobs.read_remote(&digest, self.size, self.range.clone(), true).await {
                        Ok(others) => self.source = ReadSource::Others(others),
                        Err(_) => return Some(Err(error)),
                    }
                }
            }
        }
        match &mut self.source {
            ReadSource::File(_) => None,
            ReadSource::Others(others) => others.next().await,
        }
    }
}

/// A blob that is read from other nodes.
struct RemoteReader {
    blobs: Blobs,
    digest: Digest,
    /// The part of the blob that has not been read yet.
    range: Range<u64>,
    only_verifiable: bool,
    /// Nodes that have not been asked since the last byte arrived.
    holders: VecDeque<Member>,
    /// Whether bytes have arrived since `holders` was last filled.
    has_progressed: bool,
    /// The response that is being read; `None` between connections.
    chunks: Option<BoxStream<'static, io::Result<Bytes>>>,
    read_repair: Option<ReadRepair>,
}

impl RemoteReader {
    async fn next(&mut self) -> Option<io::Result<Bytes>> {
        while !self.range.is_empty() {
            if self.chunks.is_none() && !self.connect().await {
                return Some(Err(io::Error::new(io::ErrorKind::NotFound, "cannot read the blob from any node")));
            }
            if let Some(chunk) = self.next_chunk().await {
                self.range.start += chunk.len() as u64;
                if let Some(read_repair) = &mut self.read_repair {
                    read_repair.push(&chunk).await;
                }
                return Some(Ok(chunk));
            }
            self.chunks = None;
        }
        // Dropping the read repair after the last byte makes it seal its copy.
        self.read_repair = None;
        None
    }

    /// Asks one holder after another until one responds. Returns `false` if none does.
    async fn connect(&mut self) -> bool {
        // After an interruption, all nodes are asked again, even those that failed before.
        if std::mem::take(&mut self.has_progressed) {
            self.holders = self.blobs.holders_to_ask(&self.digest);
        }
        while let Some(peer) = self.holders.pop_front() {
            match self.blobs.peers().get(&peer, &self.digest, self.range.clone(), self.only_verifiable).await {
                Ok(response) => {
                    self.chunks = Some(response.bytes_stream().map_err(io::Error::other).boxed());
                    return true;
                }
                Err(error) => tracing::debug!(digest = %self.digest, %error, "cannot read a blob from another node"),
            }
        }
        false
    }

    /// The next bytes of the current connection; `None` if it broke, stalled or ended early.
    async fn next_chunk(&mut self) -> Option<Bytes> {
        let chunks = self.chunks.as_mut()?;
        let Ok(Some(Ok(mut chunk))) = timeout(STALL_TIMEOUT, chunks.next()).await else { return None };
        if chunk.is_empty() {
            return None;
        }
        let left = self.range.end - self.range.start;
        if chunk.len() as u64 > left {
            chunk.truncate(usize::try_from(left).unwrap_or(usize::MAX));
        }
        self.has_progressed = true;
        Some(chunk)
    }
}
