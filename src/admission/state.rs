//! The facts for a decision: the applied state of this node at one revision.

use std::cell::Cell;
use std::sync::Arc;

use flotilla_raft::{Changed, Place, Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::decide::{Facts, Known};
use super::documents::Compiled;
use super::lookups::Lookups;
use crate::documents::block::Block;
use crate::documents::demand::Demand;
use crate::documents::images::ImageRules;
use crate::signatures::Proof;
use crate::signatures::search::{Attached, SignatureSearch, Unusable};

/// How many indexes that list an image are searched for signatures.
const INDEXES_MAX: usize = 64;

/// How many changes during a decision are examined. With more, it is made again.
const CHANGES_MAX: usize = 1000;

/// The state of this node at an applied revision. Its methods block.
pub(crate) struct AsOf<'a> {
    registry: Registry,
    pub(super) documents: Compiled,
    revision: u64,
    lookups: &'a Lookups,
    /// Whether a signed statement was not found.
    has_missed: Cell<bool>,
}

impl<'a> AsOf<'a> {
    pub(super) fn new(registry: Registry, documents: Compiled, revision: u64, lookups: &'a Lookups) -> Self {
        Self { registry, documents, revision, lookups, has_missed: Cell::new(false) }
    }

    /// Whether a statement that was not found may have existed at this revision, or has been fetched since. The state only
    /// lists the referrers that exist now.
    pub(super) fn is_outdated(&self) -> Result<bool, StorageError> {
        if !self.has_missed.get() {
            return Ok(false);
        }
        let changes = self.registry.changes(Place::after(self.revision), CHANGES_MAX)?;
        let has_deleted = changes.iter().any(|(_, change)| change.what == Changed::ManifestDelete);
        Ok(self.lookups.take_fetched() || has_deleted || changes.len() == CHANGES_MAX)
    }

    /// Calls `is_enough` for each signature that may concern an image, with its repository and the manifest that it is attached
    /// to: the image, or an index that lists it. Returns whether it ever was. `demand` says where else to look, and what to read
    /// first.
    pub(super) fn any_signature(
        &self,
        image: &Known,
        demand: &Demand,
        mut is_enough: impl FnMut(&RepositoryName, &Digest, Attached) -> bool,
    ) -> Result<bool, StorageError> {
        self.any_place(image, demand, |repository, subject| {
            let Self { registry, documents, revision, lookups, .. } = self;
            let search = SignatureSearch {
                registry,
                revision: *revision,
                signers: &documents.signers,
                files: *lookups,
                repository,
            };
            search.any(subject, &demand.kind, |attached| is_enough(repository, subject, attached))
        })
    }

    fn any_place(
        &self,
        image: &Known,
        demand: &Demand,
        mut is_enough: impl FnMut(&RepositoryName, &Digest) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        let Some(digest) = image.digest else { return Ok(false) };
        let signers = self.documents.signers.all.iter().filter(|signer| demand.signers.contains(&signer.name));
        let mut repositories: Vec<_> =
            image.repository.iter().chain(signers.flat_map(|signer| &signer.repository)).collect();
        repositories.sort();
        repositories.dedup();
        let mut is_signed = |subject: &Digest| {
            for repository in &repositories {
                if is_enough(repository, subject)? {
                    return Ok(true);
                }
            }
            Ok::<_, StorageError>(false)
        };
        if is_signed(&digest)? {
            return Ok(true);
        }
        // cosign only signs the index, unless it is told otherwise.
        let Some(repository) = &image.repository else { return Ok(false) };
        for index in self.registry.indexes_with(repository, &digest, INDEXES_MAX)? {
            if self.manifest(repository, &index)?.is_some() && is_signed(&index)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Facts for AsOf<'_> {
    fn revision(&self) -> u64 {
        self.revision
    }

    fn rules(&self) -> &ImageRules {
        &self.documents.rules
    }

    fn tag(&self, repository: &RepositoryName, tag: &Tag) -> Result<Option<Digest>, StorageError> {
        let stored = self.registry.tag_at(repository, tag, self.revision)?.and_then(|(_, version)| version.digest);
        Ok(stored.or_else(|| self.lookups.blocked_at_upstream(repository, tag)))
    }

    fn manifest(&self, repository: &RepositoryName, digest: &Digest) -> Result<Option<u64>, StorageError> {
        let record = self.registry.manifest(repository, digest)?;
        if let Some(record) = record.filter(|record| record.revision <= self.revision) {
            return Ok(Some(record.time_ms));
        }
        // A manifest that was deleted after this revision still existed at it.
        let former = self.registry.former_manifest(repository, digest)?;
        let former =
            former.filter(|former| former.record.revision <= self.revision && self.revision < former.deleted_at);
        Ok(former.map(|former| former.record.time_ms))
    }

    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError> {
        self.registry.tag_was(repository, tag, digest, self.revision)
    }

    fn block(&self, image: &Known) -> Result<Option<Arc<Block>>, StorageError> {
        let blocks = &self.documents.blocks;
        if blocks.all.is_empty() {
            return Ok(None);
        }
        let stored = image.repository.as_ref().zip(image.digest.as_ref());
        let record =
            stored.map(|(repository, digest)| self.registry.manifest(repository, digest)).transpose()?.flatten();
        let mut digests = image.digest.iter().chain(record.iter().flat_map(|record| &record.manifests));
        let by_digest = digests.find_map(|digest| blocks.of_digest(digest));
        let by_name = |name| blocks.of_name(name, image.reference.tag.as_ref()?, image.digest.is_some());
        Ok(by_digest.or_else(|| image.names().find_map(by_name)).cloned())
    }

    fn proof(&self, image: &Known, demand: &Demand, now_ms: u64) -> Result<Proof, StorageError> {
        let mut unread = None;
        let is_found = self.any_signature(image, demand, |_, subject, attached| match attached.statement {
            Ok(statement) => statement.check(subject, demand, now_ms).is_ok(),
            Err(Unusable::Unread(reason)) => {
                unread.get_or_insert(reason);
                false
            }
            Err(Unusable::Invalid(_)) => false,
        })?;
        if is_found {
            return Ok(Proof::Found);
        }
        self.has_missed.set(true);
        // Only now, so that no pod waits for an upstream if its signature is here.
        let mut failed = image
            .repository
            .as_ref()
            .and_then(|repository| self.lookups.failure_in(repository))
            .filter(|_| image.digest.is_none());
        self.any_place(image, demand, |repository, subject| {
            failed = self.lookups.fetch_signatures(repository, *subject).err().or(failed.take());
            Ok(false)
        })?;
        Ok(failed.or(unread).map_or(Proof::Missing, Proof::Undecided))
    }
}
