//! The listeners of a node: the client port, the peer port and the port of the admission webhooks.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_tls::accept::rustls_0_23::TlsStream;
use actix_web::body::MessageBody;
use actix_web::dev::{Server, ServerHandle, ServiceFactory, ServiceRequest, ServiceResponse};
use actix_web::middleware::from_fn;
use actix_web::rt::net::TcpStream;
use actix_web::{App, Error, HttpMessage as _, HttpRequest, HttpResponse, HttpServer, web};
use anyhow::Context as _;
use flotilla_raft::Consensus;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use utoipa_actix_web::AppExt;
use utoipa_actix_web::service_config::ServiceConfig;

use crate::access::Access;
use crate::admission::{self, Admission};
use crate::api::metrics::{Gauge, Shown};
use crate::api::report::Reporter;
use crate::api::{self, Feed};
use crate::audit::AuditLog;
use crate::cluster::raft_calls;
use crate::config::{Auth, Config};
use crate::http::error::HttpError;
use crate::http::guard::{Guard, guard, keep_body};
use crate::http::pace::end_when_stalled;
use crate::http::readiness::Readiness;
use crate::http::record::RequestMetrics;
use crate::http::route::Route;
use crate::http::tls::Identity;
use crate::kubernetes::Kubernetes;
use crate::oci::{self, Oci};
use crate::peers::{self, ClusterSecret};
use crate::upkeep::Upkeep;
use crate::uploads::Uploads;
use crate::upstream::{self, Fetcher};
use crate::{blobs, pages, upkeep, uploads};

/// How long an idle connection is kept. Longer than clients keep theirs, so that they close first.
const KEEP_ALIVE: Duration = Duration::from_secs(90);

/// How many connections may wait to be accepted.
const BACKLOG: u32 = 4096;

/// The most client connections at a time.
const CONNECTIONS_MAX: usize = 50_000;

/// How long a review in progress may delay the stop of a node.
const WEBHOOK_MAX: Duration = Duration::from_secs(5);

/// How long to wait for an address that is in use, and how often to try.
const IN_USE_MAX: Duration = Duration::from_secs(5);
const IN_USE_TRIED_EACH: Duration = Duration::from_millis(50);

/// The parts of a node that its ports serve.
pub(crate) struct Parts {
    pub(crate) config: Arc<Config>,
    pub(crate) consensus: Consensus,
    pub(crate) uploads: Uploads,
    pub(crate) upkeep: Upkeep,
    pub(crate) oci: web::Data<Oci>,
    /// Fetches images of other registries.
    pub(crate) fetcher: Fetcher,
    pub(crate) admission: web::Data<Admission>,
    pub(crate) readiness: Readiness,
    pub(crate) secret: ClusterSecret,
    /// The metrics of the client port.
    pub(crate) requests: RequestMetrics,
    /// The audit log, unless clients need not log in.
    pub(crate) audit: Option<AuditLog>,
    /// The API server that issues tokens to ServiceAccounts, if there is one.
    pub(crate) kubernetes: Option<Kubernetes>,
    /// The certificate of the client port, if it uses HTTPS.
    pub(crate) client_identity: Option<Arc<Identity>>,
    /// The certificate of the webhooks, if they are served.
    pub(crate) webhook_identity: Option<Arc<Identity>>,
}

impl Parts {
    fn reporter(&self) -> Reporter {
        Reporter {
            requests: self.requests.clone(),
            reviews: self.admission.metrics.clone(),
            disk: self.uploads.blobs().disk().clone(),
        }
    }
}

/// Listens on an address. If it is in use, waits for it: a killed process keeps its address until its last thread has
/// ended, which takes a while if that thread is syncing.
///
/// # Errors
/// The address stays in use, or does not belong to this machine.
pub(crate) async fn bind(address: SocketAddr, option: &str) -> anyhow::Result<TcpListener> {
    let (began, mut is_logged) = (Instant::now(), false);
    loop {
        match TcpListener::bind(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && began.elapsed() < IN_USE_MAX => {
                if !std::mem::replace(&mut is_logged, true) {
                    tracing::warn!(%address, "the address is in use; trying again for {IN_USE_MAX:?}");
                }
                tokio::time::sleep(IN_USE_TRIED_EACH).await;
            }
            bound => return bound.with_context(|| format!("cannot listen on {address} (option `{option}`)")),
        }
    }
}

