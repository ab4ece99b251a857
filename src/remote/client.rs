//! Sends one request to another registry: follows its redirects, and logs in if it demands that.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, HeaderMap};
use reqwest::redirect::Policy;
use reqwest::{Method, Response, StatusCode, Url};

use super::addresses::Addresses;
use super::login::{Authorization, Logins, token_url};
use super::outages::{Outage, Outages};
use super::response::{ANSWER_MAX, RESPONSE_TIMEOUT, accepted, read, refused, unreachable};
use super::{Metrics, RemoteError};
use crate::documents::authorities;
use crate::documents::upstreams::Upstream;
use crate::values::credentials::{DockerConfig, NoCredentials};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a response may take if an operator waits for it. Some registries take long to list what they have.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(120);

/// The most redirects of one request. Registries use one or two to reach their storage.
const REDIRECTS_MAX: usize = 5;

/// What requests have shown. It outlives a client, which is replaced when the settings change. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct Observed {
    pub(crate) metrics: Metrics,
    pub(crate) outages: Outages,
}

/// A client for some registries.
pub(crate) struct RemoteClient {
    /// The upstreams that it was made for.
    pub(crate) upstreams: Arc<[Upstream]>,
    /// A client for each `ca`, because an authority only counts for its own upstreams.
    http: HashMap<Option<String>, reqwest::Result<reqwest::Client>>,
    addresses: Arc<Addresses>,
    is_operator: bool,
    logins: Logins,
    /// The registries for which the log has said that their credentials are not used.
    anonymous: Mutex<HashSet<String>>,
    observed: Observed,
}

/// A request, except for its path.
pub(super) struct RemoteRequest<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) method: Method,
    pub(super) headers: HeaderMap,
    /// The repository, by which credentials are chosen.
    pub(super) image: &'a str,
    /// What a token is needed for, as the distribution token specification writes it.
    pub(super) scope: String,
}

