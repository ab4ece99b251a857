//! Logs in with a password, or with a token as docker does.

use anyhow::Context as _;
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::Value;

use crate::client::Client;

impl Client {
    /// A copy of this client that sends a name and password in every request.
    pub fn logged_in(&self, name: &str, password: &str) -> Self {
        self.authorized(&format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{password}"))))
    }

    /// A copy of this client that is logged in to pull from and push to a repository, in the way that the registry asks
    /// for. `user` is a name and a password. A token is not renewed.
    pub async fn log_in(&self, user: Option<(&str, &str)>, repository: &str) -> anyhow::Result<Self> {
        let reply = self.get("/v2/").await?;
        if reply.status != 401 {
            return Ok(self.clone());
        }
        let header = reply.header("www-authenticate").context("401 without a WWW-Authenticate header")?;
        let challenges =
            http_auth::parse_challenges(header).ok().with_context(|| format!("cannot parse {header:?}"))?;
        let Some(bearer) = challenges.iter().find(|challenge| challenge.scheme.eq_ignore_ascii_case("bearer")) else {
            let (name, password) = user.context("the registry wants a name and a password")?;
            return Ok(self.logged_in(name, password));
        };
        let parameter = |wanted: &str| {
            bearer
                .params
                .iter()
                .find(|(name, _)| name.eq_ignore_ascii_case(wanted))
                .map(|(_, value)| value.to_unescaped())
        };
        let query = [("scope", Some(format!("repository:{repository}:pull,push"))), ("service", parameter("service"))];
        let mut request =
            self.http.get(parameter("realm").context("a Bearer challenge without a realm")?).query(&query);
        if let Some((name, password)) = user {
            request = request.basic_auth(name, Some(password));
        }
        let issued: Value = request.timeout(self.timeout).send().await?.error_for_status()?.json().await?;
        let token =
            issued["token"].as_str().or(issued["access_token"].as_str()).context("the response has no token")?;
        Ok(self.authorized(&format!("Bearer {token}")))
    }
}