/// Raises the limit of open files and connections to the hard limit. Many systems start processes with 1024.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// Serves the other nodes.
///
/// # Errors
/// The TLS library refuses the cluster's secret.
pub(crate) fn serve_peers(listener: TcpListener, parts: &Parts) -> anyhow::Result<ServerHandle> {
    let (consensus, blobs) = (web::Data::new(parts.consensus.clone()), web::Data::new(parts.uploads.blobs().clone()));
    let (uploads, upkeep) = (web::Data::new(parts.uploads.clone()), web::Data::new(parts.upkeep.clone()));
    let (secret, readiness) = (web::Data::new(parts.secret.clone()), web::Data::new(parts.readiness.clone()));
    let (accepting, audit) = (parts.secret.clone(), web::Data::new(parts.audit.clone()));
    let (reporter, fetcher) = (web::Data::new(parts.reporter()), web::Data::new(parts.fetcher.clone()));
    let app = move || {
        App::new()
            .wrap(from_fn(raft_calls::check_request))
            .wrap(from_fn(peers::end_former))
            .wrap(from_fn(keep_body))
            .app_data(secret.clone())
            .app_data(readiness.clone())
            .app_data(consensus.clone())
            .app_data(blobs.clone())
            .app_data(uploads.clone())
            .app_data(upkeep.clone())
            .app_data(audit.clone())
            .app_data(reporter.clone())
            .app_data(fetcher.clone())
            .configure(raft_calls::configure)
            .configure(blobs::configure_peer)
            .configure(uploads::configure_peer)
            .configure(upkeep::configure_peer)
            .configure(oci::uploads::configure_peer)
            .configure(upstream::configure_peer)
            .configure(api::audit::configure_peer)
            .configure(api::report::configure_peer)
    };
    let server = HttpServer::new(app)
        .workers(workers())
        .keep_alive(KEEP_ALIVE)
        .tcp_nodelay(true)
        .disable_signals()
        .on_connect(move |connection, data| accepting.remember(connection, data))
        .listen_rustls_0_23(listener, parts.secret.server_config()?)?;
    Ok(spawned(server.run()))
}

/// Serves clients.
///
/// # Errors
/// The socket cannot be used.
pub(crate) fn serve_clients(listener: TcpListener, parts: &Parts) -> anyhow::Result<ServerHandle> {
    let is_required = parts.config.auth != Auth::Off;
    let access = Access::new(parts.consensus.clone(), parts.secret.clone(), is_required, parts.kubernetes.clone());
    let guard = web::Data::new(Guard::new(
        parts.consensus.clone(),
        parts.readiness.clone(),
        access,
        parts.audit.clone(),
        parts.requests.clone(),
        &parts.config,
        parts.client_identity.clone(),
    ));
    let feed = Feed::start(parts.consensus.clone(), parts.readiness.stopping());
    let served = Served {
        shown: web::Data::new(shown(parts, &guard, feed.clone())),
        guard,
        oci: parts.oci.clone(),
        fetcher: web::Data::new(parts.fetcher.clone()),
        upkeep: web::Data::new(parts.upkeep.clone()),
        feed: web::Data::new(feed),
        consensus: web::Data::new(parts.consensus.clone()),
        readiness: web::Data::new(parts.readiness.clone()),
        admission: parts.admission.clone(),
        audit: web::Data::new(parts.audit.clone()),
        reporter: web::Data::new(parts.reporter()),
    };
    let pause = parts.config.body_timeout;
    let server = HttpServer::new(move || app(served.clone()))
        .workers(workers())
        .backlog(BACKLOG)
        .keep_alive(KEEP_ALIVE)
        .client_request_timeout(pause)
        .max_connections(connections_max() / workers())
        .on_connect(move |connection, _| {
            let tls = connection.downcast_ref::<TlsStream<TcpStream>>().map(|stream| stream.get_ref().0);
            if let Some(connection) = connection.downcast_ref::<TcpStream>().or(tls) {
                end_when_stalled(connection, pause);
            }
        })
        .tcp_nodelay(true)
        .disable_signals();
    let server = match &parts.client_identity {
        Some(identity) => server.listen_rustls_0_23(listener, identity.server_config())?,
        None => server.listen(listener)?,
    };
    Ok(spawned(server.run()))
}

