//! The client of a drill. Like containerd with its mirrors, it sends a request to the next node if one does not serve
//! it. With `--through-url`, it has a single address, so every failed request fails its operation.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use bytes::Bytes;
use parking_lot::Mutex;
use registry_client::image::{Image, OCI_MANIFEST, sha256};
use registry_client::{Client, Outcome, Reply, RequestError, Way};
use reqwest::Url;

use super::requests::RequestTally;
use crate::client::api::Node;

/// During an election, a node may hold a request for ten seconds before it responds.
const REQUEST_WITHIN: Duration = Duration::from_secs(12);
const CONNECT_WITHIN: Duration = Duration::from_secs(1);
/// The time limit of a request through the URL, with its connection. An election fits into it. Whatever takes longer is
/// an outage for a user, even if it succeeds in the end.
const THROUGH_URL_WITHIN: Duration = Duration::from_secs(5);
/// How long to log in with the same header. A proof of the cluster secret is valid for a minute.
const LOGIN_FOR: Duration = Duration::from_secs(20);
/// Larger than any expected response.
const BODY_MAX_BYTES: usize = 1 << 20;

/// Where a drill sends its requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// To all members, over connections that stay open.
    Members,
    /// To the address that clients use, each on a new connection.
    ThroughUrl,
}

/// Why an operation was not acknowledged.
#[derive(Clone, Debug)]
pub(crate) struct Trouble {
    pub(crate) outcome: Outcome,
    /// The status of the last response, if there was one.
    pub(crate) status: Option<u16>,
    pub(crate) reason: String,
}

impl Trouble {
    /// It had no effect, and never will.
    fn failed(reason: impl Into<String>) -> Self {
        Self { outcome: Outcome::Failed, status: None, reason: reason.into() }
    }
}

/// How to reach a node, and to log in to it.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) name: String,
    url: Url,
    anonymous: Client,
    login: Node,
    /// The last client that logged in, and when it was made.
    logged_in: Mutex<Option<(Instant, Client)>>,
}

impl Endpoint {
    fn new(name: &str, url: &str, login: &Node, mode: Mode) -> anyhow::Result<Self> {
        let base = url.trim_end_matches('/').to_owned();
        let url: Url = url.parse().with_context(|| format!("the URL of {name} is {url:?}"))?;
        let http = login.client_for(&url, |builder| match mode {
            Mode::Members => builder.connect_timeout(CONNECT_WITHIN),
            // A Service chooses a node for each connection, so one that stays open would hide a dead node.
            Mode::ThroughUrl => builder.connect_timeout(THROUGH_URL_WITHIN).pool_max_idle_per_host(0),
        })?;
        let within = match mode {
            Mode::Members => REQUEST_WITHIN,
            Mode::ThroughUrl => THROUGH_URL_WITHIN,
        };
        let anonymous = Client::over(http, vec![base]).with_timeout(within).with_body_limit(BODY_MAX_BYTES);
        Ok(Self { name: name.to_owned(), url, anonymous, login: login.clone(), logged_in: Mutex::default() })
    }

    async fn client(&self) -> anyhow::Result<Client> {
        let known = self.logged_in.lock().clone();
        if let Some((_, client)) = known.filter(|(made, _)| made.elapsed() < LOGIN_FOR) {
            return Ok(client);
        }
        let login = self.login.clone();
        let url = self.url.clone();
        let made = Instant::now();
        let client = match tokio::task::spawn_blocking(move || login.authorization(&url)).await?? {
            Some(header) => self.anonymous.authorized(header.to_str()?),
            None => self.anonymous.clone(),
        };
        *self.logged_in.lock() = Some((made, client.clone()));
        Ok(client)
    }
}

/// A client of all nodes. Each operation starts with the node `first`.
#[derive(Clone, Debug)]
pub(crate) struct FailoverClient {
    pub(crate) nodes: Vec<Arc<Endpoint>>,
    pub(crate) mode: Mode,
    tally: Option<Arc<Mutex<RequestTally>>>,
}

