//! URLs. No error repeats one, because it may contain a password.

use std::net::{IpAddr, Ipv6Addr};

use reqwest::Url;

use super::text::bare;

/// Reads a URL with the scheme `http` or `https`.
pub(crate) fn parse(text: &str) -> Result<Url, String> {
    let url = Url::parse(bare(text)).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    url.ok_or_else(|| "expected a URL such as http://127.0.0.1:5000".to_owned())
}

/// Reads the URL of a server: its scheme, host and port.
pub(crate) fn server(text: &str) -> Result<Url, String> {
    let is_plain =
        |url: &Url| url.path() == "/" && url.username().is_empty() && url.password().is_none() && url.query().is_none();
    parse(text).ok().filter(is_plain).ok_or_else(|| {
        "expected a URL without a path or a password, such as https://registry.example.com:5000".to_owned()
    })
}

/// Reads a URL to which a node sends requests for a document.
pub(crate) fn receiver(text: &str) -> Result<Url, String> {
    let url = parse(text)?;
    let address = url.host_str().and_then(|host| host.trim_matches(['[', ']']).parse().ok());
    address.map_or(Ok(()), check_not_link_local).map(|()| url)
}

/// Refuses the addresses at which clouds tell a machine its credentials.
pub(crate) fn check_not_link_local(address: IpAddr) -> Result<(), String> {
    let is_refused = match address.to_canonical() {
        IpAddr::V4(address) => address.is_link_local(),
        // The second has that purpose at AWS.
        IpAddr::V6(address) => {
            address.is_unicast_link_local() || address == Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254)
        }
    };
    if is_refused { Err(format!("link-local addresses such as {address} are refused")) } else { Ok(()) }
}

/// A message without the names and passwords in its URLs.
pub(crate) fn without_logins(message: &str) -> String {
    let hidden = |word: &str| match word.split_once("://") {
        Some((scheme, rest)) => format!("{scheme}://{}", without_login(rest)),
        None => word.to_owned(),
    };
    message.split_inclusive(char::is_whitespace).map(hidden).collect()
}

/// A value without what precedes its last `@`, because it may be a URL with a password, even without a scheme.
pub(crate) fn without_login(value: &str) -> String {
    match value.rsplit_once('@') {
        Some((_, rest)) if !rest.starts_with("sha256:") && !rest.starts_with("sha512:") => format!("***@{rest}"),
        _ => value.to_owned(),
    }
}

/// Reads `*`, or the origin of a web page, and returns it as browsers write it.
pub(crate) fn origin(text: &str) -> Result<String, String> {
    match bare(text) {
        "*" => Ok("*".to_owned()),
        text => Ok(server(text)?.origin().ascii_serialization()),
    }
}

/// Refuses an origin that no browser sends.
pub(crate) fn check_origin(text: &str) -> Result<(), String> {
    match bare(text) != "*" && text.contains('*') {
        true => Err("an origin cannot contain a wildcard: list each one, or write * for all".to_owned()),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_addresses_are_refused_in_every_spelling() {
        for host in ["169.254.1.2", "0xa9fe0102", "2851995906", "[::ffff:169.254.1.2]", "[fe80::1]", "[fd00:ec2::254]"]
        {
            assert!(receiver(&format!("http://{host}/")).unwrap_err().contains("link-local"), "{host}");
        }
        assert!(
            ["127.0.0.1", "10.0.0.1", "[fd00::1]", "a.example"]
                .iter()
                .all(|host| receiver(&format!("http://{host}")).is_ok())
        );
    }
}
