//! Every request on the client port passes through here: **route → identity → permission → handler → record**.

mod identify;

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use actix_web::body::{self, BodySize, BoxBody, MessageBody, SizedStream};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::error::InternalError;
use actix_web::http::header::{
    AUTHORIZATION, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, USER_AGENT, X_CONTENT_TYPE_OPTIONS,
};
use actix_web::http::{ConnectionType, Method};
use actix_web::middleware::Next;
use actix_web::{Error, HttpMessage as _, HttpRequest, HttpResponse, ResponseError as _, web};
use bytes::Bytes;
use flotilla_raft::{Ailment, Consensus, RepositoryName, actor};
use futures::{FutureExt as _, stream};
use ipnet::IpNet;
use tracing::Instrument as _;

use super::connection::Connection;
use super::error::{Code, HttpError};
use super::locations::Location;
use super::mirror::Mirror;
use super::origin::Origins;
use super::readiness::Readiness;
use super::record::{AuditDetails, Record, RequestBody, RequestMetrics, ResponseBody};
use super::route::{Availability, Route, is_action, is_page};
use super::socket::Socket;
use super::unsent::UnsentShare;
use crate::access::audit::{AuditLog, RequestReceipts};
use crate::access::fairness::{Holder, PoolClient, Pools};
use crate::access::{Access, Client, decode_basic};
use crate::documents::access::Permission;
use crate::process::config::{Auth, Config};
use crate::process::request_id;
use identify::PermittedClient;

/// docker recognises a registry by this header.
const DOCKER_DISTRIBUTION_API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

/// Marks a refusal by a node that cannot serve clients yet, or any more. The node has not started to process the
/// request, so the client can retry at another node, even if the request changes something.
pub(crate) const FLOTILLA_NOT_READY: &str = "flotilla-not-ready";

/// Carries the cluster id in the response to the startup probe if clients must log in. Every login challenge contains
/// the id too, and a proof of the cluster secret includes it.
pub(crate) const FLOTILLA_CLUSTER: &str = "flotilla-cluster";

/// The header that names the actor of a forwarded upload.
pub(crate) const FLOTILLA_ACTOR: &str = "flotilla-actor";

/// The challenge that asks programs to log in to the pages. Browsers are sent to the login page instead.
pub(crate) const PAGE_CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"Flotilla\", charset=\"UTF-8\"");

/// The quorum must be lost for more than this many seconds before audit records mention it.
const QUORUM_LOSS_IGNORED_S: u64 = 1;

/// A request that has passed all checks of the guard.
struct Admitted {
    /// The name of the client. It is empty if the client is anonymous or was not identified.
    actor: Arc<str>,
    /// The client that the request counts towards in the shared pools.
    pool_client: PoolClient,
}

/// The permission that the guard has checked for a request. It is kept in the request's extensions.
#[derive(Clone)]
struct CheckedPermission {
    permission: Permission,
    repository: Option<RepositoryName>,
    /// Whether owning a team is enough.
    is_for_owners: bool,
}

/// The repository in the path of a request, if the client has the permission for it that the route needs.
pub(crate) fn checked_repository(request: &HttpRequest) -> Option<RepositoryName> {
    request.extensions().get::<CheckedPermission>()?.repository.clone()
}

