//! The access log and the request metrics. They are written when the response has been sent or the client has
//! disconnected.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::{BTreeMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use actix_web::body::{BodySize, BoxBody, MessageBody};
use actix_web::dev::{Payload, ServiceRequest};
use actix_web::error::PayloadError;
use actix_web::http::Method;
use actix_web::http::header::HeaderValue;
use actix_web::{HttpMessage as _, HttpRequest, HttpResponse};
use bytes::Bytes;
use flotilla_raft::RepositoryName;
use flotilla_raft::actor::ANONYMOUS;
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
use super::error::ToldReason;
use super::last_hour::LastHour;
use super::operations::{OperationNotes, StatedOperations};
use super::readiness::InFlight;
use super::request::text;
use super::route::{MANIFEST, is_page};
use super::unsent::UnsentShare;
use crate::access::audit::{AuditLog, AuditOperation, AuditRecord, AuditVerb, RequestReceipts, abbreviated};
use crate::access::fairness::connections::InUse;
use crate::access::{Client, Reason};
use crate::documents::access::Permission;
use crate::process::request_id;
use crate::values::timestamp::{now, rfc3339};

/// Cuts a text that a client chose to at most [`TEXT_MAX`] bytes.
pub(super) fn shortened(text: &str) -> &str {
    &text[..text.floor_char_boundary(TEXT_MAX)]
}

/// The most bytes of a method, path or name that the audit log keeps. Longer texts could push out other records.
const TEXT_MAX: usize = 512;

/// The most tags or documents of a refused request or a dry run that the audit log keeps. It has changed none of them.
const REFUSED_NAMES_MAX: usize = 10;

/// The most operations of any other request that the audit log keeps.
const OPERATIONS_MAX: usize = 10_000;

/// The routes at which second sites and reporters wait for news, every few seconds.
const POLLS: [&str; 3] = ["/api/v1/source/site", "/api/v1/source/changes", "/api/v1/clusters/{name}/report"];

/// The most manifests in an audit record. A page of an export never has more. A promotion can have more, so it notes
/// its images first.
const MANIFESTS_MAX: usize = 1000;

/// The status of a request whose client disconnected before the response, as nginx logs it.
const CLIENT_DISCONNECTED: u16 = 499;

/// Audit details that only the handler of a request knows. The handler puts them into the request's extensions.
#[derive(Default)]
pub(crate) struct HandlerNotes {
    /// The account that the client tries to log in as.
    pub(crate) login: Option<String>,
    /// The client, if the handler identified it.
    pub(crate) client: Option<Arc<Client>>,
    /// Other names that the request concerns: the tags of a transaction or rollback, as `REPOSITORY:TAG`, or the source
    /// repository of a blob mount.
    pub(crate) also: Vec<String>,
}

/// The content that the client's view has handed out for a request. Cheap to clone; clones share their notes.
#[derive(Clone, Default)]
pub(crate) struct ContentNotes(Arc<Mutex<NotedContent>>);

#[derive(Default)]
struct NotedContent {
    manifests: Vec<(Digest, RepositoryName)>,
    blob: Option<Digest>,
}

impl ContentNotes {
    /// The notes of a request, which are kept in its extensions.
    pub(crate) fn of(request: &HttpRequest) -> Self {
        request.extensions_mut().get_or_insert_with(Self::default).clone()
    }

    /// Notes a manifest, unless the record is full.
    pub(crate) fn add_manifest(&self, repository: &RepositoryName, digest: Digest) {
        let manifests = &mut self.0.lock().manifests;
        let manifest = (digest, repository.clone());
        if manifests.len() < MANIFESTS_MAX && !manifests.contains(&manifest) {
            manifests.push(manifest);
        }
    }

    /// Notes the blob that the response contains.
    pub(crate) fn set_blob(&self, digest: Digest) {
        self.0.lock().blob = Some(digest);
    }

    /// Adds the notes to the record of their request.
    fn add_to(&self, details: &mut AuditDetails) {
        let noted = self.0.lock();
        let mut seen = HashSet::new();
        for (digest, _) in &noted.manifests {
            if seen.insert(digest) {
                details.manifests.push(abbreviated(&digest.to_string()).to_owned());
            }
        }
        details.digest = noted.blob.map(checked);
    }

