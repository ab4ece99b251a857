//! Fetches blobs, from their upstream or from the node that asks it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_web::body::SizedStream;
use actix_web::http::StatusCode;
use actix_web::http::header as response_header;
use actix_web::{HttpRequest, HttpResponse};
use bytes::Bytes;
use flotilla_raft::command::INLINE_BODY_MAX;
use flotilla_raft::{Answer, Body, Command, Member, NodeId, Refusal, actor};
use flotilla_storage::{Digest, SealError, StorageError};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _, future};
use reqwest::header::{CONTENT_LENGTH, CONTENT_RANGE, HeaderMap, HeaderValue, RANGE};
use reqwest::{Method, Response};
use tokio::sync::watch;
use uuid::Uuid;

use super::arrival::{Arrival, Progress};
use super::serve::{PASSED_ON_HEADER, SIZE_HEADER};
use super::{Cached, Fetcher, PEER_TIMEOUT, UpstreamError};
use crate::blobs::{ReplicaSource, Replication, StagingWriter};
use crate::blocking::blocking;
use crate::http::error::{Code, HttpError};
use crate::http::request;
use crate::http::{DOCKER_CONTENT_DIGEST, checked};
use crate::oci::content::ranges::{self, RequestedRanges};

/// The most blobs that are fetched at a time.
const ARRIVALS_MAX: usize = 200;

/// How many of these may come from one upstream. A slow one must not block the others.
const ARRIVALS_EACH: usize = 60;

/// How long a client waits for a free download slot.
const PLACE_WITHIN: Duration = Duration::from_secs(300);

/// How often a download may fail without making progress, and how many bytes count as progress.
const FAILURES_MAX: usize = 10;
const PROGRESS: u64 = 1 << 20;

/// How often the upstream may fail before the first byte, and another node before the next one is asked.
const REFUSALS_MAX: usize = 3;

/// How long all nodes are asked again if each of them refuses.
const REFUSED_FOR: Duration = Duration::from_secs(10);

/// How long it is remembered that the upstream sent a wrong blob.
const REMEMBERED_FOR: Duration = Duration::from_secs(2);

/// The pause before the next attempt.
const PAUSE: Duration = Duration::from_millis(200);

/// How often to check that the node from which a blob is read still answers.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// How long the node that fetches a blob may take to store it, after all others have it.
const STORED_WITHIN: Duration = Duration::from_secs(30);

/// How much of a blob's beginning clients get without waiting until it is written, in bytes.
const FIRST_PIECE: usize = 4 << 10;

/// The bytes of a blob from some offset on, and its whole size.
struct Incoming {
    bytes: BoxStream<'static, io::Result<Bytes>>,
    size: u64,
    /// How many bytes must be skipped, because the upstream does not support ranges.
    skipped: u64,
    /// Whether the node that asks the upstream stores the blob; `None` if this node does that.
    is_kept: Option<bool>,
}

/// Why a download was interrupted.
struct Interrupted {
    problem: UpstreamError,
    /// Whether another attempt would have the same result.
    is_final: bool,
}

impl From<UpstreamError> for Interrupted {
    fn from(problem: UpstreamError) -> Self {
        Self { is_final: problem.is_final(), problem }
    }
}

impl From<StorageError> for Interrupted {
    fn from(error: StorageError) -> Self {
        UpstreamError::from(error).into()
    }
}

