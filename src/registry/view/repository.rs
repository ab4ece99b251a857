//! A repository that a client may read. Its methods match those of [`Registry`] with the same names, and fail
//! only if data is damaged.

use std::fmt;
use std::ops::ControlFlow;
use std::sync::Arc;

use actix_web::HttpRequest;
use bytes::Bytes;
use flotilla_raft::{
    DocumentKind, LinkRecord, ManifestRecord, Referrer, Registry, RepositoryDeletion, RepositoryName, Tag, TagRecord,
    WholeState as _,
};
use flotilla_storage::{Digest, StorageError};

use super::BlockedBlobs;
use crate::access::Client;
use crate::documents::access::Permission;
use crate::http::error::{Code, HttpError};
use crate::http::guard::checked_repository;
use crate::http::record::ContentNotes;
use crate::http::request::client;
use crate::registry::image::{ImageGraph, Pointer, ShortDigest};

/// The most manifests that are read for a short digest.
const SIMILAR_MAX: usize = 64;

pub(super) type Read<T> = Result<T, StorageError>;

/// A repository for which the client's permission has been checked. It need not exist.
#[derive(Clone)]
pub(crate) struct Repository {
    pub(super) registry: Registry,
    name: RepositoryName,
    client: Arc<Client>,
    pub(super) notes: ContentNotes,
    pub(super) blocked_blobs: BlockedBlobs,
    /// Whether the client reads it as a replica.
    pub(super) is_followed: bool,
    /// Whether a role in Kubernetes is known to let the client push to it.
    has_push_role: bool,
}

impl Repository {
    pub(super) fn new(
        registry: Registry,
        name: RepositoryName,
        client: Arc<Client>,
        notes: ContentNotes,
        blocked_blobs: BlockedBlobs,
    ) -> Self {
        Self { registry, name, client, notes, blocked_blobs, is_followed: false, has_push_role: false }
    }

    /// The repository in the path of a request, exactly as the guard has checked it.
    ///
    /// # Errors
    /// 500 if the route has none, or needs no permission.
    pub(crate) fn of(request: &HttpRequest) -> Result<Self, HttpError> {
        let name = checked_repository(request).ok_or_else(HttpError::internal)?;
        let registry = super::guard(request)?.consensus.registry().clone();
        Ok(Self::new(registry, name, client(request)?, ContentNotes::of(request), BlockedBlobs::of(request)?))
    }

    /// The same repository, once Kubernetes has been asked whether a role lets the client push to it.
    ///
    /// # Errors
    /// 503 if the API server does not answer.
    pub(crate) async fn with_push_role(&self, request: &HttpRequest) -> Result<Self, HttpError> {
        let access = super::guard(request)?.access();
        let role = access.role(&self.client.identity, Permission::Push, Some(&self.name)).await?;
        Ok(Self { has_push_role: role.is_some(), ..self.clone() })
    }

    /// Whether the client may read blocked manifests.
    pub(super) fn may_examine(&self) -> bool {
        self.is_followed || self.client.may(Permission::Audit, None)
    }

    /// Whether the client may read deleted manifests. Its access token may be for pulls only.
    pub(super) fn may_read_deleted(&self) -> bool {
        self.is_followed
            || self.client.is_permitted(Permission::Manage, Some(&self.name))
            || self.client.is_permitted(Permission::Follow, Some(&self.name))
            || self.client.is_permitted(Permission::Audit, None)
    }

    /// Whether the client may read the blobs of deleted and blocked images. A push must find the blobs that it has
    /// uploaded, and its manifest can name any blob of the repository anyway.
    pub(crate) fn may_read_all_blobs(&self) -> bool {
        self.has_push_role || self.client.is_permitted(Permission::Push, Some(&self.name)) || self.may_read_deleted()
    }

    /// Whether a manifest was deleted together with an index.
    pub(crate) fn was_deleted_with_index(&self, digest: &Digest) -> Read<bool> {
        self.registry.was_deleted_with_index(&self.name, digest)
    }

    /// Whether the client may know what was deleted with the whole repository.
    pub(super) fn may_know_deleted(&self) -> bool {
        self.client.may(Permission::Audit, None) || self.client.may(Permission::Manage, Some(&self.name))
    }

