//! Challenges and access tokens (distribution token specification).

use std::time::{Duration, Instant};

use anyhow::Context as _;
use http_auth::parse_challenges;
use quick_cache::sync::Cache;
use reqwest::header::WWW_AUTHENTICATE;
use reqwest::{Response, Url};
use serde::Deserialize;

/// How long a token is used if the registry does not say it (distribution token specification).
const TOKEN_LIFETIME: u64 = 60;

/// The most tokens that are remembered.
const TOKENS_MAX: usize = 10_000;

/// The value of an `Authorization` header, and when to get another one.
#[derive(Clone)]
pub(super) struct Authorization {
    pub(super) header: String,
    until: Instant,
}

impl Authorization {
    pub(super) fn basic(credentials: &str) -> Self {
        Self { header: format!("Basic {credentials}"), until: Instant::now() + Duration::from_secs(TOKEN_LIFETIME) }
    }

    /// Reads the response of a login server.
    pub(super) fn bearer(body: &[u8]) -> anyhow::Result<Self> {
        #[derive(Deserialize)]
        struct Token {
            token: Option<String>,
            access_token: Option<String>,
            expires_in: Option<u64>,
        }
        let Token { token, access_token, expires_in } = serde_json::from_slice(body)?;
        let token = token.or(access_token).context("the response contains no token")?;
        // It must not expire on its way.
        let lifetime = expires_in.unwrap_or(TOKEN_LIFETIME).saturating_sub(TOKEN_LIFETIME / 6).min(3600);
        Ok(Self { header: format!("Bearer {token}"), until: Instant::now() + Duration::from_secs(lifetime) })
    }
}

/// The logins that have not expired.
pub(super) struct Logins(Cache<String, Authorization>);

impl Logins {
    pub(super) fn new() -> Self {
        Self(Cache::new(TOKENS_MAX))
    }

    pub(super) fn get(&self, key: &str) -> Option<Authorization> {
        self.0.get(key).filter(|known| known.until > Instant::now())
    }

    pub(super) fn insert(&self, key: String, authorization: Authorization) {
        self.0.insert(key, authorization);
    }
}

/// Where to get the token that a response demands; `None` if it demands none. `scope` replaces the one in the response,
/// which JFrog, Gitea and GHCR get wrong.
pub(super) fn token_url(refused: &Response, scope: Option<&str>) -> anyhow::Result<Option<Url>> {
    let offered = refused.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|value| value.to_str().ok());
    let offered: Vec<_> = offered.filter_map(|value| parse_challenges(value).ok()).flatten().collect();
    let Some(bearer) = offered.iter().find(|offered| offered.scheme.eq_ignore_ascii_case("bearer")) else {
        return Ok(None);
    };
    let parameter = |name: &str| {
        let found = bearer.params.iter().find(|(known, _)| known.eq_ignore_ascii_case(name));
        found.map(|(_, value)| value.to_unescaped())
    };
    let mut realm = Url::parse(&parameter("realm").context("its WWW-Authenticate header has no realm")?)?;
    let scope = scope.map(str::to_owned).or_else(|| parameter("scope"));
    for (name, value) in [("service", parameter("service")), ("scope", scope)] {
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            realm.query_pairs_mut().append_pair(name, &value);
        }
    }
    Ok(Some(realm))
}
