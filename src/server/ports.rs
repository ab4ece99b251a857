//! The listeners of a node: the client port, the peer port and the port of the admission webhooks.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::{Duration, Instant};

use actix_http::HttpService;
use actix_http::error::DispatchError;
use actix_service::{ServiceFactoryExt as _, fn_service, map_config};
use actix_web::body::BoxBody;
use actix_web::dev::{AppConfig, Server, ServerHandle, ServiceRequest};
use actix_web::middleware::{Next, from_fn};
use actix_web::rt::net::TcpStream;
use actix_web::web::Data;
use actix_web::{App, HttpMessage as _, HttpRequest, HttpResponse, HttpServer, web};
use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use socket2::{Domain, Socket, Type};

use super::restoring;
use crate::access::fairness::pace::end_when_stalled;
use crate::admission::serve as webhooks;
use crate::http::certificate::PortCertificate;
use crate::http::error::HttpError;
use crate::http::guard::{contain, guard};
use crate::http::handshake::ClientHandshakes;
use crate::http::progress::report_progress;
use crate::http::route::Route;
use crate::http::socket::Socket as ClientSocket;
use crate::node::Node;
use crate::process::{platform, request_id};
use crate::server::peer_api;
use crate::{api, cache, pages};

/// How long an idle connection is kept. Longer than clients keep theirs, so that they close first: Go keeps them
/// for 90 seconds, and Google's load balancers for 600.
const KEEP_ALIVE: Duration = Duration::from_secs(620);

/// How many connections may wait to be accepted.
const BACKLOG: i32 = 4096;

/// How long a client may go on sending a body after its request was refused, so that it can read the response.
const LINGER: Duration = Duration::from_secs(1);

/// The most connections of other nodes at a time.
const PEER_CONNECTIONS_MAX: usize = 50_000;

/// How long a review in progress may delay the stop of a node.
const WEBHOOK_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to wait for an address that is in use.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

/// How often to retry an address that is in use.
const BIND_RETRY_EVERY: Duration = Duration::from_millis(50);

/// The servers of a node.
pub(crate) struct Ports {
    pub(crate) clients: ServerHandle,
    pub(crate) peers: ServerHandle,
    pub(crate) webhooks: Option<ServerHandle>,
}

impl Ports {
    /// Serves a node on all its ports. Only the peer port is already open.
    pub(crate) async fn serve(node: &Data<Node>, peers: TcpListener) -> anyhow::Result<Self> {
        let clients = bind(node.config.listen, "listen").await?;
        let peers = serve_peers(peers, node.clone())?;
        let clients = serve_clients(clients, node.clone())?;
        let mut webhooks = None;
        if let Some(listen) = node.config.admission.listen
            && let Some(certificate) = &node.certificates.webhooks
        {
            let listener = bind(listen, "admission.listen").await?;
            webhooks = Some(serve_webhooks(listener, node.clone(), certificate)?);
        }
        Ok(Self { clients, peers, webhooks })
    }
}

/// Listens on an address. If it is in use, waits for it: a killed process keeps its address until its last thread has
/// ended, which takes a while if that thread is syncing.
///
/// # Errors
/// The address stays in use, or does not belong to this machine.
pub(crate) async fn bind(address: SocketAddr, option: &str) -> anyhow::Result<TcpListener> {
    let began = Instant::now();
    let mut is_logged = false;
    loop {
        match listen(address) {
            Err(error) if error.kind() == ErrorKind::AddrInUse && began.elapsed() < BIND_TIMEOUT => {
                if !is_logged {
                    is_logged = true;
                    tracing::warn!(%address, "the address is in use; trying again for {BIND_TIMEOUT:?}");
                }
                tokio::time::sleep(BIND_RETRY_EVERY).await;
            }
            Err(error) => {
                let advice = match error.kind() {
                    ErrorKind::AddrNotAvailable => {
                        ". This machine does not have that address: use one of its own, or 0.0.0.0"
                    }
                    ErrorKind::PermissionDenied => ". Ports below 1024 need the capability CAP_NET_BIND_SERVICE",
                    ErrorKind::AddrInUse => ". Stop the program that has it, or use another port",
                    _ => "",
                };
                anyhow::bail!("cannot listen on {address} (option `{option}`): {error}{advice}");
            }
            Ok(listener) => return Ok(listener),
        }
    }
}

