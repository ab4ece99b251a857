//! Sends requests to the nodes of a registry in turn.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use reqwest::{Body, Method};

use crate::reply::{Reply, RequestError};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// The most of a response that is kept in memory, unless another limit is set.
const BODY_MAX_BYTES: usize = 1 << 30;

/// Takes the pieces of a body as they arrive.
type PieceSink<'a> = &'a mut (dyn FnMut(&[u8]) + Send);

/// The beginning of every HTTP client: no proxies.
pub fn http() -> reqwest::ClientBuilder {
    // reqwest needs a cryptography provider even without TLS. After the first call, one is already installed.
    #[expect(deprecated, reason = "the registry uses ring, too")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // Without a name, nodes would take this client for the CLI of an early release.
    reqwest::Client::builder().no_proxy().user_agent(env!("CARGO_PKG_NAME"))
}

/// An HTTP client for loopback: no proxies, no redirects, no certificates.
pub fn plain_http(timeout: Duration) -> reqwest::Client {
    http()
        .redirect(reqwest::redirect::Policy::none())
        .tls_certs_only([])
        .connect_timeout(Duration::from_secs(2))
        .timeout(timeout)
        .build()
        .expect("a client without certificates has nothing to fail on")
}

/// An HTTP client that accepts every certificate, as a kubelet does when it probes.
pub fn trusting_http() -> reqwest::Client {
    http()
        .redirect(reqwest::redirect::Policy::none())
        .tls_danger_accept_invalid_certs(true)
        .connect_timeout(Duration::from_secs(2))
        .build()
        .expect("a client without certificates has nothing to fail on")
}

/// Sends each request to the next of its nodes.
#[derive(Debug)]
pub struct Client {
    pub(crate) http: reqwest::Client,
    urls: Arc<[String]>,
    turn: AtomicUsize,
    pub(crate) timeout: Duration,
    body_max_bytes: usize,
    authorization: Option<Arc<str>>,
}

impl Client {
    /// A client of these nodes, with connections of its own.
    pub fn new(urls: Vec<String>) -> Self {
        Self::over(plain_http(REQUEST_TIMEOUT), urls)
    }

    /// A client of these nodes that shares connections with others.
    pub fn over(http: reqwest::Client, urls: Vec<String>) -> Self {
        assert!(!urls.is_empty(), "a client needs a node");
        Self {
            http,
            urls: urls.into(),
            turn: AtomicUsize::new(0),
            timeout: REQUEST_TIMEOUT,
            body_max_bytes: BODY_MAX_BYTES,
            authorization: None,
        }
    }

    /// Gives up on a request after this time.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Gives up on a response with more bytes than this.
    pub fn with_body_limit(self, body_max_bytes: usize) -> Self {
        Self { body_max_bytes, ..self }
    }

    /// Begins with the node of that number.
    pub fn starting_at(self, turn: usize) -> Self {
        self.turn.store(turn, Ordering::Relaxed);
        self
    }

    /// The nodes.
    pub fn urls(&self) -> &[String] {
        &self.urls
    }

    /// A copy of this client that sends this `Authorization` header in every request.
    pub fn authorized(&self, authorization: &str) -> Self {
        Self { authorization: Some(authorization.into()), ..self.clone() }
    }

    /// A client of the one node, counted from 0.
    pub fn only(&self, index: usize) -> Self {
        Self { urls: [self.urls[index].clone()].into(), ..self.clone() }
    }

