//! The client for calls to other nodes. `server/peer_api/routes.rs` lists them. Raft has a client of its own.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::network::{ConnectionFailure, Dialer, TO_HEADER, peer_url};
use flotilla_raft::{Member, NodeId, RepositoryName};
use flotilla_storage::Digest;
use futures::{Stream, StreamExt, TryStreamExt as _};
use reqwest::header::{CONTENT_LENGTH, HeaderMap, RANGE};
use reqwest::{Body, Method, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use uuid::Uuid;

use crate::process::outgoing::header;
use crate::process::request_id;

/// How long to wait for a connection before the caller tries another peer.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long to wait for a connection to a peer that no other should replace: the owner of an upload session, the holder
/// of a copy that is to be sealed, or the nearest holder of a blob. Callers turn elsewhere sooner if it stops answering.
const LONG_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for a request that does not read or write blobs.
pub(crate) const CONTROL_TIMEOUT: Duration = Duration::from_secs(5);

/// The time limit for a peer to look through all its files.
const ORPHANS_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a peer may take to begin its response if it has to ask an upstream first.
const UPSTREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// A peer is given up if no byte of a body is transferred within this time.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// How many idle connections are kept to each peer. The peer port must keep them longer than [`IDLE_TIMEOUT`], or a
/// request could use a connection that is just being closed.
const IDLE_CONNECTIONS: usize = 64;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The slowest disk, in bytes per second, that gets enough time to make a copy durable.
const SYNC_BYTES_PER_SECOND: u64 = 8 * 1024 * 1024;

/// Why a request to a peer failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PeerError {
    /// Not a member, no connection, or the connection broke.
    #[error("cannot reach node {node:012x}: {}", ConnectionFailure::of_peer(source))]
    Unreachable {
        /// The peer.
        node: NodeId,
        /// The cause.
        #[source]
        source: reqwest::Error,
    },
    /// The peer accepted the request, but did not respond in time.
    #[error("node {node:012x} did not respond in time")]
    Stalled {
        /// The peer.
        node: NodeId,
    },
    /// This node could not read the bytes that it was sending. The peer is not at fault.
    #[error("cannot read it on this node: {reason}")]
    Unreadable {
        /// The error of the read.
        reason: String,
    },
    /// The peer responded with an unexpected status.
    #[error("node {node:012x} responded with {status}")]
    Refused {
        /// The peer.
        node: NodeId,
        /// Its status.
        status: StatusCode,
    },
}

/// What a copy of an upload must contain to become a blob.
#[derive(Debug, Clone, Copy, Deserialize)]
pub(crate) struct Seal {
    /// The digest of the blob.
    pub(crate) digest: Digest,
    /// Its size in bytes.
    pub(crate) size: u64,
    /// The digest of its checksums (ADR 0013).
    pub(crate) sums: Digest,
}

/// Who compares the bytes of a blob with its checksums, when it is read from a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Checks {
    /// The peer does, if its copy has checksums. Otherwise it sends the bytes unchecked.
    IfPossible,
    /// The peer does. Without checksums, it responds with 404.
    ByHolder,
    /// The peer does, and also sends the checksums in [`CHECKSUMS_HEADER`].
    ByBoth,
}

/// The client for requests to the peer ports of other nodes. Cheap to clone.
#[derive(Clone)]
pub(crate) struct PeerClient {
    control: reqwest::Client,
    stream: reqwest::Client,
    long_connect: reqwest::Client,
    dialer: Dialer,
}

impl PeerClient {
    /// Creates the HTTP clients. Nothing is connected yet.
    pub(crate) fn new(dialer: &Dialer) -> Result<Self, reqwest::Error> {
        let builder = || {
            dialer
                .builder()
                .redirect(reqwest::redirect::Policy::none())
                .connect_timeout(CONNECT_TIMEOUT)
                .pool_max_idle_per_host(IDLE_CONNECTIONS)
                .pool_idle_timeout(IDLE_TIMEOUT)
        };
        // A body may take hours, so only the time without progress is limited. Each call does that itself.
        let control = builder().timeout(CONTROL_TIMEOUT).build()?;
        let stream = builder().build()?;
        let long_connect = builder().connect_timeout(LONG_CONNECT_TIMEOUT).build()?;
        Ok(Self { control, stream, long_connect, dialer: dialer.clone() })
    }

