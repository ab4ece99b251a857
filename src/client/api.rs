//! The HTTP client of the subcommands that talk to a running node.

mod failure;
mod local;
mod sent_login;
mod stored;
mod waiting;

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::network::ConnectionFailure;
use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderValue, WARNING, WWW_AUTHENTICATE};
use reqwest::{Certificate, Client, ClientBuilder, Method, Request, RequestBuilder, Response, StatusCode, Url};
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::password::UserOption;
use crate::access::token::operator_proof;
use crate::http::freshness::STALE_WARNING;
use crate::http::guard::{FLOTILLA_CLUSTER, FLOTILLA_NOT_READY};
use crate::peers::secret;
use crate::process::outgoing;
use crate::terminal::output::complain;
use crate::values::pem::{self, Pem};
use crate::values::timestamp::now;
use failure::UnusableSecret;
use waiting::WaitError;

pub(crate) use failure::{
    Failure, GaveUp, NoAnswer, PAUSE, RETRY_TIMEOUT, accepted, if_not_admin, refusal, succeeded, with_retries,
};
pub(crate) use local::{CONFIG_FILE, ConfiguredNode};

/// Time limit for connecting, and for the startup probe.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// For how long a proof is sent again, because reading the secret takes a millisecond.
const PROOF_REUSED_FOR: Duration = Duration::from_secs(1);

/// Where a node with the default settings listens.
static DEFAULT_URLS: LazyLock<Vec<Url>> = LazyLock::new(|| {
    let local = ["http://127.0.0.1:5000", "https://127.0.0.1:5000"];
    local.iter().filter_map(|url| url.parse().ok()).collect()
});

/// The nodes to send requests to.
#[derive(Debug, Clone, Default)]
pub(crate) struct Node {
    /// The first one that answers is used. Without any, it is the registry of the login, or the node on this machine.
    urls: Vec<Url>,

    user: Option<UserOption>,

    /// The file with the cluster secret, which proves that the user is an administrator.
    secret_file: Option<PathBuf>,

    /// A file with further certificate authorities.
    node_ca: Option<PathBuf>,

    /// Whether to use neither the cluster secret in its default place nor a stored login.
    has_no_defaults: bool,

    /// Whether the cluster secret in its default place belongs to another cluster.
    is_other_site: bool,

    /// The certificate authority that a `follow` document has for these nodes, in PEM format.
    declared_ca: Option<String>,

    learned: Arc<Learned>,
}

/// What earlier requests have shown, so that further ones are faster.
#[derive(Debug, Default)]
struct Learned {
    /// One client for each URL.
    clients: Mutex<HashMap<Url, Client>>,
    /// The position of the URL that answered last.
    answered: AtomicUsize,
    /// Whether any node has answered, so that the URLs are right.
    was_reached: AtomicBool,
    /// Whether a warning was printed.
    warned: AtomicBool,
    /// How many responses were used although their node had no quorum.
    stale_responses: AtomicUsize,
    /// Whether a node was asked for the id of its cluster.
    probed: AtomicBool,
    /// The cluster that asked for a proof.
    cluster: OnceLock<Uuid>,
    stored: stored::StoredLogins,
    proof: Mutex<Option<SentProof>>,
}

/// The last proof of the cluster secret.
#[derive(Debug)]
struct SentProof {
    cluster: Uuid,
    /// Since the Unix epoch.
    made: Duration,
    header: HeaderValue,
}

/// Where `flotilla serve` stores the cluster secret by default.
pub(crate) const SECRET_FILE: &str = "data/cluster.secret";

impl Node {
    /// The nodes that a user has named. What is missing gets its default.
    pub(crate) fn new(
        urls: Vec<Url>,
        user: Option<UserOption>,
        secret_file: Option<PathBuf>,
        node_ca: Option<PathBuf>,
    ) -> Self {
        Self { urls, user, secret_file, node_ca, ..Self::default() }
    }