/// Checks again that the client may send this request, because its body took a while to arrive. A user that was
/// deleted in the meantime must not change anything.
pub(crate) async fn check_again(request: &HttpRequest) -> Result<(), HttpError> {
    // Other ports have no accounts.
    let Some(guard) = request.app_data::<web::Data<Guard>>() else { return Ok(()) };
    let client = request.extensions().get::<Arc<Client>>().cloned();
    let connection = request.extensions().get::<Connection>().cloned();
    let (Some(client), Some(connection)) = (client, connection) else { return Ok(()) };
    if client.is_current(&guard.access) {
        return Ok(());
    }

    let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let client = match authorization {
        None if client.has_session() => guard.access.renew_session(&client, connection.address).await?,
        _ => guard.access.identify(authorization, connection.address).await?,
    };
    let needed = request.extensions().get::<CheckedPermission>().cloned();
    if let Some(CheckedPermission { permission, repository, is_for_owners }) = needed {
        let is_permitted = client.reason(permission, repository.as_ref()).is_some()
            || (is_for_owners && !client.teams().is_empty())
            || guard.access.role(&client.identity, permission, repository.as_ref()).await?.is_some();
        if !is_permitted {
            let message = format!("{} may not do this any more", client.name());
            return Err(HttpError::forbidden(message));
        }
    }
    request.extensions_mut().insert(client);
    Ok(())
}

/// The state that the client port needs to check and record each request.
pub(crate) struct Guard {
    pub(crate) consensus: Consensus,
    readiness: Readiness,
    access: Access,
    audit: Option<AuditLog>,
    trusted_proxies: Vec<IpNet>,
    accepts_insecure: bool,
    origins: Origins,
    mirror: Mirror,
    metrics: RequestMetrics,
    /// The limited resources that all clients share.
    pub(crate) pools: Pools,
}

impl Guard {
    pub(crate) fn new(
        consensus: Consensus,
        readiness: Readiness,
        access: Access,
        audit: Option<AuditLog>,
        metrics: RequestMetrics,
        config: &Config,
        mirror: Mirror,
    ) -> Self {
        Self {
            consensus,
            readiness,
            access,
            audit,
            trusted_proxies: config.trusted_proxies.clone(),
            accepts_insecure: config.auth == Auth::Insecure,
            origins: Origins::new(config),
            mirror,
            metrics,
            pools: Pools::new(),
        }
    }

    /// The service that identifies clients.
    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    /// Checks a request before its handler runs. The handler finds the [`Route`], the [`Client`] and the [`Connection`]
    /// in the request's extensions.
    async fn admit(
        &self,
        request: &mut ServiceRequest,
        route: Result<Route, HttpError>,
        record: &mut Record,
    ) -> Result<Admitted, HttpError> {
        let connection = Connection::of(request, &self.trusted_proxies);
        let is_probe = route.as_ref().is_ok_and(|route| route.resource().is_probe());
        let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
        if !is_probe && let Some(log) = &self.audit {
            record.audit(self.audit_details(log, request, authorization, &connection, route.as_ref().ok()));
        }

        if route.is_err() && authorization.is_none() && is_page(request.path()) {
            Box::pin(self.recognize_visitor(request, &connection)).await;
        }
        let route = route?;
        let resource = route.resource();
        let Some((method, needed)) = resource.method(request.method()) else {
            return Err(HttpError::method_not_allowed(&resource.allow()));
        };
        record.set_route(resource.path, method);

        if needed == Some(Permission::Push) && self.audit.as_ref().is_some_and(AuditLog::is_broken) {
            return Err(HttpError::unavailable(
                "this node refuses pushes because it cannot write its audit log: check its disk and its log",
            ));
        }
        if !request.method().is_safe() && is_page(request.path()) {
            Origins::check_form(request.headers(), self.url(request).as_deref())?;
        } else {
            self.origins.check(request.method(), request.headers())?;
        }
        if !self.access.is_required() && is_action(request.path()) {
            self.origins.check_without_cookie(request.headers())?;
        }
        if !is_probe {
            self.check_storage().await?;
        }
        self.check_readiness(&route)?;

        let mut actor = Arc::default();
        if needed.is_some() || resource.is_personal {
            let PermittedClient { client, reason } =
                self.identify(request, authorization, &connection, needed, &route, record).await?;
            actor = client.name().clone();
            record.note(|details| {
                details.reason = reason;
                // Tags are only recorded after the permission check, because anyone can send a request with many tags.
                details.tags = route.tags(request.query_string());
            });
            if let Some(needed) = needed {
                let repository = route.repository().cloned();
                let is_for_owners = resource.is_for_owners;
                request.extensions_mut().insert(CheckedPermission { permission: needed, repository, is_for_owners });
            }
        }

        let holder = Holder::of(&actor, connection.address);
        if !is_probe {
            self.apply_client_limits(request, &holder, record).await?;
        }
        let turns = route.takes_turns(request.method()).then(|| self.pools.lists.clone());

        // The handlers of added routes only support GET. The body is removed from the response later.
        if matches!(route, Route::Added(..)) && request.method() == Method::HEAD {
            request.head_mut().method = Method::GET;
        }
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(route);
        Ok(Admitted { actor, pool_client: PoolClient { holder, turns } })
    }