    /// The name of the repository.
    pub(crate) fn name(&self) -> &RepositoryName {
        &self.name
    }

    /// The graph that connects the manifests of the repository.
    pub(crate) fn images(&self) -> ImageGraph<'_> {
        ImageGraph::new(&self.registry, &self.name)
    }

    /// Whether the repository holds anything.
    pub(crate) fn exists(&self) -> Read<bool> {
        self.registry.repository_exists(&self.name)
    }

    /// The manifests that have no tag and belong to no other image, each with the time of its push in milliseconds. Walks the
    /// repository in the order of the digests, and leaves out those up to `after`.
    pub(crate) fn untagged_manifests(&self, after: Option<Digest>) -> impl Iterator<Item = Read<(Digest, u64)>> {
        let untagged = |row: Read<(Digest, Option<ManifestRecord>)>| {
            let (digest, Some(record)) = row? else { return Ok(None) };
            Ok(self.registry.without_tag_since_ms(self.name(), &digest, &record)?.map(|_| (digest, record.time_ms)))
        };
        let manifests = self.registry.walk_manifests(self.name());
        let later = manifests.skip_while(move |row| row.as_ref().is_ok_and(|(digest, _)| Some(*digest) <= after));
        later.filter_map(move |row| untagged(row).transpose())
    }

    /// Up to `limit` [untagged manifests](Self::untagged_manifests) that are not blocked.
    pub(crate) fn untagged_images(&self, limit: usize) -> Read<Vec<Digest>> {
        let mut found = Vec::new();
        for row in self.untagged_manifests(None) {
            let (digest, _) = row?;
            if !self.images().has_blocked(digest)? {
                found.push(digest);
            }
            if found.len() == limit {
                break;
            }
        }
        Ok(found)
    }

    /// Whether a restore is running, even if it has completed this repository.
    pub(crate) fn is_registry_restoring(&self) -> Read<bool> {
        Ok(self.registry.restore()?.is_running())
    }

    /// The revision at which the retention rules last changed.
    pub(crate) fn retention_revision(&self) -> Read<u64> {
        self.registry.kind_revision(DocumentKind::Retention)
    }

    /// Whether it is copied from another site, so that clients cannot change it here.
    pub(crate) fn is_read_only_copy(&self) -> Read<bool> {
        Ok(self.registry.follow_of(&self.name)?.is_some())
    }

    /// The record of a tag.
    pub(crate) fn tag(&self, tag: &Tag) -> Read<Option<TagRecord>> {
        self.registry.tag(&self.name, tag)
    }

    /// A manifest by its digest.
    pub(crate) fn manifest(&self, digest: &Digest) -> Read<Option<ManifestRecord>> {
        self.registry.manifest(&self.name, digest)
    }

    /// The manifests whose digests begin with `short`.
    pub(crate) fn manifests_beginning(&self, short: &ShortDigest) -> Read<Vec<Digest>> {
        let found = self.registry.manifests_beginning(&self.name, &short.key(), SIMILAR_MAX)?;
        Ok(found.into_iter().filter(|digest| short.begins(digest)).collect())
    }

    /// Resolves a tag, a digest or a short digest; `None` if the repository has no such manifest.
    ///
    /// # Errors
    /// 400 if a short digest matches several manifests, 500 if data is damaged.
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

    /// The last deletion of the repository, if it can be undone.
    pub(crate) fn deletion(&self) -> Read<Option<RepositoryDeletion>> {
        self.registry.deletion(&self.name)
    }

    /// A blob by its digest.
    pub(crate) fn link(&self, digest: &Digest) -> Read<Option<LinkRecord>> {
        self.registry.link(&self.name, digest)
    }

    /// The bytes of a small manifest or blob, if this repository holds it. A manifest may name content that only other
    /// repositories have. This method ignores blocks, so callers may only take sizes and platforms from the bytes: see
    /// [`Repository::content`].
    pub(crate) fn body_for_summary(&self, digest: &Digest) -> Read<Option<Bytes>> {
        if self.manifest(digest)?.is_none() && self.link(digest)?.is_none() {
            return Ok(None);
        }
        self.registry.body(digest)
    }

    /// The blobs of a manifest that the repository held at a revision, with their sizes in bytes.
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
