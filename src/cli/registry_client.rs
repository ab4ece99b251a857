//! A registry client for the demo and for drills. Like containerd with its mirrors, it sends a request to the next node
//! if one does not serve it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use parking_lot::Mutex;
use reqwest::header::{
    ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, WARNING, WWW_AUTHENTICATE,
};
use reqwest::{Client, Method, RequestBuilder, Response, StatusCode, Url};

use super::api::Node;
use super::test_image::{MANIFEST, TestImage, digest};

/// During an election, a node may hold a request for ten seconds before it responds.
const REQUEST_WITHIN: Duration = Duration::from_secs(12);
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// How long to log in with the same header. A proof of the cluster secret is valid for a minute.
const LOGIN_FOR: Duration = Duration::from_secs(20);
/// Larger than any expected response.
const BODY_MAX_BYTES: usize = 1 << 20;
/// The length to which an error response is truncated.
const REASON_MAX_CHARS: usize = 200;

/// What a client knows about the outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Acknowledged.
    Ok,
    /// It had no effect, and never will.
    Failed,
    /// It may have taken effect, or may do so later.
    Unknown,
}

/// Why an operation was not acknowledged.
#[derive(Clone, Debug)]
pub(super) struct Trouble {
    pub(super) outcome: Outcome,
    /// The status of the last response, if there was one.
    pub(super) status: Option<StatusCode>,
    pub(super) reason: String,
}

/// A response with a success status.
#[derive(Debug)]
struct Acknowledgement {
    headers: HeaderMap,
    body: Bytes,
    /// An earlier attempt may still take effect later, and then this response is no longer true.
    is_disputed: bool,
}

/// A failed attempt at one node.
#[derive(Debug)]
struct Refusal {
    status: Option<StatusCode>,
    /// The request did not reach the node.
    is_unsent: bool,
    reason: String,
}

impl Trouble {
    /// It had no effect, and never will.
    pub(super) fn failed(reason: impl Into<String>) -> Self {
        Self { outcome: Outcome::Failed, status: None, reason: reason.into() }
    }
}

/// The name and the URL of a node.
#[derive(Clone, Debug)]
pub(super) struct NamedUrl {
    pub(super) name: String,
    pub(super) url: String,
}

/// How to reach a node, and to log in to it.
#[derive(Debug)]
struct Endpoint {
    url: Url,
    http: Client,
    /// The last header that logged in, and when it was made.
    authorization: Mutex<Option<(Instant, Option<HeaderValue>)>>,
}

/// A client of all nodes.
#[derive(Clone, Debug)]
pub(super) struct RegistryClient {
    nodes: Vec<NamedUrl>,
    /// By the URLs of the nodes.
    endpoints: Arc<HashMap<String, Endpoint>>,
    /// The login and the certificate authority.
    login: Node,
}

impl RegistryClient {
    /// A client that logs in like this one, if it has sent a request that needed it.
    ///
    /// # Errors
    /// A URL is invalid, or the certificate authority cannot be read.
    pub(super) fn new(nodes: Vec<NamedUrl>, login: &Node) -> anyhow::Result<Self> {
        let endpoints = nodes.iter().map(|node| {
            let url: Url = node.url.parse().with_context(|| format!("the URL of {} is {:?}", node.name, node.url))?;
            let http = login.client_for(&url)?.connect_timeout(CONNECT_WITHIN).timeout(REQUEST_WITHIN).build()?;
            Ok((node.url.clone(), Endpoint { url, http, authorization: Mutex::default() }))
        });
        let endpoints = endpoints.collect::<anyhow::Result<_>>().context("cannot create an HTTP client")?;
        Ok(Self { nodes, endpoints: Arc::new(endpoints), login: login.clone() })
    }

    pub(super) fn nodes(&self) -> &[NamedUrl] {
        &self.nodes
    }

