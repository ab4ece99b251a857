//! Reports the progress of a slow request to a client that asks for that, whatever its handler is (docs/adr/0046).
//!
//! The reports are the body of a response with the status 200: one [`ProgressLine`] each, as JSON. The last one has the
//! status and the headers of the real response, whose body follows it. The guard and the audit log only see the real response.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use actix_web::body::{BodySize, MessageBody};
use actix_web::dev::{Payload, ServiceRequest, ServiceResponse};
use actix_web::error::InternalError;
use actix_web::http::Method;
use actix_web::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use actix_web::middleware::Next;
use actix_web::{Error, HttpMessage as _, HttpResponse, ResponseError as _};
use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::stream::{self, LocalBoxStream};
use futures::{FutureExt as _, StreamExt as _};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::HttpError;
use crate::process::progress::{Progress, ProgressWatcher};

/// In a request, this header asks for reports. In a response, it says that the body has them.
pub(crate) const FLOTILLA_PROGRESS: &str = "flotilla-progress";

/// How often the progress is reported. A request that takes less time gets its response as usual.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// A line in the body of a response with reports.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ProgressLine {
    /// The node is still working. `None` if it counts nothing at the moment.
    Working(Option<Progress>),
    Response(ResponseHead),
}

/// The beginning of the real response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResponseHead {
    pub(crate) status: u16,
    pub(crate) headers: Vec<(String, String)>,
    /// The size of the body, unless it is a stream. Behind some proxies, a body that was cut off looks complete.
    pub(crate) body_bytes: Option<u64>,
}

type Pieces = LocalBoxStream<'static, Result<Bytes, Box<dyn std::error::Error>>>;

/// The outermost middleware of the client port.
pub(crate) async fn report_progress<B: MessageBody + 'static>(
    mut request: ServiceRequest,
    next: Next<B>,
) -> Result<ServiceResponse<B>, Error> {
    if !wants_reports(&request) {
        return next.call(request).await;
    }
    let is_change = !request.method().is_safe();
    let has_arrived = watch_body(&mut request);
    let watcher = ProgressWatcher::default();
    let mut work = watcher.watch(next.call(request)).boxed_local();
    loop {
        match timeout(REPORT_EVERY, &mut work).await {
            Ok(response) => return response,
            // Proxies stop sending the body of a request when its response begins.
            Err(_) if !has_arrived.get() => {}
            Err(_) => break,
        }
    }

    let mut work = work.map(real_response).boxed_local();
    if is_change {
        // A report that cannot be sent must not end a change half-way. The request still counts as a connection of its client.
        let task = actix_web::rt::spawn(work);
        work = task.map(|ended| ended.unwrap_or_else(|_| HttpError::internal().error_response())).boxed_local();
    }
    let response = HttpResponse::Ok()
        .insert_header((FLOTILLA_PROGRESS, "true"))
        .insert_header((CONTENT_TYPE, "application/octet-stream"))
        .insert_header((CACHE_CONTROL, "no-store, no-transform"))
        // Otherwise, nginx collects the reports in its buffer.
        .insert_header(("x-accel-buffering", "no"))
        .streaming(reports(watcher, work));
    // The handler has the request, and without it, actix-web can only send a response as an error.
    Err(InternalError::from_response("the response has reports", response).into())
}

/// Pulls and pushes are left alone. The only slow work under `/v2` is a deletion.
fn wants_reports(request: &ServiceRequest) -> bool {
    request.headers().contains_key(FLOTILLA_PROGRESS)
        && request.method() != Method::HEAD
        && (request.path().starts_with("/api/v1/") || request.method() == Method::DELETE)
}

/// Returns a flag that says whether the handler has read the whole body of the request.
fn watch_body(request: &mut ServiceRequest) -> Rc<Cell<bool>> {
    let mut body = request.take_payload();
    let has_arrived = Rc::new(Cell::new(matches!(body, Payload::None)));
    if !has_arrived.get() {
        let has_arrived = has_arrived.clone();
        let watched = stream::poll_fn(move |context| {
            let polled = body.poll_next_unpin(context);
            if matches!(polled, std::task::Poll::Ready(None)) {
                has_arrived.set(true);
            }
            polled
        });
        request.set_payload(Payload::Stream { payload: Box::pin(watched) });
    }
    has_arrived
}