/// Serves the admission webhooks.
///
/// # Errors
/// The socket cannot be used.
pub(crate) fn serve_webhooks(
    listener: TcpListener,
    parts: &Parts,
    identity: &Arc<Identity>,
) -> anyhow::Result<ServerHandle> {
    let admission = parts.admission.clone();
    let server = HttpServer::new(move || App::new().app_data(admission.clone()).configure(admission::serve::configure))
        .workers(workers())
        .backlog(BACKLOG)
        .keep_alive(KEEP_ALIVE)
        .tcp_nodelay(true)
        .disable_signals()
        .shutdown_timeout(WEBHOOK_MAX.as_secs())
        .listen_rustls_0_23(listener, identity.server_config())?;
    Ok(spawned(server.run()))
}

fn spawned(server: Server) -> ServerHandle {
    let handle = server.handle();
    tokio::spawn(server);
    handle
}

fn workers() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2))
}

/// The most client connections at a time. A download needs two more files. The rest is for storage and the other nodes.
fn connections_max() -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX) / 4;
    usize::try_from(files).unwrap_or(usize::MAX).min(CONNECTIONS_MAX)
}

/// The app data that the handlers of the client port use.
#[derive(Clone)]
struct Served {
    guard: web::Data<Guard>,
    oci: web::Data<Oci>,
    fetcher: web::Data<Fetcher>,
    upkeep: web::Data<Upkeep>,
    feed: web::Data<Feed>,
    consensus: web::Data<Consensus>,
    readiness: web::Data<Readiness>,
    shown: web::Data<Shown>,
    admission: web::Data<Admission>,
    audit: web::Data<Option<AuditLog>>,
    reporter: web::Data<Reporter>,
}

/// The client port's application, one for each worker.
fn app(
    served: Served,
) -> App<
    impl ServiceFactory<
        ServiceRequest,
        Config = (),
        Response = ServiceResponse<impl MessageBody>,
        Error = Error,
        InitError = (),
    >,
> {
    App::new()
        .app_data(served.guard)
        .app_data(served.oci)
        .app_data(served.fetcher)
        .app_data(served.upkeep)
        .app_data(served.feed)
        .app_data(served.consensus)
        .app_data(served.readiness)
        .app_data(served.shown)
        .app_data(served.admission)
        .app_data(served.audit)
        .app_data(served.reporter)
        .wrap(from_fn(guard))
        .wrap(from_fn(pages::finish))
        // First, because all other routes are compared with the path one by one.
        .service(web::scope("/v2").default_service(web::to(distribution)))
        .into_utoipa_app()
        .configure(added)
        .into_app()
        .configure(pages::configure)
        .default_service(web::to(distribution))
}

/// The routes that Flotilla adds to those of the specification. The OpenAPI document describes them.
fn added(routes: &mut ServiceConfig<'_>) {
    routes.service(admission::explain::explain_image);
    api::configure(routes);
}

/// Serves the OCI Distribution API. Every other request that the guard lets through has its own handler.
async fn distribution(
    fetcher: web::Data<Fetcher>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let route = request.extensions_mut().remove::<Route>().ok_or_else(HttpError::no_such_endpoint)?;
    upstream::serve(&fetcher, &request, route, payload).await
}