    /// The size in bytes of a blob that the peer holds durably, and its promise; `None` if it does not hold it.
    pub(crate) async fn promise(&self, peer: &Member, digest: &Digest) -> Result<Option<(u64, u64)>, PeerError> {
        let answer = self.send(peer, self.control.head(self.blob_url(peer, digest))).await;
        match answer {
            // For a response to HEAD, `Response::content_length` is the length of its own body, which is empty.
            Ok(response) => Ok(header(&response, CONTENT_LENGTH.as_str()).zip(header(&response, PROMISED_HEADER))),
            Err(PeerError::Refused { status: StatusCode::NOT_FOUND, .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the peer holds a blob, according to the layout at this revision. False if the peer has another layout.
    pub(crate) async fn holds(&self, peer: &Member, digest: &Digest, layout: u64) -> Result<bool, PeerError> {
        let request = self.control.head(self.blob_url(peer, digest)).query(&[("layout", layout)]);
        match self.send(peer, request).await {
            Ok(_) => Ok(true),
            Err(PeerError::Refused { status: StatusCode::NOT_FOUND | StatusCode::CONFLICT, .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Reports to the peer that its copy of a blob may be damaged. The peer then verifies it.
    pub(crate) async fn suspect(&self, peer: &Member, digest: &Digest) -> Result<(), PeerError> {
        let url = format!("{}/check", self.blob_url(peer, digest));
        self.send(peer, self.control.post(url)).await.map(drop)
    }

    /// Reads part of a blob. With `is_patient`, waits longer for a connection. The caller must watch for stalls between chunks.
    pub(crate) async fn get(
        &self,
        peer: &Member,
        digest: &Digest,
        range: Range<u64>,
        checks: Checks,
        is_patient: bool,
    ) -> Result<Response, PeerError> {
        let last = range.end.saturating_sub(1);
        let query = match checks {
            Checks::IfPossible => "checked=false",
            Checks::ByHolder => "checked=true",
            Checks::ByBoth => "checked=true&checksums=true",
        };
        let url = format!("{}?{query}", self.blob_url(peer, digest));
        let client = if is_patient { &self.long_connect } else { &self.stream };
        let request = client.get(url).header(RANGE, format!("bytes={}-{last}", range.start));
        let answer = timeout(CONTROL_TIMEOUT, self.send(peer, request)).await;
        answer.unwrap_or(Err(PeerError::Stalled { node: peer.id }))
    }

    /// Sends a whole blob. When this returns, the peer has stored it durably. Returns the peer's promise.
    pub(crate) async fn put<S>(&self, peer: &Member, digest: &Digest, size: u64, body: S) -> Result<u64, PeerError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let request = self.stream.put(self.blob_url(peer, digest)).header(CONTENT_LENGTH, size);
        // reqwest reports an error of the body like a broken connection.
        let unread = Arc::new(OnceLock::new());
        let seen = Arc::clone(&unread);
        let body = body.inspect_err(move |error| drop(seen.set(error.to_string())));
        let answer = self.send_watched(peer, request, body, STALL_TIMEOUT, sync_timeout(size)).await;
        match unread.get() {
            Some(reason) => Err(PeerError::Unreadable { reason: reason.clone() }),
            None => promised_by(peer, answer?),
        }
    }

    /// Sends the peer its copy of an upload, which it passes on to the nodes `next`.
    pub(crate) async fn copy<S>(
        &self,
        peer: &Member,
        upload: Uuid,
        next: &[NodeId],
        body: S,
        stall: Duration,
    ) -> Result<(), PeerError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let next: Vec<_> = next.iter().map(NodeId::to_string).collect();
        // The previous release requires the offset.
        let request = self.stream.post(format!("{}?offset=0&next={}", self.copy_url(peer, upload), next.join(",")));
        self.send_watched(peer, request, body, stall, STALL_TIMEOUT).await.map(drop)
    }

    /// Turns the peer's copy of an upload into a durable blob. Returns the peer's promise.
    pub(crate) async fn seal(&self, peer: &Member, upload: Uuid, seal: Seal) -> Result<u64, PeerError> {
        let Seal { digest, size, sums } = seal;
        let url = format!("{}/seal?digest={digest}&size={size}&sums={sums}", self.copy_url(peer, upload));
        promised_by(peer, self.send(peer, self.long_connect.post(url).timeout(sync_timeout(size))).await?)
    }

    /// Makes the peer propose its unknown files for collection. Returns how many it found.
    pub(crate) async fn collect_orphans(&self, peer: &Member) -> Result<u64, PeerError> {
        let request = self.control.post(self.url(peer, format_args!("/orphans"))).timeout(ORPHANS_TIMEOUT);
        let response = self.send(peer, request).await?;
        let refused = PeerError::Refused { node: peer.id, status: response.status() };
        header(&response, COUNT_HEADER).ok_or(refused)
    }

    /// Makes the peer report which manifests its clients pulled.
    pub(crate) async fn report_pulls(&self, peer: &Member) -> Result<(), PeerError> {
        self.send(peer, self.control.post(self.url(peer, format_args!("/pulls")))).await.map(drop)
    }

    /// The progress of the peer's scrub. With `start`, the peer begins a new pass.
    pub(crate) async fn scrub<Status: DeserializeOwned>(
        &self,
        peer: &Member,
        start: bool,
    ) -> Result<Status, PeerError> {
        let method = if start { Method::POST } else { Method::GET };
        self.json(peer, self.control.request(method, self.url(peer, format_args!("/scrub")))).await
    }

    /// A page of the records in the peer's audit log that match a query and are within a scope.
    pub(crate) async fn audit_page<T: DeserializeOwned>(
        &self,
        peer: &Member,
        query: &str,
        scope: &impl serde::Serialize,
    ) -> Result<T, PeerError> {
        let request = self.control.post(self.url(peer, format_args!("/audit/page?{query}")));
        self.json(peer, request.json(scope).timeout(CONTROL_TIMEOUT)).await
    }

    /// Offers records of changes, and returns which ones the peer has.
    pub(crate) async fn offer_changes<T: DeserializeOwned>(
        &self,
        peer: &Member,
        offer: &impl serde::Serialize,
    ) -> Result<T, PeerError> {
        let request = self.control.post(self.url(peer, format_args!("/audit/changes")));
        self.json(peer, request.json(offer).timeout(CONTROL_TIMEOUT)).await
    }

    /// Makes the peer fetch a manifest from the upstream of a repository.
    pub(crate) async fn upstream_manifest<T: DeserializeOwned>(
        &self,
        peer: &Member,
        repository: &RepositoryName,
        reference: &str,
    ) -> Result<T, PeerError> {
        self.read(peer, &format!("/upstream/manifests/{reference}?repository={repository}"), UPSTREAM_TIMEOUT).await
    }

    /// Makes the peer list the referrers of `subject` at the upstream; without one, the tags.
    pub(crate) async fn upstream_list<T: DeserializeOwned>(
        &self,
        peer: &Member,
        repository: &RepositoryName,
        subject: Option<Digest>,
    ) -> Result<T, PeerError> {
        let list = subject.map_or("tags".to_owned(), |subject| format!("referrers/{subject}"));
        self.read(peer, &format!("/upstream/{list}?repository={repository}"), UPSTREAM_TIMEOUT).await
    }

    /// Reads a blob from `offset` on, while the peer fetches it from the upstream. A response with any status is returned,
    /// unless another node has the address now. With `is_relay`, the peer may read the blob from a third node.
    pub(crate) async fn upstream_blob(
        &self,
        peer: &Member,
        repository: &RepositoryName,
        digest: &Digest,
        offset: u64,
        is_relay: bool,
    ) -> Result<Response, PeerError> {
        let route = if is_relay { "relayed-blobs" } else { "blobs" };
        let url = self.url(peer, format_args!("/upstream/{route}/{digest}?repository={repository}&offset={offset}"));
        let answer = timeout(UPSTREAM_TIMEOUT, Self::any_status(peer, self.stream.get(url))).await;
        answer.unwrap_or(Err(PeerError::Stalled { node: peer.id }))
    }

    /// Forwards a client's request to the node that has the upload session. A response with any status is returned,
    /// unless another node has the address now.
    pub(crate) async fn forward_upload(
        &self,
        owner: &Member,
        method: Method,
        target: &UploadTarget<'_>,
        headers: HeaderMap,
        body: Option<Body>,
    ) -> Result<Response, PeerError> {
        let mut request = self.long_connect.request(method, self.upload_url(owner, target)).headers(headers);
        if let Some(body) = body {
            request = request.body(body);
        }
        Self::any_status(owner, request).await
    }

    /// Gets what the peer reports at a path of `server/peer_api`.
    pub(crate) async fn read<T: DeserializeOwned>(
        &self,
        peer: &Member,
        path: &str,
        limit: Duration,
    ) -> Result<T, PeerError> {
        let request = self.control.get(self.url(peer, format_args!("{path}"))).timeout(limit);
        self.json(peer, request).await
    }

    async fn json<T: DeserializeOwned>(&self, peer: &Member, request: RequestBuilder) -> Result<T, PeerError> {
        self.send(peer, request).await?.json().await.map_err(|source| PeerError::Unreachable { node: peer.id, source })
    }

    async fn any_status(peer: &Member, request: RequestBuilder) -> Result<Response, PeerError> {
        let node = peer.id;
        let answer = meant_for(peer, request).send().await;
        let answer = answer.map_err(|source| PeerError::Unreachable { node, source })?;
        match answer.status() {
            status @ StatusCode::MISDIRECTED_REQUEST => Err(PeerError::Refused { node, status }),
            _ => Ok(answer),
        }
    }

    fn url(&self, peer: &Member, path: std::fmt::Arguments<'_>) -> String {
        peer_url(&self.dialer.locate(&peer.record.peer_address), format_args!("/peer/v1{path}"))
    }

    fn blob_url(&self, peer: &Member, digest: &Digest) -> String {
        self.url(peer, format_args!("/blobs/{digest}"))
    }

    fn copy_url(&self, peer: &Member, upload: Uuid) -> String {
        self.url(peer, format_args!("/copies/{upload}"))
    }

    fn upload_url(&self, owner: &Member, target: &UploadTarget<'_>) -> String {
        self.url(owner, format_args!("/uploads/{}/{}?{}", target.repository, target.upload, target.query))
    }

    async fn send(&self, peer: &Member, request: RequestBuilder) -> Result<Response, PeerError> {
        let node = peer.id;
        let response =
            meant_for(peer, request).send().await.map_err(|source| PeerError::Unreachable { node, source })?;
        let status = response.status();
        if status.is_success() { Ok(response) } else { Err(PeerError::Refused { node, status }) }
    }

    /// Sends a body. Gives up if it makes no progress for `stall`, or if there is no response for `last` after its end.
    async fn send_watched<S>(
        &self,
        peer: &Member,
        request: RequestBuilder,
        body: S,
        stall: Duration,
        last: Duration,
    ) -> Result<Response, PeerError>
    where
        S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
    {
        let progress = Arc::new(AtomicU64::new(0));
        let request = request.body(Body::wrap_stream(counted(body, Arc::clone(&progress))));
        tokio::select! {
            answer = self.send(peer, request) => answer,
            () = no_progress(&progress, stall, last) => Err(PeerError::Stalled { node: peer.id }),
        }
    }
}

/// Names the node that the request is for, because another one may have the address by now. It logs with the id of
/// the client's request.
fn meant_for(peer: &Member, request: RequestBuilder) -> RequestBuilder {
    let request = request.header(TO_HEADER, format!("{:012x}", peer.id));
    match request_id::current() {
        Some(id) => request.header(request_id::NAME, id),
        None => request,
    }
}

/// The response header with a promise: the log index that the peer had applied when it was asked.
pub(crate) const PROMISED_HEADER: &str = "flotilla-promised";

/// The response header with the checksums of a range of a blob.
pub(crate) const CHECKSUMS_HEADER: &str = "flotilla-checksums";

/// The response header with a number of files.
pub(crate) const COUNT_HEADER: &str = "flotilla-count";

fn promised_by(peer: &Member, response: Response) -> Result<u64, PeerError> {
    header(&response, PROMISED_HEADER).ok_or(PeerError::Refused { node: peer.id, status: response.status() })
}

/// A client's request to an upload session of another node.
pub(crate) struct UploadTarget<'a> {
    /// The repository in the path. Its name needs no escapes in a URL.
    pub(crate) repository: &'a RepositoryName,
    /// The session.
    pub(crate) upload: Uuid,
    /// The query, as the client sent it.
    pub(crate) query: &'a str,
}

fn sync_timeout(size: u64) -> Duration {
    STALL_TIMEOUT + Duration::from_secs(size / SYNC_BYTES_PER_SECOND)
}

/// The value of the progress counter once the body has ended.
const ENDED: u64 = u64::MAX;

fn counted<S>(body: S, progress: Arc<AtomicU64>) -> impl Stream<Item = std::io::Result<Bytes>> + Send + 'static
where
    S: Stream<Item = std::io::Result<Bytes>> + Send + 'static,
{
    let end = Arc::clone(&progress);
    let pieces = body.inspect(move |_| {
        progress.fetch_add(1, Ordering::Relaxed);
    });
    let mark = futures::stream::poll_fn(move |_| {
        end.store(ENDED, Ordering::Relaxed);
        std::task::Poll::Ready(None)
    });
    pieces.chain(mark)
}

async fn no_progress(progress: &AtomicU64, stall: Duration, last: Duration) {
    loop {
        let before = progress.load(Ordering::Relaxed);
        tokio::time::sleep(if before == ENDED { last } else { stall }).await;
        if progress.load(Ordering::Relaxed) == before {
            return;
        }
    }
}