    /// An operation for each repository whose manifests were read; none if that is only the one in the path.
    fn reads(&self, in_path: Option<&RepositoryName>) -> Vec<AuditOperation> {
        let noted = self.0.lock();
        if noted.manifests.iter().all(|(_, repository)| Some(repository) == in_path) {
            return Vec::new();
        }
        let mut reads = BTreeMap::new();
        for (digest, repository) in &noted.manifests {
            let read =
                reads.entry(repository).or_insert_with(|| AuditOperation::new(AuditVerb::ReadManifests, repository));
            read.manifests.push(abbreviated(&digest.to_string()).to_owned());
        }
        reads.into_values().collect()
    }
}

/// The metric labels of a request. They never contain names that clients choose, because their number is unlimited.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestKind {
    route: &'static str,
    method: &'static str,
}

/// The metric labels of a request together with the class of its status, such as `2xx`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StatusLabels {
    route: &'static str,
    method: &'static str,
    status: &'static str,
}

/// The request metrics of the client port. Cheap to clone; clones count together.
#[derive(Clone, Default)]
pub(crate) struct RequestMetrics(Arc<RequestCounters>);

struct RequestCounters {
    since: Instant,
    requests: Family<StatusLabels, Counter>,
    seconds: Family<RequestKind, Histogram, fn() -> Histogram>,
    received: Family<RequestKind, Counter>,
    sent: Family<RequestKind, Counter>,
    /// The manifests that clients pulled.
    pulls: LastHour,
    /// The manifests that clients pushed.
    pushes: LastHour,
    load: AtomicU64,
}

impl Default for RequestCounters {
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
            load: AtomicU64::new(0),
        }
    }
}

impl RequestMetrics {
    /// The time since counting began, which is when the node started.
    pub(crate) fn age(&self) -> Duration {
        self.0.since.elapsed()
    }

    /// The number of manifests that were pulled in each minute of the last hour, the oldest minute first.
    pub(crate) fn pulls_of_last_hour(&self) -> Vec<u32> {
        self.0.pulls.counts()
    }

    /// The number of manifests that were pushed in each minute of the last hour, the oldest minute first.
    pub(crate) fn pushes_of_last_hour(&self) -> Vec<u32> {
        self.0.pushes.counts()
    }