impl FailoverClient {
    /// A client of nodes, given by name and URL. It logs in like `login`, if that has sent a request that needed it.
    pub(crate) fn new<'a>(
        nodes: impl Iterator<Item = (&'a str, &'a str)>,
        login: &Node,
        mode: Mode,
    ) -> anyhow::Result<Self> {
        let nodes = nodes.map(|(name, url)| Endpoint::new(name, url, login, mode).map(Arc::new));
        Ok(Self {
            nodes: nodes.collect::<anyhow::Result<_>>().context("cannot create an HTTP client")?,
            mode,
            tally: None,
        })
    }

    /// Makes this client add its requests to the tally.
    pub(crate) fn counted_in(self, tally: Option<Arc<Mutex<RequestTally>>>) -> Self {
        Self { tally, ..self }
    }

    /// A client for a single node.
    pub(crate) fn only(&self, node: usize) -> Self {
        Self { nodes: self.nodes.get(node).cloned().into_iter().collect(), ..self.clone() }
    }

    /// Pushes the blobs and the manifest. Returns whether the acknowledgement is disputed.
    pub(crate) async fn push(&self, first: usize, place: &TagName, image: &Image) -> Result<bool, Trouble> {
        for blob in &image.blobs {
            let uploaded = self.upload(first, &place.repository, blob).await;
            // Without its manifest, a push has no effect.
            uploaded.map_err(|trouble| Trouble { outcome: Outcome::Failed, ..trouble })?;
        }
        self.put_manifest(first, place, image).await
    }

    async fn upload(&self, first: usize, repository: &str, blob: &Bytes) -> Result<(), Trouble> {
        match self.mode {
            // An upload session belongs to one node. If it breaks, a new upload starts at the next node.
            Mode::Members => {
                let upload = |client: Client| async move {
                    let pushed = client.push_blob(repository, blob, Way::Put).await;
                    pushed.map_err(|error| RequestError::BeforeTheName(Box::new(error)))
                };
                self.send(first, upload).await.map(drop)
            }
            // Each of the two requests is counted, with its own start.
            Mode::ThroughUrl => {
                let open = |client: Client| async move { client.open_upload(repository).await };
                let location = &self.send(first, open).await?.0;
                let digest = &sha256(blob);
                let close = |client: Client| async move {
                    client.close_upload(location, digest, blob.clone()).await?.expect(&[201])
                };
                self.send(first, close).await.map(drop)
            }
        }
    }

    /// Points the tag at the manifest. Returns whether the acknowledgement is disputed.
    pub(crate) async fn put_manifest(&self, first: usize, place: &TagName, image: &Image) -> Result<bool, Trouble> {
        let put = |client: Client| async move {
            client
                .put_manifest(&place.repository, &place.tag, OCI_MANIFEST, image.manifest.clone())
                .await?
                .expect(&[201])
        };
        self.send(first, put).await.map(|(_, is_disputed)| is_disputed)
    }

    /// Pulls a manifest by tag or digest, and its blobs. Verifies all digests.
    pub(crate) async fn pull(&self, first: usize, pull: &Pull<'_>) -> Result<(), Trouble> {
        let Pull { repository, reference, digest, blobs } = *pull;
        self.read(first, |client| async move { client.pull_manifest(repository, reference, digest).await }).await?;
        for blob in blobs {
            self.read(first, |client| async move { client.pull_blob(repository, blob).await }).await?;
        }
        Ok(())
    }

    /// Gets the manifest that a tag points at.
    pub(crate) async fn manifest(&self, first: usize, repository: &str, tag: &str) -> Result<Reply, Trouble> {
        self.read(first, |client| async move { client.manifest(repository, tag).await?.expect(&[200]) }).await
    }

    /// Lists the first tags of a repository.
    pub(crate) async fn list(&self, first: usize, repository: &str) -> Result<(), Trouble> {
        let list = self.get(first, &format!("/v2/{repository}/tags/list?n=100")).await?.json();
        list["tags"].as_array().map(drop).ok_or_else(|| Trouble::failed("the list of tags has an unknown format"))
    }

    /// Deletes a repository. Succeeds if it does not exist.
    pub(crate) async fn delete(&self, first: usize, repository: &str) -> Result<(), Trouble> {
        let path = &format!("/api/v1/repositories/{repository}");
        self.send(first, |client| async move { client.delete(path).await?.expect(&[200, 404]) }).await.map(drop)
    }

    /// Gets any resource.
    pub(crate) async fn get(&self, first: usize, path: &str) -> Result<Reply, Trouble> {
        self.read(first, |client| async move { client.get(path).await?.expect(&[200]) }).await
    }

    /// Whether all nodes belong to this cluster. They get no password, because in this network their addresses may belong
    /// to somebody else.
    pub(crate) async fn is_in(&self, cluster_id: &str) -> bool {
        let asked = self.nodes.iter().map(|node| node.anonymous.get("/api/v1/cluster"));
        // Nodes that want a login name their cluster in the challenge.
        let is_member = |reply: Reply| reply.header("www-authenticate").unwrap_or(&reply.text()).contains(cluster_id);
        futures::future::join_all(asked).await.into_iter().all(|reply| reply.is_ok_and(is_member))
    }

    /// Sends a request that changes nothing, so that its outcome is never unknown.
    async fn read<T, F>(&self, first: usize, request: impl Fn(Client) -> F) -> Result<T, Trouble>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let read = self.send(first, request).await;
        read.map(|(answer, _)| answer).map_err(|trouble| Trouble { outcome: Outcome::Failed, ..trouble })
    }

    /// Like [`Self::try_each`], and counts the request.
    async fn send<T, F>(&self, first: usize, request: impl Fn(Client) -> F) -> Result<(T, bool), Trouble>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let began = Instant::now();
        let sent = self.try_each(first, request).await;
        if let Some(tally) = &self.tally {
            tally.lock().add(began, began.elapsed(), sent.is_ok());
        }
        sent
    }

    /// Sends a request to one node after another, until one of them serves or refuses it. Also returns whether the
    /// response is disputed: an earlier attempt may still take effect later, and then it is no longer true.
    async fn try_each<T, F>(&self, first: usize, request: impl Fn(Client) -> F) -> Result<(T, bool), Trouble>
    where
        F: Future<Output = Result<T, RequestError>>,
    {
        let mut trouble = Trouble::failed("there are no nodes");
        for node in self.from(first) {
            let sent = match node.client().await {
                Ok(client) => request(client).await,
                Err(error) => {
                    trouble.status = None;
                    trouble.reason = format!("cannot log in to {}: {error:#}", node.name);
                    continue;
                }
            };
            let error = match sent {
                Ok(answer) => return Ok((answer, trouble.outcome == Outcome::Unknown)),
                Err(error) => error,
            };
            trouble.status = error.status();
            trouble.reason = error.to_string();
            match error {
                RequestError::Wrong(_) => break,
                RequestError::Refused { status, .. } if !is_for_the_next(status) => break,
                RequestError::Lost { is_unsent: true, .. } | RequestError::BeforeTheName(_) => {}
                RequestError::Refused { .. } | RequestError::Lost { .. } => trouble.outcome = Outcome::Unknown,
            }
        }
        Err(trouble)
    }

    /// All nodes, starting with `first`.
    fn from(&self, first: usize) -> impl Iterator<Item = &Arc<Endpoint>> {
        self.nodes.iter().cycle().skip(first % self.nodes.len().max(1)).take(self.nodes.len())
    }
}

