//! A repository that a client may read. Its methods match those of [`Registry`] with the same names, and fail
//! only if data is damaged.

use std::fmt;
use std::ops::ControlFlow;

use actix_web::HttpRequest;
use bytes::Bytes;
use flotilla_raft::{
    FormerManifest, LinkRecord, ManifestRecord, Referrer, Registry, RepositoryDeletion, RepositoryName, Tag, TagRecord,
    TagVersion, WholeState as _,
};
use flotilla_storage::{Digest, StorageError};

use crate::http::error::{Code, HttpError};
use crate::http::guard::checked_repository;
use crate::image::{ImageGraph, Pointer, ShortDigest};

/// The most manifests that are read for a short digest.
const SIMILAR_MAX: usize = 64;

type Read<T> = Result<T, StorageError>;

/// A repository for which the client's permission has been checked. It need not exist.
#[derive(Clone)]
pub(crate) struct Repository {
    registry: Registry,
    name: RepositoryName,
}

impl Repository {
    pub(super) fn new(registry: Registry, name: RepositoryName) -> Self {
        Self { registry, name }
    }

    /// The repository in the path of a request, exactly as the guard has checked it.
    ///
    /// # Errors
    /// 500 if the route has none, or needs no permission.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let name = checked_repository(request).ok_or_else(HttpError::internal)?;
        Ok(Self::new(super::guard(request)?.consensus().registry().clone(), name))
    }

    /// Its name.
    pub(crate) fn name(&self) -> &RepositoryName {
        &self.name
    }

    /// How its manifests are connected.
    pub(crate) fn images(&self) -> ImageGraph<'_> {
        ImageGraph::new(&self.registry, &self.name)
    }

    /// Whether it holds anything.
    pub(crate) fn exists(&self) -> Read<bool> {
        self.registry.repository_exists(&self.name)
    }

    /// The record of a tag.
    pub(crate) fn tag(&self, tag: &Tag) -> Read<Option<TagRecord>> {
        self.registry.tag(&self.name, tag)
    }

    /// A manifest by its digest.
    pub(crate) fn manifest(&self, digest: &Digest) -> Read<Option<ManifestRecord>> {
        self.registry.manifest(&self.name, digest)
    }

    /// The manifests whose digests begin like this.
    pub(crate) fn manifests_beginning(&self, short: &ShortDigest) -> Read<Vec<Digest>> {
        let found = self.registry.manifests_beginning(&self.name, &short.key(), SIMILAR_MAX)?;
        Ok(found.into_iter().filter(|digest| short.begins(digest)).collect())
    }

    /// The manifest that a person names, if it is here.
    ///
    /// # Errors
    /// Damaged data, or 400 if a short digest fits several.
    pub(crate) fn resolve(&self, pointer: &Pointer) -> Result<Option<Digest>, HttpError> {
        match pointer {
            Pointer::Tag(tag) => Ok(self.tag(tag)?.map(|record| record.digest)),
            Pointer::Digest(digest) => Ok(self.manifest(digest)?.map(|_| *digest)),
            Pointer::Short(short) => match self.manifests_beginning(short)?[..] {
                [one, other, ..] => {
                    let message = format!("{short} fits both {one} and {other}: write more digits");
                    Err(HttpError::bad_request(Code::DigestInvalid, message))
                }
                ref found => Ok(found.first().copied()),
            },
        }
    }

    /// Its last deletion, if that can be taken back.
    pub(crate) fn deletion(&self) -> Read<Option<RepositoryDeletion>> {
        self.registry.deletion(&self.name)
    }

    /// A deleted manifest that is kept for history, unless the whole repository was deleted since.
    pub(crate) fn former_manifest(&self, digest: &Digest) -> Read<Option<FormerManifest>> {
        self.registry.readable_former(&self.name, digest)
    }

    /// A blob by its digest.
    pub(crate) fn link(&self, digest: &Digest) -> Read<Option<LinkRecord>> {
        self.registry.link(&self.name, digest)
    }

    /// The bytes of a small manifest or blob, if this repository holds it. A manifest may name content that only other
    /// repositories have.
    pub(crate) fn body(&self, digest: &Digest) -> Read<Option<Bytes>> {
        if self.manifest(digest)?.is_none() && self.link(digest)?.is_none() {
            return Ok(None);
        }
        self.registry.body(digest)
    }

    /// The blobs of a manifest that it held at a revision, with their sizes in bytes.
    pub(crate) fn blobs_at(&self, manifest: &ManifestRecord, revision: u64) -> Read<Vec<(Digest, u64)>> {
        self.registry.blobs_at(&self.name, manifest, revision)
    }

    /// Whether a manifest came from an upstream.
    pub(crate) fn is_fetched(&self, digest: &Digest) -> Read<bool> {
        self.registry.is_fetched(&self.name, digest)
    }

    /// Up to `limit` tags after `after`.
    pub(crate) fn tags(&self, after: Option<&str>, limit: usize) -> Read<Vec<Tag>> {
        self.registry.tags(&self.name, after, limit)
    }

    /// Up to `limit` tags after `after`, with what they point at.
    pub(crate) fn tag_records(&self, after: Option<&Tag>, limit: usize) -> Read<Vec<(Tag, TagRecord)>> {
        self.registry.tag_records(&self.name, after, limit)
    }

    /// Up to `limit` tags of a manifest after `after`.
    pub(crate) fn tags_of(&self, digest: &Digest, after: Option<&Tag>, limit: usize) -> Read<Vec<Tag>> {
        self.registry.tags_of(&self.name, digest, after, limit)
    }

    /// The version of a tag at a revision, with the revision at which it began.
    pub(crate) fn tag_at(&self, tag: &Tag, revision: u64) -> Read<Option<(u64, TagVersion)>> {
        self.registry.tag_at(&self.name, tag, revision)
    }

    /// Up to `limit` versions of a tag from before a revision, newest first.
    pub(crate) fn tag_history(&self, tag: &Tag, before: Option<u64>, limit: usize) -> Read<Vec<(u64, TagVersion)>> {
        self.registry.tag_history(&self.name, tag, before, limit)
    }

    /// The next `limit` tags after `after`, with what they pointed at when a revision was current.
    pub(crate) fn tags_at(&self, revision: u64, after: Option<&Tag>, limit: usize) -> Read<Vec<(Tag, Option<Digest>)>> {
        self.registry.tags_at(&self.name, revision, after, limit)
    }

    /// The next `limit` manifests after `after`; `None` for those that did not exist at a revision.
    pub(crate) fn manifests_at(
        &self,
        revision: u64,
        after: Option<&Digest>,
        limit: usize,
    ) -> Read<Vec<(Digest, Option<ManifestRecord>)>> {
        self.registry.manifests_at(&self.name, revision, after, limit)
    }

    /// Calls `each` for the manifests after `after` that refer to `subject`, until it breaks.
    pub(crate) fn referrers(
        &self,
        subject: &Digest,
        after: Option<&Digest>,
        each: impl FnMut(Digest, Referrer) -> ControlFlow<()>,
    ) -> Read<()> {
        self.registry.referrers(&self.name, subject, after, each)
    }
}

impl fmt::Display for Repository {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.name.fmt(out)
    }
}