    /// A number that grows by one for each request, and for each MiB that requests have moved.
    pub(crate) fn load(&self) -> u64 {
        self.0.load.load(Ordering::Relaxed)
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        let RequestCounters { requests, seconds, received, sent, .. } = &*self.0;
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
    kind: RequestKind,
    method: Method,
    path: String,
    client: Option<SocketAddr>,
    /// Set if this request belongs in the audit log.
    audit: Option<Box<AuditDetails>>,
    /// What the handler has stated. For a change, they are shared from the start, so that a client cannot keep them out of
    /// the log by disconnecting.
    operations: Option<OperationNotes>,
    /// Set for an audited request that may change something.
    pub(super) receipts: Option<RequestReceipts>,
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
            kind: RequestKind { route: "none", method: "none" },
            method: request.method().clone(),
            path: request.uri().path().to_owned(),
            client: request.peer_addr(),
            audit: None,
            receipts: None,
            operations: if request.method().is_safe() { None } else { Some(OperationNotes::of(request.request())) },
            request_id,
            status: CLIENT_DISCONNECTED,
            body,
            sent: 0,
            connection: None,
        }
    }

    /// Sets the route and the method under which the metrics count this request.
    pub(super) fn set_route(&mut self, route: &'static str, method: &'static str) {
        self.kind = RequestKind { route, method };
    }

    /// Keeps the connection from counting as idle until the response has been sent.
    pub(super) fn keep_connection(&mut self, connection: InUse) {
        self.connection = Some(connection);
    }

    /// Makes this request part of the audit log.
    pub(super) fn audit(&mut self, details: AuditDetails) {
        self.audit = Some(Box::new(details));
        if !self.method.is_safe() {
            self.receipts = Some(RequestReceipts::default());
        }
    }

    /// Changes what the audit log will say about this request.
    pub(super) fn note(&mut self, change: impl FnOnce(&mut AuditDetails)) {
        if let Some(details) = &mut self.audit {
            change(details);
        }
    }

    /// Moves the notes that the handler left in the request's extensions into the audit details.
    pub(super) fn take_notes(&mut self, request: &HttpRequest) {
        let handler_notes = request.extensions_mut().remove::<HandlerNotes>();
        if let Some(notes) = handler_notes {
            self.note(|details| {
                details.login = notes.login.or(details.login.take());
                details.client = notes.client.or(details.client.take());
                details.also.extend(notes.also);
            });
        }

        let content_notes = request.extensions_mut().remove::<ContentNotes>();
        if let Some(notes) = content_notes {
            self.note(|details| notes.add_to(details));
            if self.method.is_safe()
                && let Some(details) = &self.audit
            {
                let reads = notes.reads(details.repository.as_ref());
                if !reads.is_empty() {
                    OperationNotes::of(request).set(reads);
                }
            }
        }
        self.operations = request.extensions_mut().remove::<OperationNotes>();
    }

    /// Records the status of the response, the digest and revision in its headers, and the reason of a refusal.
    pub(super) fn set_response(&mut self, response: &mut HttpResponse) {
        let told = response.extensions_mut().remove::<ToldReason>();
        let status = told.as_ref().map_or(response.status(), |told| told.status).as_u16();
        let headers = response.headers();
        let is_login = matches!(self.kind.route, "/login" | "/token");
        self.status = status;
        self.note(|details| {
            // Without a password, 401 only asks for one. The message of a 400 may quote a document.
            let is_refusal = match status {
                401 => details.has_password || is_login,
                _ => matches!(status, 403 | 405 | 409 | 412 | 429),
            };
            if is_refusal {
                details.refusal = told.map(|told| shortened(&told.message).to_owned());
            }
            if (400..500).contains(&status) {
                details.also.truncate(REFUSED_NAMES_MAX);
            }
            details.digest = headers.get(DOCKER_CONTENT_DIGEST).cloned().or(details.digest.take());
            details.revision = headers.get(FLOTILLA_REVISION).cloned();
        });
    }
}

/// The details of a request that only the audit log needs. [`Record`] has the rest.
pub(super) struct AuditDetails {
    pub(super) log: AuditLog,
    /// The address of the client.
    pub(super) address: IpAddr,
    pub(super) user_agent: Option<HeaderValue>,
    /// The account that the client tries to log in as.
    pub(super) login: Option<String>,
    /// Whether the request has a name and a password in its headers.
    pub(super) has_password: bool,
    /// Why the request was refused.
    pub(super) refusal: Option<String>,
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

impl AuditDetails {
    /// Whether the request was for a manifest or a blob.
    fn names_content(&self) -> bool {
        self.digest.is_some() || !self.manifests.is_empty()
    }

    /// Why a request was allowed, or the first of its operations.
    fn reason_for(&self, first: Option<&AuditOperation>) -> Option<Reason> {
        let client = self.client.as_ref()?;
        // If the body names the repositories, the guard has accepted a rule for any repository.
        let repository = first.and_then(AuditOperation::repository);
        match first.map(|operation| operation.verb) {
            Some(AuditVerb::SetTag | AuditVerb::Promote) => client.reason(Permission::Push, Some(&repository?)),
            Some(AuditVerb::DeleteTag) => client.reason(Permission::Manage, Some(&repository?)),
            _ => self.reason,
        }
    }
}

/// The first [`TEXT_MAX`] bytes of a header, as text.
fn shortened_header(header: &Option<HeaderValue>) -> Option<Cow<'_, str>> {
    let bytes = header.as_ref()?.as_bytes();
    Some(String::from_utf8_lossy(&bytes[..bytes.len().min(TEXT_MAX)]))
}

/// Formats an IP address as `to_string` does, but much faster for IPv4.
fn format_address(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => {
            let mut text = String::with_capacity("255.255.255.255".len());
            for part in address.octets() {
                if !text.is_empty() {
                    text.push('.');
                }
                text.push_str(itoa::Buffer::new().format(part));
            }
            text
        }
        IpAddr::V6(address) => address.to_string(),
    }
}

