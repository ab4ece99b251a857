//! How the manifests of a repository are connected, according to the state of this node.

use std::collections::HashSet;
use std::ops::ControlFlow;

use flotilla_raft::{DocumentKind, ManifestRecord, Referrer, Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::companion::Companion;
use super::descent::Descent;
use super::{Artifact, Manifest};

type Read<T> = Result<T, StorageError>;

/// The manifests of one repository. Its methods block, and fail only if data is damaged.
#[derive(Clone, Copy)]
pub(crate) struct ImageGraph<'a> {
    pub(super) registry: &'a Registry,
    pub(super) repository: &'a RepositoryName,
    revision: u64,
    has_deleted: bool,
}

impl<'a> ImageGraph<'a> {
    /// The manifests that exist now.
    pub(crate) fn new(registry: &'a Registry, repository: &'a RepositoryName) -> Self {
        Self { registry, repository, revision: u64::MAX, has_deleted: false }
    }

    /// Leaves out what was added after an applied revision.
    pub(crate) fn at(self, revision: u64) -> Self {
        Self { revision, ..self }
    }

    /// Includes deleted manifests that are kept for history, as parts of images.
    pub(crate) fn with_deleted(self) -> Self {
        Self { has_deleted: true, ..self }
    }

    /// The record of a manifest; `None` if the repository does not have the manifest.
    pub(crate) fn record(&self, digest: &Digest) -> Read<Option<ManifestRecord>> {
        let mut record = self.registry.manifest(self.repository, digest)?;
        if record.is_none() && self.has_deleted {
            record = self.registry.former_manifest(self.repository, digest)?.map(|former| former.record);
        }
        Ok(record.filter(|record| record.revision <= self.revision))
    }

    /// The manifests that an index lists. An entry of an unknown type counts if it is here as a manifest.
    pub(crate) fn entries(&self, index: &ManifestRecord) -> Read<Vec<Digest>> {
        let mut entries = index.manifests.clone();
        for digest in &index.either {
            entries.extend(self.record(digest)?.map(|_| *digest));
        }
        Ok(entries)
    }

    /// A manifest and all manifests below it: nested indexes, platforms and BuildKit's attestations. A manifest that is
    /// not here has no record.
    pub(crate) fn manifests(&self, image: Digest) -> Read<Vec<(Digest, Option<ManifestRecord>)>> {
        let mut descent = Descent::new([image]);
        let mut found = Vec::new();
        while let Some(digest) = descent.next() {
            let record = self.record(&digest)?;
            if let Some(record) = &record {
                descent.add(self.entries(record)?);
            }
            found.push((digest, record));
        }
        Ok(found)
    }

    /// The digests of a manifest and of all manifests below it; see [`ImageGraph::manifests`].
    pub(crate) fn digests(&self, image: Digest) -> Read<Vec<Digest>> {
        Ok(self.manifests(image)?.into_iter().map(|(digest, _)| digest).collect())
    }

    /// What a manifest stands for. An index is an image if it contains one. What cannot be told counts as an image.
    pub(crate) fn artifact(&self, image: Digest) -> Read<Artifact> {
        let mut found = None;
        for (digest, record) in self.manifests(image)? {
            let artifact = match (record, self.registry.body(&digest)?) {
                (Some(record), _) if !record.manifests.is_empty() => continue,
                (Some(_), Some(body)) => Artifact::of(&Manifest::read(&body)),
                _ => Artifact::Image,
            };
            if artifact == Artifact::Image {
                return Ok(artifact);
            }
            found.get_or_insert(artifact);
        }
        Ok(found.unwrap_or_default())
    }