    /// Collects the audit details that are known before the client is identified.
    fn audit_details(
        &self,
        log: &AuditLog,
        request: &ServiceRequest,
        authorization: Option<&[u8]>,
        connection: &Connection,
        route: Option<&Route>,
    ) -> AuditDetails {
        let credentials = authorization.and_then(decode_basic);
        let has_password = credentials.is_some();
        let login = credentials.and_then(|(name, password)| self.access.claimed_account(&name, &password));
        let lost_s = self.consensus.quorum_lost_for().as_secs();
        AuditDetails {
            log: log.clone(),
            address: connection.address,
            user_agent: request.headers().get(USER_AGENT).cloned(),
            login,
            has_password,
            refusal: None,
            client: None,
            reason: None,
            repository: route.and_then(Route::repository).cloned(),
            tags: Vec::new(),
            also: Vec::new(),
            manifests: Vec::new(),
            quorum_lost_s: (lost_s > QUORUM_LOSS_IGNORED_S).then_some(lost_s),
            digest: None,
            revision: None,
        }
    }

    /// Counts the connection towards the client's limit. Slows the client down if the audit log cannot keep up with its
    /// records.
    async fn apply_client_limits(
        &self,
        request: &ServiceRequest,
        holder: &Holder,
        record: &mut Record,
    ) -> Result<(), HttpError> {
        if let Some(seat) = request.conn_data().map(Socket::seat) {
            let refusal = || HttpError::busy(format!("{holder} has too many requests in progress; try again later"));
            record.keep_connection(seat.begin(holder).ok_or_else(refusal)?);
        }
        if let Some(log) = &self.audit
            && log.is_behind_with(holder)
        {
            Box::pin(log.catch_up_with(holder)).await;
        }
        Ok(())
    }

    /// Points the route at the local repository if a container runtime uses this registry as a mirror of another one.
    fn resolve_mirror(&self, route: Route, request: &ServiceRequest) -> Result<Route, HttpError> {
        let (Route::Tags(repository)
        | Route::Manifest(repository, _)
        | Route::Referrers(repository, _)
        | Route::Blob(repository, _)) = &route
        else {
            return Ok(route);
        };
        let mut query = form_urlencoded::parse(request.query_string().as_bytes());
        let namespace = query.find(|(name, value)| name == "ns" && !value.is_empty());
        let Some((_, namespace)) = namespace else { return Ok(route) };
        match self.mirror.find(&namespace, repository, self.url(request))? {
            Some(local) => Ok(route.with_repository(local)),
            // A push only changes this registry, so `ns` cannot mislead anybody.
            None if !request.method().is_safe() => Ok(route),
            None => {
                // A node that is not ready may not know all upstreams yet.
                self.check_readiness(&route)?;
                let message = format!("no upstream of this registry covers {namespace}/{repository}");
                Err(HttpError::not_found(Code::NameUnknown, message))
            }
        }
    }