/// The class of a status, as the metrics label it.
fn status_class(status: u16) -> &'static str {
    match status {
        0..=199 => "1xx",
        200..=299 => "2xx",
        300..=399 => "3xx",
        400..=499 => "4xx",
        _ => "5xx",
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let duration = self.began.elapsed();
        let received = self.body.as_ref().map_or(0, RequestBody::received);
        self.update_metrics(duration, received);
        self.write_access_log(duration, received);
        if let Some(details) = &self.audit
            && !self.is_poll(details)
            && (!self.is_page_view() || details.names_content() || self.operations.is_some())
        {
            self.write_audit_log(details, duration, received);
        }
    }
}

impl Record {
    fn update_metrics(&self, duration: Duration, received: u64) {
        let counters = &self.metrics.0;
        let kind = &self.kind;
        let class = status_class(self.status);
        let labels = StatusLabels { route: kind.route, method: kind.method, status: class };
        counters.requests.get_or_create(&labels).inc();
        counters.load.fetch_add(1 + ((received + self.sent) >> 20), Ordering::Relaxed);
        counters.seconds.get_or_create(kind).observe(duration.as_secs_f64());
        match (kind.route, kind.method, class) {
            (MANIFEST, "GET", "2xx") => counters.pulls.add(),
            (MANIFEST, "PUT", "2xx") => counters.pushes.add(),
            _ => {}
        }
        if received > 0 {
            counters.received.get_or_create(kind).inc_by(received);
        }
        if self.sent > 0 {
            counters.sent.get_or_create(kind).inc_by(self.sent);
        }
    }

    fn write_access_log(&self, duration: Duration, received: u64) {
        tracing::info!(
            target: "flotilla::requests",
            method = %self.method,
            path = self.path,
            status = self.status,
            received_bytes = received,
            sent_bytes = self.sent,
            duration_ms = duration.as_millis() as u64,
            client = self.client.map(|client| tracing::field::display(client.ip().to_canonical())),
            request_id = text(&self.request_id).unwrap_or_default(),
            "answered"
        );
    }

    /// Whether the request only displayed a web page. Open pages refresh themselves, and would fill the audit log.
    fn is_page_view(&self) -> bool {
        let is_login = self.path.starts_with("/login/callback/");
        is_page(&self.path) && self.method.is_safe() && self.status < 400 && !is_login
    }

    /// Whether a client that was allowed to has only waited for news, and has got an answer or given up.
    fn is_poll(&self, details: &AuditDetails) -> bool {
        let is_open_page =
            self.kind.route == "/api/v1/watch" && details.client.as_ref().is_some_and(|client| client.has_session());
        self.method.is_safe()
            && (POLLS.contains(&self.kind.route) || is_open_page)
            && details.reason.is_some()
            && (self.status < 400 || self.status == CLIENT_DISCONNECTED)
    }

    fn write_audit_log(&self, details: &AuditDetails, duration: Duration, received: u64) {
        // Anonymous clients can have an access token, too.
        let client = details.client.as_ref().filter(|client| !client.name().is_empty());
        let identity = client.map(|client| &*client.identity);
        let is_refused = matches!(self.status, 401 | 403);
        let reason = if is_refused { None } else { details.reason };
        let StatedOperations { mut operations, is_dry_run } =
            self.operations.as_ref().map(OperationNotes::take).unwrap_or_default();
        let has_no_effect = is_dry_run || (400..CLIENT_DISCONNECTED).contains(&self.status);
        let limit = if has_no_effect { REFUSED_NAMES_MAX } else { OPERATIONS_MAX };
        let omitted_operations = operations.len().saturating_sub(limit) as u64;
        operations.truncate(limit);
        let mut record = AuditRecord {
            time: rfc3339(now().as_millis() as u64).into(),
            node: details.log.node().into(),
            request_id: text(&self.request_id).unwrap_or_default().into(),
            who: identity.map_or(ANONYMOUS, |identity| &identity.name).into(),
            groups: identity.map_or(&[][..], |identity| &identity.groups).into(),
            authenticated_by: client.and_then(|client| client.login.name()).map(Into::into),
            login: details.login.as_deref().map(Into::into),
            address: format_address(details.address).into(),
            user_agent: shortened_header(&details.user_agent),
            method: shortened(self.method.as_str()).into(),
            path: shortened(&self.path).into(),
            repository: details.repository.as_ref().map(|name| name.as_str().into()),
            tags: details.tags.as_slice().into(),
            also: details.also.as_slice().into(),
            digest: shortened_header(&details.digest),
            manifests: details.manifests.as_slice().into(),
            allowed_by: reason.and_then(Reason::name),
            rule: None,
            reason: details.refusal.clone(),
            operations,
            omitted_operations,
            dry_run: is_dry_run,
            effects: Vec::new(),
            part: 0,
            sentence: None,
            status: self.status,
            received_bytes: received,
            sent_bytes: self.sent,
            duration_ms: duration.as_millis() as u64,
            revision: shortened_header(&details.revision).and_then(|revision| revision.parse().ok()),
            quorum_lost_s: details.quorum_lost_s,
            lost: 0,
        };
        if matches!(reason, Some(Reason::Rule(_)))
            && let Some(client) = &details.client
            && let Some(exact) = details.reason_for(record.operations.first())
        {
            if record.is_change() {
                record.rule = client.rule(exact);
            }
            if client.is_ownership(exact) {
                record.allowed_by = Reason::Owner.name();
            }
        }
        details.log.add_request(record, self.receipts.as_ref().map(RequestReceipts::take).unwrap_or_default());
    }
}

