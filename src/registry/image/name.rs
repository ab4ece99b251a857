//! How people name an image of this registry: by a tag, a digest, or the beginning of a digest.

use std::fmt;
use std::str::FromStr;

use flotilla_raft::{InvalidName, Tag};
use flotilla_storage::{Algorithm, Digest};

/// How many digits of a digest the pages show. A short digest with fewer digits is refused.
const SHORT_DIGITS: usize = 12;

/// The beginning of a digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ShortDigest {
    /// The lowest digest with this beginning.
    lowest: Digest,
    digits: usize,
}

impl ShortDigest {
    /// Parses `sha256:` followed by at least 12 digits. A whole digest is accepted, too.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (name, digits) = text.split_once(':')?;
        if digits.len() < SHORT_DIGITS {
            return None;
        }
        let algorithm = Algorithm::ALL.into_iter().find(|algorithm| algorithm.name() == name)?;
        let width = 2 * algorithm.size_bytes();
        let lowest = format!("{name}:{digits:0<width$}").parse().ok()?;
        Some(Self { lowest, digits: digits.len() })
    }

    /// As [`Self::parse`], but also after the name of an image, and without `sha256:`.
    pub(crate) fn parse_loosely(text: &str) -> Option<Self> {
        let digits = text.rsplit('@').next().unwrap_or_default();
        Self::parse(digits).or_else(|| Self::parse(&format!("sha256:{digits}")))
    }

    /// Whether it agrees with a [`digest_key`].
    pub(crate) fn begins_key(&self, key: u64) -> bool {
        (digest_key(&self.lowest) ^ key).leading_zeros() as usize >= 4 * self.digits.min(16)
    }

    /// The prefix that the keys of all digests with this beginning share.
    pub(crate) fn key(&self) -> Vec<u8> {
        self.lowest.to_key().into_iter().take(1 + self.digits / 2).collect()
    }

    pub(crate) fn begins(&self, digest: &Digest) -> bool {
        digest.to_string().starts_with(&self.to_string())
    }

    /// A digest as the pages show it.
    pub(crate) fn text_of(digest: &Digest) -> String {
        Self { lowest: *digest, digits: SHORT_DIGITS }.to_string()
    }
}

impl fmt::Display for ShortDigest {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}:{:.*}", self.lowest.algorithm().name(), self.digits, self.lowest.hex().to_string())
    }
}

/// The first 16 digits of a digest. Nobody can make a second file for given ones.
pub(crate) fn digest_key(digest: &Digest) -> u64 {
    digest.as_bytes().first_chunk().map_or(0, |bytes| u64::from_be_bytes(*bytes))
}

/// An image within a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Pointer {
    Tag(Tag),
    Digest(Digest),
    Short(ShortDigest),
}

impl FromStr for Pointer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if !text.contains(':') {
            return text.parse().map(Self::Tag).map_err(|invalid: InvalidName| invalid.to_string());
        }
        let read = text.parse().map(Self::Digest).ok().or_else(|| ShortDigest::parse(text).map(Self::Short));
        read.ok_or_else(|| format!("a digest is sha256: and {SHORT_DIGITS} to 64 hexadecimal digits in lower case"))
    }
}

impl fmt::Display for Pointer {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(out),
            Self::Digest(digest) => digest.fmt(out),
            Self::Short(short) => short.fmt(out),
        }
    }
}

/// `PATH`, `PATH:TAG`, `PATH@DIGEST` or `PATH:TAG@DIGEST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ImageName {
    /// A repository, perhaps preceded by the name of a registry. The path has not been validated.
    pub(crate) path: String,
    pub(crate) tag: Option<Tag>,
    /// The whole or short digest after the `@`; never [`Pointer::Tag`].
    pub(crate) digest: Option<Pointer>,
}

impl ImageName {
    /// The path, without what container runtimes would take for the name of a registry.
    pub(crate) fn path_without_host(&self) -> &str {
        without_host(&self.path)
    }

    /// What the name points at. A digest takes precedence over a tag.
    pub(crate) fn pointer(&self) -> Option<Pointer> {
        self.digest.clone().or(self.tag.clone().map(Pointer::Tag))
    }
}

/// A path without its first segment, if container runtimes would take that for a registry.
pub(crate) fn without_host(path: &str) -> &str {
    match path.split_once('/') {
        Some((host, rest)) if !rest.is_empty() && (host.contains(['.', ':']) || host == "localhost") => rest,
        _ => path,
    }
}

impl FromStr for ImageName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) if digest.contains(':') => (name, Some(digest.parse::<Pointer>())),
            // The status of a pod may have a digest without its algorithm.
            Some((name, digits)) => (name, Some(format!("sha256:{digits}").parse::<Pointer>())),
            None => (text, None),
        };
        // A colon before the last slash belongs to the port of a registry.
        let (path, tag) = match name.rsplit_once(':') {
            Some((path, tag)) if !tag.contains('/') => (path, Some(tag)),
            _ => (name, None),
        };
        // A repository may be called sha256, too.
        let has_digits = tag.is_some_and(|tag| tag.bytes().all(|byte| byte.is_ascii_hexdigit()));
        let is_digest = has_digits && (path == "sha256" || path.ends_with("/sha256"));
        if path.is_empty() || path.ends_with(":sha256") || is_digest {
            return Err("write a digest after its repository, as in team/app@sha256:0123456789ab".to_owned());
        }
        let tag = tag.map(str::parse).transpose().map_err(|invalid: InvalidName| invalid.to_string())?;
        Ok(Self { path: path.to_owned(), tag, digest: digest.transpose()? })
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.path)?;
        self.tag.iter().try_for_each(|tag| write!(out, ":{tag}"))?;
        self.digest.iter().try_for_each(|digest| write!(out, "@{digest}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_written_as_it_was_read() {
        let whole = format!("app@{}", Digest::of(Algorithm::Sha256, b""));
        for text in ["app", "team/app:v1", "r.example:5000/app", "r.example:5000/app:v1@sha256:0123456789abc", &whole] {
            assert_eq!(text.parse::<ImageName>().unwrap().to_string(), text);
        }
        for odd in
            ["app@sha256:0123", "app@v1", "app:sha256:0123456789ab", "sha256:0123456789ab", "app:", "@", "a@sha256:é"]
        {
            assert!(odd.parse::<ImageName>().is_err(), "{odd}");
        }
    }

    #[test]
    fn a_short_digest_begins_only_its_own() {
        let digest = Digest::of(Algorithm::Sha256, b"");
        let short = ShortDigest::parse("sha256:e3b0c44298fc1").unwrap();
        assert!(short.begins(&digest) && digest.to_key().starts_with(&short.key()));
        assert!(!ShortDigest::parse("sha256:e3b0c44298fc2").unwrap().begins(&digest));
        assert_eq!(ShortDigest::text_of(&digest), "sha256:e3b0c44298fc");
    }
}