/// The metrics of all parts except the Raft group.
fn shown(parts: &Parts, guard: &Guard, feed: Feed) -> Shown {
    let (sessions, blobs, readiness) = (parts.uploads.clone(), parts.uploads.blobs(), parts.readiness.clone());
    let (copies, staging, disk) = (blobs.clone(), blobs.disk().clone(), blobs.disk().clone());
    let (registry, shared) = (parts.consensus.registry().clone(), parts.consensus.registry().clone());
    let min_free = parts.config.min_free.as_u64();
    let mut gauges = vec![
        Gauge {
            name: "http_requests_in_flight",
            help: "Requests in progress on the client port",
            read: Box::new(move || readiness.in_flight() as u64),
        },
        Gauge {
            name: "upload_sessions",
            help: "Upload sessions open on this node",
            read: Box::new(move || sessions.len() as u64),
        },
        Gauge {
            name: "upload_copies",
            help: "Copies on this node of upload sessions that belong to other nodes",
            read: Box::new(move || copies.copies().len() as u64),
        },
        Gauge {
            name: "staging_bytes",
            help: "Bytes of unfinished uploads on this node's disk",
            read: Box::new(move || staging.staging_bytes()),
        },
        Gauge {
            name: "disk_min_free_bytes",
            help: "Free space below which this node refuses pushes",
            read: Box::new(move || min_free),
        },
        Gauge {
            name: "disk_free_bytes",
            help: "Free space on the disk of the data folder",
            read: Box::new(move || disk.free_bytes().unwrap_or(0)),
        },
        Gauge {
            name: "repositories_bytes",
            help: "Size of everything that repositories hold, counted once and not for each node",
            read: Box::new(move || registry.total_size().unwrap_or_default().bytes),
        },
        Gauge {
            name: "repositories_shared_bytes",
            help: "Size of what more than one repository holds, counted once",
            read: Box::new(move || shared.total_size().unwrap_or_default().shared_bytes),
        },
        Gauge {
            name: "watchers",
            help: "Clients that watch for changes on this node",
            read: Box::new(move || feed.watchers() as u64),
        },
    ];
    let access = guard.access().clone();
    gauges.push(Gauge {
        name: "access_next_expiry_timestamp_seconds",
        help: "When the next robot's token expires, in seconds since the Unix epoch; 0 if none does",
        read: Box::new(move || access.next_expiry()),
    });
    gauges.extend(parts.client_identity.clone().map(|identity| Gauge {
        name: "tls_certificate_ends_timestamp_seconds",
        help: "When the client port's certificate expires, in seconds since the Unix epoch",
        read: Box::new(move || identity.ends_at()),
    }));
    gauges.extend(parts.webhook_identity.clone().map(|identity| Gauge {
        name: "admission_certificate_ends_timestamp_seconds",
        help: "When the webhooks' certificate expires, in seconds since the Unix epoch",
        read: Box::new(move || identity.ends_at()),
    }));
    let (requests, reviews) = (parts.requests.clone(), parts.admission.metrics.clone());
    let (secret, upkeep, fetcher) = (parts.secret.clone(), parts.upkeep.clone(), parts.fetcher.clone());
    Shown {
        gauges,
        more: vec![
            Box::new(move |registry| requests.register(registry)),
            Box::new(move |registry| reviews.register(registry)),
            Box::new(move |registry| secret.register(registry)),
            Box::new(move |registry| fetcher.metrics().register(registry)),
            Box::new(move |registry| upkeep.scrub().register(registry)),
        ],
    }
}

#[cfg(test)]
fn openapi() -> utoipa::openapi::OpenApi {
    App::new().into_utoipa_app().configure(added).split_for_parts().1
}

#[cfg(test)]
mod tests {
    use utoipa::openapi::{RefOr, Response};

    use super::*;
    use crate::http::route::ADDED;

    /// Compares the document in docs/ with the routes. `UPDATE_OPENAPI=1` writes it, so that the difference can be
    /// reviewed.
    #[test]
    fn the_openapi_document_is_that_of_the_routes() {
        let mut api = openapi();
        api.info.title = "Flotilla's additions to the OCI Distribution API".into();
        api.info.version = env!("CARGO_PKG_VERSION").into();
        api.info.description = Some("docs/api.md explains the routes.".into());
        api.info.license = None;
        api.info.contact = None;
        for item in api.paths.paths.values_mut() {
            let operations = [&mut item.get, &mut item.put, &mut item.post, &mut item.delete];
            for operation in operations.into_iter().flatten() {
                let error = |text: &str| RefOr::T(Response::new(text));
                let others = operation.responses.responses.entry("4XX".into());
                others.or_insert_with(|| error("An error in the form of the OCI Distribution Specification"));
                let failures = operation.responses.responses.entry("5XX".into());
                failures.or_insert_with(|| {
                    error("An error in the same form; 503 with `Retry-After` if a retry may succeed")
                });
            }
        }
        let routes = api.to_pretty_json().unwrap() + "\n";
        let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/openapi.json");
        if std::env::var_os("UPDATE_OPENAPI").is_some() {
            std::fs::write(&path, &routes).unwrap();
        }
        assert_eq!(std::fs::read_to_string(&path).unwrap(), routes);
    }

    /// Every new route must declare who may use it and when it is available.
    #[test]
    fn every_registered_route_declares_its_permission_and_when_it_answers() {
        let registered: Vec<_> = openapi()
            .paths
            .paths
            .into_iter()
            .map(|(path, item)| {
                let operations = [
                    ("GET, HEAD", item.get.is_some()),
                    ("PUT", item.put.is_some()),
                    ("POST", item.post.is_some()),
                    ("DELETE", item.delete.is_some()),
                ];
                let methods: Vec<_> =
                    operations.into_iter().filter_map(|(name, is_there)| is_there.then_some(name)).collect();
                (path, methods.join(", "))
            })
            .collect();
        let mut declared: Vec<_> = ADDED.iter().map(|added| (added.path.to_owned(), added.allow())).collect();
        declared.sort();
        assert_eq!(registered, declared);
    }
}