    /// Sends a request to the next node; one that does not accept the connection is passed over, as a balancer does.
    pub async fn send(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Reply, RequestError> {
        self.send_with(method, path, headers, || body.clone().into()).await
    }

    /// [`Client::send`] with a body that is made for each attempt.
    pub(crate) async fn send_with(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: impl Fn() -> Body,
    ) -> Result<Reply, RequestError> {
        // One turn a request, however many share this client: else one of them could try a dead node every time.
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let mut last = None;
        for attempt in 0..self.urls.len() {
            let url = &self.urls[turn.wrapping_add(attempt) % self.urls.len()];
            match self.attempt(method.clone(), format!("{url}{path}"), headers, body(), None).await {
                Err(error @ RequestError::Lost { is_unsent: true, .. }) => last = Some(error),
                other => return other,
            }
        }
        Err(last.expect("a client has at least one node"))
    }

    /// Sends one streamed body to the next node, with a length if one is given, else by chunked encoding.
    pub async fn send_stream(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        length: Option<u64>,
        body: Body,
    ) -> Result<Reply, RequestError> {
        let length = length.map(|bytes| bytes.to_string());
        let mut headers = headers.to_vec();
        headers.extend(length.as_deref().map(|bytes| ("content-length", bytes)));
        self.attempt(method, format!("{}{path}", self.next_url()), &headers, body, None).await
    }

    /// GET from the next node, which must respond with 200. The body is passed on piece by piece, and not kept.
    pub async fn download(&self, path: &str, mut sink: impl FnMut(&[u8]) + Send) -> Result<Reply, RequestError> {
        let url = format!("{}{path}", self.next_url());
        self.attempt(Method::GET, url, &[], Body::default(), Some(&mut sink)).await?.expect(&[200])
    }

    /// GET without headers of its own.
    pub async fn get(&self, path: &str) -> Result<Reply, RequestError> {
        self.send(Method::GET, path, &[], Bytes::new()).await
    }

    /// HEAD without headers of its own.
    pub async fn head(&self, path: &str) -> Result<Reply, RequestError> {
        self.send(Method::HEAD, path, &[], Bytes::new()).await
    }

    /// DELETE.
    pub async fn delete(&self, path: &str) -> Result<Reply, RequestError> {
        self.send(Method::DELETE, path, &[], Bytes::new()).await
    }

    /// Puts settings and policies, YAML or JSON, and waits until they are in force; their revision.
    pub async fn apply(&self, documents: &str) -> anyhow::Result<u64> {
        let body = documents.to_owned().into();
        let done = self.send(Method::PUT, "/api/v1/documents", &[], body).await?.expect(&[200])?;
        Ok(done.header("flotilla-revision").context("no revision")?.parse()?)
    }

    /// POST without a body.
    pub async fn post(&self, path: &str) -> Result<Reply, RequestError> {
        self.send(Method::POST, path, &[], Bytes::new()).await
    }

    /// The node of the next request.
    pub fn next_url(&self) -> &str {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        &self.urls[turn % self.urls.len()]
    }

    /// One request to one node. If there is a sink, it gets the body of a response with status 200.
    async fn attempt(
        &self,
        method: Method,
        url: String,
        headers: &[(&str, &str)],
        body: Body,
        mut sink: Option<PieceSink<'_>>,
    ) -> Result<Reply, RequestError> {
        let request = format!("{method} {url}");
        let began = Instant::now();
        let lacks = |wanted: &str| !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case(wanted));
        let mut built = self.http.request(method.clone(), url).timeout(self.timeout);
        for (name, value) in headers {
            built = built.header(*name, *value);
        }
        if let Some(value) = self.authorization.as_deref()
            && lacks("authorization")
        {
            built = built.header("authorization", value);
        }
        if matches!(method, Method::POST | Method::PUT | Method::PATCH) {
            // hyper leaves out a length of 0, and some proxies refuse that.
            if body.as_bytes().is_some_and(<[u8]>::is_empty) && lacks("content-length") {
                built = built.header("content-length", 0);
            }
            built = built.body(body);
        }

        let mut answer = built.send().await.map_err(|error| RequestError::lost(&request, error))?;
        let status = answer.status().as_u16();
        let headers = std::mem::take(answer.headers_mut());
        let mut body = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(|error| RequestError::lost(&request, error))? {
            match &mut sink {
                Some(sink) if status == 200 => sink(&piece),
                _ => body.extend_from_slice(&piece),
            }
            if body.len() > self.body_max_bytes {
                let reason = format!("the response has more than {} bytes", self.body_max_bytes);
                return Err(RequestError::Lost { request, reason, is_unsent: false });
            }
        }
        Ok(Reply { request, status, headers, body: body.into(), took: began.elapsed() })
    }
}

impl Clone for Client {
    /// The copy begins with the first node.
    fn clone(&self) -> Self {
        Self {
            http: self.http.clone(),
            urls: self.urls.clone(),
            turn: AtomicUsize::new(0),
            timeout: self.timeout,
            body_max_bytes: self.body_max_bytes,
            authorization: self.authorization.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_that_does_not_listen_is_passed_over_and_all_of_them_are_an_error() {
        let client = Client::new(vec!["http://127.0.0.1:1".to_owned(), "http://127.0.0.1:2".to_owned()]);
        let problem = client.get("/v2/").await.expect_err("nobody listens");
        assert!(problem.to_string().contains("127.0.0.1:2"), "{problem}");
    }
}