/// The destination of a push.
#[derive(Clone, Debug)]
pub(crate) struct TagName {
    pub(crate) repository: String,
    pub(crate) tag: String,
}

/// What to pull, and the expected digests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pull<'a> {
    pub(crate) repository: &'a str,
    /// A tag or a digest.
    pub(crate) reference: &'a str,
    /// The expected digest of the manifest.
    pub(crate) digest: &'a str,
    pub(crate) blobs: &'a [String],
}

/// Whether another node may be able to serve the request. containerd also tries the next one after these.
fn is_for_the_next(status: u16) -> bool {
    matches!(status, 408 | 429 | 500..)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nobody() -> FailoverClient {
        // The program does this when it starts. Another test may have done it.
        let _ = crate::peers::secret::crypto_provider().install_default();
        // Nothing listens on these ports.
        let nodes = [("n1", "http://127.0.0.1:1"), ("n2", "http://127.0.0.1:2"), ("n3", "http://127.0.0.1:3")];
        FailoverClient::new(nodes.into_iter(), &Node::default(), Mode::Members).expect("a client")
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
        let image = Image::mixed(&mut rand::rng());
        let place = TagName { repository: "drill/x".to_owned(), tag: "t".to_owned() };
        let trouble = nobody().put_manifest(0, &place, &image).await.expect_err("nobody listens");
        assert_eq!(trouble.outcome, Outcome::Failed, "{}", trouble.reason);
        assert!(trouble.reason.contains("127.0.0.1:3"), "{}", trouble.reason);
    }

    #[test]
    fn only_what_a_node_cannot_do_now_goes_to_the_next() {
        for next in [500, 502, 503, 429, 408] {
            assert!(is_for_the_next(next), "{next}");
        }
        for end in [400, 403, 404, 409, 412] {
            assert!(!is_for_the_next(end), "{end}");
        }
    }
}
