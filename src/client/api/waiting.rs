//! Waits for a response for as long as the node reports that it is working, and shows its progress (`http/progress.rs`).

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::network::ConnectionFailure;
use futures::stream;
use reqwest::header::{CONTENT_LENGTH, HeaderValue};
use reqwest::{Body, Client, Method, Request, Response, ResponseBuilderExt as _};
use tokio::time::{Instant, timeout};

use crate::http::progress::{FLOTILLA_PROGRESS, ProgressLine, ResponseHead};
use crate::process::progress::ProgressBar;

/// A read can be sent to the next node, so it gives up early.
const READ_LIMITS: WaitLimits = WaitLimits { silence: Duration::from_secs(15), stall: Duration::from_secs(120) };

const CHANGE_LIMITS: WaitLimits = WaitLimits { silence: Duration::from_secs(60), stall: Duration::from_secs(600) };

/// The longest pause within the body of a response. A watch gets a line every 15 seconds.
const BODY_SILENCE_MAX: Duration = Duration::from_secs(60);

/// The maximum size of a line with a report, in bytes.
const LINE_MAX: usize = 1 << 20;

#[derive(Clone, Copy)]
struct WaitLimits {
    /// How long the node may send nothing.
    silence: Duration,
    /// How long it may report the same progress.
    stall: Duration,
}

/// Why a request got no response.
#[derive(Debug, thiserror::Error)]
pub(super) enum WaitError {
    /// The node may not have received the request.
    #[error(transparent)]
    Request(reqwest::Error),
    /// The node may not have received the request.
    #[error("silent for {}", humantime::format_duration(*.0))]
    Silent(Duration),
    /// The node was working on the request.
    #[error("the connection was lost while the node was working")]
    Lost,
    /// The node was working on the request.
    #[error("the node was working, and then silent for {}", humantime::format_duration(*.0))]
    FellSilent(Duration),
    /// The node still has the request.
    #[error("the node runs, but has made no progress for {}", humantime::format_duration(*.0))]
    Stalled(Duration),
}

impl WaitError {
    /// Whether the node has certainly begun to work on the request.
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Self::Request(_) | Self::Silent(_))
    }

    /// Whether the node may have received the request.
    pub(super) fn may_have_arrived(&self) -> bool {
        let Self::Request(error) = self else { return true };
        !error.is_connect() && ConnectionFailure::of(error) != ConnectionFailure::NotHttp
    }

    /// Whether something listens at the address, and has answered in an unexpected way.
    pub(super) fn is_from_another_server(&self) -> bool {
        matches!(self, Self::Request(error) if ConnectionFailure::of(error).is_from_a_server())
    }

    /// Says what becomes of a change that has ended like this, and what to do next.
    pub(super) fn outlook(&self, method: &Method, path: &str) -> String {
        let fate = if self.has_begun() {
            "The work continues, unless the node has stopped"
        } else {
            "The node may have received the request, and may still carry it out"
        };
        let path = path.split_once('?').map_or(path, |(path, _)| path);
        let segments = Vec::from_iter(path.trim_start_matches("/api/v1/").split('/'));
        let next = match (method.as_str(), segments.as_slice()) {
            ("POST", [.., "preview"]) => return "This was only a preview: run the command again".to_owned(),
            ("DELETE", ["repositories", ..]) => {
                "The leader finishes a deletion that has begun: see `flotilla repository list`"
            }
            (_, ["undo" | "deleted-repositories" | "gc", ..] | ["retention", "run"]) => {
                "Running the command again does whatever is left"
            }
            (_, ["promotions"]) => "Tags only move at the end, all or none: it is safe to run the command again",
            (_, ["transactions"]) => "All tags change or none: see `flotilla tag history`",
            (_, ["documents", ..]) => "All documents change or none: see `flotilla history`",
            _ => "Check the result before you run the command again",
        };
        format!("{fate}. {next}")
    }
}

/// Whether the caller decides how long a request may take: it has set a time limit, or streams the body.
pub(super) fn has_own_limit(request: &Request) -> bool {
    request.timeout().is_some() || request.body().is_some_and(|body| body.as_bytes().is_none())
}

/// Sends a request, and returns its real response.
pub(super) async fn exchange(client: &Client, mut request: Request) -> Result<Response, WaitError> {
    // By default, nginx passes a request on with HTTP/1.0, in which a POST must have a length.
    if request.method() == Method::POST && request.body().is_none() {
        request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from(0));
    }
    if has_own_limit(&request) {
        return client.execute(request).await.map_err(WaitError::Request);
    }
    let limits = if request.method().is_safe() { READ_LIMITS } else { CHANGE_LIMITS };
    exchange_within(client, request, limits).await
}

async fn exchange_within(client: &Client, mut request: Request, limits: WaitLimits) -> Result<Response, WaitError> {
    request.headers_mut().insert(FLOTILLA_PROGRESS, HeaderValue::from_static("true"));
    let sent = timeout(limits.silence, client.execute(request)).await.map_err(|_| WaitError::Silent(limits.silence))?;
    let response = sent.map_err(WaitError::Request)?;
    let mut real = http::Response::builder().url(response.url().clone());
    let mut body = ResponseReader { response, unread: Bytes::new(), missing_bytes: None };
    if body.response.headers().contains_key(FLOTILLA_PROGRESS) {
        let head = body.follow_reports(limits).await?;
        body.missing_bytes = head.body_bytes;
        real = real.status(head.status);
        for (name, value) in head.headers {
            real = real.header(name, value);
        }
    } else {
        real = real.status(body.response.status());
        for (name, value) in body.response.headers() {
            real = real.header(name, value);
        }
    }
    let pieces = stream::try_unfold(body, ResponseReader::next_piece);
    real.body(Body::wrap_stream(pieces)).map(Response::from).map_err(|_| WaitError::Lost)
}

