//! What an OpenID Connect issuer publishes about itself (<https://openid.net/specs/openid-connect-discovery-1_0.html>).

use anyhow::{Context as _, anyhow, bail, ensure};
use http_body_util::{BodyExt as _, Limited};
use jsonwebtoken::jwk::JwkSet;
use reqwest::ClientBuilder;
use reqwest::header::LOCATION;
use reqwest::redirect::Policy;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::documents::authorities;
use crate::documents::issuer::{is_safe, same_url};
use crate::process::outgoing;

/// The maximum size of an issuer's response, in bytes.
const RESPONSE_MAX: usize = 256 << 10;

/// How to talk to an issuer. Those of CI systems only publish keys, and have no endpoints.
pub(super) struct OpenId {
    /// Trusts its certificate, and follows no redirects.
    pub(super) http: reqwest::Client,
    pub(super) authorization_endpoint: Option<String>,
    pub(super) token_endpoint: Option<String>,
    pub(super) userinfo_endpoint: Option<String>,
    /// Whether it takes the client secret in a header. Otherwise, it goes into the form.
    pub(super) accepts_basic: bool,
    /// Whether it names itself when it sends a browser back (RFC 9207).
    pub(super) sends_iss: bool,
}

#[derive(Deserialize)]
struct Discovered {
    issuer: String,
    jwks_uri: String,
    authorization_endpoint: Option<String>,
    token_endpoint: Option<String>,
    userinfo_endpoint: Option<String>,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
    authorization_response_iss_parameter_supported: Option<bool>,
}

/// The keys and the endpoints of an issuer. `ca` are further authorities that may vouch for it.
///
/// # Errors
/// It does not answer, or is not the issuer with this URL.
pub(super) async fn discover(url: &str, ca: Option<&str>) -> anyhow::Result<(JwkSet, OpenId)> {
    // A client for each attempt, so that new certificate authorities on this machine are trusted. Redirects could lead to
    // an address without HTTPS.
    let authorities = authorities::certificates(ca)?;
    // A code can only be sent once, so never on a connection that the issuer may just be closing.
    let configure = |builder: ClientBuilder| builder.redirect(Policy::none()).pool_max_idle_per_host(0);
    let http = tokio::task::spawn_blocking(move || outgoing::client(authorities, configure)).await??;
    let address = format!("{}/.well-known/openid-configuration", url.trim_end_matches('/'));
    let found: Discovered = get(&http, &address).await?;
    ensure!(same_url(&found.issuer, url), "{address} names the issuer {}, but must name {url}", found.issuer);
    ensure!(is_safe(&found.jwks_uri), "its keys are at {}, which is not https", found.jwks_uri);
    let keys: Value = get(&http, &found.jwks_uri).await?;
    // Authentik publishes `{}` until it has one.
    ensure!(keys.get("keys").is_some(), "{} has no keys; give the issuer a signing key", found.jwks_uri);
    let keys: JwkSet = serde_json::from_value(keys).with_context(|| format!("cannot read {}", found.jwks_uri))?;
    let methods = found.token_endpoint_auth_methods_supported;
    let server = OpenId {
        http,
        authorization_endpoint: found.authorization_endpoint,
        token_endpoint: found.token_endpoint,
        userinfo_endpoint: found.userinfo_endpoint,
        sends_iss: found.authorization_response_iss_parameter_supported == Some(true),
        accepts_basic: methods.is_none_or(|methods| methods.iter().any(|method| method == "client_secret_basic")),
    };
    Ok((keys, server))
}

async fn get<T: DeserializeOwned>(http: &reqwest::Client, url: &str) -> anyhow::Result<T> {
    let response = http.get(url).send().await?.error_for_status()?;
    if response.status().is_redirection() {
        let location = response.headers().get(LOCATION).and_then(|location| location.to_str().ok());
        // The query may hold the state of a proxy's login.
        let target = location.and_then(|location| location.split('?').next()).unwrap_or("another address");
        bail!("{url} redirects to {target}, and nodes follow no redirects");
    }
    json(response).await.with_context(|| format!("cannot read {url}"))
}

/// Reads the body of an issuer's response.
///
/// # Errors
/// It is too large, incomplete, or no `T`.
pub(super) async fn json<T: DeserializeOwned>(response: reqwest::Response) -> anyhow::Result<T> {
    let body = Limited::new(reqwest::Body::from(response), RESPONSE_MAX).collect().await;
    // The type tells a broken connection from a body that is too large.
    let body = body.map_err(|error| match error.downcast::<reqwest::Error>() {
        Ok(error) => anyhow::Error::new(*error),
        Err(error) => anyhow!("{error}"),
    })?;
    serde_json::from_slice(&body.to_bytes()).context("it is not the expected JSON")
}
