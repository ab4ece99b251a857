//! The access log and the request metrics. They are written when the response has been sent or the client has
//! disconnected.

use std::borrow::Cow;
use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::dev::{Payload, ServiceRequest};
use actix_web::error::PayloadError;
use actix_web::http::Method;
use actix_web::http::header::{HeaderMap, HeaderValue};
use actix_web::{HttpMessage as _, HttpRequest};
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;
use futures::Stream;
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use super::DOCKER_CONTENT_DIGEST;
use super::FLOTILLA_REVISION;
use super::checked;
use super::last_hour::LastHour;
use super::readiness::InFlight;
use super::request::text;
use super::route::{MANIFEST, is_page};
use super::unsent::UnsentShare;
use crate::access::audit::{AuditLog, AuditRecord, abbreviated};
use crate::access::fairness::connections::InUse;
use crate::access::{Client, Reason};
use crate::documents::access::ANONYMOUS;
use crate::process::request_id;
use crate::values::timestamp::{now, rfc3339};

/// The beginning of a text that a client chose.
pub(super) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

/// The most bytes of a method, path or name that the audit log keeps. Otherwise, long ones could push out other records.
const TEXT_MAX: usize = 512;

/// The most tags of a refused transaction that the audit log keeps. It has changed none of them.
const REFUSED_NAMES_MAX: usize = 10;

/// The most manifests in a record. A page of an export has no more. A promotion may, and notes its images first.
const MANIFESTS_MAX: usize = 1000;

/// The status of a request whose client disconnected before the response, as nginx logs it.
const CLIENT_GONE: u16 = 499;

/// What only the handler of a request can tell the audit log. It puts this into the request's extensions.
#[derive(Default)]
pub(crate) struct HandlerNotes {
    /// The user that the client wants to be.
    pub(crate) login: Option<String>,
    /// The client, if the handler identified it.
    pub(crate) client: Option<Arc<Client>>,
    /// The tags that a transaction or rollback is for, as `REPOSITORY:TAG`, or the repository from which a blob is to be
    /// mounted.
    pub(crate) also: Vec<String>,
}

/// The content that the client's view has handed out for a request. Cheap to clone; clones share their notes.
#[derive(Clone, Default)]
pub(crate) struct ContentNotes(Arc<Mutex<NotedContent>>);

#[derive(Default)]
struct NotedContent {
    manifests: Vec<Digest>,
    blob: Option<Digest>,
}

impl ContentNotes {
    /// The notes of a request, which are kept in its extensions.
    pub(crate) fn of(request: &HttpRequest) -> Self {
        request.extensions_mut().get_or_insert_with(Self::default).clone()
    }

    /// Notes a manifest, unless the record is full.
    pub(crate) fn add_manifest(&self, digest: Digest) {
        let manifests = &mut self.0.lock().manifests;
        if manifests.len() < MANIFESTS_MAX && !manifests.contains(&digest) {
            manifests.push(digest);
        }
    }

    /// Notes the blob that the response contains.
    pub(crate) fn set_blob(&self, digest: Digest) {
        self.0.lock().blob = Some(digest);
    }

    /// Adds the notes to the record of their request.
    pub(super) fn add_to(&self, audited: &mut Audited) {
        let noted = self.0.lock();
        audited.manifests = noted.manifests.iter().map(|digest| abbreviated(&digest.to_string()).to_owned()).collect();
        audited.digest = noted.blob.map(checked);
    }
}

/// The kind of a request. It never contains names that clients choose, because their number is unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Kind {
    route: &'static str,
    method: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Answered {
    route: &'static str,
    method: &'static str,
    status: &'static str,
}

/// The request metrics of the client port. Cheap to clone; clones count together.
#[derive(Clone, Default)]
pub(crate) struct RequestMetrics(Arc<Counted>);

