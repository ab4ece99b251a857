//! The limits of single settings, and functions that write them back.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use bytesize::ByteSize;
use ipnet::IpNet;
use serde::Serializer;

use crate::values;

pub(super) fn node_name(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.is_empty() || text.len() > 253 || !text.chars().all(allowed) {
        return Err("a name must have 1 to 253 letters, digits, '-', '_' or '.'".to_owned());
    }
    Ok(text.to_owned())
}

pub(super) fn domain(text: &str) -> Result<String, String> {
    let domain = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if node_name(&domain).is_err() || domain.split('.').any(str::is_empty) || domain.parse::<IpAddr>().is_ok() {
        return Err(
            "expected a DNS name such as registry.example.com, without a scheme, a port or a wildcard".to_owned()
        );
    }
    Ok(domain)
}

/// An address, or a name that `domain` completes.
pub(super) fn peer(text: &str) -> Result<String, String> {
    node_name(text).or_else(|_| host_and_port(text))
}

pub(super) fn zone(text: &str) -> Result<String, String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.len() > flotilla_raft::ZONE_MAX || !text.chars().all(allowed) {
        return Err(format!("a zone must have at most {} letters, digits, '-', '_' or '.'", flotilla_raft::ZONE_MAX));
    }
    Ok(text.to_owned())
}

pub(super) fn base_url(text: &str) -> Result<String, String> {
    if values::url::server(text)?.fragment().is_some() {
        return Err("expected nothing after the port".to_owned());
    }
    Ok(text.trim_end_matches('/').to_owned())
}

pub(super) fn host_and_port(text: &str) -> Result<String, String> {
    let refused = || format!("{text:?} is not a host and port such as node-1.example:7000");
    let (host, port) = text.rsplit_once(':').ok_or_else(refused)?;
    let port: u16 = port.parse().map_err(|_| refused())?;
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let good = match bracketed {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => !host.is_empty() && node_name(host).is_ok(),
    };
    if !good || port == 0 {
        return Err(refused());
    }
    Ok(text.to_owned())
}

pub(super) fn ip_and_port(text: &str) -> Result<SocketAddr, String> {
    text.parse().map_err(|_| "expected an IP address and a port, such as 0.0.0.0:5000".to_owned())
}

/// Whether a host is `localhost` or a loopback address. Names are not resolved.
pub(super) fn is_loopback(host_and_port: &str) -> bool {
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Parses a network such as 10.0.0.0/8, or a single address.
pub(super) fn network(text: &str) -> Result<IpNet, String> {
    let address = text.parse::<IpAddr>().map(IpNet::from);
    let network = text.parse().or(address).map_err(|_| "expected an address or a network such as 10.0.0.0/8")?;
    // Other programs log IPv4 clients as ::ffff:10.0.0.1, but a node compares them as IPv4 addresses.
    let mapped = match (network.addr().to_canonical(), network.prefix_len().checked_sub(96)) {
        (address @ IpAddr::V4(_), Some(length)) => IpNet::new(address, length).ok(),
        _ => None,
    };
    Ok(mapped.unwrap_or(network))
}

/// Whether two listeners would use the same port.
pub(super) fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    let is_one_address = one.ip() == other.ip() || one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && one.port() != 0 && is_one_address
}

/// The address that clients on this machine can use: a wildcard address becomes the loopback address.
pub(super) fn reachable(mut address: SocketAddr) -> SocketAddr {
    if address.ip().is_unspecified() {
        address.set_ip(IpAddr::from([127, 0, 0, 1]));
    }
    address
}

pub(super) fn odd_voters(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(voters @ (1 | 3 | 5 | 7)) => Ok(voters),
        _ => Err("must be 1, 3, 5 or 7".to_owned()),
    }
}

pub(super) fn size(text: &str) -> Result<ByteSize, String> {
    match values::size::parse(text) {
        Ok(size) if size.as_u64() > 0 => Ok(size),
        Ok(_) => Err("must be greater than 0".to_owned()),
        Err(reason) => Err(reason),
    }
}

/// With a lower rate, a node might never finish fetching its blobs.
const RATE_MIN: ByteSize = ByteSize::mib(1);

pub(super) fn rate(text: &str) -> Result<ByteSize, String> {
    size(text).and_then(|rate| match rate < RATE_MIN {
        true => Err(format!("must be at least {RATE_MIN}")),
        false => Ok(rate),
    })
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    match values::duration::parse(text) {
        Ok(duration) if !duration.is_zero() => Ok(duration),
        Ok(_) => Err("must be greater than 0".to_owned()),
        Err(reason) => Err(reason),
    }
}

/// `trace` is not compiled in.
const LOG_LEVELS: [&str; 5] = ["off", "error", "warn", "info", "debug"];

pub(super) fn log_filter(text: &str) -> Result<String, String> {
    for directive in text.split(',') {
        let level = directive.rsplit('=').next().unwrap_or_default().trim();
        if !LOG_LEVELS.contains(&level) {
            return Err(format!("{level:?} is not one of {}", LOG_LEVELS.join(", ")));
        }
    }
    tracing_subscriber::EnvFilter::try_new(text).map_err(|error| error.to_string())?;
    Ok(text.to_owned())
}

/// Writes a size exactly. bytesize itself would round it to one decimal.
pub(super) fn write_size<S: Serializer>(size: &ByteSize, serializer: S) -> Result<S::Ok, S::Error> {
    let bytes = size.as_u64();
    let units = [(1 << 30, "GiB"), (1 << 20, "MiB"), (1 << 10, "KiB"), (1, "B")];
    let (unit, suffix) = units.into_iter().find(|(unit, _)| bytes.is_multiple_of(*unit)).unwrap_or((1, "B"));
    serializer.collect_str(&format_args!("{}{suffix}", bytes / unit))
}

pub(super) fn write_optional_size<S: Serializer>(size: &Option<ByteSize>, serializer: S) -> Result<S::Ok, S::Error> {
    match size {
        Some(size) => write_size(size, serializer),
        None => serializer.serialize_none(),
    }
}

pub(super) fn write_optional_duration<S: Serializer>(
    duration: &Option<Duration>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match duration {
        Some(duration) => write_duration(duration, serializer),
        None => serializer.serialize_none(),
    }
}

pub(super) fn write_duration<S: Serializer>(duration: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&crate::values::timestamp::duration(*duration))
}