impl Fetcher {
    /// The response with a blob that is not in the repository yet; `None` if it is there.
    pub(super) async fn blob(
        &self,
        request: &HttpRequest,
        cached: &Cached,
        digest: Digest,
    ) -> Result<Option<HttpResponse>, HttpError> {
        if self.has(cached, &digest).await? {
            return Ok(None);
        }
        let is_arriving = self.0.blobs.lock().contains_key(&(cached.repository.clone(), digest));
        if request.method() == "HEAD" && !is_arriving {
            match self.request(Method::HEAD, cached, &format!("blobs/{digest}")).await {
                // It may have been stored a moment ago.
                Err(_) if self.0.oci.consensus.read_barrier().await.is_ok() && self.has(cached, &digest).await? => {
                    return Ok(None);
                }
                // Another node may know it.
                Err(problem) if problem.is_of_node => {}
                answer => {
                    let answer = answer.map_err(blob_error)?;
                    let length = answer.headers().get(CONTENT_LENGTH);
                    let length = length.and_then(|length| length.to_str().ok()?.parse().ok());
                    let length = length.ok_or_else(|| without_size(cached, &digest))?;
                    let mut response = HttpResponse::Ok();
                    response
                        .insert_header((DOCKER_CONTENT_DIGEST, checked(digest)))
                        .content_type("application/octet-stream");
                    return Ok(Some(response.body(SizedStream::new(length, stream::empty::<io::Result<Bytes>>()))));
                }
            }
        }
        let began = Instant::now();
        let (arrival, size) = loop {
            match self.arrival(cached, digest, false) {
                Err(_) if began.elapsed() < PLACE_WITHIN => {}
                arrival => {
                    let arrival = arrival?;
                    match arrival.size().await {
                        // This node did not ask the others, because one of them had asked it.
                        Err(problem) if problem.is_of_node && arrival.for_peer && began.elapsed() < PLACE_WITHIN => {}
                        size => break (arrival, size.map_err(blob_error)?),
                    }
                }
            }
            tokio::time::sleep(PAUSE).await;
        };
        let Some(size) = size else { return Ok(None) };
        let asked = request::header(request, response_header::RANGE).filter(|_| request.method() == "GET");
        let wanted = asked.map_or(RequestedRanges::Whole, |asked| ranges::parse(asked, size));
        let mut response = HttpResponse::Ok();
        response
            .insert_header((DOCKER_CONTENT_DIGEST, checked(digest)))
            .insert_header((response_header::ETAG, checked(format_args!("\"{digest}\""))))
            .insert_header((response_header::ACCEPT_RANGES, "bytes"))
            .content_type("application/octet-stream");
        let range = match wanted {
            RequestedRanges::Unsatisfiable => return Err(HttpError::range_not_satisfiable(size)),
            RequestedRanges::Parts(parts) if parts.len() == 1 => {
                let part = parts[0].clone();
                let place = format!("bytes {}-{}/{size}", part.start, part.end - 1);
                response.status(StatusCode::PARTIAL_CONTENT).insert_header((response_header::CONTENT_RANGE, place));
                part
            }
            // A client must accept the whole content instead of several ranges.
            RequestedRanges::Parts(_) | RequestedRanges::Whole => 0..size,
        };
        Ok(Some(response.body(SizedStream::new(range.end - range.start, arrival.read(range)))))
    }

    /// Whether the repository has a blob that some node can still read.
    async fn has(&self, cached: &Cached, digest: &Digest) -> Result<bool, StorageError> {
        let is_linked = self.0.oci.consensus.registry().link(&cached.repository, digest)?.is_some();
        Ok(is_linked && self.0.oci.blobs.is_available(digest).await?)
    }