struct Counted {
    since: Instant,
    requests: Family<Answered, Counter>,
    seconds: Family<Kind, Histogram, fn() -> Histogram>,
    received: Family<Kind, Counter>,
    sent: Family<Kind, Counter>,
    /// Manifests that clients pulled and pushed.
    pulls: LastHour,
    pushes: LastHour,
}

impl Default for Counted {
    fn default() -> Self {
        let histogram = || Histogram::new(exponential_buckets(0.001, 4.0, 10));
        Self {
            since: Instant::now(),
            requests: Family::default(),
            seconds: Family::new_with_constructor(histogram),
            received: Family::default(),
            sent: Family::default(),
            pulls: LastHour::default(),
            pushes: LastHour::default(),
        }
    }
}

impl RequestMetrics {
    /// How long ago counting began, with the start of the node.
    pub(crate) fn age(&self) -> Duration {
        self.0.since.elapsed()
    }

    /// The manifests that clients pulled and pushed in each minute of the last hour, the oldest first.
    pub(crate) fn last_hour(&self) -> [Vec<u32>; 2] {
        [self.0.pulls.counts(), self.0.pushes.counts()]
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let Counted { requests, seconds, received, sent, .. } = &*self.0;
        registry.register("http_requests", "Requests by route, method and status class", requests.clone());
        let help = "Time from the headers of a request to the last byte of its response";
        registry.register_with_unit("http_request_duration", help, Unit::Seconds, seconds.clone());
        registry.register_with_unit("http_received", "Bytes of request bodies", Unit::Bytes, received.clone());
        registry.register_with_unit("http_sent", "Bytes of response bodies", Unit::Bytes, sent.clone());
    }
}

/// One request. It is counted and logged when this is dropped.
pub(super) struct Record {
    metrics: RequestMetrics,
    began: Instant,
    kind: Kind,
    method: Method,
    path: String,
    client: Option<SocketAddr>,
    /// Set if this request belongs in the audit log.
    audit: Option<Box<Audited>>,
    request_id: HeaderValue,
    status: u16,
    body: Option<RequestBody>,
    sent: u64,
    connection: Option<InUse>,
}

impl Record {
    pub(super) fn begin(
        metrics: RequestMetrics,
        request: &ServiceRequest,
        body: Option<RequestBody>,
        request_id: HeaderValue,
    ) -> Self {
        Self {
            metrics,
            began: Instant::now(),
            kind: Kind { route: "none", method: "none" },
            method: request.method().clone(),
            path: request.uri().path().to_owned(),
            client: request.peer_addr(),
            audit: None,
            request_id,
            status: CLIENT_GONE,
            body,
            sent: 0,
            connection: None,
        }
    }

    /// Sets the route and the method.
    pub(super) fn goes_to(&mut self, route: &'static str, method: &'static str) {
        self.kind = Kind { route, method };
    }

    /// Keeps the connection from counting as idle until the response has been sent.
    pub(super) fn uses(&mut self, connection: InUse) {
        self.connection = Some(connection);
    }

    /// Makes this request part of the audit log.
    pub(super) fn audit(&mut self, audited: Audited) {
        self.audit = Some(Box::new(audited));
    }

    /// Changes what the audit log will say about this request.
    pub(super) fn note(&mut self, change: impl FnOnce(&mut Audited)) {
        if let Some(audited) = &mut self.audit {
            change(audited);
        }
    }

    /// Sets the status and the headers of the response.
    pub(super) fn answered(&mut self, status: u16, headers: &HeaderMap) {
        self.status = status;
        self.note(|audited| {
            if (400..500).contains(&status) {
                audited.also.truncate(REFUSED_NAMES_MAX);
            }
            audited.digest = headers.get(DOCKER_CONTENT_DIGEST).cloned().or(audited.digest.take());
            audited.revision = headers.get(FLOTILLA_REVISION).cloned();
        });
    }
}