fn real_response(handled: Result<ServiceResponse<impl MessageBody + 'static>, Error>) -> HttpResponse {
    match handled {
        Ok(response) => response.into_parts().1.map_into_boxed_body(),
        Err(error) => error.error_response(),
    }
}

/// Reports the progress until `work` has its response, and then sends that.
fn reports(watcher: ProgressWatcher, work: LocalBoxFuture<'static, HttpResponse>) -> Pieces {
    let first = line(&ProgressLine::Working(watcher.progress()));
    let further = stream::unfold(Some((watcher, work)), async |state| {
        let (watcher, mut work) = state?;
        match timeout(REPORT_EVERY, &mut work).await {
            Ok(response) => Some((pieces_of(response), None)),
            Err(_) => Some((line(&ProgressLine::Working(watcher.progress())), Some((watcher, work)))),
        }
    });
    first.chain(further.flatten()).boxed_local()
}

fn pieces_of(response: HttpResponse) -> Pieces {
    let mut headers = Vec::new();
    for (name, value) in response.headers() {
        headers.push((name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned()));
    }
    let body_bytes = match response.body().size() {
        BodySize::None => Some(0),
        BodySize::Sized(size) => Some(size),
        BodySize::Stream => None,
    };
    let head = ResponseHead { status: response.status().as_u16(), headers, body_bytes };
    let mut body = response.into_body();
    let body = stream::poll_fn(move |context| body.as_pin_mut().poll_next(context));
    line(&ProgressLine::Response(head)).chain(body).boxed_local()
}

fn line(line: &ProgressLine) -> Pieces {
    let text = serde_json::to_string(line).map(|json| Bytes::from(json + "\n"));
    stream::iter([text.map_err(Into::into)]).boxed_local()
}

#[cfg(test)]
mod tests {
    use actix_web::body::{BoxBody, to_bytes};
    use actix_web::middleware::from_fn;
    use actix_web::test::{TestRequest, init_service, try_call_service};
    use actix_web::{App, web};
    use tokio::sync::Notify;

    use super::*;
    use crate::process::progress::{Amount, ProgressBar};

    #[derive(Default)]
    struct Signals {
        may_end: Notify,
        has_ended: Notify,
    }

    async fn delete_slowly(signals: web::Data<Signals>, body: Bytes) -> HttpResponse {
        let bar = ProgressBar::start("deleted", Amount::Count(4, "tag"));
        bar.add(1);
        signals.may_end.notified().await;
        signals.has_ended.notify_one();
        HttpResponse::Conflict().insert_header(("etag", "7")).body(body)
    }

    /// The body of the response, which begins while the handler waits.
    async fn begin(signals: &web::Data<Signals>) -> BoxBody {
        let app = App::new().app_data(signals.clone()).wrap(from_fn(report_progress));
        let app = init_service(app.default_service(web::to(delete_slowly))).await;
        let request =
            TestRequest::post().uri("/api/v1/a").insert_header((FLOTILLA_PROGRESS, "true")).set_payload("echo");
        let response = try_call_service(&app, request.to_request()).await.unwrap_err().error_response();
        assert_eq!(response.status(), 200);
        response.into_body()
    }

    #[actix_web::test]
    async fn a_slow_request_gets_reports_and_then_its_response() {
        let signals = web::Data::default();
        let body = begin(&signals).await;
        signals.may_end.notify_one();
        let text = String::from_utf8(to_bytes(body).await.unwrap().to_vec()).unwrap();
        let report = r#"{"working":{"verb":"deleted","unit":"tag","done":1,"total":4,"bytes":0}}"#;
        assert!(text.starts_with(report), "{text}");
        assert!(text.ends_with("{\"status\":409,\"headers\":[[\"etag\",\"7\"]],\"body_bytes\":4}}\necho"), "{text}");
    }

    #[actix_web::test]
    async fn a_change_continues_without_its_client() {
        let signals = web::Data::default();
        drop(begin(&signals).await);
        signals.may_end.notify_one();
        timeout(Duration::from_secs(60), signals.has_ended.notified()).await.unwrap();
    }
}
