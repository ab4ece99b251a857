//! How a request reached this node: from which address, and under which URL the client knows the registry. Proxies in
//! `trusted_proxies` report both in headers, which other clients could forge.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use actix_web::dev::ServiceRequest;
use actix_web::http::header::{HOST, HeaderMap, HeaderName};
use actix_web::http::uri::Authority;
use ipnet::IpNet;

use super::socket::Socket;

const X_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const X_FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const X_FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// Where a request came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Connection {
    /// The address of the client.
    pub(crate) address: IpAddr,
    /// Whether nobody on the way could read a password: the client used HTTPS, or is on this machine.
    pub(crate) is_private: bool,
}

/// The headers of a request, and who sent them.
struct ReceivedHeaders<'a> {
    headers: &'a HeaderMap,
    peer: IpAddr,
    is_tls: bool,
    trusted: &'a [IpNet],
}

impl Connection {
    /// Finds out where a request came from. Only proxies in the `trusted` networks may report that in headers.
    pub(crate) fn of(request: &ServiceRequest, trusted: &[IpNet]) -> Self {
        ReceivedHeaders::of(request, trusted).connection()
    }

    /// The scheme, host and port that the client used; `None` if it sent no valid host.
    pub(crate) fn url(request: &ServiceRequest, trusted: &[IpNet]) -> Option<String> {
        ReceivedHeaders::of(request, trusted).url()
    }
}

impl<'a> ReceivedHeaders<'a> {
    fn of(request: &'a ServiceRequest, trusted: &'a [IpNet]) -> Self {
        let peer = request.peer_addr().map_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED), |peer| peer.ip().to_canonical());
        Self { headers: request.headers(), peer, is_tls: request.conn_data().is_some_and(Socket::is_tls), trusted }
    }

    fn is_trusted(&self, address: &IpAddr) -> bool {
        self.trusted.iter().any(|network| network.contains(address))
    }

    /// The comma-separated values of a header. There are none unless the request came from a trusted proxy.
    fn forwarded(&self, name: HeaderName) -> Vec<&'a str> {
        if !self.is_trusted(&self.peer) {
            return Vec::new();
        }
        // A proxy may append to the client's line, or add another one.
        let parts = self.headers.get_all(name).flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        // A part that is not text must not hide the parts that proxies added.
        parts.map(|part| std::str::from_utf8(part).unwrap_or_default().trim()).collect()
    }

    fn is_https(&self) -> bool {
        self.forwarded(X_FORWARDED_PROTO).first().map_or(self.is_tls, |scheme| scheme.eq_ignore_ascii_case("https"))
    }

    fn connection(&self) -> Connection {
        // Every proxy appends the address that it saw, so only the last ones can be trusted.
        let reported = self.forwarded(X_FORWARDED_FOR).into_iter().rev().map_while(parse_address);
        let mut address = self.peer;
        for hop in reported {
            address = hop.to_canonical();
            if !self.is_trusted(&address) {
                break;
            }
        }
        let is_local = self.peer.is_loopback() && address.is_loopback();
        Connection { address, is_private: self.is_https() || is_local }
    }

    fn url(&self) -> Option<String> {
        let host = match self.forwarded(X_FORWARDED_HOST).first().copied() {
            Some(host) => host,
            None => self.headers.get(HOST)?.to_str().ok()?,
        };
        let host = host.parse::<Authority>().ok()?;
        if host.as_str().contains('@') {
            return None;
        }
        let scheme = if self.is_https() { "https" } else { "http" };
        Some(format!("{scheme}://{host}"))
    }
}

/// Parses an address. Some proxies add the port.
fn parse_address(text: &str) -> Option<IpAddr> {
    let address = text.trim_matches(['[', ']']).parse().ok();
    address.or_else(|| Some(text.parse::<SocketAddr>().ok()?.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(peer: &str, is_tls: bool, headers: &[(HeaderName, &str)]) -> (String, bool, Option<String>) {
        let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        let trusted = ["10.0.0.0/8".parse().unwrap()];
        let received = ReceivedHeaders { headers: &headers, peer: peer.parse().unwrap(), is_tls, trusted: &trusted };
        let Connection { address, is_private } = received.connection();
        (address.to_string(), is_private, received.url())
    }

    #[test]
    fn only_a_trusted_proxy_names_the_client() {
        let said = [
            (HOST, "inner:5000"),
            (X_FORWARDED_FOR, "6.6.6.6"),
            (X_FORWARDED_FOR, "192.0.2.7:4321, 10.0.0.9"),
            (X_FORWARDED_PROTO, "https, http"),
            (X_FORWARDED_HOST, "registry.example, inner"),
        ];
        let behind = ("192.0.2.7".to_owned(), true, Some("https://registry.example".to_owned()));
        assert_eq!(connection("10.0.0.1", false, &said), behind);
        let forged = ("192.0.2.1".to_owned(), false, Some("http://inner:5000".to_owned()));
        assert_eq!(connection("192.0.2.1", false, &said), forged);
    }

    #[test]
    fn a_client_on_this_machine_needs_no_https() {
        assert!(connection("127.0.0.1", false, &[]).1 && connection("192.0.2.1", true, &[]).1);
        assert_eq!(connection("127.0.0.1", false, &[(HOST, "a\" b")]).2, None);
        assert_eq!(connection("127.0.0.1", false, &[(HOST, "user@host")]).2, None);
    }
}
