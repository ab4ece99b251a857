//! Requests to other registries (distribution specification, «Pull»), with their access tokens.

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flotilla_raft::RepositoryName;
use http_auth::parse_challenges;
use http_body_util::{BodyExt as _, Limited};
use parking_lot::Mutex;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{AUTHORIZATION, HeaderMap, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::redirect::Policy;
use reqwest::{Method, RequestBuilder, Response, StatusCode, Url};
use serde::Deserialize;

use super::UpstreamError;
use super::metrics::Metrics;
use crate::documents::upstreams::Upstream;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a registry may take to begin its response, and to continue it.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The same if an operator waits for it. Some registries take long to list what they have.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(120);

/// The types of manifests that are accepted. Some registries convert a manifest if its type is missing here.
pub(crate) const MANIFESTS: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json, \
     */*;q=0.5",
);

/// The most redirects of one request. Registries use one or two to reach their storage.
const REDIRECTS_MAX: usize = 5;

/// The largest response with a token or an error, in bytes.
const ANSWER_MAX: usize = 64 << 10;

/// How much of an error's text is repeated to clients, in characters.
const REASON_MAX: usize = 200;

/// How long a token is used if the registry does not say it (distribution token specification).
const TOKEN_LIFETIME: u64 = 60;

/// The most tokens that are remembered.
const TOKENS_MAX: usize = 10_000;

/// Prefix of `credentials` that name an environment variable instead of a file.
const IN_ENVIRONMENT: &str = "env:";

/// The hosts and ports of all upstreams. Only they may have private addresses.
type Named = HashSet<(String, u16)>;

/// A client for some registries.
pub(crate) struct Client {
    /// The upstreams that it was made for.
    pub(super) upstreams: Arc<[Upstream]>,
    /// A client for each `ca`, because an authority only counts for its own upstreams.
    http: HashMap<Option<String>, reqwest::Result<reqwest::Client>>,
    named: Arc<Named>,
    /// The hosts of HTTP proxies. They may have private addresses, but no upstream may lead there.
    proxies: Arc<HashSet<String>>,
    is_operator: bool,
    /// The `Authorization` header for each scope, until it expires.
    tokens: Mutex<HashMap<String, (String, Instant)>>,
    metrics: Metrics,
}

impl Client {
    /// `is_operator`: whether an operator runs it, as with `flotilla import`. Then it may use private addresses, and its
    /// errors contain the names of files.
    pub(crate) fn new(upstreams: Arc<[Upstream]>, metrics: Metrics, is_operator: bool) -> Self {
        let urls = upstreams.iter().filter_map(|upstream| Url::parse(&upstream.url()).ok());
        let named = urls.filter_map(|url| Some((url.host_str()?.to_owned(), url.port_or_known_default()?)));
        let named = Arc::new(named.collect::<Named>());
        let known = named.clone();
        let proxies: Arc<HashSet<String>> = Arc::new(proxies().collect());
        let client = |upstream: &Upstream| {
            let (known, hidden, public) = (known.clone(), proxies.clone(), Public(known.clone(), proxies.clone()));
            let redirects = Policy::custom(move |attempt| {
                match check_redirect(attempt.previous().last(), attempt.url(), &known, &hidden) {
                    Err(error) if !is_operator => attempt.error(error),
                    _ if attempt.previous().len() > REDIRECTS_MAX => attempt.error("too many redirects"),
                    _ => attempt.follow(),
                }
            });
            let client = reqwest::Client::builder()
                .tls_certs_merge(upstream.authorities()?)
                .user_agent(concat!("flotilla/", env!("CARGO_PKG_VERSION")))
                .connect_timeout(CONNECT_TIMEOUT)
                .redirect(redirects);
            match is_operator {
                // Nodes have a limit of their own.
                true => client.read_timeout(OPERATOR_TIMEOUT).build(),
                false => client.dns_resolver(Arc::new(public)).build(),
            }
        };
        let mut http = HashMap::new();
        for upstream in upstreams.iter() {
            http.entry(upstream.ca.clone()).or_insert_with(|| client(upstream));
        }
        Self { upstreams, http, named, proxies, is_operator, tokens: Mutex::default(), metrics }
    }

    /// Sends a request for something in a repository, such as `manifests/latest`.
    ///
    /// # Errors
    /// The upstream cannot be reached, or refuses.
    pub(crate) async fn send(
        &self,
        method: Method,
        upstream: &Upstream,
        repository: &RepositoryName,
        what: &str,
        headers: HeaderMap,
    ) -> Result<Response, UpstreamError> {
        let (path, scope) = (format!("{repository}/{what}"), format!("repository:{repository}:pull"));
        self.request(method, upstream, &path, &Scope { image: repository.as_str(), scope }, headers).await
    }

    /// A page of a list: of the tags in a repository, or of all repositories. `path` is the one after `/v2/`.
    ///
    /// # Errors
    /// As [`Client::send`]. Some registries do not list their repositories.
    pub(crate) async fn list(
        &self,
        upstream: &Upstream,
        repository: Option<&RepositoryName>,
        path: &str,
    ) -> Result<Response, UpstreamError> {
        let (image, scope) = match repository {
            Some(name) => (name.as_str(), format!("repository:{name}:pull")),
            None => ("_catalog", "registry:catalog:*".to_owned()),
        };
        self.request(Method::GET, upstream, path, &Scope { image, scope }, HeaderMap::new()).await
    }

    fn http(&self, upstream: &Upstream) -> Result<&reqwest::Client, UpstreamError> {
        match self.http.get(&upstream.ca) {
            Some(Ok(http)) => Ok(http),
            Some(Err(error)) => {
                Err(UpstreamError::of_node(format!("cannot connect to {}: {error}", upstream.registry())))
            }
            None => Err(UpstreamError::unavailable("the settings have changed; try again")),
        }
    }

    async fn request(
        &self,
        method: Method,
        upstream: &Upstream,
        path: &str,
        scope: &Scope<'_>,
        headers: HeaderMap,
    ) -> Result<Response, UpstreamError> {
        // Without a connection, the cause may be the network of this node. Otherwise, other nodes would not get an answer either.
        let unreachable = |error: reqwest::Error| {
            let (is_of_node, reason) = (error.is_connect(), causes(error));
            // What rustls says if the response is not TLS.
            if reason.contains("InvalidContentType") {
                let message = format!("{} does not use HTTPS; try http://", upstream.registry());
                return UpstreamError::new(StatusCode::BAD_GATEWAY, message);
            }
            let message = format!("{} cannot be reached: {reason}", upstream.registry());
            UpstreamError { is_of_node, ..UpstreamError::unavailable(message) }
        };
        let key = format!("{} {} {:?}", upstream.url(), scope.scope, upstream.credentials);
        let mut authorization = self.tokens.lock().get(&key).filter(|(_, end)| *end > Instant::now()).cloned();
        let mut is_logged_in = false;
        loop {
            let url = format!("{}/v2/{path}", upstream.url());
            let mut request = self.http(upstream)?.request(method.clone(), url).headers(headers.clone());
            if let Some((authorization, _)) = &authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            let limit = if self.is_operator { OPERATOR_TIMEOUT } else { RESPONSE_TIMEOUT };
            let answer = tokio::time::timeout(limit, request.send()).await;
            self.metrics.count(upstream.registry(), answer.as_ref().ok().and_then(|answer| answer.as_ref().ok()));
            let answer = answer.map_err(|_| {
                UpstreamError::unavailable(format!("{} cannot be reached: no response in time", upstream.registry()))
            })?;
            let answer = answer.map_err(unreachable)?;
            let asked = answer.url().origin();
            let is_elsewhere = Url::parse(&upstream.url()).is_ok_and(|url| url.origin() != asked);
            if answer.status() == StatusCode::UNAUTHORIZED && is_elsewhere {
                // The credentials are not for it.
                let message = format!(
                    "{} redirects to {}, which wants a login; if that is the same registry, use that address",
                    upstream.registry(),
                    asked.ascii_serialization()
                );
                return Err(UpstreamError::new(StatusCode::FORBIDDEN, message));
            }
            if answer.status() != StatusCode::UNAUTHORIZED || is_logged_in {
                return accepted(answer, upstream, scope.image).await;
            }
            let request = self.credentials_for(upstream, scope, &answer).await;
            let token = match request.map_err(|error| self.cannot_log_in(upstream, &error))? {
                Credentials::Impossible => return accepted(answer, upstream, scope.image).await,
                Credentials::Basic(credentials) => (credentials, Instant::now() + Duration::from_secs(TOKEN_LIFETIME)),
                Credentials::Token(request) => {
                    let answer = request.send().await.map_err(unreachable)?;
                    // Without the text of an error: the address came from the upstream, and may be another service.
                    if !answer.status().is_success() {
                        return Err(refused(answer.status(), upstream, scope.image, ""));
                    }
                    token(answer).await.map_err(|error| self.cannot_log_in(upstream, &error))?
                }
            };
            let mut tokens = self.tokens.lock();
            if tokens.len() >= TOKENS_MAX {
                tokens.clear();
            }
            tokens.insert(key.clone(), token.clone());
            (authorization, is_logged_in) = (Some(token), true);
        }
    }

    fn cannot_log_in(&self, upstream: &Upstream, error: &anyhow::Error) -> UpstreamError {
        let registry = upstream.registry();
        if self.is_operator {
            return UpstreamError::new(StatusCode::FORBIDDEN, format!("cannot log in at {registry}: {error:#}"));
        }
        // Only operators should learn where the credentials are.
        tracing::error!(upstream = registry, reason = format!("{error:#}"), "cannot log in");
        UpstreamError::of_node(format!("{registry} cannot be reached: the node cannot log in there; its log says why"))
    }

    /// How to log in, as the response demands it.
    async fn credentials_for(
        &self,
        upstream: &Upstream,
        scope: &Scope<'_>,
        refused: &Response,
    ) -> anyhow::Result<Credentials> {
        let credentials = match upstream.credentials.clone() {
            Some(file) => {
                let image = format!("{}/{}", upstream.registry(), scope.image);
                tokio::task::spawn_blocking(move || credentials(&file, &image)).await??
            }
            None => None,
        };
        let basic = credentials.map(|credentials| format!("Basic {credentials}"));
        let offered = refused.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
        let offered: Vec<_> = offered.filter_map(|value| parse_challenges(value).ok()).flatten().collect();
        let Some(bearer) = offered.iter().find(|offered| offered.scheme.eq_ignore_ascii_case("bearer")) else {
            return Ok(basic.map_or(Credentials::Impossible, Credentials::Basic));
        };
        let parameter = |name: &str| {
            let found = bearer.params.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
            found.map(|(_, value)| value.to_unescaped())
        };
        let mut realm = Url::parse(&parameter("realm").context("its WWW-Authenticate header has no realm")?)?;
        ensure!(
            realm.scheme() == "https" || upstream.url().starts_with("http://"),
            "it wants the credentials without HTTPS"
        );
        let is_upstream = self.named.iter().any(|(host, _)| Some(host.as_str()) == realm.host_str());
        ensure!(
            is_upstream || self.is_operator || !is_private_url(&realm, &self.proxies),
            "it wants them at the private address {realm}"
        );
        if let Some(service) = parameter("service") {
            realm.query_pairs_mut().append_pair("service", &service);
        }
        realm.query_pairs_mut().append_pair("scope", &scope.scope);
        let request = self.http(upstream)?.get(realm).timeout(RESPONSE_TIMEOUT);
        Ok(Credentials::Token(Box::new(match basic {
            Some(basic) => request.header(AUTHORIZATION, basic),
            None => request,
        })))
    }
}

/// What a token is needed for.
struct Scope<'a> {
    /// The repository, by which credentials are chosen.
    image: &'a str,
    /// As the distribution token specification writes it.
    scope: String,
}

/// How to log in at an upstream.
enum Credentials {
    /// It offers nothing, or there are no credentials for it.
    Impossible,
    /// With this header.
    Basic(String),
    /// With the token that this request gets.
    Token(Box<RequestBuilder>),
}

/// The response of a token endpoint.
#[derive(Deserialize)]
struct Token {
    token: Option<String>,
    access_token: Option<String>,
    expires_in: Option<u64>,
}

/// The `Authorization` header with a token, and when to get another one.
async fn token(answer: Response) -> anyhow::Result<(String, Instant)> {
    let Token { token, access_token, expires_in } = serde_json::from_slice(&read(answer, ANSWER_MAX).await?)?;
    let token = token.or(access_token).context("the response contains no token")?;
    // It must not expire on its way.
    let lifetime = expires_in.unwrap_or(TOKEN_LIFETIME).saturating_sub(TOKEN_LIFETIME / 6).min(3600);
    Ok((format!("Bearer {token}"), Instant::now() + Duration::from_secs(lifetime)))
}

/// Reads a body of at most `limit` bytes.
pub(crate) async fn read(answer: Response, limit: usize) -> anyhow::Result<Vec<u8>> {
    let body = Limited::new(reqwest::Body::from(answer), limit).collect();
    let body = tokio::time::timeout(RESPONSE_TIMEOUT, body).await.context("the response stalls")?;
    Ok(body.map_err(|error| anyhow::anyhow!("{error}"))?.to_bytes().into())
}

/// The response if it has what was asked for.
async fn accepted(answer: Response, upstream: &Upstream, repository: &str) -> Result<Response, UpstreamError> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    let retry_after = answer.headers().get(RETRY_AFTER).and_then(|value| Some(value.to_str().ok()?.to_owned()));
    Err(UpstreamError { retry_after, ..refused(status, upstream, repository, &reason(answer).await) })
}

/// The problem behind a status.
fn refused(status: StatusCode, upstream: &Upstream, repository: &str, reason: &str) -> UpstreamError {
    let registry = upstream.registry();
    let (status, message) = match status {
        StatusCode::NOT_FOUND => (status, format!("{registry} has no such image in {repository}{reason}")),
        StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
            let message = format!("{registry} refuses access to {repository}, or it does not exist there{reason}");
            (StatusCode::FORBIDDEN, message)
        }
        StatusCode::TOO_MANY_REQUESTS => (status, format!("{registry} limits requests from this cluster{reason}")),
        status => {
            // Other client errors would not go away.
            let is_final = status.is_client_error() && status != StatusCode::REQUEST_TIMEOUT;
            let is_final = is_final || status == StatusCode::NOT_IMPLEMENTED;
            let own = if is_final { StatusCode::BAD_GATEWAY } else { StatusCode::SERVICE_UNAVAILABLE };
            (own, format!("{registry} answers {status}{reason}"))
        }
    };
    UpstreamError::new(status, message)
}

/// The message in an error response, after a colon; empty if there is none.
async fn reason(answer: Response) -> String {
    let body = read(answer, ANSWER_MAX).await.unwrap_or_default();
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap_or_default();
    let message = body["errors"][0]["message"].as_str().or(body["details"].as_str()).unwrap_or_default();
    let message: String = message.chars().filter(|letter| !letter.is_control()).take(REASON_MAX).collect();
    if message.is_empty() { message } else { format!(": {message}") }
}

/// An error with its causes, but without the URL, which may contain a signature.
pub(crate) fn causes(error: reqwest::Error) -> String {
    format!("{:#}", anyhow::Error::new(error.without_url()))
}

/// The credentials for an image in docker's `config.json`, encoded for Basic authentication. The most specific entry
/// wins. `file` may also be `env:` and the name of an environment variable. Blocks.
pub(crate) fn credentials(file: &Path, image: &str) -> anyhow::Result<Option<String>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct DockerConfig {
        #[serde(default)]
        auths: HashMap<String, Entry>,
        creds_store: Option<String>,
    }
    #[derive(Deserialize)]
    struct Entry {
        auth: Option<String>,
        username: Option<String>,
        password: Option<String>,
    }
    let named = || file.display().to_string();
    let text = match file.to_str().and_then(|file| file.strip_prefix(IN_ENVIRONMENT)) {
        Some(variable) => std::env::var(variable).map(String::into_bytes).with_context(named)?,
        None => std::fs::read(file).with_context(named)?,
    };
    // The error of serde may quote a password.
    let parsed = serde_json::from_slice(&text).map_err(|error| {
        anyhow::anyhow!("{}, line {}: expected the format that `docker login` writes", file.display(), error.line())
    });
    let DockerConfig { auths, creds_store } = parsed?;
    ensure!(creds_store.is_none(), "{}: credential helpers (credsStore) are not supported", file.display());
    let place = |key: &str| {
        let key = key.trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
        // What `docker login` writes for Docker Hub.
        if key == "index.docker.io/v1" { "docker.io".to_owned() } else { key.to_owned() }
    };
    // The API of Docker Hub has another host than its images.
    let images = [Some(image), image.strip_prefix("registry-1.").filter(|rest| rest.starts_with("docker.io"))];
    let is_part = |rest: &str| rest.starts_with('/') || rest.is_empty();
    let is_for = |place: &str| images.iter().flatten().any(|image| image.strip_prefix(place).is_some_and(is_part));
    let found = auths.into_iter().map(|(key, entry)| (place(&key), entry)).filter(|(place, _)| is_for(place));
    let found = found.max_by_key(|(place, _)| place.len()).map(|(_, entry)| entry);
    Ok(found.and_then(|entry| match entry {
        Entry { auth: Some(auth), .. } if !auth.is_empty() => Some(auth),
        Entry { username, password, .. } => Some(STANDARD.encode(format!("{}:{}", username?, password?))),
    }))
}

/// Whether the host of a URL is a private address or a proxy. Other names are checked when they are resolved.
fn is_private_url(url: &Url, proxies: &HashSet<String>) -> bool {
    let host = url.host_str().unwrap_or_default();
    proxies.contains(host) || host.trim_start_matches('[').trim_end_matches(']').parse().is_ok_and(is_private)
}

/// Whether a redirect stays at the same host and port, or only changes from HTTP to HTTPS.
fn is_same_host(one: &Url, other: &Url) -> bool {
    let is_upgrade = (one.scheme(), one.port(), other.scheme(), other.port()) == ("http", None, "https", None);
    one.host() == other.host() && (is_upgrade || one.port_or_known_default() == other.port_or_known_default())
}

/// A redirect must not lead into the network of this node, unless an upstream is exactly there.
fn check_redirect(from: Option<&Url>, url: &Url, named: &Named, proxies: &HashSet<String>) -> anyhow::Result<()> {
    if from.is_some_and(|from| is_same_host(from, url)) {
        return Ok(());
    }
    let (host, port) = (url.host_str().unwrap_or_default(), url.port_or_known_default().unwrap_or_default());
    // Clients could otherwise read what other services on the machine of an upstream respond.
    let is_beside_upstream = named.iter().any(|(known, _)| known == host);
    if named.contains(&(host.to_owned(), port)) {
        return Ok(());
    }
    ensure!(
        !is_private_url(url, proxies),
        "it redirects to the private address {host}:{port}, which is not an upstream"
    );
    ensure!(
        !is_beside_upstream,
        "it redirects to {host}:{port}, which is on the machine of an upstream, but is none itself"
    );
    Ok(())
}

/// The hosts of the proxies that the environment names. `reqwest` connects to upstreams through them.
fn proxies() -> impl Iterator<Item = String> {
    let names = ["http_proxy", "https_proxy", "all_proxy"].into_iter();
    let values = names.flat_map(|name| [std::env::var(name), std::env::var(name.to_uppercase())]).flatten();
    values.filter_map(|value| {
        let url = if value.contains("://") { value } else { format!("http://{value}") };
        Url::parse(&url).ok()?.host_str().map(str::to_owned)
    })
}

/// Resolves names, but not to private addresses, except for the hosts of upstreams and proxies.
struct Public(Arc<Named>, Arc<HashSet<String>>);

impl Resolve for Public {
    fn resolve(&self, name: Name) -> Resolving {
        let is_named = self.1.contains(name.as_str()) || self.0.iter().any(|(host, _)| host == name.as_str());
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let addresses: Vec<_> = found.filter(|address| is_named || !is_private(address.ip())).collect();
            if addresses.is_empty() {
                return Err(format!("{} has a private address and is not an upstream", name.as_str()).into());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

fn is_private(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(address) => {
            let [first, second, ..] = address.octets();
            let is_shared = first == 100 && (64..128).contains(&second);
            // The services of some clouds for their machines, such as Azure and Oracle.
            let is_cloud = matches!(address.octets(), [168, 63, 129, 16] | [192, 0, 0, _]);
            address.is_private()
                || address.is_loopback()
                || address.is_link_local()
                || address.is_multicast()
                || address.is_broadcast()
                || first == 0
                || is_shared
                || is_cloud
        }
        IpAddr::V6(address) => {
            // Addresses that are translated to IPv4 (RFC 6052).
            if let [0x64, 0xff9b, 0, 0, 0, 0, high, low] = address.segments() {
                return is_private(Ipv4Addr::from(u32::from(high) << 16 | u32::from(low)).into());
            }
            let is_site_local = address.segments()[0] & 0xffc0 == 0xfec0;
            // Also translated, but only within a network (RFC 8215).
            let is_local = is_site_local || address.segments()[..3] == [0x64, 0xff9b, 1];
            is_local
                || address.is_loopback()
                || address.is_unspecified()
                || address.is_multicast()
                || address.is_unique_local()
                || address.is_unicast_link_local()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_most_specific_credentials_are_used() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let auths = r#"{"auths": {"https://index.docker.io/v1/": {"auth": "aHVi"}, "quay.io": {"auth": "cXVheQ=="},
            "quay.io/team": {"username": "a", "password": "b"}}}"#;
        std::fs::write(file.path(), auths).unwrap();
        let found = |image: &str| credentials(file.path(), image).unwrap();
        assert_eq!(found("docker.io/library/nginx").as_deref(), Some("aHVi"));
        assert_eq!(found("quay.io/other/app").as_deref(), Some("cXVheQ=="));
        assert_eq!(found("quay.io/team/app"), Some(STANDARD.encode("a:b")));
        assert_eq!(found("quay.io/teams/app").as_deref(), Some("cXVheQ=="));
        assert_eq!(found("registry-1.docker.io/library/nginx").as_deref(), Some("aHVi"));
        assert_eq!(found("ghcr.io/team/app"), None);
    }

    #[test]
    fn only_upstreams_may_have_private_addresses() {
        let named = Named::from([("10.0.0.5".to_owned(), 80)]);
        let proxies = HashSet::from(["proxy.example".to_owned()]);
        let check = |url: &str| check_redirect(None, &Url::parse(url).unwrap(), &named, &proxies).is_ok();
        assert!(!check("http://proxy.example/"));
        assert!(!check("http://10.0.0.5:5000/"));
        assert!(check("http://10.0.0.5/") && check("https://1.1.1.1/") && check("https://example.com/"));
        for private in [
            "127.0.0.1",
            "10.0.0.6",
            "169.254.169.254",
            "100.64.0.1",
            "0.0.0.0",
            "[::1]",
            "[fd00::1]",
            "[64:ff9b::a00:6]",
            "[64:ff9b:1::1]",
            "[fec0::1]",
            "168.63.129.16",
        ] {
            assert!(!check(&format!("http://{private}/")), "{private}");
        }
    }

    #[test]
    fn a_redirect_may_change_to_https() {
        let is_same = |one: &str, other: &str| is_same_host(&Url::parse(one).unwrap(), &Url::parse(other).unwrap());
        assert!(is_same("http://r.example", "https://r.example/v2/") && is_same("http://r:5000", "http://r:5000/x"));
        assert!(!is_same("https://r.example", "https://cdn.example/") && !is_same("http://r:5000", "http://r:5001/"));
        assert!(!is_same("https://r.example", "http://r.example/"));
    }
}
