//! The list of a repository's images without a tag.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use crate::http::error::HttpError;
use crate::registry::view::Repository;
use crate::trust::inspection::{Examiner, Inspection, Wanted, WantedRows};

/// The most images on a page.
const IMAGES_MAX: usize = 1_000;

/// A page of the images that have no tag and belong to no other image.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UntaggedPage {
    pub(crate) repository: String,
    pub(crate) images: Vec<UntaggedImage>,
}

/// An image without a tag.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UntaggedImage {
    pub(crate) digest: Digest,
    /// The size of its blobs for all platforms, in bytes; null if its manifest is very large.
    pub(crate) bytes: Option<u64>,
    /// When it was pushed, in RFC 3339 format.
    pub(crate) pushed: String,
    /// The tag that it had last, if that is known.
    pub(crate) last_tag: Option<String>,
    /// About how often it was pulled in the last 30 days.
    pub(crate) pulls: u64,
}

impl UntaggedPage {
    /// Reads a page, and the digest after which the next one begins. Does blocking I/O.
    pub(super) fn read(
        examiner: &Examiner,
        repository: &Repository,
        after: Option<Digest>,
    ) -> Result<(Self, Option<Digest>), HttpError> {
        let mut page = Self { repository: repository.to_string(), images: Vec::new() };
        for row in repository.untagged_manifests(after) {
            let (digest, _) = row?;
            let Inspection { bytes, pushed, pulls, .. } =
                examiner.inspect(repository, None, digest, Wanted::Signatures, &WantedRows::default())?;
            let last_tag = repository.last_tag(&digest)?.map(|tag| tag.to_string());
            page.images.push(UntaggedImage { digest, bytes, pushed, last_tag, pulls });
            if page.images.len() == IMAGES_MAX || !examiner.has_time() {
                return Ok((page, Some(digest)));
            }
        }
        Ok((page, None))
    }
}
