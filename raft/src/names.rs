//! Names from outside, validated once on input: repositories, tags and documents.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use crate::document_kind::DocumentKind;

/// The longest repository name in bytes. The specification says that many clients limit host and name together to 255;
/// all registries in use have this limit.
pub const REPOSITORY_NAME_MAX: usize = 255;

/// The longest tag in bytes (distribution specification, «Pulling manifests»).
pub const TAG_MAX: usize = 128;

/// The longest kind or name of a document in bytes (RFC 1123, as in Kubernetes).
pub const DOCUMENT_NAME_MAX: usize = 253;

/// The repository with the results of the scanner. It is in no path, so no quota or upstream for a path includes it.
pub const SCANS: &str = "flotilla__scans";

/// Takes the place of [`SCANS`] while that is a read-only copy of another site's. It is never copied.
pub const SITE_SCANS: &str = "flotilla__site-scans";

/// A text that is not a valid name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidName {
    /// Not a repository name: path components of lower-case letters and digits with separators `.`, `_`, `__` or
    /// dashes, at most 255 bytes.
    #[error(
        "a repository name has lower-case letters and digits, separated by '.', '_', '__', dashes or '/', and at most \
         255 bytes"
    )]
    Repository,
    /// Not a tag: a letter, digit or `_`, followed by at most 127 letters, digits, `.`, `_` or `-`.
    #[error("a tag begins with a letter, a digit or '_', followed by at most 127 letters, digits, '.', '_' or '-'")]
    Tag,
    /// Not the name of a document: `KIND/NAME`, each of lower-case letters, digits, `-` and `.`, beginning and ending
    /// with a letter or digit, at most 253 bytes.
    #[error(
        "the name of a document is KIND/NAME, such as policy/production, of lower-case letters, digits, '-' and '.', \
         each beginning and ending with a letter or digit, at most 253 bytes"
    )]
    Document,
}

/// The name of a repository, such as `library/redis` (distribution specification, «Pulling manifests»).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RepositoryName(Arc<str>);

impl RepositoryName {
    /// The repositories [`SCANS`] and [`SITE_SCANS`].
    pub fn of_scans() -> [Self; 2] {
        [Self(SCANS.into()), Self(SITE_SCANS.into())]
    }

    /// Whether this is one of the scanner's repositories.
    pub fn holds_scans(&self) -> bool {
        matches!(self.as_str(), SCANS | SITE_SCANS)
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for RepositoryName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let is_valid = text.len() <= REPOSITORY_NAME_MAX && text.split('/').all(is_path_component);
        if is_valid { Ok(Self(text.into())) } else { Err(InvalidName::Repository) }
    }
}

/// Whether the text matches `[a-z0-9]+((\.|_|__|-+)[a-z0-9]+)*`.
fn is_path_component(text: &str) -> bool {
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = text.as_bytes();
    if !bytes.first().is_some_and(alphanumeric) || !bytes.last().is_some_and(alphanumeric) {
        return false;
    }
    bytes.split(alphanumeric).all(is_separator)
}

/// Whether these bytes may stand between two letters or digits of a path component.
fn is_separator(bytes: &[u8]) -> bool {
    matches!(bytes, b"" | b"." | b"_" | b"__") || bytes.iter().all(|byte| *byte == b'-')
}

/// A tag: a mutable name for a manifest within a repository.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Tag(Arc<str>);

impl Tag {
    /// The tag as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The manifest to which this tag belongs, if it follows the convention for signatures and other companions of an
    /// image: `sha256-<hex>`, perhaps with a suffix such as `.sig`.
    pub fn companion_of(&self) -> Option<Digest> {
        let (algorithm, rest) = self.0.split_once('-')?;
        let encoded = rest.split_once('.').map_or(rest, |(encoded, _)| encoded);
        format!("{algorithm}:{encoded}").parse().ok()
    }

    /// The tag of a manifest's companion with this suffix; `None` if the digest is too long for a tag.
    pub fn companion(subject: &Digest, suffix: &str) -> Option<Self> {
        let prefix = subject.to_string().replace(':', "-");
        format!("{prefix}{suffix}").parse().ok()
    }
}

impl FromStr for Tag {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let bytes = text.as_bytes();
        let word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
        let is_valid = bytes.len() <= TAG_MAX
            && bytes.first().is_some_and(word)
            && bytes.iter().all(|byte| word(byte) || matches!(byte, b'.' | b'-'));
        if is_valid { Ok(Self(text.into())) } else { Err(InvalidName::Tag) }
    }
}