    /// A node on this machine, to which the secret file proves that its user is an administrator.
    pub(crate) fn with_secret(url: &str, secret_file: PathBuf) -> Option<Self> {
        Some(Self { urls: vec![url.parse().ok()?], secret_file: Some(secret_file), ..Self::default() })
    }

    /// Another node, to which the same user logs in.
    pub(crate) fn at(&self, url: &str) -> Option<Self> {
        Some(Self { urls: vec![url.parse().ok()?], learned: Arc::default(), ..self.resolved() })
    }

    /// The same nodes, with a token or the key of a restore in place of the login.
    pub(crate) fn with_login(&self, name: &str, key: &str) -> Self {
        Self { user: Some(UserOption::new(name, key)), ..self.resolved() }
    }

    /// A copy that names its URLs and the secret of the local node, so that it keeps them when another field changes.
    fn resolved(&self) -> Self {
        let secret_file = self.local().map(|local| &local.secret_file).or(self.secret_file.as_ref()).cloned();
        Self { urls: self.urls().to_vec(), secret_file, ..self.clone() }
    }

    /// Makes the next request read the certificate authority again, and connect anew, perhaps to another node.
    pub(crate) fn reconnect(&self) {
        self.learned.clients.lock().clear();
    }

    /// Another site. The same user logs in there, but it has a cluster secret and a certificate authority of its own.
    pub(crate) fn other_site(&self, urls: Vec<Url>, ca: Option<String>, secret_file: Option<PathBuf>) -> Self {
        let user = if secret_file.is_some() { None } else { self.user.clone() };
        Self { urls, user, secret_file, declared_ca: ca, is_other_site: true, ..Self::default() }
    }

    /// The URLs from the command line, or those of the chosen registry, or the default ones.
    pub(crate) fn urls(&self) -> &[Url] {
        if let Some(local) = self.local() {
            return &local.urls;
        }
        if self.urls.is_empty() {
            self.chosen().map_or(&DEFAULT_URLS, |chosen| chosen.address.urls())
        } else {
            &self.urls
        }
    }

