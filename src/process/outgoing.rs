//! Builds the HTTP clients for other servers: upstreams, issuers, receivers of hooks, other sites and, on the command line, nodes.
//!
//! They trust the certificate authorities of the system. A machine may have none, which must not keep it from servers that use
//! plain HTTP or an authority of their own.

use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};

use flotilla_raft::network::ConnectionFailure;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::AsHeaderName;
use reqwest::{Certificate, Client, ClientBuilder, Response};

use crate::values::timestamp::to_second;
use crate::values::url;

/// Some firewalls refuse requests without one.
const USER_AGENT: &str = concat!("flotilla/", env!("CARGO_PKG_VERSION"));

/// Whether a client was built while the system had no authorities. It does not learn of those that are installed later.
static LACKS_AUTHORITIES: AtomicBool = AtomicBool::new(false);

/// A client that also trusts these `authorities`, with the settings that `configure` makes. Does blocking I/O, because it reads those of the
/// system.
///
/// # Errors
/// One of the `authorities` or of the settings is invalid.
pub(crate) fn client(
    authorities: Vec<Certificate>,
    configure: impl Fn(ClientBuilder) -> ClientBuilder,
) -> reqwest::Result<Client> {
    let builder = || configure(Client::builder().user_agent(USER_AGENT));
    if let Ok(client) = builder().tls_certs_merge(authorities.clone()).build() {
        return Ok(client);
    }
    // The error for an empty store has no type of its own. Any other error happens again.
    let client = builder().tls_certs_only(authorities).build()?;
    LACKS_AUTHORITIES.store(true, Ordering::Relaxed);
    Ok(client)
}

/// Whether the system has no authorities, for a library that builds its own clients and would fail. Does blocking I/O.
pub(crate) fn system_has_no_authorities() -> bool {
    client(Vec::new(), |builder| builder).is_ok() && LACKS_AUTHORITIES.load(Ordering::Relaxed)
}

/// Why a request got no response, with the date of a certificate, or with what to install if the cause may be that the system
/// has no authorities.
pub(crate) fn explain(failure: &ConnectionFailure) -> String {
    match failure {
        ConnectionFailure::UnknownAuthority if LACKS_AUTHORITIES.load(Ordering::Relaxed) => format!(
            "{failure} (this machine has no certificate authorities: for a public one, install the package ca-certificates and \
             start flotilla again; name your own in the document's `ca`, or with --node-ca)"
        ),
        ConnectionFailure::Expired(Some(second)) => format!("{failure} at {}", to_second(*second)),
        ConnectionFailure::NotValidYet(Some(second)) => format!("{failure}, only from {}", to_second(*second)),
        _ => failure.to_string(),
    }
}

/// The value of a header of a response, if it is valid.
pub(crate) fn header<T: FromStr>(response: &Response, name: impl AsHeaderName) -> Option<T> {
    response.headers().get(name)?.to_str().ok()?.parse().ok()
}

/// Looks up names, and refuses those with a link-local address.
pub(crate) struct NoLinkLocal;

impl Resolve for NoLinkLocal {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found: Vec<_> = tokio::net::lookup_host((name.as_str(), 0)).await?.collect();
            found.iter().try_for_each(|address| url::check_not_link_local(address.ip()))?;
            Ok(Box::new(found.into_iter()) as Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_in_a_certificate_is_shown_as_a_date() {
        assert_eq!(explain(&ConnectionFailure::Expired(Some(86_400))), "certificate expired at 1970-01-02T00:00:00Z");
        assert!(explain(&ConnectionFailure::NotValidYet(Some(u64::MAX))).ends_with("only from 9999-12-31T23:59:59Z"));
    }

    #[tokio::test]
    async fn a_name_with_a_link_local_address_is_refused_before_any_connection() {
        // Numbers need no name server, and a lookup connects to nothing.
        let resolve = async |name: &str| NoLinkLocal.resolve(name.parse().unwrap()).await.map(Iterator::count);
        assert!(resolve("169.254.1.2").await.unwrap_err().to_string().contains("link-local"));
        assert_eq!(resolve("127.0.0.1").await.unwrap(), 1);
    }
}