    /// Begins to fetch a blob, unless that has already begun. `for_peer`: another node relies on this one to ask the
    /// upstream.
    pub(super) fn arrival(&self, cached: &Cached, digest: Digest, for_peer: bool) -> Result<Arrival, UpstreamError> {
        let registry: Arc<str> = cached.upstream.registry().into();
        let mut blobs = self.0.blobs.lock();
        let of_upstream = || blobs.values().filter(|arrival| arrival.registry == registry);
        let is_full = blobs.len() >= ARRIVALS_MAX
            || of_upstream().count() >= ARRIVALS_MAX - ARRIVALS_EACH
            || of_upstream().filter(|arrival| !arrival.is_relayed()).count() >= ARRIVALS_EACH;
        match blobs.entry((cached.repository.clone(), digest)) {
            Entry::Occupied(known) => Ok(known.get().clone()),
            Entry::Vacant(_) if is_full => Err(UpstreamError::new(
                StatusCode::TOO_MANY_REQUESTS,
                "too many blobs are being fetched; try again later",
            )),
            Entry::Vacant(free) => {
                let (sender, arrival) = Arrival::begin(registry, for_peer);
                free.insert(arrival.clone());
                let (fetcher, cached) = (self.clone(), cached.clone());
                let actor = cached.actor();
                // It continues if all clients disconnect.
                tokio::spawn(actor::on_behalf_of(actor, async move {
                    let end = fetcher.fetch_blob(&cached, digest, for_peer, &sender).await;
                    if let Err(problem) = &end {
                        tracing::warn!(%problem, repository = %cached.repository, %digest, "cannot fetch a blob");
                    }
                    let is_wrong =
                        end.as_ref().is_err_and(|problem| problem.status == StatusCode::BAD_GATEWAY.as_u16());
                    sender.send_modify(|progress| progress.end = Some(end));
                    if is_wrong {
                        // Other nodes that were reading it ask again, and must not cause another download.
                        tokio::time::sleep(REMEMBERED_FOR).await;
                    }
                    fetcher.0.blobs.lock().remove(&(cached.repository, digest));
                }));
                Ok(arrival)
            }
        }
    }

    async fn fetch_blob(
        &self,
        cached: &Cached,
        digest: Digest,
        for_peer: bool,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), UpstreamError> {
        let consensus = &self.0.oci.consensus;
        // First, because no other node can help if this one has no space.
        self.0.oci.blobs.require_room().await?;
        if self.has(cached, &digest).await? {
            return Ok(());
        }
        let (mut writer, mut failures) = (None::<StagingWriter>, 0);
        let (mut last, began) = (UpstreamError::unavailable("no node can fetch the blob"), Instant::now());
        // How often each node refused.
        let mut refusals: HashMap<NodeId, usize> = HashMap::new();
        let peer = loop {
            let before = writer.as_ref().map_or(0, StagingWriter::len);
            // Clients know its size, so they must get the rest from here.
            let has_begun = progress.borrow().size.is_some();
            let id = |node: &Option<Member>| node.as_ref().map_or(consensus.node_id(), |peer| peer.id);
            let works = |node: &Option<Member>| refusals.get(&id(node)).is_none_or(|count| *count < REFUSALS_MAX);
            let nodes = if for_peer { vec![None] } else { self.nodes_for(digest.as_bytes()) };
            let Some(peer) = nodes.into_iter().find(works) else {
                if began.elapsed() > REFUSED_FOR {
                    return Err(last);
                }
                // Another node may have refused only because it was about to ask this one.
                refusals.clear();
                continue;
            };
            progress.send_if_modified(|progress| {
                std::mem::replace(&mut progress.is_relayed, peer.is_some()) != peer.is_some()
            });
            if peer.is_none() {
                if !has_begun && self.mount(cached, &digest).await? {
                    return Ok(());
                }
                tracing::info!(repository = %cached.repository, %digest, offset = before, "fetching a blob from its upstream");
            }
            // Another node may have stored it a moment ago. The first node that is asked for it looks itself.
            let is_unsure = !has_begun && (peer.is_none() || failures > 0);
            let looked = async {
                let is_here = is_unsure
                    && consensus.read_barrier().await.is_ok()
                    && self.has(cached, &digest).await.map_err(|error| Some(error.into()))?;
                if is_here { Err(None) } else { Ok(()) }
            };
            let incoming = async {
                Ok(match &peer {
                    Some(peer) => self.ask_peer(peer, cached, &digest, before).await,
                    None => match self.join(cached, &digest, before).await {
                        Some(incoming) => Ok(incoming),
                        None => self.ask_upstream(cached, &digest, before).await.map_err(Interrupted::from),
                    },
                })
            };
            let known = writer.take();
            let begun = async {
                match known {
                    Some(writer) => Ok(writer),
                    None => self.begin(progress).await.map_err(Some),
                }
            };
            let (begun, incoming) = match future::try_join3(looked, begun, incoming).await {
                Ok(((), begun, incoming)) => (begun, incoming),
                Err(problem) => return problem.map_or(Ok(()), Err),
            };
            let writer = writer.insert(begun);
            let received = match incoming {
                Ok(incoming) => self.receive(incoming, peer.as_ref(), cached, &digest, writer, progress).await,
                Err(interrupted) => Err(interrupted),
            };
            let Interrupted { problem, is_final } = match received {
                Ok(()) => break peer,
                Err(interrupted) => interrupted,
            };
            failures = if writer.len() >= before + PROGRESS { 0 } else { failures + 1 };
            if failures == 0 {
                refusals.clear();
            }
            let refused = refusals.entry(id(&peer)).or_default();
            *refused += match &peer {
                // Another node would begin again.
                None if progress.borrow().size.is_some() => usize::from(problem.is_of_node),
                _ if problem.is_of_node => REFUSALS_MAX,
                _ => 1,
            };
            let is_refused = peer.is_none() && *refused >= REFUSALS_MAX && (for_peer || !problem.is_of_node);
            // Besides the clients, the list of arrivals has a receiver.
            let is_wanted = progress.receiver_count() > 1;
            tracing::debug!(%problem, %digest, "a blob was interrupted on its way");
            // What the upstream said helps clients more than that a node did not ask it.
            if !problem.is_conflict() {
                last = problem;
            }
            if is_final || is_refused || failures >= FAILURES_MAX || !is_wanted {
                return Err(last);
            }
            tokio::time::sleep(PAUSE).await;
        };
        let writer = writer.ok_or_else(|| UpstreamError::unavailable("the blob did not arrive"))?;
        let kept = self.keep(cached, digest, writer, progress, peer.as_ref()).await;
        if kept.is_err() && peer.is_none() {
            // Otherwise a file that nothing names would stay for as long as one of an unfinished push.
            let command = Command::Collect { orphans: vec![digest], limit: 0 };
            let _ = consensus.propose(Uuid::new_v4(), command).await;
        }
        kept
    }

