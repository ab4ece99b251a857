//! Peer-to-peer caches, such as Spegel, that containerd asks before the nodes.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;

use anyhow::ensure;
use reqwest::Url;
use toml::{Table, Value};

use super::machine::locate;
use crate::values::{name, url};

/// containerd only reads this file for registries that have no directory of their own.
const DEFAULT_FILE: &str = "_default/hosts.toml";

/// Parses the URL of a cache. An IPv4 address may be in brackets, because the chart puts them around the address of the
/// machine without knowing its family.
pub(crate) fn parse(text: &str) -> Result<Url, String> {
    let mut text = text.to_owned();
    if let Some((scheme, rest)) = text.split_once('[')
        && let Some((address, port)) = rest.split_once(']')
        && address.parse::<Ipv4Addr>().is_ok()
    {
        text = format!("{scheme}{address}{port}");
    }
    // URLs allow letters in a host that would spoil the file, or that belong to a variable which nothing has replaced.
    let has_host = |url: &Url| url.domain().is_none_or(|domain| name::dns(domain).is_ok());
    url::server(&text).ok().filter(has_host).ok_or_else(|| {
        "expected a URL with the address or the name of the cache, and without a path, such as http://10.0.0.7:30020"
            .to_owned()
    })
}

/// The URLs of the caches, each once. containerd ignores a whole file that names a host twice.
pub(super) fn urls(caches: &[Url], mirrors: &[String]) -> anyhow::Result<Vec<String>> {
    let mut urls = Vec::new();
    for cache in caches {
        let origin = cache.origin().ascii_serialization();
        ensure!(!mirrors.contains(&origin), "--before {origin}: this is a node, not a cache");
        if !urls.contains(&origin) {
            urls.push(origin);
        }
    }
    Ok(urls)
}

/// A note for the operator if the default file in a directory such as `certs.d` names hosts other than the `listed` ones.
pub(super) fn note_on_default(root: &Path, directory: &Path, listed: &[String]) -> Option<String> {
    let file = directory.join(DEFAULT_FILE);
    let text = fs::read_to_string(locate(root, &file)).ok()?;
    let unused = other_hosts(&text, listed);
    if unused.is_empty() {
        return None;
    }
    Some(format!(
        "note: containerd no longer uses {} for these registries, so it does not ask {} for their images. To ask a \
         peer-to-peer cache first, name it with --before, or with the chart's nodeSetup.before",
        file.display(),
        unused.join(", ")
    ))
}

/// The hosts in the text of a `hosts.toml` that are not `listed`.
fn other_hosts(text: &str, listed: &[String]) -> Vec<String> {
    // containerd ignores a file that it cannot parse.
    let config: Table = text.parse().unwrap_or_default();
    let tables = config.get("host").and_then(Value::as_table).into_iter().flat_map(|hosts| hosts.keys());
    let hosts = tables.map(String::as_str).chain(config.get("server").and_then(Value::as_str));
    // Spegel writes IPv6 addresses without brackets.
    let without_brackets = |host: &str| host.replace(['[', ']'], "");
    let mut others = Vec::new();
    for host in hosts {
        let host = match url::parse(host) {
            Ok(parsed) => parsed.origin().ascii_serialization(),
            Err(_) => url::without_login(host),
        };
        let is_listed = listed.iter().any(|known| without_brackets(known) == without_brackets(&host));
        if !is_listed && !host.is_empty() && !others.contains(&host) {
            others.push(host);
        }
    }
    others
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_of_either_family_may_be_in_brackets() {
        let caches = ["http://[10.0.0.7]:30020", "http://[fd00::7]:30020", "http://10.0.0.7:30020/"];
        let caches = caches.map(|text| parse(text).expect(text));
        assert_eq!(urls(&caches, &[]).expect("valid"), ["http://10.0.0.7:30020", "http://[fd00::7]:30020"]);
        urls(&caches, &["http://10.0.0.7:30020".to_owned()]).expect_err("a node is no cache");
        parse("http://[$(NODE_IP)]:30020").expect_err("not expanded");
    }

    #[test]
    fn only_hosts_that_are_no_longer_asked_are_named() {
        let listed = ["http://10.0.0.7:30020", "http://[fd00::7]:30020"].map(str::to_owned);
        let text = "server = 'https://name:password@mirror.example'\n[host.'http://10.0.0.7:30020/']\n\
                    [host.'http://fd00::7:30020']\n[host.'http://10.0.0.7:30021']\n";
        assert_eq!(other_hosts(text, &listed), ["http://10.0.0.7:30021", "https://mirror.example"]);
        assert!(other_hosts("not TOML", &listed).is_empty());
    }

    #[test]
    fn a_host_that_is_neither_an_address_nor_a_name_is_refused() {
        for text in ["http://$(NODE_IP):30020", "http://a\"b", "http://cache/path", "cache:30020"] {
            parse(text).expect_err(text);
        }
    }
}