/// The most bytes that are passed to a connection at once. actix-web may copy them, and no budget counts the copy.
const PIECE_MAX: usize = 512 << 10;

/// The body of a response, with everything that must live until it is sent.
pub(crate) struct ResponseBody {
    pub(super) body: BoxBody,
    /// The bytes that `body` has produced and that have not been passed to the connection yet.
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
        if let Some(unsent) = &mut self.unsent {
            ready!(unsent.poll_turn(context));
        }
        if self.rest.is_empty() {
            let polled = request_id::during(Some(self.id.clone()), || Pin::new(&mut self.body).poll_next(context));
            match ready!(polled) {
                Some(Ok(piece)) => self.rest = piece,
                ended => return Poll::Ready(ended),
            }
        }
        let length = self.rest.len().min(PIECE_MAX);
        let piece = self.rest.split_to(length);
        if let Some(unsent) = &mut self.unsent {
            unsent.note_piece(length);
        }
        // actix-web asks for a piece when the socket has accepted the previous one.
        if let Some(in_flight) = &self.in_flight {
            in_flight.note_progress();
        }
        if let Some(record) = &mut self.record {
            record.sent += piece.len() as u64;
        }
        Poll::Ready(Some(Ok(piece)))
    }
}

/// The body of a request, kept until the response is sent.
///
/// Once nothing holds a chunked body, actix-web reads and discards the rest of it, however long or slow it is. While it
/// is held, actix-web closes the connection instead if the response was sent before the end of the body.
#[derive(Clone)]
pub(super) struct RequestBody {
    payload: Rc<RefCell<CountedPayload>>,
    in_flight: Option<Rc<InFlight>>,
}

struct CountedPayload {
    stream: Payload,
    /// How many bytes have arrived.
    received: u64,
}

impl RequestBody {
    /// Replaces the payload of a request with a shared one, and returns that. Returns `None` if there is no body.
    pub(super) fn of(request: &mut ServiceRequest, in_flight: Option<Rc<InFlight>>) -> Option<Self> {
        let payload = request.take_payload();
        if matches!(payload, Payload::None) {
            return None;
        }
        let counted = CountedPayload { stream: payload, received: 0 };
        let body = Self { payload: Rc::new(RefCell::new(counted)), in_flight };
        request.set_payload(Payload::Stream { payload: Box::pin(body.clone()) });
        Some(body)
    }

    fn received(&self) -> u64 {
        self.payload.borrow().received
    }
}

impl Stream for RequestBody {
    type Item = Result<Bytes, PayloadError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let CountedPayload { stream, received } = &mut *self.payload.borrow_mut();
        let Poll::Ready(piece) = Pin::new(stream).poll_next(context) else {
            if let Some(in_flight) = &self.in_flight {
                in_flight.mark_waiting();
            }
            return Poll::Pending;
        };
        if let Some(in_flight) = &self.in_flight {
            in_flight.mark_working();
        }
        if let Some(Ok(piece)) = &piece {
            *received += piece.len() as u64;
        }
        Poll::Ready(piece)
    }
}