    /// Links a blob that another repository has here, if the upstream has it in this one, too: a client may only see what it
    /// could pull there. Returns whether that worked.
    async fn mount(&self, cached: &Cached, digest: &Digest) -> Result<bool, UpstreamError> {
        let consensus = &self.0.oci.consensus;
        let inline = consensus.registry().body(digest)?.map(|body| body.len() as u64);
        let Some(size) = inline.or(consensus.registry().file_blob(digest)?) else { return Ok(false) };
        if !self.0.oci.blobs.is_available(digest).await? {
            return Ok(false);
        }
        if !self.is_at_upstream(cached, digest).await || !self.can_keep(cached, digest, size).await? {
            return Ok(false);
        }
        let command = Command::MountBlob { repository: cached.repository.clone(), from: None, digest: *digest };
        Ok(consensus.propose(Uuid::new_v4(), command).await.is_ok_and(|answer| answer.result.is_ok()))
    }

    /// Whether the upstream has a blob in this repository. If not, the error of the download will say more.
    async fn is_at_upstream(&self, cached: &Cached, digest: &Digest) -> bool {
        let Ok(client) = self.client() else { return false };
        let what = format!("blobs/{digest}");
        client.send(Method::HEAD, &cached.upstream, &cached.remote, &what, HeaderMap::new()).await.is_ok()
    }

    /// Reads a blob that this node is fetching for another repository of the same upstream, such as a layer that several
    /// images share.
    async fn join(&self, cached: &Cached, digest: &Digest, offset: u64) -> Option<Incoming> {
        let other = {
            let blobs = self.0.blobs.lock();
            let own = blobs.get(&(cached.repository.clone(), *digest))?;
            let same = blobs.iter().filter(|((_, other), arrival)| other == digest && arrival.registry == own.registry);
            // They never wait for each other, because each only reads from an earlier one.
            let mut earlier = same.map(|(_, arrival)| arrival).filter(|arrival| arrival.number < own.number);
            earlier.find(|arrival| !arrival.is_relayed())?.clone()
        };
        let size = other.size().await.ok()??;
        let is_there = self.is_at_upstream(cached, digest).await;
        is_there.then(|| Incoming { bytes: other.read(offset..size).boxed(), size, skipped: 0, is_kept: None })
    }