    /// Keeps a request from blocking its worker, which must also answer the probes.
    async fn check_storage(&self) -> Result<(), HttpError> {
        let is_readable = match self.consensus.why_unfit() {
            Some(Ailment::StorageHangs) => false,
            // Its clients should not wait for a refusal.
            Some(_) => self.consensus.wait_until_readable().now_or_never() == Some(true),
            None => self.consensus.wait_until_readable().await,
        };
        if is_readable { Ok(()) } else { Err(not_ready("the storage of this node hangs: ask another node")) }
    }

    fn check_readiness(&self, route: &Route) -> Result<(), HttpError> {
        let resource = route.resource();
        if resource.is_probe() {
            return Ok(());
        }
        if resource.availability == Availability::Always {
            // Until the cluster exists, there is no state to show, and there are no accounts to log in with.
            self.check_membership()?;
            if self.access.cluster()?.is_nil() {
                return Err(not_ready("the cluster is being formed"));
            }
            return Ok(());
        }
        if self.readiness.is_stopping() && !finishes_upload(route) {
            return Err(not_ready("this node is stopping"));
        }
        // Its tags, blocks and accounts may be old, while a majority has newer ones. containerd does not look at readiness.
        if let Some(ailment) = self.consensus.why_unfit()
            && !finishes_upload(route)
        {
            return Err(not_ready(&format!("this node is unfit, because {ailment}: ask another node")));
        }
        self.check_caught_up()
    }

    fn check_caught_up(&self) -> Result<(), HttpError> {
        self.check_membership()?;
        // This node's state may be older than what it returned before its restart.
        if !self.readiness.is_started() {
            let held = self.consensus.why_held().map(|held| held.to_string());
            let reason = held.or_else(|| self.consensus.why_below_floor());
            return Err(not_ready(reason.as_deref().unwrap_or("this node has just started and is still catching up")));
        }
        Ok(())
    }

    fn check_membership(&self) -> Result<(), HttpError> {
        if self.consensus.members().is_empty() {
            let waits_for = self.readiness.wait_reason();
            let reason = if waits_for.is_empty() { "it is waiting for its peers" } else { waits_for.as_str() };
            return Err(not_ready(&format!("this node is not in a cluster yet: {reason}")));
        }
        Ok(())
    }
}

fn not_ready(reason: &str) -> HttpError {
    HttpError::unavailable(reason).header(HeaderName::from_static(FLOTILLA_NOT_READY), HeaderValue::from_static("true"))
}

/// A stopping node finishes the uploads that it has begun, because no other node has their bytes.
fn finishes_upload(route: &Route) -> bool {
    matches!(route, Route::Upload(..))
}

/// Whether the node that serves a request of the client port is stopping.
pub(crate) fn is_stopping(request: &HttpRequest) -> bool {
    request.app_data::<web::Data<Guard>>().is_some_and(|guard| guard.readiness.is_stopping())
}

