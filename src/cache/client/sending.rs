//! Sends one request to another registry: follows its redirects, and logs in if it demands that.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use reqwest::header::{ACCEPT_ENCODING, AUTHORIZATION, CONTENT_TYPE, HeaderMap, HeaderValue};
use reqwest::redirect::Policy;
use reqwest::{ClientBuilder, Method, RequestBuilder, Response, StatusCode, Url};

use super::addresses::Addresses;
use super::challenge::Challenge;
use super::keychain::Keychain;
use super::login::{Authorization, Logins};
use super::outages::{Outage, Outages};
use super::response::{ANSWER_MAX, RESPONSE_TIMEOUT, accepted, read, refused};
use super::{Metrics, RemoteError, redirects};
use crate::documents::authorities;
use crate::documents::upstreams::Upstream;
use crate::process::outgoing;
use crate::values::credentials::{NoCredentials, RemoteLogin};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a response may take if an operator waits for it. Some registries take long to list what they have.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(120);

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
    keychain: Keychain,
    logins: Logins,
    /// The URLs of the registries that have answered `HEAD`, each with `manifests` or `blobs`.
    pub(super) answers_head: Mutex<HashSet<(String, &'static str)>>,
    /// The registries for which the log has said that their credentials are not used.
    anonymous: Mutex<HashSet<String>>,
    observed: Observed,
}

/// A request, except for its path.
pub(super) struct RemoteRequest<'a> {
    pub(super) upstream: &'a Upstream,
    pub(super) method: Method,
    pub(super) headers: HeaderMap,
    /// The repository as the registry calls it, by which credentials are chosen.
    pub(super) image: String,
    /// What a token is needed for, as the distribution token specification writes it.
    pub(super) scope: String,
}

