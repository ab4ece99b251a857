//! Normalizes the name of a registry in image references, so that different spellings are recognized as the same
//! registry.

use std::net::{IpAddr, Ipv6Addr};

/// The default port.
const HTTPS: u16 = 443;

/// The name of Docker Hub in image references.
pub(crate) const DOCKER_HUB: &str = "docker.io";

/// Other names of Docker Hub.
const DOCKER_HUB_OTHERS: [&str; 3] = ["index.docker.io", "registry-1.docker.io", "registry.hub.docker.com"];

/// The text is not the name of a registry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not HOST, HOST:PORT or [IPv6]:PORT")]
pub(crate) struct InvalidRegistryHost(String);

/// Returns the canonical form of `HOST[:PORT]`: lower case, without leading zeros in the port, without the port of
/// HTTPS, IPv6 addresses in their shortest form, and IPv4-mapped ones as IPv4.
pub(crate) fn canonical(text: &str) -> Result<String, InvalidRegistryHost> {
    let invalid = || InvalidRegistryHost(text.to_owned());
    let (host, port) = match text.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')) {
        Some((host, port)) => (host, Some(port)),
        None => (text, None),
    };
    let port = match port {
        None => None,
        Some(port) if !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()) => {
            // Container runtimes read 0443 as 443.
            Some(port.parse::<u16>().ok().filter(|port| *port > 0).ok_or_else(invalid)?)
        }
        Some(_) => return Err(invalid()),
    };
    let host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(address) => match address.parse::<Ipv6Addr>().map_err(|_| invalid())?.to_canonical() {
            IpAddr::V4(address) => address.to_string(),
            IpAddr::V6(address) => format!("[{address}]"),
        },
        None => {
            let host = host.to_ascii_lowercase();
            let is_label = |label: &str| {
                !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            };
            if !host.split('.').all(is_label) {
                return Err(invalid());
            }
            host
        }
    };
    Ok(match port.filter(|port| *port != HTTPS) {
        Some(port) => format!("{host}:{port}"),
        None => host,
    })
}

/// As [`canonical`], but all names of Docker Hub become `docker.io`.
pub(crate) fn registry_of(text: &str) -> Result<String, InvalidRegistryHost> {
    let host = canonical(text)?;
    Ok(if DOCKER_HUB_OTHERS.contains(&host.as_str()) { DOCKER_HUB.to_owned() } else { host })
}

/// The host in the [`canonical`] name of a registry, without the port.
pub(crate) fn host_of(registry: &str) -> &str {
    let port = registry.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    port.map_or(registry, |(host, _)| host)
}

/// Whether the [`canonical`] name of a registry leads to the machine that uses it.
pub(crate) fn is_loopback(registry: &str) -> bool {
    let host = host_of(registry);
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || host.ends_with(".localhost") || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_spellings_of_one_registry_are_one() {
        for (text, wanted) in [
            ("quay.io", "quay.io"),
            ("Quay.IO:443", "quay.io"),
            ("quay.io:0443", "quay.io"),
            ("quay.io:005000", "quay.io:5000"),
            ("10.0.0.5:05000", "10.0.0.5:5000"),
            ("[2001:DB8:0::1]:5000", "[2001:db8::1]:5000"),
            ("[::ffff:10.0.0.5]:5000", "10.0.0.5:5000"),
            ("[::1]", "[::1]"),
        ] {
            assert_eq!(canonical(text).as_deref(), Ok(wanted), "{text}");
        }
        assert_eq!(["a.b:5000", "a.b", "[::1]:5000", "[::1]"].map(host_of), ["a.b", "a.b", "[::1]", "[::1]"]);
        for odd in
            ["", ":5000", "a:", "a:0", "a:65536", "a:+1", "a..b", "a.", "a_b", "[::1", "::1", "[x]", "a/b", "a b"]
        {
            assert!(canonical(odd).is_err(), "{odd:?}");
        }
    }
}