/// The middleware of the client port.
pub(crate) async fn guard(
    guard: web::Data<Guard>,
    mut request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let route = Route::parse(request.uri().path()).and_then(|route| guard.resolve_mirror(route, &request));
    let is_stopping = guard.readiness.is_stopping();
    // Requests that are refused because the node is stopping must not delay the stop.
    let is_awaited = !is_stopping || route.as_ref().is_ok_and(finishes_upload);
    let in_flight = is_awaited.then(|| Rc::new(guard.readiness.request()));
    let socket = request.conn_data::<Socket>().cloned();
    let seat = socket.as_ref().map(Socket::seat);
    if let Some(seat) = seat {
        seat.set_asking(true);
    }
    let id = request_id::of(&request);
    let body = RequestBody::of(&mut request, in_flight.clone());
    let mut record = Record::begin(guard.metrics.clone(), &request, body, id.clone());

    // The handler consumes the request, so read everything that the response depends on first.
    // No other origin may read the proof in the form of an action.
    let origin = if is_action(request.path()) { None } else { guard.origins.allowed(request.headers()) };
    let is_head = request.method() == Method::HEAD;
    let is_oci = request.path().starts_with("/v2");
    let names_cluster = request.path() == "/startupz" && guard.access.is_required();
    let location = route.as_ref().ok().and_then(|route| Location::of(route, &request, || guard.url(&request)));
    let span = tracing::debug_span!("request", method = %request.method(), path = request.uri().path());

    // These futures are large. Pinned, they are not copied into each wrapper.
    let handling = Box::pin(async {
        if let Some(response) = guard.origins.preflight(request.method(), request.headers()) {
            return (Some(request.into_parts().0), response);
        }
        match guard.admit(&mut request, route, &mut record).await {
            Ok(Admitted { actor, pool_client }) => {
                let handler = pin!(handle(request, next));
                let handler = RequestReceipts::collect(record.receipts.clone(), actor.clone(), handler);
                actor::on_behalf_of(actor, pool_client.scope(handler)).await
            }
            Err(error) => (Some(request.into_parts().0), error.error_response()),
        }
    });
    let (request, mut response) = request_id::with(id.clone(), handling).instrument(span).await;

    if is_head {
        response = strip_body(response);
    }
    if let Some(location) = location {
        location.add_to(&mut response);
    }
    let headers = response.headers_mut();
    headers.insert(request_id::X_REQUEST_ID, id.clone());
    // Nothing that clients pushed is a web page, whatever type they gave it.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox"));
    guard.origins.add_cors_headers(origin, headers);
    if names_cluster
        && let Ok(cluster) = guard.access.cluster()
        && !cluster.is_nil()
        && let Ok(cluster) = HeaderValue::try_from(cluster.to_string())
    {
        headers.insert(HeaderName::from_static(FLOTILLA_CLUSTER), cluster);
    }
    if is_oci {
        headers.insert(DOCKER_DISTRIBUTION_API_VERSION, HeaderValue::from_static("registry/2.0"));
    }

    if let Some(seat) = seat {
        seat.set_asking(false);
    }
    // A load balancer only chooses another node for new connections.
    let has_withdrawn = guard.readiness.is_stopping() || guard.consensus.why_unfit().is_some();
    if has_withdrawn || seat.is_some_and(|seat| seat.must_close()) {
        response.head_mut().set_connection_type(ConnectionType::Close);
    }

    if let Some(request) = &request {
        record.take_notes(request);
    }
    record.set_response(&mut response);
    if let Some(in_flight) = &in_flight {
        in_flight.mark_waiting();
    }

    let unsent = match &socket {
        Some(socket) if is_oci && !is_head => UnsentShare::of(socket, response.body().size()),
        _ => None,
    };
    let response = response.map_body(|_, body| ResponseBody {
        unsent,
        body,
        rest: Bytes::new(),
        id,
        in_flight,
        record: Some(record),
        _request: None,
    });
    respond(request, response)
}

/// Pairs a response with its request. If the request was lost, actix-web can only send the response as an error.
fn respond<B: MessageBody + 'static>(
    request: Option<HttpRequest>,
    response: HttpResponse<B>,
) -> Result<ServiceResponse<B>, Error> {
    match request {
        Some(request) => Ok(ServiceResponse::new(request, response)),
        None => Err(InternalError::from_response("a handler panicked", response.map_into_boxed_body()).into()),
    }
}