    /// Sends a request to the first node that answers. `path` includes the query. Unless `fill` sets a time limit, this
    /// waits for as long as the node makes progress, and shows that.
    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        self.open_request(fill(self.new_request(method, path)?)).await
    }

    fn new_request(&self, method: Method, path: &str) -> anyhow::Result<RequestBuilder> {
        self.check_choice()?;
        let first = self.urls().first().context("--url is empty")?;
        Ok(self.client(first)?.request(method, joined(first, path)?))
    }

    /// The part of [`Self::open`] that is not compiled again for each caller.
    async fn open_request(&self, request: RequestBuilder) -> anyhow::Result<Response> {
        let mut response = self.execute(request.build()?).await?;
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(login) = self.sent_login(response.url())
        {
            response.extensions_mut().insert(login);
        }
        Ok(response)
    }

    /// Sends a request for the first node to the first one that answers.
    async fn execute(&self, mut request: Request) -> anyhow::Result<Response> {
        if let Some(mut proven) = request.try_clone()
            && let Some((cluster, proof)) = self.first_proof().await
        {
            proven.headers_mut().insert(AUTHORIZATION, proof);
            let answer = self.try_each(proven).await?;
            // Otherwise the secret is that of another cluster, but the request may need no login.
            if answer.status() != StatusCode::UNAUTHORIZED {
                self.learned.cluster.get_or_init(|| cluster);
                return Ok(answer);
            }
        }
        // A stored login is only for one host, so it is added for each attempt.
        if !self.uses_stored_logins()
            && let Some(authorization) = self.authorization(request.url())?
        {
            request.headers_mut().insert(AUTHORIZATION, authorization);
        }
        let again = request.try_clone();
        let answer = self.try_each(request).await?;
        if answer.status() != StatusCode::UNAUTHORIZED || self.user.is_some() {
            return Ok(answer);
        }
        if self.own_login().is_some() {
            return self.after_refusal(answer, again).await;
        }
        let challenge = answer.headers().get(WWW_AUTHENTICATE).and_then(|challenge| challenge.to_str().ok());
        let service = challenge.and_then(|challenge| challenge.split_once("service=\"")?.1.split('"').next());
        if let Some(cluster) = service.and_then(|service| service.parse().ok()) {
            self.learned.cluster.get_or_init(|| cluster);
        }
        ensure!(self.secret_file.is_none() || is_private(answer.url()), UnusableSecret::PlainHttp);
        match (again, self.proof(answer.url())?) {
            (Some(mut request), Some(proof)) => {
                request.headers_mut().insert(AUTHORIZATION, proof);
                let answer = self.try_each(request).await?;
                ensure!(answer.status() != StatusCode::UNAUTHORIZED, UnusableSecret::refused_in(&answer));
                Ok(answer)
            }
            _ => Ok(answer),
        }
    }

    /// The id of the cluster and a proof of its secret, before the first request. A refusal names the cluster as well,
    /// but it would be recorded in the audit log.
    async fn first_proof(&self) -> Option<(Uuid, HeaderValue)> {
        if self.has_login() || self.learned.probed.swap(true, Ordering::Relaxed) || self.secret_file().is_none() {
            return None;
        }
        let mut probe = Request::new(Method::GET, joined(self.urls().first()?, "/startupz").ok()?);
        *probe.timeout_mut() = Some(CONNECT_TIMEOUT);
        let answer = self.try_each(probe).await.ok()?;
        let cluster = answer.headers().get(FLOTILLA_CLUSTER)?.to_str().ok()?.parse().ok()?;
        Some((cluster, self.proof_for(cluster, answer.url()).ok()??))
    }

    /// Whether a user was named, a login is stored, or a node has asked for a login.
    pub(crate) fn has_login(&self) -> bool {
        self.user.is_some() || self.learned.cluster.get().is_some() || self.own_login().is_some()
    }

    /// The header that logs in to a node: with the name and password, or with a proof of the cluster secret, which is
    /// valid for a minute. `None` if there is neither, or if no node has asked for a login yet. Reads a file.
    pub(crate) fn authorization(&self, url: &Url) -> anyhow::Result<Option<HeaderValue>> {
        match &self.user {
            Some(user) => Ok(Some(HeaderValue::try_from(format!("Basic {}", STANDARD.encode(user.credentials())))?)),
            None => Ok(self.proof(url)?.or_else(|| self.stored_authorization(url))),
        }
    }

    /// Proves that this machine has the cluster secret; `None` if it does not, or if no node asked for it yet.
    fn proof(&self, url: &Url) -> anyhow::Result<Option<HeaderValue>> {
        self.learned.cluster.get().map_or(Ok(None), |cluster| self.proof_for(*cluster, url))
    }

    fn proof_for(&self, cluster: Uuid, url: &Url) -> anyhow::Result<Option<HeaderValue>> {
        if !is_private(url) {
            return Ok(None);
        }
        let Some(file) = self.secret_file() else { return Ok(None) };
        let mut last = self.learned.proof.lock();
        if let Some(last) = &*last
            && last.cluster == cluster
            && last.made.abs_diff(now()) < PROOF_REUSED_FOR
        {
            return Ok(Some(last.header.clone()));
        }
        let made = now();
        let proof = operator_proof(&secret::read(file)?, cluster, made.as_millis() as u64);
        let header = HeaderValue::try_from(format!("Bearer {proof}"))?;
        *last = Some(SentProof { cluster, made, header: header.clone() });
        Ok(Some(header))
    }

    fn secret_file(&self) -> Option<&Path> {
        self.named_secret_file().or_else(|| Some(&self.local()?.secret_file))
    }

    /// The secret of an option, or the one in the current directory.
    fn named_secret_file(&self) -> Option<&Path> {
        let default =
            Some(Path::new(SECRET_FILE)).filter(|file| !self.has_no_defaults && !self.is_other_site && file.exists());
        self.secret_file.as_deref().or(default)
    }

    fn client(&self, url: &Url) -> anyhow::Result<Client> {
        if let Some(client) = self.learned.clients.lock().get(url) {
            return Ok(client.clone());
        }
        let client = self.client_for(url, |builder| builder.connect_timeout(CONNECT_TIMEOUT))?;
        self.learned.clients.lock().insert(url.clone(), client.clone());
        Ok(client)
    }

    /// A client that trusts the certificate of the node with this URL, with the settings that `configure` makes. Reads files.
    pub(crate) fn client_for(
        &self,
        url: &Url,
        configure: impl Fn(ClientBuilder) -> ClientBuilder,
    ) -> anyhow::Result<Client> {
        let authority = match (&self.node_ca, self.secret_file()) {
            _ if url.scheme() == "http" => Vec::new(),
            _ if self.declared_ca.is_some() => {
                Pem::parse(self.declared_ca.as_deref().unwrap_or_default().as_bytes())?.certificates()?
            }
            (Some(file), _) => pem::certificates(file)?,
            (None, Some(file)) => Pem::parse(secret::read(file)?.authority.as_bytes())?.certificates()?,
            (None, None) => match self.remembered(url).and_then(|registry| registry.ca.as_ref()) {
                Some(authority) => Pem::parse(authority.as_bytes())?.certificates()?,
                None => Vec::new(),
            },
        };
        let authority = authority.iter().map(|found| Certificate::from_der(found)).collect::<Result<Vec<_>, _>>()?;
        // A proxy would connect to its own machine instead of this one.
        Ok(outgoing::client(authority, |builder| {
            configure(if is_loopback(url) { builder.no_proxy() } else { builder })
        })?)
    }

    /// Sends a request for the first node to each node until one answers. A request with a stream as its body can only
    /// be sent once.
    async fn try_each(&self, request: Request) -> anyhow::Result<Response> {
        let method = request.method().clone();
        let is_read = method == Method::GET;
        // Callers with their own limit also repeat a request by themselves.
        let explains_loss = !method.is_safe() && !waiting::has_own_limit(&request);
        let first = self.urls().first().context("--url is empty")?;
        let path = request.url().path().trim_start_matches(first.path().trim_end_matches('/'));
        let path = request.url().query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
        let mut silent = Vec::new();
        let mut unready = None;
        let mut stale = None;
        let mut is_listening = false;
        let mut was_working = false;
        let is_proof =
            request.headers().get(AUTHORIZATION).is_some_and(|value| value.as_bytes().starts_with(b"Bearer"));
        let mut request = Some(request);
        let answered = self.learned.answered.load(Ordering::Relaxed);
        for (number, url) in self.urls().iter().enumerate().cycle().skip(answered).take(self.urls().len()) {
            // Whoever can read a proof is an administrator for a minute.
            if is_proof && !is_private(url) {
                silent.push(format!(
                    "{} (the cluster secret is only used with https://)",
                    url.as_str().trim_end_matches('/')
                ));
                continue;
            }
            let copy = request.as_ref().and_then(Request::try_clone);
            let Some(mut attempt) = copy.or_else(|| request.take()) else { break };
            *attempt.url_mut() = joined(url, &path)?;
            attempt.headers_mut().extend(self.stored_authorization(url).map(|login| (AUTHORIZATION, login)));
            match waiting::exchange(&self.client(url)?, attempt).await {
                Ok(answer) if answer.headers().contains_key(FLOTILLA_NOT_READY) => unready = Some(answer),
                Ok(answer) if is_read && answer.headers().get_all(WARNING).iter().any(|text| text == STALE_WARNING) => {
                    stale.get_or_insert((number, answer));
                    // Once no node had a quorum, asking them all again would only take time.
                    if self.stale_responses() > 0 {
                        break;
                    }
                }
                Ok(answer) => {
                    self.learned.answered.store(number, Ordering::Relaxed);
                    self.learned.was_reached.store(true, Ordering::Relaxed);
                    self.show_warning(&answer);
                    return Ok(answer);
                }
                Err(error) => {
                    silent.push(format!("{} ({})", url.as_str().trim_end_matches('/'), self.cause(url, &error)));
                    is_listening |= error.is_from_another_server();
                    was_working |= error.has_begun();
                    // Changes are only sent again if they did not reach a node.
                    if !is_read && error.may_have_arrived() {
                        self.learned.answered.store((number + 1) % self.urls().len(), Ordering::Relaxed);
                        if explains_loss && !is_listening {
                            let outlook = error.outlook(&method, &path);
                            bail!(NoAnswer(format!("No answer from {}. {outlook}", silent.join(" or "))));
                        }
                        unready = None;
                        break;
                    }
                }
            }
        }
        if let Some((number, answer)) = stale {
            self.learned.answered.store(number, Ordering::Relaxed);
            self.learned.stale_responses.fetch_add(1, Ordering::Relaxed);
            self.show_warning(&answer);
            return Ok(answer);
        }
        if let Some(answer) = unready {
            return Ok(answer);
        }
        let is_right_url = is_listening || was_working || self.learned.was_reached.load(Ordering::Relaxed);
        let advice = if is_right_url || self.has_no_defaults { "" } else { self.advice_without_answer() };
        let outcome = if is_listening { "Cannot connect to" } else { "No answer from" };
        bail!(NoAnswer(format!("{outcome} {}{advice}", silent.join(" or "))))
    }

    /// How to reach a node that runs, as a sentence to append.
    fn advice_without_answer(&self) -> &'static str {
        if self.urls.is_empty() && self.chosen().is_some() {
            ". This is the registry of `flotilla login`; --url specifies another node"
        } else if self.local().is_some() {
            ". Start the node on this machine, or name another with --url"
        } else {
            ". Use --url or FLOTILLA_URL to specify a running node, or run `flotilla login URL`"
        }
    }

    /// Why a request to this URL failed. The advice for an unknown certificate depends on the authority that was used.
    fn cause(&self, url: &Url, error: &WaitError) -> String {
        let WaitError::Request(error) = error else { return error.to_string() };
        let failure = ConnectionFailure::of(error);
        let authority = match (&self.node_ca, self.secret_file()) {
            _ if failure != ConnectionFailure::UnknownAuthority => return cause(error),
            _ if self.declared_ca.is_some() => "the CA of the `follow` document".to_owned(),
            (Some(file), _) => format!("the CA in {}", file.display()),
            (None, Some(file)) => {
                return format!(
                    "its certificate is not from the CA in {}: use the secret of this cluster, or name the CA \
                     with --node-ca or FLOTILLA_CA",
                    file.display()
                );
            }
            (None, None) if self.remembered(url).is_some_and(|registry| registry.ca.is_some()) => {
                "the CA that `flotilla login` got with --node-ca".to_owned()
            }
            (None, None) => return cause(error),
        };
        format!(
            "{failure}. Either {authority} is the wrong one, or `tls.cert` on the node lacks the intermediate certificates: \
             `flotilla check-config` there shows that"
        )
    }

    /// How many responses so far have come from a node without a quorum.
    pub(crate) fn stale_responses(&self) -> usize {
        self.learned.stale_responses.load(Ordering::Relaxed)
    }

    /// Prints the warning of a node without a quorum, once.
    fn show_warning(&self, answer: &Response) {
        let warning = answer.headers().get(WARNING).and_then(|warning| warning.to_str().ok()?.split('"').nth(1));
        if let Some(warning) = warning
            && !self.learned.warned.swap(true, Ordering::Relaxed)
        {
            complain(format_args!("warning: {warning}"));
        }
    }

    /// Sends a request and expects a success status.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        let request = fill(self.new_request(method, path)?);
        accepted(self.open_request(request).await?).await
    }

    /// Like [`Self::send`], but tells whether a repeated request may succeed.
    pub(crate) async fn attempt(
        &self,
        method: Method,
        path: &str,
        fill: impl FnOnce(RequestBuilder) -> RequestBuilder,
    ) -> Result<Response, Failure> {
        succeeded(self.open(method, path, fill).await.map_err(Failure::Temporary)?).await
    }

    /// Repeats a request [for a while](with_retries), and parses its response; `None` if that has one of the `absent` statuses.
    pub(crate) async fn json_with_retries<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        fill: impl Fn(RequestBuilder) -> RequestBuilder,
        absent: &[StatusCode],
    ) -> anyhow::Result<Option<T>> {
        with_retries(async || {
            let response = self.open(method.clone(), path, |request| fill(request).timeout(RETRY_TIMEOUT)).await;
            let response = response.map_err(Failure::Temporary)?;
            if absent.contains(&response.status()) {
                return Ok(None);
            }
            succeeded(response).await?.json().await.map_err(|error| Failure::Temporary(error.into()))
        })
        .await
    }

    /// Gets a JSON document, and the path of the next page if there is one.
    ///
    /// # Errors
    /// The request fails or is refused, or the response has another format.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> anyhow::Result<(T, Option<String>)> {
        self.page(path).await.map_err(Failure::into_error)
    }

    /// Like [`Self::get`], but tells whether a repeated request may succeed.
    pub(crate) async fn page<T: DeserializeOwned>(&self, path: &str) -> Result<(T, Option<String>), Failure> {
        let answer = self.attempt(Method::GET, path, |request| request).await?;
        let next = answer.headers().get("link").and_then(|link| link.to_str().ok()).and_then(next_of);
        let bytes = answer.bytes().await.map_err(|error| Failure::Temporary(error.without_url().into()))?;
        let parsed = serde_json::from_slice(&bytes)
            .context("cannot parse the response: is the node running a different version of Flotilla?");
        Ok((parsed.map_err(Failure::Final)?, next))
    }
}

