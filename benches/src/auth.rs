//! Basic and Bearer authentication, settled before the clock starts.

use std::{collections::HashMap, sync::RwLock};

use anyhow::{Context, Result, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use reqwest::{Client, StatusCode, Url, header};
use serde::Deserialize;

/// Credentials, and the `Authorization` value that each repository needs.
#[derive(Debug, Default)]
pub(crate) struct Authenticator {
    user: Option<(String, String)>,
    values: RwLock<HashMap<String, header::HeaderValue>>,
}

#[derive(Deserialize)]
struct TokenAnswer {
    token: Option<String>,
    access_token: Option<String>,
}

impl Authenticator {
    /// Takes `user:password`, or nothing for anonymous access.
    pub(crate) fn new(user: Option<&str>) -> Result<Self> {
        let user = match user {
            Some(text) => {
                let (name, password) = text.split_once(':').context("credentials have the form user:password")?;
                Some((name.to_owned(), password.to_owned()))
            }
            None => None,
        };
        Ok(Self { user, ..Self::default() })
    }

    /// The value to send with requests about `repository`, if any.
    pub(crate) fn value(&self, repository: &str) -> Option<header::HeaderValue> {
        self.values.read().expect("no holder of this lock panics").get(repository).cloned()
    }

    /// Asks the registry what it wants and gets a token for each repository.
    ///
    /// Called before every round, so that a token (which lives for a minute or more) seldom ends within one.
    pub(crate) async fn authorize(&self, http: &Client, base: &Url, repositories: &[String]) -> Result<()> {
        let answer = http.get(base.join("/v2/")?).send().await.context("asking /v2/")?;
        if answer.status() != StatusCode::UNAUTHORIZED {
            return Ok(());
        }
        let challenge = answer
            .headers()
            .get(header::WWW_AUTHENTICATE)
            .and_then(|value| value.to_str().ok())
            .context("401 without a WWW-Authenticate header")?
            .to_owned();
        for repository in repositories {
            let value = match challenge.split_once(' ') {
                Some((scheme, _)) if scheme.eq_ignore_ascii_case("basic") => self.basic()?,
                Some((scheme, parameters)) if scheme.eq_ignore_ascii_case("bearer") => {
                    self.bearer(http, &parse_parameters(parameters), repository).await?
                }
                _ => bail!("unknown authentication challenge {challenge:?}"),
            };
            let mut value = header::HeaderValue::try_from(value)?;
            value.set_sensitive(true);
            self.values.write().expect("no holder of this lock panics").insert(repository.clone(), value);
        }
        Ok(())
    }

    fn basic(&self) -> Result<String> {
        let (name, password) = self.user.as_ref().context("the registry wants credentials: give --user…")?;
        Ok(format!("Basic {}", BASE64_STANDARD.encode(format!("{name}:{password}"))))
    }

    async fn bearer(&self, http: &Client, challenge: &HashMap<String, String>, repository: &str) -> Result<String> {
        let realm = challenge.get("realm").context("Bearer challenge without a realm")?;
        let mut query = vec![("scope", format!("repository:{repository}:pull,push"))];
        if let Some(service) = challenge.get("service") {
            query.push(("service", service.clone()));
        }
        let mut request = http.get(realm).query(&query);
        if let Some((name, password)) = &self.user {
            request = request.basic_auth(name, Some(password));
        }
        let answer: TokenAnswer = request.send().await?.error_for_status()?.json().await?;
        let token = answer.token.or(answer.access_token).context("token answer without a token")?;
        Ok(format!("Bearer {token}"))
    }
}

/// Reads `key="value",…` (RFC 9110, 11.2).
fn parse_parameters(text: &str) -> HashMap<String, String> {
    let mut parameters = HashMap::new();
    let mut rest = text.trim();
    while let Some((key, after)) = rest.split_once('=') {
        let (value, tail) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"').unwrap_or((quoted, "")),
            None => after.split_once(',').unwrap_or((after, "")),
        };
        parameters.insert(key.trim().to_ascii_lowercase(), value.trim().to_owned());
        rest = tail.trim_start_matches([',', ' ']);
    }
    parameters
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn challenge_parameters_may_be_quoted_and_hold_commas() {
        let parsed = parse_parameters(r#"realm="https://a/token",service=reg, scope="repository:x:pull,push""#);
        assert_eq!(parsed["realm"], "https://a/token");
        assert_eq!(parsed["service"], "reg");
        assert_eq!(parsed["scope"], "repository:x:pull,push");
    }
}
