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

/// Reads the URL of a registry, or of a folder in it. Returns what precedes `/v2/` in requests, and what precedes the names of
/// repositories. A path is such a folder, except for the part before a segment `v2`.
pub(crate) fn registry(text: &str) -> Result<(String, String), String> {
    let url = parse(text).ok().filter(|url| !url.authority().contains('@') && url.query().is_none());
    let url = url.ok_or(
        "expected a URL with a scheme, and without a password or a query, such as https://registry.example.com:5000",
    )?;
    let path = url.path().trim_end_matches("**").split('/').filter(|segment| !segment.is_empty());
    let path: String = path.flat_map(|segment| ["/", segment]).chain(["/"]).collect();
    let (root, folder) = path.split_once("/v2/").unwrap_or(("", &path[1..]));
    Ok((format!("{}{root}", url.origin().ascii_serialization()), folder.to_owned()))
}

/// A host, and its port if one was written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostAndPort {
    pub(crate) host: String,
    pub(crate) port: Option<u16>,
}

/// Reads a host to which a node sends requests for a document, and its port if it has one. A scheme is ignored.
pub(crate) fn host(text: &str) -> Result<HostAndPort, String> {
    let address = bare(text).trim_start_matches("https://").trim_start_matches("http://").trim_end_matches('/');
    let written = format!("http://{address}");
    let host = server(&written).ok().and_then(|url| url.host_str().map(str::to_owned));
    let host = host.filter(|host| !host.contains(['*', ',']));
    let host = host.ok_or("expected a host without a wildcard or a path, such as s3.example.com or 10.0.0.7:9000")?;
    receiver(&written)?;
    Ok(HostAndPort { host, port: address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()) })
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
    fn a_path_is_a_folder_unless_it_precedes_v2() {
        for (path, root, folder) in [
            ("", "", ""),
            ("/v2/", "", ""),
            ("/hub", "", "hub/"),
            ("/v2/proxy/hub/", "", "proxy/hub/"),
            ("/repository/Hub/v2", "/repository/Hub", ""),
        ] {
            assert_eq!(registry(&format!("https://h{path}")), Ok((format!("https://h{root}"), folder.to_owned())));
        }
        assert!(registry("https://me:secret@h/hub").is_err());
    }

    #[test]
    fn a_host_may_have_a_port() {
        assert_eq!(host("https://S3.corp/"), Ok(HostAndPort { host: "s3.corp".to_owned(), port: None }));
        assert_eq!(host("[fd00::1]:80"), Ok(HostAndPort { host: "[fd00::1]".to_owned(), port: Some(80) }));
        assert!(["", "a/b", "a, b", "me@a", "169.254.1.2"].iter().all(|text| host(text).is_err()));
    }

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