/// Opens a listening socket. `[::]` stands for all IPv4 and IPv6 addresses, or only for IPv4 if the kernel has no IPv6.
fn listen(address: SocketAddr) -> std::io::Result<TcpListener> {
    let is_dual_stack = address.ip() == Ipv6Addr::UNSPECIFIED;
    let socket = match Socket::new(Domain::for_address(address), Type::STREAM, None) {
        Err(error) if is_dual_stack && Errno::from_io_error(&error) == Some(Errno::AFNOSUPPORT) => {
            tracing::info!(port = address.port(), "this machine has no IPv6; listening on IPv4 only");
            return listen((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if is_dual_stack {
        // The default depends on the sysctl net.ipv6.bindv6only.
        socket.set_only_v6(false)?;
    }
    // Connections of the previous process must not keep the port in use.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

/// Raises the limit of open files and connections to the hard limit. Many systems start processes with 1024.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) =
        setrlimit(Resource::Nofile, Rlimit { current: limit.maximum.or(platform::OPEN_FILES_MAX), ..limit })
    {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

fn serve_peers(listener: TcpListener, node: Data<Node>) -> anyhow::Result<ServerHandle> {
    let secret = node.secret.clone();
    let consensus = node.consensus.clone();
    let tls = node.secret.server_config()?;
    let app = move || App::new().app_data(node.clone()).wrap(from_fn(peer_api::guard)).configure(peer_api::routes);
    let server = HttpServer::new(app)
        .workers(workers())
        .keep_alive(KEEP_ALIVE)
        .max_connections(PEER_CONNECTIONS_MAX / workers())
        .tcp_nodelay(true)
        .disable_signals()
        .on_connect(move |connection, data| {
            secret.remember(connection, data);
            data.insert(peer_api::PeerConnection::new(consensus.clone()));
        })
        .listen_rustls_0_23(listener, tls)?;
    Ok(spawn_server(server.run()))
}

/// Serves the client port. The server is assembled by hand, because `HttpServer` cannot use our own connection type
/// (ADR 0020).
fn serve_clients(listener: TcpListener, node: Data<Node>) -> anyhow::Result<ServerHandle> {
    let body_timeout = node.config.body_timeout;
    let tls = node.certificates.clients.as_ref().map(|certificate| {
        ClientHandshakes::new(|provider| {
            let mut config = certificate.server_config_with(provider);
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            config
        })
    });
    let connections = node.guard.pools.connections.clone();

    let app = move || {
        App::new()
            .app_data(node.clone())
            // The module `http` must not depend on `Node`, so its middleware gets the guard separately.
            .app_data(node.guard.clone())
            .app_data(node.blocked_blobs.clone())
            .wrap(from_fn(guard))
            .wrap(from_fn(pages::finish))
            .wrap(from_fn(report_progress))
            // `/v2` comes first, because all other routes are compared with the path one by one.
            .service(web::scope("/v2").default_service(web::to(distribution)))
            .configure(api::configure)
            .configure(pages::configure)
            .default_service(web::to(distribution))
    };

    let workers = workers();
    let connections_max = connections.with_reserve();
    let service = move || {
        let connections = connections.clone();
        let tls = tls.clone();
        let accept = fn_service(move |stream: TcpStream| {
            end_when_stalled(&stream, body_timeout);
            // The connection counts towards its address before the handshake, which it may never finish.
            let seat = connections.seat(&stream);
            let tls = tls.clone();
            async move {
                stream.set_nodelay(true)?;
                let peer = stream.peer_addr()?;
                let seat = seat.ok_or(std::io::Error::from(ErrorKind::NotConnected))?;
                Ok::<_, DispatchError>((ClientSocket::accept(stream, seat, tls).await?, Some(peer)))
            }
        });
        let http = HttpService::build()
            .keep_alive(KEEP_ALIVE)
            .client_request_timeout(body_timeout)
            .client_disconnect_timeout(LINGER)
            .on_connect_ext(|socket: &ClientSocket, data| {
                data.insert(socket.clone());
            })
            .h1(map_config(app(), |()| AppConfig::default()));
        accept.and_then(http)
    };

    let server = Server::build()
        .workers(workers)
        .max_concurrent_connections(connections_max.div_ceil(workers))
        .disable_signals()
        .listen("clients", listener, service)?;
    Ok(spawn_server(server.run()))
}

fn serve_webhooks(
    listener: TcpListener,
    node: Data<Node>,
    certificate: &Arc<PortCertificate>,
) -> anyhow::Result<ServerHandle> {
    // Anyone can connect to this port, so its connections must not use up the open files that the other ports need.
    let connections_max = node.guard.pools.connections.limit() / 4;
    let validate = |node: Data<Node>, request, body| webhooks::validate(node.admission.clone(), request, body);
    let confirm = |node: Data<Node>, request, body| webhooks::confirm(node.admission.clone(), request, body);
    let mutate = |node: Data<Node>, request, body| webhooks::mutate(node.admission.clone(), request, body);
    let app = move || {
        App::new()
            .app_data(node.clone())
            .wrap(from_fn(|request: ServiceRequest, next: Next<BoxBody>| {
                contain(request_id::of(&request), next.call(request))
            }))
            .route("/admission/validate", web::post().to(validate))
            .route("/admission/confirm", web::post().to(confirm))
            .route("/admission/mutate", web::post().to(mutate))
            .route("/admission/mutate/{key}", web::post().to(mutate))
            .route("/readyz", web::get().to(|node: Data<Node>| webhooks::readyz(node.admission.clone())))
    };
    let server = HttpServer::new(app)
        .workers(workers())
        .keep_alive(KEEP_ALIVE)
        .max_connections(connections_max.div_ceil(workers()))
        .tcp_nodelay(true)
        .disable_signals()
        .shutdown_timeout(WEBHOOK_SHUTDOWN_TIMEOUT.as_secs())
        .listen_rustls_0_23(listener, certificate.server_config())?;
    Ok(spawn_server(server.run()))
}

fn spawn_server(server: Server) -> ServerHandle {
    let handle = server.handle();
    tokio::spawn(server);
    handle
}

/// The number of worker threads of a port: one for each core, and at least two.
fn workers() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().max(2))
}

/// Serves the OCI Distribution API. Every other request that the guard lets through has its own handler.
async fn distribution(
    node: Data<Node>,
    request: HttpRequest,
    payload: web::Payload,
) -> Result<HttpResponse, HttpError> {
    let route = request.extensions_mut().remove::<Route>().ok_or_else(HttpError::no_such_endpoint)?;
    if let Some(repository) = restoring::pending(&node, &route)? {
        return Box::pin(restoring::serve(&node, &request, repository, route, payload)).await;
    }
    let followed = node.second_sites.check_request(&route, request.method())?;
    let served = cache::serve(&node.fetcher, &request, route, payload).await;
    match followed {
        Some(read) => served.map_err(|error| node.second_sites.explain(&read, error)),
        None => served,
    }
}

#[cfg(test)]
fn openapi() -> utoipa::openapi::OpenApi {
    let mut description = utoipa::openapi::OpenApi::default();
    api::configure(&mut description);
    description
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
