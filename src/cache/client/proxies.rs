//! The HTTP proxies that the environment names. `reqwest` connects to upstreams through them.

use reqwest::Url;

/// Their hosts.
pub(super) fn hosts() -> impl Iterator<Item = String> {
    urls().filter_map(|url| Url::parse(&url).ok()?.host_str().map(str::to_owned))
}

/// What to do about a proxy that does not work, after a semicolon; empty if its URL looks right.
pub(super) fn advice() -> &'static str {
    if urls().any(|url| has_raw_password(&url)) {
        "; in the password of the proxy, write / as %2F, # as %23, ? as %3F and @ as %40"
    } else {
        ""
    }
}

fn urls() -> impl Iterator<Item = String> {
    let names = ["http_proxy", "https_proxy", "all_proxy"].into_iter();
    let values = names.flat_map(|name| [std::env::var(name), std::env::var(name.to_uppercase())]).flatten();
    values.map(|value| if value.contains("://") { value } else { format!("http://{value}") })
}

/// Whether a character in the password ends it early. A part of it is then lost, or the user is taken for the host.
fn has_raw_password(url: &str) -> bool {
    let login = url.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
    login.is_some_and(|(login, _)| login.contains(['/', '#', '?', '@']))
}