/// Reads the reports in a response, and then the real body.
struct ResponseReader {
    response: Response,
    /// What has arrived after the last line.
    unread: Bytes,
    /// How much of the real body is still to come, if the node has said that.
    missing_bytes: Option<u64>,
}

impl ResponseReader {
    async fn follow_reports(&mut self, limits: WaitLimits) -> Result<ResponseHead, WaitError> {
        let bar = ProgressBar::empty();
        let mut last = None;
        let mut moved = Instant::now();
        loop {
            let line = timeout(limits.silence, self.next_line()).await;
            match line.map_err(|_| WaitError::FellSilent(limits.silence))?.ok_or(WaitError::Lost)? {
                ProgressLine::Response(head) => return Ok(head),
                ProgressLine::Working(progress) if progress != last => {
                    bar.set(progress.clone());
                    last = progress;
                    moved = Instant::now();
                }
                ProgressLine::Working(_) if moved.elapsed() > limits.stall => {
                    return Err(WaitError::Stalled(limits.stall));
                }
                ProgressLine::Working(_) => {}
            }
        }
    }

    /// `None` if the response ends, or has anything else.
    async fn next_line(&mut self) -> Option<ProgressLine> {
        let mut line = Vec::new();
        while line.len() < LINE_MAX {
            if let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
                line.extend_from_slice(&self.unread.split_to(end + 1));
                return serde_json::from_slice(&line).ok();
            }
            line.extend_from_slice(&self.unread);
            self.unread = self.response.chunk().await.ok()??;
        }
        None
    }

    async fn next_piece(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let mut piece = std::mem::take(&mut self.unread);
        if piece.is_empty() {
            let next = timeout(BODY_SILENCE_MAX, self.response.chunk()).await;
            let next = next.map_err(|_| io::Error::new(ErrorKind::TimedOut, "the node stopped sending"))?;
            piece = match next.map_err(|error| io::Error::other(error.without_url()))? {
                Some(piece) => piece,
                None if self.missing_bytes.is_some_and(|missing| missing > 0) => {
                    return Err(io::Error::new(ErrorKind::UnexpectedEof, "the response was cut off"));
                }
                None => return Ok(None),
            };
        }
        self.missing_bytes = self.missing_bytes.map(|missing| missing.saturating_sub(piece.len() as u64));
        Ok(Some((piece, self)))
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    const SHORT: Duration = Duration::from_millis(50);
    const NEVER: Duration = Duration::from_secs(600);
    const REPORTS: &str = "HTTP/1.1 200 OK\r\nflotilla-progress: true\r\nconnection: close\r\n\r\n{\"working\":null}\n";

    /// Asks a server that sends `first`. Then it repeats `again` forever, or closes the connection if that is `None`.
    async fn ask(first: String, again: Option<&'static str>, limits: WaitLimits) -> Result<Response, WaitError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 4096]).await.unwrap() > 0);
            stream.write_all(first.as_bytes()).await.unwrap();
            while let Some(again) = again
                && stream.write_all(again.as_bytes()).await.is_ok()
            {
                tokio::time::sleep(SHORT / 10).await;
            }
        });
        let _ = crate::peers::secret::crypto_provider().install_default();
        let client = crate::process::outgoing::client(Vec::new(), |builder| builder.no_proxy()).unwrap();
        exchange_within(&client, client.get(url).build().unwrap(), limits).await
    }

    #[tokio::test]
    async fn the_real_response_follows_the_reports_and_must_be_whole() {
        let limits = WaitLimits { silence: NEVER, stall: NEVER };
        let head = r#"{"response":{"status":409,"headers":[["etag","7"]],"body_bytes":3}}"#;
        let response = ask(format!("{REPORTS}{head}\na\nb"), None, limits).await.unwrap();
        assert_eq!(response.status(), 409);
        assert_eq!(response.headers()["etag"], "7");
        assert_eq!(response.url().host_str(), Some("127.0.0.1"));
        assert_eq!(response.text().await.unwrap(), "a\nb");

        assert!(ask(format!("{REPORTS}{head}\na"), None, limits).await.unwrap().text().await.is_err());
        assert!(matches!(ask(REPORTS.to_owned(), None, limits).await, Err(WaitError::Lost)));
    }

    #[tokio::test]
    async fn a_frozen_node_and_stuck_work_time_out() {
        let frozen = ask(String::new(), Some(""), WaitLimits { silence: SHORT, stall: NEVER }).await;
        assert!(matches!(frozen, Err(WaitError::Silent(_))));
        let frozen = ask(REPORTS.to_owned(), Some(""), WaitLimits { silence: 10 * SHORT, stall: NEVER }).await;
        assert!(matches!(frozen, Err(WaitError::FellSilent(_) | WaitError::Silent(_))));
        let stuck = ask(REPORTS.to_owned(), Some("{\"working\":null}\n"), WaitLimits { silence: NEVER, stall: SHORT });
        assert!(matches!(stuck.await, Err(WaitError::Stalled(_))));
    }

    #[test]
    fn a_lost_change_says_whether_it_continues() {
        let deletion = WaitError::Lost.outlook(&Method::DELETE, "/api/v1/repositories/preview?erase=false");
        assert!(deletion.starts_with("The work continues") && deletion.contains("The leader finishes"), "{deletion}");
        let unsure = WaitError::Silent(SHORT).outlook(&Method::POST, "/api/v1/retention/run");
        assert!(unsure.contains("may have received") && unsure.ends_with("whatever is left"), "{unsure}");
    }
}