    /// Pushes config, layer and manifest, starting with the node `first`. Returns whether the acknowledgement is
    /// disputed.
    ///
    /// # Errors
    /// No node acknowledged it.
    pub(super) async fn push(&self, first: usize, place: &TagName, image: &TestImage) -> Result<bool, Trouble> {
        for blob in [&image.config, &image.layer] {
            // The manifest is never sent if a blob is missing, so the push had no effect.
            self.push_blob(first, &place.repository, blob).await.map_err(Trouble::failed)?;
        }
        self.put_manifest(first, place, image).await
    }

    /// Points the tag at the manifest, starting with the node `first`. Returns whether the acknowledgement is disputed.
    ///
    /// # Errors
    /// No node acknowledged it.
    pub(super) async fn put_manifest(&self, first: usize, place: &TagName, image: &TestImage) -> Result<bool, Trouble> {
        let path = format!("/v2/{}/manifests/{}", place.repository, place.tag);
        let fill = |request: RequestBuilder| request.header(CONTENT_TYPE, MANIFEST).body(image.manifest.clone());
        Ok(self.send(first, Method::PUT, &path, fill).await?.is_disputed)
    }

    /// Pulls a manifest by tag or digest, and its blobs, starting with the node `first`. Verifies all digests.
    ///
    /// # Errors
    /// No node serves all of it, or a digest is wrong.
    pub(super) async fn pull(&self, first: usize, pull: &Pull<'_>) -> Result<(), Trouble> {
        let (manifest, _) = self.manifest(first, pull.repository, pull.reference).await?;
        expect_digest(&manifest, pull.digest)?;
        for blob in pull.blobs {
            let answer =
                self.send(first, Method::GET, &format!("/v2/{}/blobs/{blob}", pull.repository), |all| all).await?;
            expect_digest(&answer.body, blob)?;
        }
        Ok(())
    }

    /// The bytes of a manifest, and whether the response warns that it may be stale.
    ///
    /// # Errors
    /// No node serves it.
    pub(super) async fn manifest(
        &self,
        first: usize,
        repository: &str,
        reference: &str,
    ) -> Result<(Bytes, bool), Trouble> {
        let path = format!("/v2/{repository}/manifests/{reference}");
        let answer = self.send(first, Method::GET, &path, |request| request.header(ACCEPT, MANIFEST)).await?;
        Ok((answer.body, answer.headers.contains_key(WARNING)))
    }

    /// The first tags of a repository.
    ///
    /// # Errors
    /// No node lists them.
    pub(super) async fn list(&self, first: usize, repository: &str) -> Result<(), Trouble> {
        let answer = self.send(first, Method::GET, &format!("/v2/{repository}/tags/list?n=100"), |all| all).await?;
        match serde_json::from_slice::<serde_json::Value>(&answer.body) {
            Ok(list) if list["tags"].is_array() => Ok(()),
            Ok(_) | Err(_) => Err(Trouble::failed("the list of tags has an unknown format")),
        }
    }