/// Calls the handler, and gives all errors the same form. The request is lost if the handler panicked.
async fn handle(
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> (Option<HttpRequest>, HttpResponse<BoxBody>) {
    let Ok(result) = AssertUnwindSafe(next.call(request)).catch_unwind().await else {
        return (None, HttpError::internal().error_response());
    };
    let (request, response) = match result {
        Ok(response) => {
            let (request, response) = response.into_parts();
            (Some(request), response.map_into_boxed_body())
        }
        Err(error) => (None, HttpResponse::from_error(error)),
    };
    match response.error().and_then(HttpError::of_framework) {
        Some(error) => (request, error.error_response()),
        None => (request, response),
    }
}

/// Handles a request of the peer port on behalf of its actor, and keeps its body until the response is sent (see
/// [`RequestBody`]). If `readiness` is given, a stopping node waits for the request.
pub(crate) async fn keep_body(
    readiness: Option<&Readiness>,
    mut request: ServiceRequest,
    next: impl AsyncFnOnce(ServiceRequest) -> Result<ServiceResponse, Error>,
) -> Result<ServiceResponse<ResponseBody>, Error> {
    let in_flight = readiness.map(|readiness| Rc::new(readiness.request()));
    let kept = RequestBody::of(&mut request, in_flight.clone());
    let actor = request.headers().get(FLOTILLA_ACTOR).and_then(|actor| std::str::from_utf8(actor.as_bytes()).ok());
    let actor = actor.unwrap_or_default().into();
    let id = request_id::of(&request);
    let response = contain(id.clone(), actor::on_behalf_of(actor, next(request))).await?;
    Ok(response.map_body(|_, body| ResponseBody {
        body,
        unsent: None,
        rest: Bytes::new(),
        id,
        in_flight,
        record: None,
        _request: kept,
    }))
}

/// Handles a request of the peer port or the webhooks under its id, and answers a panic with 500.
pub(crate) async fn contain<T>(id: HeaderValue, handled: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let caught = AssertUnwindSafe(handled).catch_unwind();
    request_id::with(id, async { caught.await.unwrap_or_else(|_| Err(HttpError::internal().into())) }).await
}

/// Removes the body from a response to HEAD, but keeps its length.
fn strip_body(response: HttpResponse) -> HttpResponse {
    match response.body().size() {
        BodySize::Sized(size) => response
            .map_body(|_, _| SizedStream::new(size, stream::empty::<std::io::Result<Bytes>>()))
            .map_into_boxed_body(),
        // The stream may be endless.
        BodySize::Stream => response.map_body(|_, _| BoxBody::new(body::None::new())),
        BodySize::None => response,
    }
}

#[cfg(test)]
mod tests {
    use actix_web::body::to_bytes;
    use actix_web::http::StatusCode;
    use actix_web::middleware::from_fn;
    use actix_web::test::{TestRequest, init_service, try_call_service};
    use actix_web::{App, web};

    use super::*;

    async fn handled(request: ServiceRequest, next: Next<BoxBody>) -> Result<ServiceResponse<BoxBody>, Error> {
        let (request, response) = handle(request, next).await;
        respond(request, response)
    }

    #[actix_web::test]
    async fn errors_have_one_form_whoever_makes_them() {
        async fn panics() -> HttpResponse {
            panic!("on purpose")
        }
        let own = || async { Err::<HttpResponse, _>(HttpError::unavailable("later")) };
        let app = App::new()
            .wrap(from_fn(handled))
            .route("/panics", web::to(panics))
            .route("/reads", web::to(|_: web::Json<u8>| async { "read" }))
            .route("/own", web::to(own));
        let app = init_service(app).await;
        for (path, status, code) in [
            ("/panics", StatusCode::INTERNAL_SERVER_ERROR, "UNKNOWN"),
            ("/reads", StatusCode::PAYLOAD_TOO_LARGE, "SIZE_INVALID"),
            ("/own", StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE"),
        ] {
            let large = vec![0; 3 << 20];
            let request = TestRequest::post().uri(path).insert_header(("content-type", "application/json"));
            let response = match try_call_service(&app, request.set_payload(large).to_request()).await {
                Ok(response) => response.into_parts().1,
                Err(error) => error.error_response(),
            };
            assert_eq!(response.status(), status, "{path}");
            let body: serde_json::Value =
                serde_json::from_slice(&to_bytes(response.into_body()).await.unwrap()).unwrap();
            assert_eq!(body["errors"][0]["code"], code, "{path}");
        }
    }
}