/// Whether nobody on the network can read a request to this URL.
pub(crate) fn is_private(url: &Url) -> bool {
    url.scheme() == "https" || is_loopback(url)
}

fn is_loopback(url: &Url) -> bool {
    matches!(url.host_str(), Some("127.0.0.1" | "localhost" | "[::1]"))
}

fn joined(url: &Url, path: &str) -> anyhow::Result<Url> {
    Ok(format!("{}{path}", url.as_str().trim_end_matches('/')).parse()?)
}

/// The cause of a failed request, such as `connection refused`, with what to do about it.
fn cause(error: &reqwest::Error) -> String {
    let failure = ConnectionFailure::of(error);
    let advice = match failure {
        ConnectionFailure::UnknownAuthority => ": name the CA with --node-ca or FLOTILLA_CA",
        ConnectionFailure::Expired(_) => {
            ": if the clock of this machine is right, `flotilla check-config` on the node names the certificate to renew"
        }
        ConnectionFailure::NotValidYet(_) => ": compare the clocks of this machine and the node",
        ConnectionFailure::WrongName(_) => ": use one of its names, or add this one to `tls.names`",
        ConnectionFailure::NotHttps => ": try http://",
        ConnectionFailure::NotHttp => ": try https://, with the port of `listen`",
        ConnectionFailure::Handshake(_) => ": if this is the peer port, use the port of `listen`",
        _ => "",
    };
    format!("{}{advice}", outgoing::explain(&failure))
}

/// The path in a `Link` header with `rel="next"`.
fn next_of(link: &str) -> Option<String> {
    let (path, parameters) = link.strip_prefix('<')?.split_once('>')?;
    parameters.contains("rel=\"next\"").then(|| path.to_owned())
}

/// Runs a subcommand that uses the network.
pub(crate) fn run<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    // Boxed, so that the runtime is not compiled again for each command.
    let work: LocalBoxFuture<'_, _> = Box::pin(work);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_page_is_read_from_its_link() {
        assert_eq!(
            next_of("</v2/a/tags/list?n=2&last=b>; rel=\"next\"").as_deref(),
            Some("/v2/a/tags/list?n=2&last=b")
        );
        assert_eq!(next_of("</x>; rel=\"prev\""), None);
    }
}
