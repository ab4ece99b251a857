//! Reads a blob from this node's file, or else from a node that has it. If that node fails, the next one continues.

use std::io;
use std::ops::Range;

use bytes::Bytes;
use flotilla_raft::{Member, WholeState as _};
use flotilla_storage::{Digest, StorageError, Sums};
use futures::{Stream, StreamExt, TryStreamExt, stream};

use super::file::FileReader;
use super::local_blobs::Presence;
use super::passing::{self, PassingReader};
use super::remote::RemoteReader;
use super::verified::verified;
use super::{BlobError, BlobStream, Blobs, placement};
use crate::peers::client::Checks;
use crate::process::blocking::blocking;

/// A range of this node's own copy, for another node.
pub(crate) struct LocalRange {
    pub(crate) bytes: BlobStream,
    /// The checksums of the range, if the other node wants them and they exist.
    pub(crate) checksums: Option<Sums>,
}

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
                return Ok(self.stream_from(ReadSource::File(file), *digest, range, first));
            }
            Ok(Some((file, first))) if !is_whole => {
                // A part of a file without checksums cannot be verified. Have the whole file verified, which also
                // creates checksums for later reads.
                self.suspect(*digest);
                return Ok(self.stream_from(ReadSource::File(file), *digest, range, first));
            }
            Ok(Some((file, first))) => match self.stream_with_hashing(*digest, file.into_stream(first)).await {
                Some(hashed) => return Ok(hashed),
                None => tracing::warn!(%digest, "this node's copy of a blob is damaged; reading it from other nodes"),
            },
            Ok(None) if self.belongs_here(digest) => self.record_if_vanished(*digest, size).await,
            Ok(None) => {}
            // Other nodes have copies, so a file that cannot be read is no reason to fail a pull.
            Err(error) => {
                tracing::error!(%digest, %error, "cannot read this node's copy of a blob; reading it from other nodes");
                self.suspect(*digest);
            }
        }
        let remote = self.read_elsewhere(*digest, size, range).await?;
        if is_whole && self.belongs_here(digest) {
            self.keep_copy(*digest, size);
        }
        Ok(remote)
    }

    /// Streams a range of a blob without using this node's own copy.
    pub(super) async fn read_elsewhere(
        &self,
        digest: Digest,
        size: u64,
        range: Range<u64>,
    ) -> Result<BlobStream, BlobError> {
        if size >= passing::BLOB_MIN {
            let mut passing = Box::new(PassingReader::new(self.clone(), digest, size, range.clone()));
            if let Ok(first) = passing.next().await {
                return Ok(self.stream_from(ReadSource::Passing(passing), digest, range, first.unwrap_or_default()));
            }
        }
        // The blob is small, or its holders' files have no checksums.
        let is_whole = range.start == 0 && range.end == size && size > 0;
        let mut others = Box::new(RemoteReader::new(self.clone(), digest, range.clone(), Checks::IfPossible));
        let first = others.next().await?.unwrap_or_default();
        let remote = self.stream_from(ReadSource::Others(others), digest, range, first);
        if is_whole { Ok(Box::pin(verified(remote, digest, || {}))) } else { Ok(remote) }
    }

    /// Streams a range, of which `source` has returned the `first` piece. If it fails, other nodes provide the rest.
    fn stream_from(&self, source: ReadSource, digest: Digest, range: Range<u64>, first: Bytes) -> BlobStream {
        FallbackReader { blobs: self.clone(), digest, range, source }.into_stream(first)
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
    async fn record_if_vanished(&self, digest: Digest, size: u64) {
        if !self.local_blobs().is_held(&digest) {
            return;
        }
        // The first copy may have arrived just after the attempt to open it, so look again.
        let blobs = self.clone();
        match blocking(move || blobs.note_if_vanished(&digest)).await.flatten() {
            Ok(true) => {
                tracing::warn!(%digest, "this node's copy of a blob is missing; fetching it again");
                self.local_blobs().record(&digest, size, Presence::Missing);
            }
            Ok(false) => {}
            Err(error) => tracing::warn!(%digest, %error, "cannot tell whether this node's copy of a blob is missing"),
        }
    }

    /// Counts a blob as vanished if this node held it and something else has deleted its file, and returns whether it
    /// did. Does blocking I/O.
    pub(crate) fn note_if_vanished(&self, digest: &Digest) -> Result<bool, StorageError> {
        let is_gone = self.local_blobs().is_held(digest) && self.disk().has_no_file(digest);
        // If the state no longer has the blob, garbage collection has just deleted the file.
        let has_vanished = is_gone && self.consensus().registry().file_blob(digest)?.is_some();
        if has_vanished {
            self.local_blobs().note_vanished();
        }
        Ok(has_vanished)
    }

    /// Streams this node's own copy. Returns `None` if there is no copy, or if it lacks the checksums that `checks`
    /// needs.
    pub(crate) async fn read_local(
        &self,
        digest: &Digest,
        range: Range<u64>,
        checks: Checks,
    ) -> Result<Option<LocalRange>, StorageError> {
        let sends_checksums = checks == Checks::ByBoth && range.end - range.start <= passing::PART_MAX;
        let opened = FileReader::open(self.disk().clone(), *digest, range).await;
        let Some((file, first)) = opened.inspect_err(|_| self.suspect(*digest))? else { return Ok(None) };
        if !file.is_verifiable() {
            self.suspect(*digest);
            if checks != Checks::IfPossible {
                return Ok(None);
            }
        }
        let checksums = if sends_checksums { file.checksums() } else { None };
        let blobs = self.clone();
        let digest = *digest;
        let bytes = Box::pin(file.into_stream(first).inspect_err(move |_| blobs.suspect(digest)));
        Ok(Some(LocalRange { bytes, checksums }))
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
}

/// A range of a blob that is read from the best source that works.
struct FallbackReader {
    blobs: Blobs,
    digest: Digest,
    /// The part of the blob that has not been read yet.
    range: Range<u64>,
    source: ReadSource,
}

enum ReadSource {
    File(FileReader),
    Passing(Box<PassingReader>),
    Others(Box<RemoteReader>),
}

impl FallbackReader {
    /// Streams `first`, which the source has already returned, and then the rest of the range.
    fn into_stream(mut self, first: Bytes) -> BlobStream {
        self.range.start += first.len() as u64;
        let rest = stream::try_unfold(self, |mut reader| async move {
            let piece = reader.next().await.map_err(io::Error::other)?;
            Ok(piece.map(|piece| (piece, reader)))
        });
        let first = (!first.is_empty()).then_some(Ok(first));
        Box::pin(stream::iter(first).chain(rest))
    }

    async fn next(&mut self) -> Result<Option<Bytes>, BlobError> {
        let digest = self.digest;
        loop {
            let read = match &mut self.source {
                ReadSource::Others(others) => return others.next().await,
                ReadSource::Passing(passing) => passing.next().await.map_err(drop),
                ReadSource::File(file) => file.next().await.transpose().map_err(|error| {
                    tracing::error!(%digest, %error, "a blob is damaged on this node; reading the rest from other nodes");
                    self.blobs.suspect(digest);
                }),
            };
            if let Ok(piece) = read {
                self.range.start += piece.as_ref().map_or(0, |piece| piece.len() as u64);
                return Ok(piece);
            }
            // The bytes already sent can no longer be hashed, so only copies with checksums can be used.
            let others = RemoteReader::new(self.blobs.clone(), digest, self.range.clone(), Checks::ByHolder);
            self.source = ReadSource::Others(Box::new(others));
        }
    }
}