impl RemoteClient {
    /// `is_operator`: whether an operator runs it, as with `flotilla import`. Then it may use private addresses, and its
    /// errors contain the names of files.
    pub(crate) fn new(upstreams: Arc<[Upstream]>, observed: Observed, is_operator: bool) -> Self {
        let addresses = Arc::new(Addresses::of(&upstreams));
        let client = |upstream: &Upstream| {
            let known = addresses.clone();
            let redirects =
                Policy::custom(move |attempt| match known.check_redirect(attempt.previous().last(), attempt.url()) {
                    Err(error) if !is_operator => attempt.error(error),
                    _ if attempt.previous().len() > REDIRECTS_MAX => attempt.error("too many redirects"),
                    _ => attempt.follow(),
                });
            let client = reqwest::Client::builder()
                .tls_certs_merge(authorities::certificates(upstream.ca.as_deref())?)
                .user_agent(concat!("flotilla/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(redirects);
            match is_operator {
                // Nodes have a limit of their own.
                true => client.read_timeout(OPERATOR_TIMEOUT).build(),
                false => client.dns_resolver(addresses.clone()).build(),
            }
        };
        let mut http = HashMap::new();
        for upstream in upstreams.iter() {
            http.entry(upstream.ca.clone()).or_insert_with(|| client(upstream));
        }
        Self { upstreams, http, addresses, is_operator, logins: Logins::new(), anonymous: Mutex::default(), observed }
    }

    /// Sends a request for a path after `/v2/`.
    ///
    /// # Errors
    /// The registry cannot be reached, or refuses.
    pub(super) async fn send(&self, request: &RemoteRequest<'_>, path: &str) -> Result<Response, RemoteError> {
        let result = Box::pin(self.send_with_login(request, path)).await;
        self.observed.outages.note(request.upstream, request.image, path, &result);
        result
    }

    /// Repeats the last failed request to each registry, because clients may only ask other nodes from now on. A registry
    /// that limits requests gets none.
    pub(crate) async fn check_outages(&self) {
        let outages = self.observed.outages.current(&self.upstreams);
        let repeated = outages.iter().filter(|outage| !outage.error.is_limit()).map(async |outage| {
            let Outage { upstream, image, path, .. } = outage;
            let (method, headers, scope) = (Method::HEAD, HeaderMap::new(), format!("repository:{image}:pull"));
            let result = self.send_with_login(&RemoteRequest { upstream, method, headers, image, scope }, path).await;
            self.observed.outages.note_repeated(outage, &result);
        });
        futures::future::join_all(repeated).await;
    }

    async fn send_with_login(&self, request: &RemoteRequest<'_>, path: &str) -> Result<Response, RemoteError> {
        let RemoteRequest { upstream, image, scope, .. } = request;
        let url = format!("{}/v2/{path}", upstream.url());
        let key = format!("{} {scope} {:?}", upstream.url(), upstream.credentials);
        let is_elsewhere = |answer: &Response| Url::parse(&url).is_ok_and(|url| url.origin() != answer.url().origin());
        let mut answer = self.attempt(request, &url, self.logins.get(&key)).await?;
        if wants_login(&answer)
            && !is_elsewhere(&answer)
            && let Some(login) = self.log_in(request, &answer).await?
        {
            self.logins.insert(key, login.clone());
            answer = self.attempt(request, &url, Some(login)).await?;
        }
        if wants_login(&answer) && is_elsewhere(&answer) {
            answer = self.send_anonymously(request, &answer).await?;
        }
        let password = if wants_login(&answer) { password(request).await.ok().flatten() } else { None };
        let is_basic = password.is_some() && matches!(token_url(&answer, None), Ok(None));
        accepted(answer, upstream, image).await.map_err(|error| match password {
            Some(Err(reason)) => {
                RemoteError { message: format!("{error} (asked anonymously, because {reason})"), ..error }
            }
            Some(Ok(_)) if is_basic => refused_credentials(upstream),
            _ => error,
        })
    }

    async fn attempt(
        &self,
        request: &RemoteRequest<'_>,
        url: &str,
        login: Option<Authorization>,
    ) -> Result<Response, RemoteError> {
        let RemoteRequest { upstream, method, headers, .. } = request;
        let mut request = self.http(upstream)?.request(method.clone(), url).headers(headers.clone());
        if let Some(login) = login {
            request = request.header(AUTHORIZATION, login.header);
        }
        let limit = if self.is_operator { OPERATOR_TIMEOUT } else { RESPONSE_TIMEOUT };
        let answer = tokio::time::timeout(limit, request.send()).await;
        self.observed.metrics.count(upstream.registry(), answer.as_ref().ok().and_then(|answer| answer.as_ref().ok()));
        let answer = answer.map_err(|_| {
            RemoteError::unavailable(format!("{} cannot be reached: no response in time", upstream.registry()))
        })?;
        answer.map_err(|error| unreachable(upstream, error))
    }

    /// Repeats a request at the host to which it was redirected. The credentials are not for that one.
    async fn send_anonymously(&self, request: &RemoteRequest<'_>, refusal: &Response) -> Result<Response, RemoteError> {
        let (upstream, url) = (request.upstream, refusal.url());
        let origin = url.origin().ascii_serialization();
        let needs_login = || {
            let message = format!(
                "{} redirects to {origin}, which wants a login; if that is the same registry, use that address",
                upstream.registry()
            );
            RemoteError::new(StatusCode::FORBIDDEN, message)
        };
        // With the scope that it asks for: the repository may have another name there.
        let realm = token_url(refusal, None).ok().flatten().ok_or_else(needs_login)?;
        let key = format!("{origin} {realm}");
        if let Some(known) = self.logins.get(&key) {
            let answer = self.attempt(request, url.as_str(), Some(known)).await?;
            if !wants_login(&answer) {
                return Ok(answer);
            }
        }
        let token = self.token(request, realm, None).await;
        let token = token.map_err(|error| if error.is_temporary() { error } else { needs_login() })?;
        self.logins.insert(key, token.clone());
        let answer = self.attempt(request, url.as_str(), Some(token)).await?;
        if wants_login(&answer) { Err(needs_login()) } else { Ok(answer) }
    }

    /// Logs in as a response demands it; `None` if that needs credentials, and there are none.
    async fn log_in(
        &self,
        request: &RemoteRequest<'_>,
        refusal: &Response,
    ) -> Result<Option<Authorization>, RemoteError> {
        let failed = |error| self.cannot_log_in(request.upstream, &error);
        let password = password(request).await.map_err(failed)?;
        if let (Some(Err(reason)), registry) = (&password, request.upstream.registry())
            && self.anonymous.lock().insert(registry.to_owned())
        {
            let host = request.upstream.host();
            tracing::warn!(
                upstream = registry,
                host,
                repository = request.image,
                "pulling anonymously, because {reason}"
            );
        }
        let password = password.and_then(Result::ok);
        match token_url(refusal, Some(&request.scope)).map_err(failed)? {
            Some(realm) => self.token(request, realm, password).await.map(Some),
            None => Ok(password),
        }
    }

    async fn token(
        &self,
        request: &RemoteRequest<'_>,
        realm: Url,
        password: Option<Authorization>,
    ) -> Result<Authorization, RemoteError> {
        let upstream = request.upstream;
        self.check_realm(upstream, &realm).map_err(|error| {
            let message = format!("cannot log in at {}: {error}", upstream.registry());
            RemoteError { is_of_registry: true, ..RemoteError::invalid(message) }
        })?;
        let mut asked = self.http(upstream)?.get(realm).timeout(RESPONSE_TIMEOUT);
        if let Some(password) = &password {
            asked = asked.header(AUTHORIZATION, &password.header);
        }
        let answer = asked.send().await.map_err(|error| unreachable(upstream, error))?;
        if wants_login(&answer) && password.is_some() {
            return Err(refused_credentials(upstream));
        }
        // Without the text of an error: the address came from the upstream, and may be another service.
        if !answer.status().is_success() {
            return Err(refused(&answer, upstream, request.image));
        }
        let body = read(answer, upstream, ANSWER_MAX).await?;
        Authorization::bearer(&body).map_err(|error| self.cannot_log_in(upstream, &error))
    }

    fn check_realm(&self, upstream: &Upstream, realm: &Url) -> anyhow::Result<()> {
        ensure!(
            realm.scheme() == "https" || upstream.url().starts_with("http://"),
            "it wants the credentials without HTTPS"
        );
        let is_named = upstream.login_url().is_some_and(|url| url.origin() == realm.origin());
        ensure!(
            is_named || self.is_operator || self.addresses.allows_login(realm),
            "its login server has a private address; to allow that, set login_url to {} in its entry of upstreams",
            realm.origin().ascii_serialization()
        );
        Ok(())
    }

    fn cannot_log_in(&self, upstream: &Upstream, error: &anyhow::Error) -> RemoteError {
        let registry = upstream.registry();
        if self.is_operator {
            return RemoteError::new(StatusCode::FORBIDDEN, format!("cannot log in at {registry}: {error:#}"));
        }
        // Only operators should learn where the credentials are.
        tracing::error!(upstream = registry, reason = format!("{error:#}"), "cannot log in");
        RemoteError::of_node(format!("{registry} cannot be reached: the node cannot log in there; its log says why"))
    }

    fn http(&self, upstream: &Upstream) -> Result<&reqwest::Client, RemoteError> {
        match self.http.get(&upstream.ca) {
            Some(Ok(http)) => Ok(http),
            Some(Err(error)) => {
                Err(RemoteError::of_node(format!("cannot connect to {}: {error}", upstream.registry())))
            }
            None => Err(RemoteError::unavailable("the settings have changed; try again")),
        }
    }
}

fn refused_credentials(upstream: &Upstream) -> RemoteError {
    let message = format!("{} refuses the credentials", upstream.registry());
    RemoteError { is_of_registry: true, ..RemoteError::new(StatusCode::FORBIDDEN, message) }
}

fn wants_login(answer: &Response) -> bool {
    answer.status() == StatusCode::UNAUTHORIZED
}

/// The credentials for a request; `None` if the upstream has no file of them.
async fn password(request: &RemoteRequest<'_>) -> anyhow::Result<Option<Result<Authorization, NoCredentials>>> {
    let Some(file) = request.upstream.credentials.clone() else { return Ok(None) };
    let image = format!("{}/{}", request.upstream.host(), request.image);
    let found = tokio::task::spawn_blocking(move || DockerConfig::read(&file)).await??.basic(&image);
    Ok(Some(found.map(|basic| Authorization::basic(&basic))))
}