/// What the audit log says about a request, besides what is always known.
pub(super) struct Audited {
    pub(super) log: AuditLog,
    /// The address of the client.
    pub(super) address: IpAddr,
    pub(super) user_agent: Option<HeaderValue>,
    /// The user that the client wants to be.
    pub(super) login: Option<String>,
    pub(super) client: Option<Arc<Client>>,
    /// Why the client may send the request.
    pub(super) reason: Option<Reason>,
    pub(super) repository: Option<RepositoryName>,
    pub(super) tags: Vec<String>,
    pub(super) also: Vec<String>,
    pub(super) manifests: Vec<String>,
    pub(super) quorum_lost_s: Option<u64>,
    pub(super) digest: Option<HeaderValue>,
    pub(super) revision: Option<HeaderValue>,
}

impl Audited {
    /// Whether the request was for a manifest or a blob.
    fn names_content(&self) -> bool {
        self.digest.is_some() || !self.manifests.is_empty()
    }
}

/// The beginning of a header.
fn beginning(header: &Option<HeaderValue>) -> Option<Cow<'_, str>> {
    let bytes = header.as_ref()?.as_bytes();
    Some(String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]))
}

/// The same as `to_string`, but much faster for IPv4.
fn written(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let mut text = String::with_capacity(15);
            for part in address.octets() {
                text.push_str(if text.is_empty() { "" } else { "." });
                text.push_str(itoa::Buffer::new().format(part));
            }
            text
        }
        IpAddr::V6(address) => address.to_string(),
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let Self { metrics, kind, status, sent, .. } = &*self;
        let took = self.began.elapsed();
        let received = self.body.as_ref().map_or(0, RequestBody::received);
        let class = ["1xx", "2xx", "3xx", "4xx", "5xx"][usize::from(*status / 100).clamp(1, 5) - 1];
        let answered = Answered { route: kind.route, method: kind.method, status: class };
        metrics.0.requests.get_or_create(&answered).inc();
        metrics.0.seconds.get_or_create(kind).observe(took.as_secs_f64());
        match (kind.route, kind.method, class) {
            (MANIFEST, "GET", "2xx") => metrics.0.pulls.add(),
            (MANIFEST, "PUT", "2xx") => metrics.0.pushes.add(),
            _ => {}
        }
        if received > 0 {
            metrics.0.received.get_or_create(kind).inc_by(received);
        }
        if *sent > 0 {
            metrics.0.sent.get_or_create(kind).inc_by(*sent);
        }
        tracing::info!(
            target: "flotilla::requests",
            method = %self.method,
            path = self.path,
            status,
            received_bytes = received,
            sent_bytes = sent,
            duration_ms = took.as_millis() as u64,
            client = self.client.map(|client| tracing::field::display(client.ip().to_canonical())),
            request_id = text(&self.request_id).unwrap_or_default(),
            "answered"
        );
        // Open pages update themselves, and would fill the log.
        let is_view = is_page(&self.path) && self.method.is_safe() && self.status < 400;
        let is_view = is_view && !self.path.starts_with("/login/callback/");
        if let Some(audited) = &self.audit
            && (!is_view || audited.names_content())
        {
            // Anonymous clients can have an access token, too.
            let client = audited.client.as_ref().filter(|client| !client.name().is_empty());
            let identity = client.map(|client| &*client.identity);
            let is_refused = matches!(self.status, 401 | 403);
            audited.log.add(&AuditRecord {
                time: rfc3339(now().as_millis() as u64).into(),
                node: audited.log.node().into(),
                request_id: text(&self.request_id).unwrap_or_default().into(),
                who: identity.map_or(ANONYMOUS, |identity| &identity.name).into(),
                groups: identity.map_or(&[][..], |identity| &identity.groups).into(),
                authenticated_by: client.and_then(|client| client.login.name()).map(Into::into),
                login: audited.login.as_deref().map(Into::into),
                address: written(audited.address).into(),
                user_agent: beginning(&audited.user_agent),
                method: shortened(self.method.as_str()).into(),
                path: shortened(&self.path).into(),
                repository: audited.repository.as_ref().map(|name| name.as_str().into()),
                tags: audited.tags.as_slice().into(),
                also: audited.also.as_slice().into(),
                digest: beginning(&audited.digest),
                manifests: audited.manifests.as_slice().into(),
                allowed_by: audited.reason.filter(|_| !is_refused).and_then(Reason::name),
                status: self.status,
                received_bytes: received,
                sent_bytes: self.sent,
                duration_ms: took.as_millis() as u64,
                revision: beginning(&audited.revision).and_then(|revision| revision.parse().ok()),
                quorum_lost_s: audited.quorum_lost_s,
                lost: 0,
            });
        }
    }
}

