//! Follows the redirects of another registry. `reqwest` would send the body of a login to any host, and would not log in
//! to a proxy again.

use flotilla_raft::network::ConnectionFailure;
use reqwest::header::{AUTHORIZATION, LOCATION};
use reqwest::{Client, Method, Request, Response, Url};

use super::RemoteError;
use super::addresses::{Addresses, PrivateName};
use super::response::unreachable;
use crate::documents::upstreams::Upstream;

/// The most redirects of one request. Registries use one or two to reach their storage.
const REDIRECTS_MAX: usize = 5;

/// How often a request is repeated at once if its connection turns out to be closed.
const RECONNECTS_MAX: usize = 3;

/// Sends a request, and returns the first response that is no redirect. Without `addresses`, it may lead anywhere.
pub(super) async fn follow(
    http: &Client,
    mut request: Request,
    upstream: &Upstream,
    addresses: Option<&Addresses>,
) -> Result<Response, RemoteError> {
    let registry = upstream.registry();
    for redirects in 0..=REDIRECTS_MAX {
        let url = request.url().clone();
        let again = request.try_clone();
        let answer = execute(http, request).await.map_err(|error| match PrivateName::caused(&error) {
            true if redirects == 0 => private_login(upstream, &url),
            true => private_storage(upstream, &url),
            false => unreachable(upstream, error),
        })?;
        let (Some(target), Some(again)) = (location(&answer), again) else { return Ok(answer) };
        request = again;
        if addresses.is_some_and(|addresses| !addresses.allows_redirect(upstream, &url, &target)) {
            return Err(private_storage(upstream, &target));
        }
        if target.origin() != url.origin() {
            if request.method() == Method::POST {
                let message = format!("the login server of {registry} redirects the credentials to another host");
                return Err(RemoteError::misconfigured(message));
            }
            request.headers_mut().remove(AUTHORIZATION);
        }
        *request.url_mut() = target;
    }
    Err(RemoteError::unavailable(format!("{registry} cannot be reached: too many redirects")))
}

/// Some proxies close the connection after each response without saying so, while it is already being used again.
async fn execute(http: &Client, request: Request) -> reqwest::Result<Response> {
    for _ in 0..RECONNECTS_MAX {
        let Some(copy) = request.try_clone() else { break };
        match http.execute(copy).await {
            Err(error) if !error.is_connect() && ConnectionFailure::of(&error) == ConnectionFailure::Closed => {}
            result => return result,
        }
    }
    http.execute(request).await
}

/// The error for a login server that the settings do not allow.
pub(super) fn private_login(upstream: &Upstream, realm: &Url) -> RemoteError {
    RemoteError::misconfigured(format!(
        "cannot log in at {}: its login server has a private address; to allow that, set login_url to {} in its entry of \
         upstreams",
        upstream.registry(),
        realm.origin().ascii_serialization()
    ))
}

fn private_storage(upstream: &Upstream, url: &Url) -> RemoteError {
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    RemoteError::misconfigured(format!(
        "{} redirects to a private address; if its storage is there, add {}{port} to storage_hosts in its entry of upstreams",
        upstream.registry(),
        url.host_str().unwrap_or_default()
    ))
}

fn location(answer: &Response) -> Option<Url> {
    if !answer.status().is_redirection() {
        return None;
    }
    let location = answer.headers().get(LOCATION)?;
    let target = answer.url().join(&String::from_utf8_lossy(location.as_bytes())).ok()?;
    matches!(target.scheme(), "http" | "https").then_some(target)
}
