//! Every request on the client port passes through here: **route → identity → permission → handler → record**.

mod identify;

use std::panic::AssertUnwindSafe;
use std::rc::Rc;
use std::sync::Arc;

use actix_web::body::{self, BodySize, BoxBody, MessageBody, SizedStream};
use actix_web::dev::{ServiceRequest, ServiceResponse};
use actix_web::error::InternalError;
use actix_web::http::header::{
    AUTHORIZATION, CONTENT_SECURITY_POLICY, HeaderName, HeaderValue, USER_AGENT, X_CONTENT_TYPE_OPTIONS,
};
use actix_web::http::{ConnectionType, Method, StatusCode};
use actix_web::middleware::Next;
use actix_web::{Error, HttpMessage as _, HttpRequest, HttpResponse, ResponseError as _, web};
use bytes::Bytes;
use flotilla_raft::{Consensus, RepositoryName, actor};
use futures::{FutureExt as _, stream};
use ipnet::IpNet;
use tracing::Instrument as _;

use super::certificate::PortCertificate;
use super::connection::Connection;
use super::error::{Code, HttpError};
use super::locations::Location;
use super::mirror::Mirror;
use super::origin::Origins;
use super::readiness::Readiness;
use super::record::{Audited, ContentNotes, HandlerNotes, Record, RequestBody, RequestMetrics, ResponseBody};
use super::route::{Answers, Route, is_page};
use super::socket::Socket;
use super::unsent::UnsentShare;
use crate::access::audit::AuditLog;
use crate::access::fairness::{Holder, PoolClient, Pools};
use crate::access::{Access, Client, decode_basic};
use crate::documents::access::Permission;
use crate::process::config::{Auth, Config};
use crate::process::request_id;

/// docker recognises a registry by this header.
const DOCKER_DISTRIBUTION_API_VERSION: HeaderName = HeaderName::from_static("docker-distribution-api-version");

/// The header of a refusal by a node that cannot serve clients yet or any more. It has not begun with the request, so
/// another node can be asked, also to change something.
pub(crate) const FLOTILLA_NOT_READY: &str = "flotilla-not-ready";

/// The header of the startup probe that names the cluster if clients must log in, as every challenge does. A proof of
/// the cluster secret includes this id.
pub(crate) const FLOTILLA_CLUSTER: &str = "flotilla-cluster";

/// The header that names the actor of a forwarded upload.
pub(crate) const FLOTILLA_ACTOR: &str = "flotilla-actor";

/// How programs log in to the pages. Browsers are sent to the login page instead.
pub(crate) const PAGE_CHALLENGE: HeaderValue = HeaderValue::from_static("Basic realm=\"Flotilla\", charset=\"UTF-8\"");

/// The permission that a request needs.
#[derive(Clone)]
struct Needed {
    permission: Permission,
    repository: Option<RepositoryName>,
}

/// The repository in the path of a request, if the client has the permission for it that the route needs.
pub(crate) fn checked_repository(request: &HttpRequest) -> Option<RepositoryName> {
    request.extensions().get::<Needed>()?.repository.clone()
}

/// Checks again that the client may send this request, because its body took a while to arrive. A user that was deleted
/// in the meantime must not change anything.
pub(super) async fn check_again(request: &HttpRequest) -> Result<(), HttpError> {
    // Other ports have no accounts.
    let Some(guard) = request.app_data::<web::Data<Guard>>() else { return Ok(()) };
    let (client, connection) = {
        let extensions = request.extensions();
        (extensions.get::<Arc<Client>>().cloned(), extensions.get::<Connection>().cloned())
    };
    let (Some(client), Some(connection)) = (client, connection) else { return Ok(()) };
    if client.is_current(&guard.access) {
        return Ok(());
    }
    let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
    let client = guard.access.identify(authorization, connection.address).await?;
    let needed = request.extensions().get::<Needed>().cloned();
    if let Some(Needed { permission, repository }) = needed {
        let reason = match client.reason(permission, repository.as_ref()) {
            None => guard.access.role(&client.identity, permission, repository.as_ref()).await?,
            reason => reason,
        };
        if reason.is_none() {
            let message = format!("{} may not do this any more", client.name());
            return Err(HttpError::new(StatusCode::FORBIDDEN, Code::Denied, message));
        }
    }
    request.extensions_mut().insert(client);
    Ok(())
}

