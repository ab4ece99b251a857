//! Access tokens (distribution token specification).

use std::time::{Duration, Instant};

use anyhow::Context as _;
use quick_cache::sync::Cache;

use crate::values::lenient;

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

    /// A token from a file of credentials.
    pub(super) fn token(token: &str) -> Self {
        Self { header: format!("Bearer {token}"), until: Instant::now() + Duration::from_secs(TOKEN_LIFETIME) }
    }

    /// Reads the response of a login server.
    pub(super) fn granted(body: &[u8]) -> anyhow::Result<Self> {
        let answer = lenient::json(body);
        let token = lenient::text(&answer, "token").or(lenient::text(&answer, "access_token"));
        let lifetime = lenient::number(&answer, "expires_in").filter(|seconds| *seconds > 0);
        // It must not expire on its way.
        let lifetime = lifetime.unwrap_or(TOKEN_LIFETIME).saturating_sub(TOKEN_LIFETIME / 6).min(3600);
        let until = Instant::now() + Duration::from_secs(lifetime);
        Ok(Self { until, ..Self::token(token.context("the response contains no token")?) })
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

    pub(super) fn forget(&self, key: &str) {
        self.0.remove(key);
    }
}
