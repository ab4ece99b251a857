//! Runs instead of a node if its data needs another release. It serves nothing, but keeps running so that the probes
//! show the reason. If the process ended, it would be restarted again and again, and a rollout that stops at its pod
//! would show no reason.

use std::net::TcpListener;
use std::sync::Arc;

use actix_web::{App, HttpResponse, HttpServer, web};
use flotilla_raft::{StartError, Stopped};
use flotilla_storage::StorageError;
use tokio_util::sync::CancellationToken;

use crate::http::certificate::PortCertificate;
use crate::http::error::HttpError;

/// Whether a node stopped because its data needs another release.
pub(crate) fn is_reason(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StorageError::Incompatible { .. }))
        || matches!(error.downcast_ref(), Some(StartError::Storage(StorageError::Incompatible { .. })))
        || matches!(error.downcast_ref(), Some(Stopped::Incompatible(_)))
}

/// Serves the client port until the process is told to stop. The probes report that the node is alive but not ready.
/// All requests except the startup and liveness probes get 503 with `reason`.
pub(crate) async fn explain(
    listener: TcpListener,
    certificate: Option<Arc<PortCertificate>>,
    reason: &anyhow::Error,
    stop_request: CancellationToken,
) -> anyhow::Result<()> {
    let reason = format!("{reason:#}");
    tracing::error!("this node cannot serve requests, because it needs another release: {reason}");
    let server = HttpServer::new(move || {
        let reason = reason.clone();
        App::new()
            .route("/startupz", web::route().to(|| async { "started\n" }))
            .route("/healthz", web::route().to(|| async { "alive\n" }))
            .default_service(web::to(move || {
                let reason = reason.clone();
                async move { Err::<HttpResponse, _>(HttpError::unavailable(reason)) }
            }))
    })
    .workers(1)
    .disable_signals();
    let server = match certificate {
        Some(certificate) => server.listen_rustls_0_23(listener, certificate.server_config())?,
        None => server.listen(listener)?,
    };
    let server = server.run();
    let handle = server.handle();
    tokio::spawn(async move {
        stop_request.cancelled().await;
        handle.stop(false).await;
    });
    Ok(server.await?)
}