/// What the client port needs to check and record each request.
pub(crate) struct Guard {
    consensus: Consensus,
    readiness: Readiness,
    access: Access,
    audit: Option<AuditLog>,
    trusted_proxies: Vec<IpNet>,
    accepts_insecure: bool,
    origins: Origins,
    mirror: Mirror,
    metrics: RequestMetrics,
    pools: Pools,
}

impl Guard {
    pub(crate) fn new(
        consensus: Consensus,
        readiness: Readiness,
        access: Access,
        audit: Option<AuditLog>,
        metrics: RequestMetrics,
        config: &Config,
        certificate: Option<Arc<PortCertificate>>,
    ) -> Self {
        let mirror = Mirror::new(consensus.clone(), access.documents().upstreams(), config, certificate);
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

    pub(crate) fn consensus(&self) -> &Consensus {
        &self.consensus
    }

    /// Identifies clients.
    pub(crate) fn access(&self) -> &Access {
        &self.access
    }

    /// What the clients share.
    pub(crate) fn pools(&self) -> &Pools {
        &self.pools
    }

    /// Checks a request and returns its actor, and its client as the pools see it. The handler finds the [`Route`],
    /// the [`Client`] and the [`Connection`] in the request's extensions.
    async fn admit(
        &self,
        request: &mut ServiceRequest,
        route: Result<Route, HttpError>,
        record: &mut Record,
    ) -> Result<(Arc<str>, PoolClient), HttpError> {
        let connection = Connection::of(request, &self.trusted_proxies);
        let is_probe = route.as_ref().is_ok_and(|route| route.resource().is_probe());
        let authorization = request.headers().get(AUTHORIZATION).map(HeaderValue::as_bytes);
        if let Some(log) = self.audit.as_ref().filter(|_| !is_probe) {
            record.audit(Audited {
                log: log.clone(),
                address: connection.address,
                user_agent: request.headers().get(USER_AGENT).cloned(),
                login: authorization
                    .and_then(decode_basic)
                    .and_then(|(name, password)| self.access.claimed_account(&name, &password)),
                client: None,
                reason: None,
                repository: route.as_ref().ok().and_then(|route| route.repository().cloned()),
                tags: Vec::new(),
                also: Vec::new(),
                manifests: Vec::new(),
                quorum_lost_s: Some(self.consensus.quorum_lost_for().as_secs()).filter(|lost_s| *lost_s > 1),
                digest: None,
                revision: None,
            });
        }
        let route = route?;
        let resource = route.resource();
        let method = resource.method(request.method());
        let (method, needed) = method.ok_or_else(|| HttpError::method_not_allowed(&resource.allow()))?;
        record.goes_to(resource.path, method);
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
        self.check_readiness(&route)?;
        let mut actor = Arc::default();
        if needed.is_some() || resource.is_personal {
            let repository = route.repository();
            let (client, reason) =
                self.identify(request, authorization, &connection, needed, repository, record).await?;
            actor = client.name().clone();
            record.note(|audited| {
                audited.reason = reason;
                // Only now, because anyone can send a request with many of them.
                audited.tags = route.tags(request.query_string());
            });
            if let Some(needed) = needed {
                request.extensions_mut().insert(Needed { permission: needed, repository: route.repository().cloned() });
            }
        }
        let holder = Holder::of(&actor, connection.address);
        if !is_probe {
            self.take_share(request, &holder, record).await?;
        }
        let turns = route.takes_turns(request.method()).then(|| self.pools.lists.clone());
        if let Route::Added(..) = route {
            // Their handlers only support GET. The body is removed from the response later.
            if request.method() == Method::HEAD {
                request.head_mut().method = Method::GET;
            }
        }
        request.extensions_mut().insert(connection);
        request.extensions_mut().insert(route);
        Ok((actor, PoolClient { holder, turns }))
    }

    /// Counts the connection towards the client, and slows down a client whose records the audit log cannot keep up with.
    async fn take_share(
        &self,
        request: &ServiceRequest,
        holder: &Holder,
        record: &mut Record,
    ) -> Result<(), HttpError> {
        if let Some(seat) = request.conn_data().map(Socket::seat) {
            let refusal = || HttpError::busy(format!("{holder} has too many requests in progress; try again later"));
            record.uses(seat.begin(holder).ok_or_else(refusal)?);
        }
        if let Some(log) = self.audit.as_ref().filter(|log| log.is_behind_with(holder)) {
            Box::pin(log.catch_up_with(holder)).await;
        }
        Ok(())
    }

    /// Finds the repository here if a container runtime uses this registry as a mirror of another one.
    fn of_upstream(&self, route: Route, request: &ServiceRequest) -> Result<Route, HttpError> {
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
                // Until then, this node may not know all upstreams.
                self.check_readiness(&route)?;
                let message = format!("no upstream of this registry covers {namespace}/{repository}");
                Err(HttpError::not_found(Code::NameUnknown, message))
            }
        }
    }

    fn check_readiness(&self, route: &Route) -> Result<(), HttpError> {
        let resource = route.resource();
        if resource.answers == Answers::Always {
            // There is no state to show yet, and there are no accounts to log in with.
            if resource.is_probe() {
                return Ok(());
            }
            self.check_membership()?;
            return if self.access.cluster()?.is_nil() {
                Err(not_ready("the cluster is being formed"))
            } else {
                Ok(())
            };
        }
        if self.readiness.is_stopping() && !finishes_upload(route) {
            return Err(not_ready("this node is stopping"));
        }
        self.check_caught_up()
    }

    fn check_caught_up(&self) -> Result<(), HttpError> {
        self.check_membership()?;
        // This node's state may be older than what it returned before its restart.
        if !self.readiness.is_started() {
            let held = self.consensus.why_held().map(|held| held.to_string());
            return Err(not_ready(held.as_deref().unwrap_or("this node has just started and is still catching up")));
        }
        Ok(())
    }

    fn check_membership(&self) -> Result<(), HttpError> {
        if self.consensus.members().is_empty() {
            let reason = Some(self.readiness.waits_for()).filter(|reason| !reason.is_empty());
            let reason = reason.as_deref().unwrap_or("it is waiting for its peers");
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

/// The middleware of the client port.
pub(crate) async fn guard(
    guard: web::Data<Guard>,
    mut request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> Result<ServiceResponse<impl MessageBody>, Error> {
    let route = Route::parse(request.uri().path()).and_then(|route| guard.of_upstream(route, &request));
    let is_stopping = guard.readiness.is_stopping();
    // Requests that are refused because the node is stopping must not delay the stop.
    let is_awaited = !is_stopping || route.as_ref().is_ok_and(finishes_upload);
    let in_flight = is_awaited.then(|| Rc::new(guard.readiness.request()));
    let socket = request.conn_data::<Socket>().cloned();
    let seat = socket.as_ref().map(Socket::seat);
    seat.iter().for_each(|seat| seat.set_asking(true));
    let id = request_id::of(&request);
    let body = RequestBody::of(&mut request, in_flight.clone());
    let mut record = Record::begin(guard.metrics.clone(), &request, body, id.clone());
    let origin = guard.origins.allowed(request.headers());
    let is_head = request.method() == Method::HEAD;
    let is_oci = request.path().starts_with("/v2");
    let names_cluster = request.path() == "/startupz" && guard.access.is_required();
    let location = route.as_ref().ok().and_then(|route| Location::of(route, &request, || guard.url(&request)));
    let span = tracing::debug_span!("request", method = %request.method(), path = request.uri().path());

    let answered = async {
        if let Some(answer) = guard.origins.preflight(request.method(), request.headers()) {
            return (Some(request.into_parts().0), answer);
        }
        match guard.admit(&mut request, route, &mut record).await {
            Ok((actor, pool_client)) => actor::on_behalf_of(actor, pool_client.scope(handle(request, next))).await,
            Err(error) => (Some(request.into_parts().0), error.error_response()),
        }
    };
    let (request, mut answer) = request_id::with(id.clone(), answered).instrument(span).await;

    if is_head {
        answer = strip_body(answer);
    }
    if let Some(location) = location {
        location.add_to(&mut answer);
    }
    let headers = answer.headers_mut();
    headers.insert(request_id::X_REQUEST_ID, id.clone());
    // Nothing that clients pushed is a web page, whatever type they gave it.
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("default-src 'none'; sandbox"));
    guard.origins.share(origin, headers);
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
    seat.iter().for_each(|seat| seat.set_asking(false));
    if guard.readiness.is_stopping() || seat.is_some_and(|seat| seat.must_close()) {
        answer.head_mut().set_connection_type(ConnectionType::Close);
    }
    if let Some(notes) = request.as_ref().and_then(|request| request.extensions_mut().remove::<HandlerNotes>()) {
        record.note(|audited| {
            audited.login = notes.login.or(audited.login.take());
            audited.client = notes.client.or(audited.client.take());
            audited.also.extend(notes.also);
        });
    }
    if let Some(notes) = request.as_ref().and_then(|request| request.extensions_mut().remove::<ContentNotes>()) {
        record.note(|audited| notes.add_to(audited));
    }
    record.answered(answer.status().as_u16(), answer.headers());
    in_flight.iter().for_each(|in_flight| in_flight.waits());
    let unsent = match &socket {
        Some(socket) if is_oci && !is_head => UnsentShare::of(socket, answer.body().size()),
        _ => None,
    };
    let answer = answer.map_body(|_, body| ResponseBody {
        unsent,
        body,
        rest: Bytes::new(),
        id,
        in_flight,
        record: Some(record),
        _request: None,
    });
    respond(request, answer)
}

fn respond<B: MessageBody + 'static>(
    request: Option<HttpRequest>,
    answer: HttpResponse<B>,
) -> Result<ServiceResponse<B>, Error> {
    match request {
        Some(request) => Ok(ServiceResponse::new(request, answer)),
        None => Err(InternalError::from_response("a handler panicked", answer.map_into_boxed_body()).into()),
    }
}

/// The handler's response, with all errors in the same form. The request is lost if the handler panicked.
async fn handle(
    request: ServiceRequest,
    next: Next<impl MessageBody + 'static>,
) -> (Option<HttpRequest>, HttpResponse<BoxBody>) {
    match AssertUnwindSafe(next.call(request)).catch_unwind().await {
        Ok(answer) => {
            let (request, answer) = match answer {
                Ok(answer) => {
                    let (request, answer) = answer.into_parts();
                    (Some(request), answer.map_into_boxed_body())
                }
                Err(error) => (None, HttpResponse::from_error(error)),
            };
            let foreign = answer.error().and_then(HttpError::of_framework);
            (request, foreign.map_or(answer, |error| error.error_response()))
        }
        Err(_) => (None, HttpError::internal().error_response()),
    }
}

/// The peer port's part of this middleware. With `readiness`, a stopping node waits for the request.
/// Request bodies are kept for the reason that [`RequestBody`] gives.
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
    let answer = contain(id.clone(), actor::on_behalf_of(actor, next(request))).await?;
    Ok(answer.map_body(|_, body| ResponseBody {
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
fn strip_body(answer: HttpResponse) -> HttpResponse {
    match answer.body().size() {
        BodySize::Sized(size) => answer
            .map_body(|_, _| SizedStream::new(size, stream::empty::<std::io::Result<Bytes>>()))
            .map_into_boxed_body(),
        // The stream may be endless.
        BodySize::Stream => answer.map_body(|_, _| BoxBody::new(body::None::new())),
        BodySize::None => answer,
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
        let (request, answer) = handle(request, next).await;
        respond(request, answer)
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
            let answer = match try_call_service(&app, request.set_payload(large).to_request()).await {
                Ok(answer) => answer.into_parts().1,
                Err(error) => error.error_response(),
            };
            assert_eq!(answer.status(), status, "{path}");
            let body: serde_json::Value = serde_json::from_slice(&to_bytes(answer.into_body()).await.unwrap()).unwrap();
            assert_eq!(body["errors"][0]["code"], code, "{path}");
        }
    }
}