/// The most bytes that are passed to a connection at once. actix-web may copy them, and no budget counts the copy.
const PIECE_MAX: usize = 512 << 10;

/// The body of a response, with everything that must live until it is sent.
pub(crate) struct ResponseBody {
    pub(super) body: BoxBody,
    /// The rest of the last piece.
    pub(super) rest: Bytes,
    /// The id of the request, for what is logged while the body is read.
    pub(super) id: HeaderValue,
    pub(super) in_flight: Option<Rc<InFlight>>,
    pub(super) record: Option<Record>,
    pub(super) unsent: Option<UnsentShare>,
    pub(super) _request: Option<RequestBody>,
}

impl MessageBody for ResponseBody {
    type Error = Box<dyn std::error::Error>;

    fn size(&self) -> BodySize {
        self.body.size()
    }

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, Self::Error>>> {
        if self.rest.is_empty() {
            match ready!(request_id::during(Some(self.id.clone()), || Pin::new(&mut self.body).poll_next(context))) {
                Some(Ok(piece)) => self.rest = piece,
                ended => return Poll::Ready(ended),
            }
        }
        let length = self.rest.len().min(PIECE_MAX);
        let piece = self.rest.split_to(length);
        if let Some(unsent) = &mut self.unsent {
            unsent.adapt();
        }
        // actix-web asks for a piece when the socket has accepted the previous one.
        self.in_flight.iter().for_each(|in_flight| in_flight.moved());
        self.record.iter_mut().for_each(|record| record.sent += piece.len() as u64);
        Poll::Ready(Some(Ok(piece)))
    }
}

/// The body of a request, kept until the response is sent.
///
/// Once nothing holds a chunked body, actix-web reads and discards the rest of it, however long or slow it is. While it
/// is held, actix-web closes the connection instead if the response was sent before the end of the body.
#[derive(Clone)]
pub(super) struct RequestBody {
    /// The payload, and how many bytes of it have arrived.
    payload: Rc<RefCell<(Payload, u64)>>,
    in_flight: Option<Rc<InFlight>>,
}

impl RequestBody {
    /// `None` for a request without a body.
    pub(super) fn of(request: &mut ServiceRequest, in_flight: Option<Rc<InFlight>>) -> Option<Self> {
        let payload = request.take_payload();
        if matches!(payload, Payload::None) {
            return None;
        }
        let body = Self { payload: Rc::new(RefCell::new((payload, 0))), in_flight };
        request.set_payload(Payload::Stream { payload: Box::pin(body.clone()) });
        Some(body)
    }

    fn received(&self) -> u64 {
        self.payload.borrow().1
    }
}

impl Stream for RequestBody {
    type Item = Result<Bytes, PayloadError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (payload, received) = &mut *self.payload.borrow_mut();
        let Poll::Ready(piece) = Pin::new(payload).poll_next(context) else {
            self.in_flight.iter().for_each(|in_flight| in_flight.waits());
            return Poll::Pending;
        };
        self.in_flight.iter().for_each(|in_flight| in_flight.works());
        if let Some(Ok(piece)) = &piece {
            *received += piece.len() as u64;
        }
        Poll::Ready(piece)
    }
}