    /// Deletes a repository. Succeeds if it does not exist.
    ///
    /// # Errors
    /// No node deleted it.
    pub(super) async fn delete(&self, first: usize, repository: &str) -> Result<(), Trouble> {
        let path = format!("/api/v1/repositories/{repository}");
        match self.send(first, Method::DELETE, &path, |request| request).await {
            Err(trouble) if trouble.status == Some(StatusCode::NOT_FOUND) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Gets a resource from the first node that serves it.
    ///
    /// # Errors
    /// No node serves it.
    pub(super) async fn get(&self, path: &str) -> Result<Bytes, Trouble> {
        self.send(0, Method::GET, path, |request| request).await.map(|answer| answer.body)
    }

    /// Whether all nodes belong to this cluster. They get no password, because in this network their addresses may belong
    /// to somebody else.
    pub(super) async fn is_in(&self, cluster_id: &str) -> bool {
        let asked = self.nodes.iter().map(async |node| {
            let Some(endpoint) = self.endpoints.get(&node.url) else { return false };
            let Ok(answer) = endpoint.http.get(format!("{}/api/v1/cluster", node.url)).send().await else {
                return false;
            };
            // Nodes that want a login name their cluster here.
            let challenge = answer.headers().get(WWW_AUTHENTICATE).and_then(|challenge| challenge.to_str().ok());
            challenge.is_some_and(|challenge| challenge.contains(cluster_id))
                || read(answer).await.is_ok_and(|body| String::from_utf8_lossy(&body).contains(cluster_id))
        });
        futures::future::join_all(asked).await.into_iter().all(|is_member| is_member)
    }

    /// A client for a single node.
    pub(super) fn only(&self, node: usize) -> Self {
        Self { nodes: self.nodes.get(node).cloned().into_iter().collect(), ..self.clone() }
    }

    /// An upload session belongs to one node. If it breaks, a new upload starts at the next node.
    async fn push_blob(&self, first: usize, repository: &str, blob: &Bytes) -> Result<(), String> {
        let mut last = String::from("there are no nodes");
        for node in self.from(first) {
            match self.push_blob_to(node, repository, blob).await {
                Ok(()) => return Ok(()),
                Err(refusal) => last = refusal.reason,
            }
        }
        Err(last)
    }

    async fn push_blob_to(&self, node: &NamedUrl, repository: &str, blob: &Bytes) -> Result<(), Refusal> {
        let path = format!("/v2/{repository}/blobs/uploads/");
        let opened = self.attempt(node, Method::POST, &path, |request| request.header(CONTENT_LENGTH, 0)).await?;
        let strange = || Refusal {
            status: None,
            is_unsent: false,
            reason: "the response to the upload has no valid Location header".to_owned(),
        };
        let location = opened.headers.get(LOCATION).and_then(|value| value.to_str().ok()).ok_or_else(strange)?;
        let mut location = Url::parse(&node.url).and_then(|url| url.join(location)).map_err(|_| strange())?;
        location.query_pairs_mut().append_pair("digest", &digest(blob));
        let path = format!("{}?{}", location.path(), location.query().unwrap_or_default());
        let fill =
            |request: RequestBuilder| request.header(CONTENT_TYPE, "application/octet-stream").body(blob.clone());
        self.attempt(node, Method::PUT, &path, fill).await.map(drop)
    }

    /// Sends a request to one node after another, until one of them serves or refuses it.
    async fn send(
        &self,
        first: usize,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Acknowledgement, Trouble> {
        let mut is_disputed = false;
        let (mut status, mut reason) = (None, String::from("there are no nodes"));
        for node in self.from(first) {
            let refusal = match self.attempt(node, method.clone(), path, &fill).await {
                Ok(answer) => return Ok(Acknowledgement { is_disputed, ..answer }),
                Err(refusal) => refusal,
            };
            (status, reason) = (refusal.status, refusal.reason);
            match status {
                Some(status) if !is_for_the_next(status) => break,
                Some(_) | None => is_disputed |= !refusal.is_unsent,
            }
        }
        let may_have_happened = is_disputed && method != Method::GET;
        let outcome = if may_have_happened { Outcome::Unknown } else { Outcome::Failed };
        Err(Trouble { outcome, status, reason })
    }

    async fn attempt(
        &self,
        node: &NamedUrl,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> Result<Acknowledgement, Refusal> {
        let request = format!("{method} {}{path}", node.url);
        let lost = |is_unsent, error: anyhow::Error| Refusal {
            status: None,
            is_unsent,
            reason: format!("{request}: {error:#}"),
        };
        let (http, authorization) = self.logged_in(node).await.map_err(|error| lost(true, error))?;
        let mut attempt = fill(http.request(method.clone(), format!("{}{path}", node.url)));
        if let Some(authorization) = authorization {
            attempt = attempt.header(AUTHORIZATION, authorization);
        }
        let answer = attempt.send().await.map_err(|error| lost(error.is_connect(), error.without_url().into()))?;
        let (status, headers) = (answer.status(), answer.headers().clone());
        let body = read(answer).await.map_err(|error| lost(false, error))?;
        if status.is_success() {
            return Ok(Acknowledgement { headers, body: body.into(), is_disputed: false });
        }
        let said: String = String::from_utf8_lossy(&body).chars().take(REASON_MAX_CHARS).collect();
        let reason = format!("{request}: {} {}", status.as_u16(), said.trim());
        Err(Refusal { status: Some(status), is_unsent: false, reason })
    }

    /// The client of a node, and the header that logs in.
    async fn logged_in(&self, node: &NamedUrl) -> anyhow::Result<(&Client, Option<HeaderValue>)> {
        let endpoint = self.endpoints.get(&node.url).context("an unknown node")?;
        let known = endpoint.authorization.lock().clone();
        if let Some((_, authorization)) = known.filter(|(made, _)| made.elapsed() < LOGIN_FOR) {
            return Ok((&endpoint.http, authorization));
        }
        let (login, url, made) = (self.login.clone(), endpoint.url.clone(), Instant::now());
        let authorization = tokio::task::spawn_blocking(move || login.authorization(&url)).await??;
        *endpoint.authorization.lock() = Some((made, authorization.clone()));
        Ok((&endpoint.http, authorization))
    }

    /// All nodes, starting with `first`.
    fn from(&self, first: usize) -> impl Iterator<Item = &NamedUrl> {
        self.nodes.iter().cycle().skip(first % self.nodes.len().max(1)).take(self.nodes.len())
    }
}

/// The destination of a push.
#[derive(Clone, Debug)]
pub(super) struct TagName {
    pub(super) repository: String,
    pub(super) tag: String,
}

/// What to pull, and the expected digests.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pull<'a> {
    pub(super) repository: &'a str,
    /// A tag or a digest.
    pub(super) reference: &'a str,
    /// The expected digest of the manifest.
    pub(super) digest: &'a str,
    pub(super) blobs: &'a [String],
}

/// The body of a response.
async fn read(mut answer: Response) -> anyhow::Result<Vec<u8>> {
    let mut body = Vec::new();
    while let Some(piece) = answer.chunk().await.map_err(reqwest::Error::without_url)? {
        body.extend_from_slice(&piece);
        ensure!(body.len() <= BODY_MAX_BYTES, "the response has more than {BODY_MAX_BYTES} bytes");
    }
    Ok(body)
}

/// Whether another node may be able to serve the request. containerd also tries the next one after these.
fn is_for_the_next(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS || status == StatusCode::REQUEST_TIMEOUT
}

fn expect_digest(bytes: &[u8], wanted: &str) -> Result<(), Trouble> {
    let found = digest(bytes);
    if found == wanted {
        return Ok(());
    }
    Err(Trouble::failed(format!("got {found} instead of {wanted}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nobody() -> RegistryClient {
        // The program does this when it starts. Another test may have done it.
        let _ = rustls::crypto::ring::default_provider().install_default();
        // Nothing listens on these ports.
        let node = |port: u16| NamedUrl { name: format!("n{port}"), url: format!("http://127.0.0.1:{port}") };
        RegistryClient::new(vec![node(1), node(2), node(3)], &Node::default()).expect("a client")
    }

    #[test]
    fn each_node_is_asked_once_beginning_with_the_first() {
        let registry = nobody();
        let names: Vec<&str> = registry.from(4).map(|node| node.name.as_str()).collect();
        assert_eq!(names, ["n2", "n3", "n1"]);
        assert_eq!(registry.only(2).from(7).count(), 1);
    }

    #[tokio::test]
    async fn what_reached_no_node_has_failed_and_is_not_unknown() {
        let image = TestImage::random(&mut rand::rng());
        let place = TagName { repository: "drill/x".to_owned(), tag: "t".to_owned() };
        let trouble = nobody().put_manifest(0, &place, &image).await.expect_err("nobody listens");
        assert_eq!(trouble.outcome, Outcome::Failed, "{}", trouble.reason);
        assert!(trouble.reason.contains("127.0.0.1:3"), "{}", trouble.reason);
    }

    #[test]
    fn only_what_a_node_cannot_do_now_goes_to_the_next() {
        for next in [500, 502, 503, 429, 408] {
            assert!(is_for_the_next(StatusCode::from_u16(next).expect("a status")), "{next}");
        }
        for end in [400, 403, 404, 409, 412] {
            assert!(!is_for_the_next(StatusCode::from_u16(end).expect("a status")), "{end}");
        }
    }
}