impl RemoteClient {
    /// `data_dir` is that of the node. Without one, an operator runs it, as with `flotilla import`. Then it may use private
    /// addresses, and its errors contain the names of files.
    pub(crate) fn new(upstreams: Arc<[Upstream]>, observed: Observed, data_dir: Option<PathBuf>) -> Self {
        let addresses = Arc::new(Addresses::of(&upstreams));
        let is_operator = data_dir.is_none();
        let configure = |builder: ClientBuilder| {
            let builder = builder
                // Without this, a server may choose to compress.
                .default_headers(HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static("identity"))]))
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(Policy::none());
            match is_operator {
                // Nodes have a limit of their own.
                true => builder.read_timeout(OPERATOR_TIMEOUT),
                false => builder.dns_resolver(addresses.clone()),
            }
        };
        let client =
            |upstream: &Upstream| outgoing::client(authorities::certificates(upstream.ca.as_deref())?, configure);
        let mut http = HashMap::new();
        for upstream in upstreams.iter() {
            http.entry(upstream.ca.clone()).or_insert_with(|| client(upstream));
        }
        let keychain = Keychain::new(data_dir);
        let logins = Logins::new();
        let (answers_head, anonymous) = Default::default();
        Self { upstreams, http, addresses, is_operator, keychain, logins, answers_head, anonymous, observed }
    }

    /// Sends a request for a path after `/v2/`.
    pub(super) async fn send(&self, request: &RemoteRequest<'_>, path: &str) -> Result<Response, RemoteError> {
        let result = Box::pin(self.send_with_login(request, path)).await;
        // What a registry answers without the credentials of the settings says nothing about pulls.
        if self.upstreams.contains(request.upstream) {
            self.observed.outages.note(request.upstream, &request.image, path, &result);
        }
        result
    }

    /// Reads a path of a registry's own API, outside `/v2/`. Such an API treats a client as anonymous instead of asking for a
    /// login, so the password for `image` is sent at once. Without an image, none is sent.
    pub(super) async fn get_outside(
        &self,
        upstream: &Upstream,
        path: &str,
        image: Option<&str>,
    ) -> Result<Response, RemoteError> {
        let mut login = None;
        if let Some(image) = image {
            let secret = self
                .keychain
                .find(upstream, image, None)
                .await
                .map_err(|error| self.cannot_log_in(upstream, &error))?;
            if let Some(Ok(RemoteLogin::Password(password))) = &secret {
                login = Some(Authorization::basic(password));
            }
        }
        let request = RemoteRequest {
            upstream,
            method: Method::GET,
            headers: HeaderMap::new(),
            image: String::new(),
            scope: String::new(),
        };
        let answer = self.attempt(&request, &format!("{}{path}", upstream.url()), login).await?;
        accepted(answer, upstream, path.split('?').next().unwrap_or_default()).await
    }

    /// Repeats the last failed request to each registry, because clients may only ask other nodes from now on. A registry
    /// that limits requests gets none.
    pub(crate) async fn check_outages(&self) {
        let outages = self.observed.outages.current(&self.upstreams);
        let repeated = outages.iter().filter(|outage| !outage.error.is_limit()).map(async |outage| {
            let Outage { upstream, image, path, .. } = outage;
            let method = Method::HEAD;
            let headers = HeaderMap::new();
            let scope = format!("repository:{image}:pull");
            let mut request = RemoteRequest { upstream, method, headers, image: image.clone(), scope };
            let mut result = self.send_with_login(&request, path).await;
            if result.as_ref().is_err_and(|error| error.answered == Some(401)) {
                request.method = Method::GET;
                result = self.send_with_login(&request, path).await;
            }
            self.observed.outages.note_repeated(outage, &result);
        });
        futures::future::join_all(repeated).await;
    }

    async fn send_with_login(&self, request: &RemoteRequest<'_>, path: &str) -> Result<Response, RemoteError> {
        let RemoteRequest { upstream, scope, .. } = request;
        let began = Instant::now();
        let key = format!("{} {scope} {:?}", upstream.url(), upstream.credentials);
        let had_login = self.logins.get(&key).is_some();
        match self.send_once(request, path, &key, None).await {
            // A password may have expired. ECR then answers 403, without a new challenge.
            Err(error)
                if error.status == StatusCode::FORBIDDEN.as_u16()
                    && upstream.credentials.is_some()
                    && (self.keychain.has_helper(upstream) || (had_login && error.answered == Some(403))) =>
            {
                self.logins.forget(&key);
                Box::pin(self.send_once(request, path, &key, Some(began))).await
            }
            result => result,
        }
    }

    /// `key` names the login. `since`: see [`Keychain::find`].
    async fn send_once(
        &self,
        request: &RemoteRequest<'_>,
        path: &str,
        key: &str,
        since: Option<Instant>,
    ) -> Result<Response, RemoteError> {
        let RemoteRequest { upstream, image, .. } = request;
        let url = format!("{}/v2/{path}", upstream.url());
        let is_elsewhere =
            |answer: &Response| upstream.server().is_some_and(|url| url.origin() != answer.url().origin());
        let mut answer = self.attempt(request, &url, self.logins.get(key)).await?;
        let mut secret = None;
        let mut is_basic = false;
        if wants_login(&answer) && !is_elsewhere(&answer) {
            let failed = |error| self.cannot_log_in(upstream, &error);
            let challenge = Challenge::of(&answer, Some(&request.scope)).map_err(failed)?;
            secret = self.keychain.find(upstream, image, since).await.map_err(failed)?;
            is_basic = challenge.is_none();
            let login = self.log_in(request, challenge, secret.as_ref()).await;
            if let Some(login) = login.map_err(|error| explained(error, secret.as_ref()))? {
                self.logins.insert(key.to_owned(), login.clone());
                answer = self.attempt(request, &url, Some(login)).await?;
            }
        }
        if wants_login(&answer) && is_elsewhere(&answer) {
            answer = self.send_anonymously(request, &answer).await?;
        }
        accepted(answer, upstream, image).await.map_err(|error| match &secret {
            Some(Ok(_)) if is_basic && error.answered == Some(401) => {
                RemoteError { answered: error.answered, ..refused_credentials(upstream) }
            }
            secret => explained(error, secret.as_ref()),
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
        let answer = tokio::time::timeout(limit, self.follow(upstream, request)).await;
        self.observed.metrics.count(upstream.registry(), answer.as_ref().ok().and_then(|answer| answer.as_ref().ok()));
        answer.map_err(|_| {
            RemoteError::unavailable(format!("{} cannot be reached: no response in time", upstream.registry()))
        })?
    }

    async fn follow(&self, upstream: &Upstream, request: RequestBuilder) -> Result<Response, RemoteError> {
        let (http, request) = request.build_split();
        let request = request.map_err(|_| {
            RemoteError::misconfigured(format!("the token or the login server of {} is invalid", upstream.registry()))
        })?;
        redirects::follow(&http, request, upstream, (!self.is_operator).then_some(&self.addresses)).await
    }

    /// Repeats a request at the host to which it was redirected. The credentials are not for that one.
    async fn send_anonymously(&self, request: &RemoteRequest<'_>, refusal: &Response) -> Result<Response, RemoteError> {
        let upstream = request.upstream;
        let url = refusal.url();
        let origin = url.origin().ascii_serialization();
        let needs_login = || {
            let message = format!(
                "{} redirects to {origin}, which wants a login; if that is the same registry, use that address",
                upstream.registry()
            );
            RemoteError { answered: Some(401), ..RemoteError::new(StatusCode::FORBIDDEN, message) }
        };
        // With the scope that it asks for: the repository may have another name there.
        let challenge = Challenge::of(refusal, None).ok().flatten().ok_or_else(needs_login)?;
        let key = format!("{origin} {}", challenge.url());
        if let Some(known) = self.logins.get(&key) {
            let answer = self.attempt(request, url.as_str(), Some(known)).await?;
            if !wants_login(&answer) {
                return Ok(answer);
            }
        }
        let token = self.token(request, &challenge, None).await;
        let token = token.map_err(|error| if error.is_temporary() { error } else { needs_login() })?;
        self.logins.insert(key, token.clone());
        let answer = self.attempt(request, url.as_str(), Some(token)).await?;
        if wants_login(&answer) { Err(needs_login()) } else { Ok(answer) }
    }

    /// Logs in as a response demands it; `None` if that needs a password, and there is none.
    async fn log_in(
        &self,
        request: &RemoteRequest<'_>,
        challenge: Option<Challenge>,
        secret: Option<&Result<RemoteLogin, NoCredentials>>,
    ) -> Result<Option<Authorization>, RemoteError> {
        if let (Some(Err(reason)), registry) = (secret, request.upstream.registry())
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
        match (challenge, secret.and_then(|secret| secret.as_ref().ok())) {
            (_, Some(RemoteLogin::AccessToken(token))) => Ok(Some(Authorization::token(token))),
            (Some(challenge), secret) => self.token(request, &challenge, secret).await.map(Some),
            (None, Some(RemoteLogin::Password(password))) => Ok(Some(Authorization::basic(password))),
            (None, _) => Ok(None),
        }
    }

    async fn token(
        &self,
        request: &RemoteRequest<'_>,
        challenge: &Challenge,
        secret: Option<&RemoteLogin>,
    ) -> Result<Authorization, RemoteError> {
        let upstream = request.upstream;
        let http = self.http(request.upstream)?;
        self.check_realm(upstream, &challenge.realm)?;
        let asked = match secret {
            Some(RemoteLogin::RefreshToken(token)) => {
                let mut form = form_urlencoded::Serializer::new(String::new());
                form.extend_pairs([
                    ("grant_type", "refresh_token"),
                    ("client_id", "flotilla"),
                    ("refresh_token", token),
                ]);
                let form = form.extend_pairs(&challenge.wanted).finish();
                http.post(challenge.realm.clone()).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
            Some(RemoteLogin::Password(password)) => {
                http.get(challenge.url()).header(AUTHORIZATION, Authorization::basic(password).header)
            }
            Some(RemoteLogin::AccessToken(_)) | None => http.get(challenge.url()),
        };
        let answer = self.follow(upstream, asked.timeout(RESPONSE_TIMEOUT)).await?;
        // OAuth 2 refuses a token with 400.
        let is_expired =
            matches!(secret, Some(RemoteLogin::RefreshToken(_))) && answer.status() == StatusCode::BAD_REQUEST;
        if (wants_login(&answer) && secret.is_some()) || is_expired {
            return Err(refused_credentials(upstream));
        }
        // Without the text of an error: the address came from the upstream, and may be another service.
        if !answer.status().is_success() {
            return Err(RemoteError { answered: None, ..refused(&answer, upstream, &request.image) });
        }
        let body = read(answer, upstream, ANSWER_MAX).await?;
        Authorization::granted(&body).map_err(|error| self.cannot_log_in(upstream, &error))
    }

    fn check_realm(&self, upstream: &Upstream, realm: &Url) -> Result<(), RemoteError> {
        if realm.scheme() != "https" && upstream.server().is_none_or(|url| url.scheme() != "http") {
            let message = format!("cannot log in at {}: it wants the credentials without HTTPS", upstream.registry());
            return Err(RemoteError::misconfigured(message));
        }
        let is_named = upstream.login_url().is_some_and(|url| url.origin() == realm.origin());
        let is_allowed = is_named || self.is_operator || self.addresses.allows_login(realm);
        is_allowed.then_some(()).ok_or_else(|| redirects::private_login(upstream, realm))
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

/// Adds to a refusal why the request had no credentials.
fn explained(error: RemoteError, secret: Option<&Result<RemoteLogin, NoCredentials>>) -> RemoteError {
    let (Some(Err(reason)), true) = (secret, error.status == StatusCode::FORBIDDEN.as_u16()) else { return error };
    let message = format!("{error} (asked anonymously, because {reason})");
    match reason {
        // It may work on another node.
        NoCredentials::HelperFailedOnNode | NoCredentials::HelperIsSlow => {
            RemoteError { answered: error.answered, ..RemoteError::of_node(message) }
        }
        _ => RemoteError { message, ..error },
    }
}
