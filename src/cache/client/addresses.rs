//! Where another registry may send a node: not into the node's own network, unless the settings name the address.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr};

use reqwest::Url;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};

use super::proxies;
use crate::documents::upstreams::Upstream;
use crate::values::url::{HostAndPort, check_not_link_local};

/// The hosts that may have private addresses.
pub(super) struct Addresses {
    /// The hosts of the upstreams, with their ports.
    upstreams: HashSet<(String, u16)>,
    /// HTTP proxies and login servers. No redirect may lead there.
    helpers: HashSet<String>,
    /// The storage of upstreams. Only their own redirects may lead there.
    storage: HashSet<String>,
}

/// A name that only has private addresses, and that the settings do not mention.
#[derive(Debug, thiserror::Error)]
#[error("the host has a private address")]
pub(super) struct PrivateName;

impl PrivateName {
    /// Whether this is why a request failed.
    pub(super) fn caused(error: &reqwest::Error) -> bool {
        let first: &dyn std::error::Error = error;
        std::iter::successors(first.source(), |cause| cause.source()).any(|cause| cause.is::<Self>())
    }
}

impl Addresses {
    pub(super) fn of(upstreams: &[Upstream]) -> Self {
        let urls = upstreams.iter().filter_map(Upstream::server);
        let named = urls.filter_map(|url| Some((url.host_str()?.to_owned(), url.port_or_known_default()?)));
        let logins = upstreams.iter().filter_map(|upstream| Some(upstream.login_url()?.host_str()?.to_owned()));
        let storage = upstreams.iter().flat_map(Upstream::storage).map(|storage| storage.host.clone()).collect();
        Self { upstreams: named.collect(), helpers: proxies::hosts().chain(logins).collect(), storage }
    }

    /// Whether any upstream may name this as its login server.
    pub(super) fn allows_login(&self, url: &Url) -> bool {
        let host = url.host_str().unwrap_or_default();
        self.has_upstream(host) || !self.is_private(host)
    }

    /// A redirect must not lead into the network of this node, unless an upstream is exactly there, or the storage of this
    /// one.
    pub(super) fn allows_redirect(&self, upstream: &Upstream, from: &Url, url: &Url) -> bool {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        let is_storage =
            |storage: &HostAndPort| storage.host == host && storage.port.map_or(url.port().is_none(), |at| at == port);
        is_same_host(from, url)
            || self.upstreams.contains(&(host.to_owned(), port))
            || upstream.storage().any(is_storage)
            // Clients could otherwise read what other services on the machine of an upstream respond.
            || !(self.is_private(host) || self.has_upstream(host))
    }

    fn has_upstream(&self, host: &str) -> bool {
        self.upstreams.iter().any(|(known, _)| known == host)
    }

    /// Other names are checked when they are resolved.
    fn is_private(&self, host: &str) -> bool {
        self.helpers.contains(host)
            || self.storage.contains(host)
            || host.trim_matches(['[', ']']).parse().is_ok_and(is_private)
    }
}

impl Resolve for Addresses {
    fn resolve(&self, name: Name) -> Resolving {
        let is_named = self.helpers.contains(name.as_str()) || self.has_upstream(name.as_str());
        let is_storage = self.storage.contains(name.as_str());
        let is_allowed =
            move |address| is_named || !is_private(address) || (is_storage && check_not_link_local(address).is_ok());
        Box::pin(async move {
            let found = tokio::net::lookup_host((name.as_str(), 0)).await?;
            let addresses: Vec<_> = found.filter(|address| is_allowed(address.ip())).collect();
            if addresses.is_empty() {
                return Err(PrivateName.into());
            }
            Ok(Box::new(addresses.into_iter()) as Addrs)
        })
    }
}

/// Whether a redirect stays at the same host and port, or only changes from HTTP to HTTPS.
fn is_same_host(one: &Url, other: &Url) -> bool {
    let is_upgrade = (one.scheme(), one.port(), other.scheme(), other.port()) == ("http", None, "https", None);
    one.host() == other.host() && (is_upgrade || one.port_or_known_default() == other.port_or_known_default())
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
    fn only_upstreams_may_have_private_addresses() {
        let entry = |more: &str| {
            serde_json::from_str::<Upstream>(&format!(r#"{{"images": "a/**", "repositories": "a/**", {more}}}"#))
                .unwrap()
        };
        let plain = entry(r#""url": "http://10.0.0.5", "login_url": "http://proxy.example""#);
        let storing = entry(r#""storage_hosts": ["S3.corp", "10.0.0.7:9000"]"#);
        let addresses = Addresses::of(&[plain.clone(), storing.clone()]);
        let from = Url::parse("https://r.example").unwrap();
        let allows = |upstream, url: &str| addresses.allows_redirect(upstream, &from, &Url::parse(url).unwrap());
        let check = |url: &str| allows(&plain, url);
        for storage in ["https://s3.corp/a", "http://s3.corp/", "http://10.0.0.7:9000/"] {
            assert!(allows(&storing, storage) && !check(storage), "{storage}");
        }
        assert!(!allows(&storing, "https://s3.corp:8443/") && !allows(&storing, "http://10.0.0.7/"));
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
