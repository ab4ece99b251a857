//! The checks for `crate::properties`.

use actix_web::http::header::HeaderValue;
use flotilla_raft::RepositoryName;

use super::condition;
use super::content::ranges::{self, RequestedRanges};
use super::extract::Reference;
use super::manifest_document::{DESCRIPTORS_MAX, ManifestDocument};
use super::uploads::content_range::ChunkRange;
use crate::http::route::Route;

/// Checks that a parsed path has a repository name that fits in a header, and a reference that survives a round trip.
/// Returns the name of the repository.
pub(crate) fn path(text: &str) -> Option<RepositoryName> {
    let route = Route::parse(text).ok()?;
    let name = route.repository().cloned();
    if let Some(name) = &name {
        assert!(HeaderValue::try_from(name.as_str()).is_ok());
    }
    let last = match route {
        Route::Manifest(_, last) | Route::Referrers(_, last) | Route::Blob(_, last) | Route::Upload(_, last) => {
            Some(last)
        }
        Route::Base | Route::Catalog | Route::Tags(_) | Route::Uploads(_) | Route::Added(..) => None,
    };
    if let Some(reference) = last.as_deref().map(Reference::parse).and_then(Result::ok) {
        let written = match reference {
            Reference::Tag(tag) => tag.as_str().to_owned(),
            Reference::Digest(digest) => digest.to_string(),
        };
        assert_eq!(Some(written), last);
    }
    name
}

/// `Range` against content of this size in bytes.
pub fn range(text: &str, size: u64) {
    let RequestedRanges::Parts(parts) = ranges::parse(text, size) else { return };
    assert!(!parts.is_empty());
    assert!(parts.iter().all(|part| part.start < part.end && part.end <= size));
    assert!(parts.iter().map(|part| part.end - part.start).sum::<u64>() <= size);
}

/// `Content-Range` of a chunk.
pub fn content_range(text: &str) {
    if let Some(range) = ChunkRange::parse(text) {
        let first = range.first;
        let length = range.length;
        assert!(length >= 1 && first.checked_add(length - 1).is_some());
    }
}

/// A manifest with this `Content-Type`.
pub fn manifest(content_type: Option<&str>, bytes: &[u8]) {
    let Ok(document) = ManifestDocument::parse(content_type, bytes) else { return };
    // The media type is sent as a header later.
    assert!(HeaderValue::try_from(document.media_type.as_str()).is_ok(), "{:?}", document.media_type);
    assert!(document.blobs.len() <= DESCRIPTORS_MAX + 1);
    assert!(document.manifests.len() + document.either.len() <= DESCRIPTORS_MAX);
    assert!(document.subject.is_some() || document.annotations.is_empty());
}

/// `If-Match`.
pub fn condition(text: &str) {
    let _ = condition::parse(text);
}
