//! The patterns for images and namespaces in a policy.

use flotilla_raft::rules::{GlobMatcher, glob};
use flotilla_storage::Digest;

use super::InvalidDocument;
use super::image_reference::{lone_digest, misread_digest};
use crate::values::name::check_no_scheme;
use crate::values::patterns::{self, Names, check_stars};
use crate::values::regex_habits;
use crate::values::registry_host::{self, DOCKER_HUB};

/// A pattern that selects images.
#[derive(Debug, Clone)]
pub(crate) struct Pattern {
    name: GlobMatcher,
    pub(crate) tag: Option<GlobMatcher>,
    pub(crate) digest: Option<GlobMatcher>,
}

impl Pattern {
    /// The pattern for all images.
    pub(super) fn all() -> Self {
        Self { name: glob("**").expect("a valid pattern"), tag: None, digest: None }
    }

    /// Reads `NAME[:TAG][@DIGEST]`.
    pub(super) fn parse(text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        check_no_scheme(text).map_err(|reason| InvalidDocument(format!("{text:?} would match nothing: {reason}")))?;
        if is_new {
            check_digest(text).map_err(|reason| InvalidDocument(format!("{text:?} would match nothing: {reason}")))?;
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        // A colon before the last slash separates a port, and one within brackets at the beginning is part of an IPv6
        // address.
        let is_tags = |(name, tag): &(&str, &str)| !tag.contains('/') && (!name.starts_with('[') || name.contains(']'));
        let (name, tag) = match rest.rsplit_once(':').filter(is_tags) {
            Some((name, tag)) => (name, Some(tag)),
            None => (rest, None),
        };
        if [Some(name), tag, digest].contains(&Some("")) {
            return Err(InvalidDocument(format!("{text:?} has an empty part")));
        }
        check_name(name).map_err(|reason| {
            InvalidDocument(format!("{text:?} would match nothing: {reason}{}", regex_habits::note(text)))
        })?;
        let is_digest = |text: &str| is_pattern(text) || text.parse::<Digest>().is_ok();
        if digest.is_some_and(|digest| !is_digest(digest)) {
            return Err(InvalidDocument(format!("{text:?} would match nothing: the part after @ is not a digest")));
        }
        if is_new {
            // The brackets of an IPv6 address are not a character class.
            let path = name.strip_prefix('[').and_then(|name| name.split_once(']')).map_or(name, |(_, path)| path);
            patterns::check(Names::Images, path).map_err(InvalidDocument)?;
            tag.map_or(Ok(()), |tag| patterns::check(Names::Tags, tag)).map_err(InvalidDocument)?;
        }
        let name = match name.strip_prefix('[').and_then(|name| name.split_once(']')) {
            Some((address, rest)) => format!("\\[{address}\\]{rest}"),
            None => name.to_owned(),
        };
        let compiled = |pattern: &str| glob(pattern).map_err(|error| InvalidDocument(error.to_string()));
        Ok(Self {
            name: compiled(&name)?,
            tag: tag.map(compiled).transpose()?,
            digest: digest.map(compiled).transpose()?,
        })
    }

    /// Whether the pattern matches this name (`REGISTRY/REPOSITORY`), for at least some tags or digests.
    pub(crate) fn matches_name(&self, name: &str) -> bool {
        self.name.is_match(name)
    }
}

/// Whether a text contains wildcards.
fn is_pattern(text: &str) -> bool {
    text.contains(['*', '?', '[', '{'])
}

/// Checks that a pattern has its digest after the `@`, and that a digest can begin like it.
fn check_digest(pattern: &str) -> Result<(), String> {
    if let Some(digest) = lone_digest(misread_digest(pattern).unwrap_or(pattern)) {
        return Err(format!("write \"**@{digest}\" for this digest under any name"));
    }
    let Some((_, digest)) = pattern.split_once('@').filter(|(_, digest)| is_pattern(digest)) else { return Ok(()) };
    let start = digest.split(['*', '?', '[', '{', '\\']).next().unwrap_or_default();
    let is_digits = |text: &str| text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let fits = |prefix: &str| prefix.starts_with(start) || start.strip_prefix(prefix).is_some_and(is_digits);
    if fits("sha256:") || fits("sha512:") {
        return Ok(());
    }
    Err("a digest is sha256: or sha512:, followed by hexadecimal digits in lower case".to_owned())
}

/// Checks whether the full name of any image could match a pattern.
fn check_name(name: &str) -> Result<(), String> {
    let (host, path) = name.split_once('/').map_or((name, None), |(host, path)| (host, Some(path)));
    let is_bracketed = host.starts_with('[') && host.contains(']');
    let may_be_host = host == "localhost" || is_pattern(host) || host.contains(['.', ':']);
    if !may_be_host || (path.is_none() && !name.contains("**")) {
        return Err("a name must begin with its registry, as in docker.io/library/nginx or **/nginx".into());
    }
    if path.is_some_and(|path| path.chars().any(|letter| letter.is_ascii_uppercase())) {
        return Err("names of repositories must be in lower case".into());
    }
    if path.is_some_and(|path| path.contains(':')) {
        return Err("the name of a repository cannot contain a colon".into());
    }
    check_stars(name)?;
    if is_pattern(host) && !is_bracketed {
        return Ok(());
    }
    let canonical = registry_host::registry_of(host).map_err(|invalid| invalid.to_string())?;
    if canonical != host {
        return Err(format!("write {host} as {canonical}"));
    }
    match path {
        Some(path) if host == DOCKER_HUB && !path.contains('/') && !path.contains("**") => {
            Err(format!("write {name} as {DOCKER_HUB}/library/{path}"))
        }
        _ => Ok(()),
    }
}

/// Compiles a pattern for the names of namespaces (RFC 1123 labels).
pub(super) fn namespace(pattern: &str, is_new: bool) -> Result<GlobMatcher, String> {
    let may_be = |letter: char| letter.is_ascii_lowercase() || letter.is_ascii_digit() || "-*?[]{},!".contains(letter);
    match pattern.chars().all(may_be) && !pattern.is_empty() {
        true => {
            if is_new {
                patterns::check(Names::Namespaces, pattern)?;
            }
            glob(pattern).map_err(|error| error.to_string())
        }
        false => {
            let note = regex_habits::note(pattern);
            Err(format!("{pattern:?} would match nothing: namespaces have lower-case letters, digits and -{note}"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_of_characters_in_a_tag_is_one() {
        for (pattern, name, tag) in [
            ("docker.io/library/nginx:1.[0-9]*", "docker.io/library/nginx", "1.2"),
            ("**:[0-9]*", "reg.example/app", "7"),
            ("[::1]:5000/app:v[0-9]", "[::1]:5000/app", "v1"),
        ] {
            let pattern = Pattern::parse(pattern, true).unwrap();
            assert!(pattern.matches_name(name), "{name}");
            assert!(pattern.tag.unwrap().is_match(tag), "{tag}");
        }
        let port = Pattern::parse("[::1]:5000/app", true).unwrap();
        assert!(port.matches_name("[::1]:5000/app") && port.tag.is_none());
    }

    #[test]
    fn patterns_have_name_tag_and_digest() {
        let matches = |pattern: &str, name: &str| Pattern::parse(pattern, true).unwrap().matches_name(name);
        let nginx = "docker.io/library/nginx";
        assert!(matches("docker.io/library/*", nginx) && !matches("docker.io/other/*", nginx));
        assert!(matches("docker.io/**", nginx) && !matches("docker.io/**", "docker.io.evil.example/nginx"));
        assert!(matches("**", "[::1]:5000/a") && matches("[::1]:5000/**", "[::1]:5000/a"));
        assert!(matches("reg:5000/a:v*", "reg:5000/a") && matches("**:latest", nginx));
        assert!(!matches("reg.example/bla/**", "reg.example/blatest/x"), "a path ends at its boundary");
        let both = Pattern::parse("reg:5000/a:v*@sha256:*", true).unwrap();
        assert!(both.tag.is_some_and(|tag| tag.is_match("v1")) && both.digest.is_some());
    }

    #[test]
    fn a_digest_in_another_place_than_after_a_name_is_refused_with_a_correction() {
        let digits = "0a".repeat(32);
        for start in ["", "sha256:", "@sha256:", "**/sha256:", "docker.io/library/sha256:"] {
            let refused = Pattern::parse(&format!("{start}{digits}"), true).unwrap_err().to_string();
            assert!(refused.contains(&format!("write \"**@sha256:{digits}\"")), "{refused}");
        }
        for stored in [format!("**/sha256:{digits}"), "**@0a0a*".into(), "**@sha256:0A*".into()] {
            assert!(Pattern::parse(&stored, true).is_err() && Pattern::parse(&stored, false).is_ok(), "{stored}");
        }
        for pattern in ["**@*", "**@sha*", "**@sha512:0a*", "**@{sha256,sha512}:*"] {
            assert!(Pattern::parse(pattern, true).is_ok(), "{pattern}");
        }
    }

    #[test]
    fn what_can_match_no_image_is_refused() {
        for (pattern, said) in [
            ("nginx", "begin with its registry"),
            ("docker.io/nginx", "docker.io/library/nginx"),
            ("index.docker.io/library/nginx", "write index.docker.io as docker.io"),
            ("Quay.IO/evil/**", "write Quay.IO as quay.io"),
            ("quay.io:0443/evil/**", "as quay.io"),
            ("docker.io/Library/nginx", "lower case"),
            ("docker.io/library/nginx@sha256:xyz", "not a digest"),
            ("quay..io/a", "HOST"),
            ("quay.io/evil/", "write \"quay.io/evil/**\""),
            ("quay.io//evil/**", "write \"quay.io/evil/**\""),
            ("quay.io/evil /app", "' '"),
            ("quay.io/evil/app:v1 ", "write \"v1\""),
            ("quay.io/evil/app:v1,v2", "write \"{v1,v2}\""),
        ] {
            let refused = Pattern::parse(pattern, true).map_or_else(|error| error.to_string(), |_| "taken".into());
            assert!(refused.contains(said), "{pattern}: {refused}");
        }
        for pattern in
            ["**", "**/nginx", "*.example.com/**", "docker.io/**", "localhost/a", "**@sha256:*", "[::1]:5000/**"]
        {
            assert!(Pattern::parse(pattern, true).is_ok(), "{pattern}");
        }
    }
}
