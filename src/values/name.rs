//! Names of hosts and repositories.

use std::net::IpAddr;

use flotilla_raft::{InvalidName, RepositoryName};
use rustls::pki_types::DnsName;

use super::text::bare;

/// The longest name of a namespace, in characters.
const NAMESPACE_MAX: usize = 63;

/// Reads a DNS name, and returns it in lower case.
pub(crate) fn dns(text: &str) -> Result<String, String> {
    let text = bare(text);
    let advice = match DnsName::try_from(text) {
        Ok(_) => return Ok(text.to_ascii_lowercase()),
        Err(_) if !text.is_ascii() => ": write other letters in Punycode (xn--…)",
        Err(_) if text.contains([':', '/']) => ", without a scheme or a port",
        Err(_) => "",
    };
    Err(format!("must be a DNS name such as registry.example.com{advice}"))
}

/// Checks that a certificate can be valid for this: a DNS name, which may begin with `*.`, or an IP address.
pub(crate) fn check_for_certificate(text: &str) -> Result<(), String> {
    match text.parse::<IpAddr>() {
        Ok(_) => Ok(()),
        Err(_) => dns(text.strip_prefix("*.").unwrap_or(text)).map(drop),
    }
}

/// Checks that a namespace of Kubernetes can have this name (RFC 1123). Policies for the intended one would not cover it.
pub(crate) fn check_namespace(text: &str) -> Result<(), String> {
    let is_valid = |name: &str| {
        let is_allowed = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '-';
        (1..=NAMESPACE_MAX).contains(&name.len()) && name.chars().all(is_allowed) && name.trim_matches('-') == name
    };
    if is_valid(text) {
        return Ok(());
    }
    // `kubectl get -o name` prints the kind, too.
    let lower = bare(text).to_lowercase();
    let meant = ["namespace/", "namespaces/", "ns/"].iter().find_map(|kind| lower.strip_prefix(kind)).unwrap_or(&lower);
    let advice = if is_valid(meant) {
        format!("write {meant}")
    } else {
        format!("use up to {NAMESPACE_MAX} lower-case letters and digits, with '-' between them")
    };
    Err(format!("no namespace can have the name {text:?}: {advice}"))
}

/// Reads the name of a repository of this registry.
pub(crate) fn repository(text: &str) -> Result<RepositoryName, String> {
    let text = bare(text);
    text.parse().map_err(|invalid: InvalidName| {
        without_registry(text).or_else(|| check_no_scheme(text).err()).unwrap_or_else(|| invalid.to_string())
    })
}

/// What to write if the name of a repository seems to begin with that of a registry.
pub(crate) fn without_registry(text: &str) -> Option<String> {
    let (host, path) = text.split_once("://").map_or(text, |(_, rest)| rest).split_once('/')?;
    if !looks_like_host(host) {
        return None;
    }
    let path: RepositoryName = path.parse().ok()?;
    Some(format!("leave out the name of the registry: write {path}"))
}

/// Refuses a prefix such as `docker://` or `https://`, which other tools put before an image or a registry.
pub(crate) fn check_no_scheme(text: &str) -> Result<(), String> {
    let is_scheme = |word: &str| word.chars().all(|letter| letter.is_ascii_alphabetic() || letter == '-');
    match text.split_once("://") {
        Some((scheme, _)) if is_scheme(scheme) => Err(format!("leave out {scheme}://")),
        _ => Ok(()),
    }
}

/// Whether container runtimes take the first segment of an image's name for its registry.
pub(crate) fn looks_like_host(first: &str) -> bool {
    first == "localhost" || first.contains(['.', ':'])
}

/// Reads the id of a vulnerability, and returns it in upper case.
pub(crate) fn vulnerability(text: &str) -> Result<String, String> {
    const ID_MAX: usize = 300;
    let id = with_plain_dashes(&bare(text).to_uppercase());
    let is_number = |part: &str| part.len() >= 4 && part.bytes().all(|digit| digit.is_ascii_digit());
    let is_valid = match id.strip_prefix("CVE") {
        Some(rest) => {
            matches!(rest.split('-').collect::<Vec<_>>()[..], ["", year, number] if year.len() == 4 && is_number(year) && is_number(number))
        }
        None => {
            id.starts_with(|first: char| first.is_ascii_alphabetic())
                && id.contains('-')
                && id.chars().all(|letter| letter.is_ascii_alphanumeric() || "-:._".contains(letter))
        }
    };
    if !is_valid || id.len() > ID_MAX {
        return Err("expected one id, such as CVE-2026-1234 or GHSA-jfh8-c2jp-5v3q".to_owned());
    }
    Ok(id)
}

/// Replaces the dashes that web pages write in ids and names.
pub(crate) fn with_plain_dashes(text: &str) -> String {
    text.replace(['\u{2010}', '\u{2011}', '\u{2013}'], "-")
}