/// The full name of a document: `KIND/NAME`, as in `policy/production`. For the kinds `settings`, `access`,
/// `retention`, `revocations` and `scanner`, the name `default` may be left out. Each part is a DNS
/// subdomain, as names in Kubernetes are (RFC 1123).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DocumentName(Arc<str>);

impl DocumentName {
    /// The name `KIND/NAME`.
    pub fn new(kind: DocumentKind, name: &str) -> Result<Self, InvalidName> {
        format!("{kind}/{name}").parse()
    }

    /// The name `KIND/default`.
    pub fn default_of(kind: DocumentKind) -> Self {
        Self(format!("{kind}/default").into())
    }

    /// The name as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The kind of the document.
    pub fn kind(&self) -> DocumentKind {
        DocumentKind::from_text(self.kind_text())
    }

    /// The first part of the name, even if it is not a kind that this release knows.
    pub fn kind_text(&self) -> &str {
        self.0.split_once('/').map_or(&*self.0, |(kind, _)| kind)
    }

    /// The name within its kind.
    pub fn name(&self) -> &str {
        self.0.split_once('/').map_or("", |(_, name)| name)
    }

    /// Whether this is the document that has no name of its own, such as `access/default`.
    pub fn is_default(&self) -> bool {
        self.kind().has_default() && self.name() == "default"
    }
}

impl FromStr for DocumentName {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        let (kind, name) = match text.split_once('/') {
            Some(parts) => parts,
            None if DocumentKind::from_text(text).has_default() => (text, "default"),
            None => return Err(InvalidName::Document),
        };
        if !is_subdomain(kind) || !is_subdomain(name) {
            return Err(InvalidName::Document);
        }
        Ok(Self(format!("{kind}/{name}").into()))
    }
}

/// Whether the text is a DNS subdomain, as Kubernetes defines it.
fn is_subdomain(text: &str) -> bool {
    let alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_label = |label: &str| {
        let bytes = label.as_bytes();
        bytes.first().is_some_and(alphanumeric)
            && bytes.last().is_some_and(alphanumeric)
            && bytes.iter().all(|byte| alphanumeric(byte) || *byte == b'-')
    };
    text.len() <= DOCUMENT_NAME_MAX && text.split('.').all(is_label)
}

/// The conversions that all names share. Text only becomes a name through `FromStr`, which validates it.
macro_rules! text_conversions {
    ($($name:ident),+) => {$(
        impl TryFrom<String> for $name {
            type Error = InvalidName;

            fn try_from(text: String) -> Result<Self, InvalidName> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self {
                name.0.as_ref().to_owned()
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                out.write_str(&self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, out)
            }
        }
    )+};
}

text_conversions!(RepositoryName, Tag, DocumentName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repository_names_follow_the_specifications_expression() {
        for name in [
            "a",
            "a__b/c--d/e.f",
            "a---b",
            "x/tags/list",
            "x/manifests",
            "x/blobs/uploads",
            "1/2/3/4/5/6/7/8/9/10",
            &"a".repeat(255),
        ] {
            assert!(name.parse::<RepositoryName>().is_ok(), "{name}");
        }
        for name in ["", "a..b", "a_-b", "-a", "A/b", "a//b", "a/", "/a", "a___b", "a b", "a\0b", "ä", &"a".repeat(256)]
        {
            assert_eq!(name.parse::<RepositoryName>(), Err(InvalidName::Repository), "{name}");
        }
    }

    #[test]
    fn documents_have_names_that_kubernetes_takes() {
        for name in ["a/a", "policy/prod", "policy/prod-1.example", "a/0a", &format!("a/{}", "a".repeat(253))] {
            assert_eq!(name.parse::<DocumentName>().map(String::from), Ok(name.to_owned()));
        }
        assert_eq!("settings".parse::<DocumentName>().map(String::from), Ok("settings/default".to_owned()));
        for name in ["", "a/", "/a", "a/-a", "a/a-", "a/a..b", "a/.a", "a/A", "a/a_b", "a/a/b", &"a".repeat(254)] {
            assert_eq!(name.parse::<DocumentName>(), Err(InvalidName::Document), "{name}");
        }
    }

    #[test]
    fn tags_follow_the_specifications_expression() {
        for tag in ["latest", "_x", "1.0.0_build1", "A-b", &"a".repeat(128)] {
            assert!(tag.parse::<Tag>().is_ok(), "{tag}");
        }
        for tag in ["", ".dot", "-dash", "a b", "a/b", "a:b", &"a".repeat(129)] {
            assert_eq!(tag.parse::<Tag>(), Err(InvalidName::Tag), "{tag}");
        }
    }
}
