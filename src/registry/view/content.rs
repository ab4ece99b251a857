//! The only way in which handlers and pages get manifests and blobs (invariant I42). It applies blocks and deletions,
//! and tells the audit log which content the client gets.

use flotilla_raft::{LinkRecord, ManifestRecord};
use flotilla_storage::{Digest, StorageError};

use super::repository::Repository;
use crate::process::blocking::blocking;

/// The content that a handler asks for.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Item {
    /// A manifest that the repository holds.
    Manifest(Digest),
    /// A manifest that the repository holds, or has deleted and keeps for history. The right to pull does not
    /// reach a deleted one.
    KeptManifest(Digest),
    /// A blob. The right to pull does not reach one that only deleted or blocked images have.
    Blob(Digest),
}

/// What a handler does with content. That decides who gets a blocked manifest, and what the audit log notes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The handler answers a pull. Nobody gets a blocked manifest. The audit log takes the digest from the response.
    Pull,
    /// The handler copies the content to another repository or into a new manifest. Nobody gets a blocked manifest.
    Copy,
    /// The handler sends the content outside of a pull. Auditors and replicas get a blocked manifest.
    Download,
    /// The handler describes or checks the content. Auditors get a blocked manifest. The audit log only notes blocked
    /// manifests, because open pages refresh themselves and would fill it.
    Describe,
}

/// The answer to a request for content that exists.
#[derive(Debug)]
pub(crate) enum Handout {
    /// The client may have the content.
    Granted(Grant),
    /// The content is a blocked manifest.
    Blocked,
}

/// The permission to read the bytes of a manifest or a blob through `registry::oci::content`. Only
/// [`Repository::content`] creates a grant.
#[derive(Debug)]
pub(crate) struct Grant {
    digest: Digest,
    size: u64,
    is_inline: bool,
    revision: u64,
    /// The media type of a manifest; `None` for a blob.
    manifest_type: Option<String>,
}

impl Repository {
    /// Hands out a manifest or a blob. Returns `None` if the repository does not have the content, or keeps it
    /// for deleted or blocked images that the client may not read.
    pub(crate) fn content(&self, item: Item, purpose: Purpose) -> Result<Option<Handout>, StorageError> {
        let Some(grant) = self.find(item)? else { return Ok(None) };
        let is_blocked = grant.is_manifest() && self.registry.blocked_by(&grant.digest)?.is_some();
        let is_evidence = matches!(purpose, Purpose::Download | Purpose::Describe);
        if is_blocked && !(is_evidence && self.may_examine()) {
            return Ok(Some(Handout::Blocked));
        }

        let is_noted = match purpose {
            Purpose::Pull => false,
            Purpose::Copy | Purpose::Download => true,
            Purpose::Describe => is_blocked,
        };
        if is_noted {
            if grant.is_manifest() {
                self.notes.add_manifest(self.name(), grant.digest);
            } else {
                self.notes.set_blob(grant.digest);
            }
        }
        Ok(Some(Handout::Granted(grant)))
    }

    fn find(&self, item: Item) -> Result<Option<Grant>, StorageError> {
        match item {
            Item::Manifest(digest) => Ok(self.manifest(&digest)?.map(|record| Grant::of_manifest(digest, record))),
            Item::KeptManifest(digest) => {
                let record = match self.manifest(&digest)? {
                    Some(record) => Some(record),
                    None if self.may_read_deleted() => self.former_manifest(&digest)?.map(|former| former.record),
                    None => None,
                };
                Ok(record.map(|record| Grant::of_manifest(digest, record)))
            }
            Item::Blob(digest) => {
                let Some(link) = self.link(&digest)? else { return Ok(None) };
                let is_deleted = self.registry.is_only_deleted(self.name(), &digest, &link)?;
                if (is_deleted && !self.may_read_all_blobs()) || self.withholds_blocked_blob(&digest)? {
                    return Ok(None);
                }
                let LinkRecord { size, inline, revision, .. } = link;
                Ok(Some(Grant { digest, size, is_inline: inline, revision, manifest_type: None }))
            }
        }
    }

    /// Whether the client may not have a blob, because only blocked images have it. The blob need not be here.
    pub(crate) fn withholds_blocked_blob(&self, digest: &Digest) -> Result<bool, StorageError> {
        Ok(self.blocked_blobs.is_only_blocked(&self.registry, self.name(), digest)? && !self.may_read_all_blobs())
    }

    /// Does the work that a request for a blob causes after the blocks or the repository have changed, on another
    /// thread. Call this before an async worker asks for the blob.
    pub(crate) async fn prepare_blob(&self, digest: Digest) -> Result<(), StorageError> {
        if self.blocked_blobs.is_outdated(&self.registry, self.name())? {
            let repository = self.clone();
            Box::pin(blocking(move || repository.withholds_blocked_blob(&digest))).await??;
        }
        Ok(())
    }
}

impl Handout {
    /// The grant; `None` if the content is blocked.
    pub(crate) fn granted(self) -> Option<Grant> {
        match self {
            Self::Granted(grant) => Some(grant),
            Self::Blocked => None,
        }
    }
}

impl Grant {
    fn of_manifest(digest: Digest, record: ManifestRecord) -> Self {
        let ManifestRecord { size, inline, revision, media_type, .. } = record;
        Self { digest, size, is_inline: inline, revision, manifest_type: Some(media_type) }
    }

    /// The digest of the content.
    pub(crate) fn digest(&self) -> Digest {
        self.digest
    }

    /// The size of the content, in bytes.
    pub(crate) fn size(&self) -> u64 {
        self.size
    }

    /// Whether the bytes are stored in the state, and not in a file.
    pub(crate) fn is_inline(&self) -> bool {
        self.is_inline
    }

    /// The revision at which the repository got the content.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether the content is a manifest, and not a blob.
    pub(crate) fn is_manifest(&self) -> bool {
        self.manifest_type.is_some()
    }

    /// The media type with which the content is sent.
    pub(crate) fn media_type(&self) -> &str {
        self.manifest_type.as_deref().unwrap_or("application/octet-stream")
    }
}