    /// Whether a block stops a manifest, or any manifest below it.
    pub(crate) fn has_blocked(&self, image: Digest) -> Read<bool> {
        if self.registry.kind_revision(DocumentKind::Block)? == 0 {
            return Ok(false);
        }
        for digest in self.digests(image)? {
            if self.registry.blocked_by(&digest)?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// All manifests that belong to some images: the images, the manifests below them, and everything that is attached
    /// to any of those manifests.
    pub(crate) fn whole(&self, images: impl IntoIterator<Item = Digest>) -> Read<Vec<Digest>> {
        let mut descent = Descent::new(images);
        let mut found = Vec::new();
        while let Some(digest) = descent.next() {
            if let Some(record) = self.record(&digest)? {
                descent.add(self.entries(&record)?);
            }
            descent.add(self.attachments(&digest)?);
            found.push(digest);
        }
        Ok(found)
    }

    /// The manifests that are attached to `subject`, as referrers or under companion tags.
    pub(crate) fn attachments(&self, subject: &Digest) -> Read<Vec<Digest>> {
        let mut found = self.referrers(subject, |digest, _| digest)?;
        for kind in Companion::ALL {
            found.extend(self.companion(subject, kind)?);
        }
        Ok(found)
    }

    /// Maps each manifest that names `subject` with `keep`, and returns the results. The annotations of referrers may
    /// be too large to keep.
    pub(crate) fn referrers<T>(&self, subject: &Digest, keep: impl Fn(Digest, Referrer) -> T) -> Read<Vec<T>> {
        let mut found = Vec::new();
        self.registry.referrers(self.repository, subject, None, |digest, referrer| {
            found.push(keep(digest, referrer));
            if found.len() < Self::REFERRERS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(found)
    }

    /// The manifest under a tag that is named after `subject`.
    pub(crate) fn companion(&self, subject: &Digest, kind: Companion) -> Read<Option<Digest>> {
        let Some(tag) = kind.tag(subject) else { return Ok(None) };
        Ok(self.registry.tag_at(self.repository, &tag, self.revision)?.and_then(|(_, version)| version.digest))
    }

    /// Whether a manifest lists nothing but referrers, as clients write it under the tag of their subject.
    pub(crate) fn is_index_of_referrers(&self, digest: &Digest) -> Read<bool> {
        // An image has at least a config.
        let Some(index) = self.record(digest)?.filter(|record| record.blobs.is_empty()) else { return Ok(false) };
        for entry in self.entries(&index)? {
            if self.record(&entry)?.is_some_and(|entry| entry.subject.is_none()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether a tag only attaches something to another manifest. Build tools also name images by a hash of their
    /// sources.
    pub(crate) fn is_attachment_tag(&self, tag: &Tag, digest: &Digest) -> Read<bool> {
        match Companion::of(tag) {
            Some(Companion::Referrers) => self.is_index_of_referrers(digest),
            kind => Ok(kind.is_some()),
        }
    }

    /// Whether a manifest is only attached to another one, as a referrer or under a companion tag. With an ordinary tag,
    /// it is an image of its own.
    pub(crate) fn is_attachment(&self, digest: &Digest) -> Read<bool> {
        let tags = self.registry.tags_of(self.repository, digest, None, Self::ATTACHMENT_TAGS_MAX)?;
        for tag in &tags {
            if !self.is_attachment_tag(tag, digest)? {
                return Ok(false);
            }
        }
        Ok(!tags.is_empty() || self.subject_of(digest)?.is_some())
    }

    /// The manifest that a referrer is attached to, whether or not that manifest is here.
    pub(crate) fn subject_of(&self, digest: &Digest) -> Read<Option<Digest>> {
        Ok(self.record(digest)?.and_then(|record| record.subject))
    }

    /// Whether an index lists a manifest, which need not be here.
    pub(crate) fn is_listed(&self, digest: &Digest) -> Read<bool> {
        self.registry.is_in_index(self.repository, digest)
    }

    /// Up to `limit` indexes that contain a manifest, directly or through other indexes. The innermost come first.
    pub(crate) fn containers(&self, digest: Digest, limit: usize) -> Read<Vec<Digest>> {
        let mut ascent = Descent::new([digest]);
        let mut found = Vec::new();
        while found.len() < limit
            && let Some(next) = ascent.next()
        {
            if next != digest {
                if self.record(&next)?.is_none() {
                    continue;
                }
                found.push(next);
            }
            ascent.add(self.registry.indexes_with(self.repository, &next, limit)?);
        }
        Ok(found)
    }

    /// The indexes that contain a manifest and have attachments, here or in one of the repositories of signers. By
    /// default, cosign only signs the index, so an image that is named by the digest of its platform depends on these
    /// indexes.
    pub(crate) fn signed_containers(&self, digest: Digest, of_signers: &HashSet<RepositoryName>) -> Read<Vec<Digest>> {
        let mut signed = Vec::new();
        for index in self.containers(digest, Self::SIGNING_MAX)? {
            for repository in of_signers.iter().chain([self.repository]) {
                if !(ImageGraph { repository, ..*self }).attachments(&index)?.is_empty() {
                    signed.push(index);
                    break;
                }
            }
        }
        Ok(signed)
    }

    /// The digests that a pod can report for an image: the image's own digest, the digests of its platforms, and the
    /// digests of the indexes that contain it.
    pub(crate) fn versions_in_pods(&self, image: Digest) -> Read<Vec<Digest>> {
        Ok([self.digests(image)?, self.containers(image, Self::SIGNING_MAX)?].concat())
    }

    /// How many tags of a manifest are searched for an ordinary one.
    const ATTACHMENT_TAGS_MAX: usize = 16;

    /// The most referrers of one manifest that are read.
    pub(crate) const REFERRERS_MAX: usize = 10_000;

    /// How many indexes that contain an image are searched for its signatures.
    pub(crate) const SIGNING_MAX: usize = 64;
}