    async fn ask_upstream(&self, cached: &Cached, digest: &Digest, offset: u64) -> Result<Incoming, UpstreamError> {
        let mut headers = HeaderMap::new();
        if offset > 0 {
            headers.insert(RANGE, checked_range(offset));
        }
        let (what, upstream) = (format!("blobs/{digest}"), &cached.upstream);
        let answer = self.client()?.send(Method::GET, upstream, &cached.remote, &what, headers).await?;
        let is_part = answer.status() == StatusCode::PARTIAL_CONTENT.as_u16();
        let text = |name| answer.headers().get(name)?.to_str().ok();
        let size = match is_part {
            true => text(CONTENT_RANGE).and_then(|range| range.rsplit('/').next()?.parse().ok()),
            false => text(CONTENT_LENGTH).and_then(|length| length.parse().ok()),
        };
        let size = size.ok_or_else(|| without_size(cached, digest))?;
        Ok(Incoming {
            bytes: answer.bytes_stream().map_err(io::Error::other).boxed(),
            size,
            skipped: if is_part { 0 } else { offset },
            is_kept: None,
        })
    }

    async fn ask_peer(
        &self,
        peer: &Member,
        cached: &Cached,
        digest: &Digest,
        offset: u64,
    ) -> Result<Incoming, Interrupted> {
        let path = format!("/upstream/blobs/{digest}?repository={}&offset={offset}", cached.repository);
        let answer = self.while_reachable(Some(peer), self.0.oci.blobs.peers().stream(peer, &path));
        let answer = tokio::time::timeout(PEER_TIMEOUT, answer).await;
        let answer = answer.map_err(|_| UpstreamError::unavailable("another node does not answer"))?;
        let answer: Response = answer?.map_err(|error| UpstreamError::unavailable(error.to_string()))?;
        let size = answer.headers().get(SIZE_HEADER).and_then(|size| size.to_str().ok()?.parse().ok());
        match size {
            Some(size) => {
                let is_kept = Some(!answer.headers().contains_key(PASSED_ON_HEADER));
                let bytes = answer.bytes_stream().map_err(io::Error::other).boxed();
                Ok(Incoming { bytes, size, skipped: 0, is_kept })
            }
            // That node has already tried several times.
            None if answer.status() == StatusCode::UNPROCESSABLE_ENTITY.as_u16() => {
                let problem: UpstreamError =
                    answer.json().await.unwrap_or_else(|error| UpstreamError::unavailable(error.to_string()));
                Err(Interrupted { is_final: !problem.is_of_node, problem })
            }
            None => {
                let problem =
                    UpstreamError::new(StatusCode::CONFLICT, format!("node {:012x} does not fetch it", peer.id));
                Err(Interrupted { is_final: false, problem })
            }
        }
    }

