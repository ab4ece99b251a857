//! Parses references, and encodes query parameters.

use std::fmt;

use flotilla_raft::Tag;
use flotilla_storage::Digest;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use crate::documents::image_reference::ImageReference;
use crate::http::error::HttpError;

/// The characters that are percent-encoded: all except the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// How a request names a manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Reference {
    /// A tag.
    Tag(Tag),
    /// A digest.
    Digest(Digest),
}

impl Reference {
    /// The reference by which a client pulls an image: its digest, or else its tag.
    pub(crate) fn of(image: &ImageReference) -> Option<Self> {
        image.digest.map(Self::Digest).or(image.tag.clone().map(Self::Tag))
    }

    /// Parses a reference. Text with a colon is a digest, because tags cannot contain one.
    ///
    /// # Errors
    /// 400 if the text is neither a valid tag nor a supported digest.
    pub(crate) fn parse(text: &str) -> Result<Self, HttpError> {
        if text.contains(':') {
            return Ok(Self::Digest(text.parse()?));
        }
        Ok(Self::Tag(text.parse()?))
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tag(tag) => tag.fmt(out),
            Self::Digest(digest) => digest.fmt(out),
        }
    }
}

/// Encodes text as the value of a query parameter.
pub(crate) fn encoded(text: &str) -> impl fmt::Display {
    utf8_percent_encode(text, ENCODED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_is_a_tag_or_a_digest() {
        assert!(matches!(Reference::parse("v1"), Ok(Reference::Tag(_))));
        assert!(matches!(Reference::parse(&format!("sha256:{}", "0".repeat(64))), Ok(Reference::Digest(_))));
        for text in ["", ".dot", "sha256:bad", "md5:00", "a/b"] {
            assert!(Reference::parse(text).is_err(), "{text}");
        }
    }
}
