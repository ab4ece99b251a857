//! URLs. No error repeats one, because it may contain a password.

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