    /// Waits for a node only as long as it can be reached.
    pub(super) async fn while_reachable<T>(
        &self,
        peer: Option<&Member>,
        work: impl Future<Output = T>,
    ) -> Result<T, UpstreamError> {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                done = &mut work => return Ok(done),
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            if peer.is_some_and(|peer| !self.0.oci.consensus.reachable(peer.id)) {
                return Err(UpstreamError::unavailable("the node that fetches it does not answer"));
            }
        }
    }

    /// Whether to store a blob: some image must need it, and there must be room.
    async fn can_keep(&self, cached: &Cached, digest: &Digest, size: u64) -> Result<bool, StorageError> {
        let registry = self.0.oci.consensus.registry();
        let is_linked = registry.link(&cached.repository, digest)?.is_some();
        let is_needed = is_linked || registry.lacks_blob(&cached.repository, digest)?;
        Ok(is_needed && (is_linked || self.make_room(cached, digest, size).await?))
    }

    /// Writes what arrives. Returns when the blob is complete.
    async fn receive(
        &self,
        incoming: Incoming,
        peer: Option<&Member>,
        cached: &Cached,
        digest: &Digest,
        writer: &mut StagingWriter,
        progress: &watch::Sender<Progress>,
    ) -> Result<(), Interrupted> {
        let Incoming { bytes, size, mut skipped, is_kept } = incoming;
        let wrong = |reason: &str| UpstreamError::new(StatusCode::BAD_GATEWAY, format!("the blob {reason}"));
        let known = progress.borrow().size;
        if known.is_some_and(|known| known != size) {
            return Err(wrong("changed its size during the download").into());
        }
        if known.is_none() {
            if size > self.0.oci.config.max_blob_size.as_u64() {
                return Err(wrong("is larger than max_blob_size").into());
            }
            // There is no byte to hold back until the digest has been verified.
            if size == 0 && *digest != Digest::of(digest.algorithm(), b"") {
                return Err(wrong("is empty").into());
            }
            let is_kept = match is_kept {
                Some(is_kept) => is_kept,
                None => self.can_keep(cached, digest, size).await?,
            };
            progress.send_modify(|progress| (progress.size, progress.is_kept) = (Some(size), is_kept));
        }
        let most = size.saturating_sub(1);
        let mut pieces = self.0.oci.blobs.pieces(bytes).at_once();
        while let Some(piece) = self.while_reachable(peer, pieces.next()).await? {
            let mut piece = piece.map_err(|error| UpstreamError::unavailable(error.to_string()))?;
            let known = usize::try_from(skipped).unwrap_or(usize::MAX).min(piece.len());
            drop(piece.split_to(known));
            skipped -= known as u64;
            if writer.len() + piece.len() as u64 > size {
                return Err(wrong("is longer than announced").into());
            }
            if writer.len() == 0 {
                let first = Bytes::copy_from_slice(&piece[..piece.len().min(FIRST_PIECE).min(most as usize)]);
                progress.send_modify(|progress| (progress.readable, progress.first) = (first.len() as u64, first));
            }
            // Clients may have read more than the file has now, so another attempt cannot continue it.
            let failed = |error: StorageError| Interrupted { is_final: true, problem: error.into() };
            writer.write(piece).await.map_err(failed)?;
            writer.flush().await.map_err(failed)?;
            progress.send_modify(|progress| progress.readable = writer.len().min(most));
        }
        match writer.len() == size {
            true => Ok(()),
            false => Err(UpstreamError::unavailable("the connection ended early").into()),
        }
    }

    /// Begins the file of a blob.
    async fn begin(&self, progress: &watch::Sender<Progress>) -> Result<StagingWriter, UpstreamError> {
        let disk = self.0.oci.blobs.disk().clone();
        let begun = blocking(move || {
            let mut staging = disk.stage()?;
            let file = staging.share()?;
            Ok::<_, StorageError>((staging, file))
        });
        let (staging, file) = begun.await??;
        progress.send_modify(|progress| progress.file = Some(Arc::new(file)));
        Ok(StagingWriter::new(staging))
    }

    /// Verifies a blob, and stores it for good. Only the node that asked the upstream names it in the log: `peer`, or this one
    /// if there is none.
    async fn keep(
        &self,
        cached: &Cached,
        digest: Digest,
        mut writer: StagingWriter,
        progress: &watch::Sender<Progress>,
        peer: Option<&Member>,
    ) -> Result<(), UpstreamError> {
        let (oci, size) = (&self.0.oci, writer.len());
        let (actual, _) = writer.digests(digest.algorithm()).await?;
        if actual != digest {
            let message = format!("{} sent something other than {digest}", cached.upstream.registry());
            return Err(UpstreamError::new(StatusCode::BAD_GATEWAY, message));
        }
        let file = progress.borrow().file.clone();
        progress.send_modify(|progress| progress.readable = size);
        if !progress.borrow().is_kept {
            return Ok(());
        }
        if !oci.consensus.quorum_reachable() {
            return Err(UpstreamError::unavailable("no quorum, so the blob was not kept"));
        }
        if size <= INLINE_BODY_MAX {
            if self.is_stored_by(peer, cached, &digest).await? {
                return Ok(());
            }
            let file = file.ok_or_else(|| UpstreamError::unavailable("the blob did not arrive"))?;
            let read = blocking(move || {
                let mut body = vec![0; usize::try_from(size).unwrap_or_default()];
                file.read_exact_at(&mut body, 0).map(|()| Bytes::from(body))
            });
            let body = read.await?.map_err(|error| UpstreamError::unavailable(error.to_string()))?;
            return self.link(cached, digest, size, Body::Inline(body)).await?.result.map(drop).map_err(refused);
        }
        // Its pin keeps the file, so a node that only waits for another one must not have it.
        let replication = || {
            Replication::new(&oci.blobs, digest, size, ReplicaSource::File, oci.blobs.redundancy(&cached.repository))
        };
        let own = peer.is_none().then(replication);
        writer.seal(digest).await.map_err(|error| match error {
            SealError::Storage(error) => error.into(),
            SealError::DigestMismatch { .. } => UpstreamError::unavailable("the blob changed on this node's disk"),
        })?;
        oci.blobs.tally().stored(&digest);
        let replication = match own {
            Some(own) => own,
            None if self.is_stored_by(peer, cached, &digest).await? => return Ok(()),
            None => replication(),
        };
        replication.commit(|body| self.link(cached, digest, size, body)).await?.result.map(drop).map_err(refused)
    }

    /// Waits for the node that fetched a blob. Until then, clients read it from the arrival. Returns whether it stored the
    /// blob: if it was stopped, this node has to.
    async fn is_stored_by(
        &self,
        peer: Option<&Member>,
        cached: &Cached,
        digest: &Digest,
    ) -> Result<bool, StorageError> {
        let Some(peer) = peer else { return Ok(false) };
        let (consensus, began) = (&self.0.oci.consensus, Instant::now());
        while began.elapsed() < STORED_WITHIN {
            let was_reachable = consensus.reachable(peer.id);
            if consensus.read_barrier().await.is_ok()
                && consensus.registry().link(&cached.repository, digest)?.is_some()
            {
                return Ok(true);
            }
            if !was_reachable {
                break;
            }
            tokio::time::sleep(PAUSE).await;
        }
        tracing::info!(repository = %cached.repository, %digest, "storing a blob in place of the node that fetched it");
        Ok(false)
    }

    async fn link(&self, cached: &Cached, digest: Digest, size: u64, body: Body) -> Result<Answer, HttpError> {
        let command = Command::LinkBlob { repository: cached.repository.clone(), digest, size, body };
        let answer = self.0.oci.consensus.propose(Uuid::new_v4(), command).await?;
        // Otherwise, the next client would make this node fetch it again.
        self.0.oci.consensus.wait_applied(answer.revision, STORED_WITHIN).await;
        Ok(answer)
    }
}

fn without_size(cached: &Cached, digest: &Digest) -> UpstreamError {
    let message = format!("{} does not say how large {digest} is", cached.upstream.registry());
    UpstreamError::new(StatusCode::BAD_GATEWAY, message)
}

fn blob_error(problem: UpstreamError) -> HttpError {
    match problem.status {
        404 => HttpError::not_found(Code::BlobUnknown, problem.message),
        _ => problem.into(),
    }
}

fn refused(refusal: Refusal) -> UpstreamError {
    HttpError::from(refusal).into()
}

fn checked_range(offset: u64) -> HeaderValue {
    HeaderValue::try_from(format!("bytes={offset}-")).unwrap_or_else(|_| HeaderValue::from_static("bytes=0-"))
}
