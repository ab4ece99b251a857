//! The facts for a decision: the applied state of this node at one revision.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{Changed, Place, Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::decide::scans::ImageScans;
use super::decide::{Blocked, Facts, Known, Reason};
use super::documents::Compiled;
use super::lookups::{Lookups, PlannedImage};
use crate::documents::block::Block;
use crate::documents::demand::{Demand, is_of_type};
use crate::documents::images::ImageRules;
use crate::documents::signer::Signer;
use crate::registry::image::ImageGraph;
use crate::trust::scanning::stored::{ScanReadError, ScanReader};
use crate::trust::signatures::search::{Attached, SignatureSearch};
use crate::trust::signatures::{Cause, Proof, Shortfall, Unusable};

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
    /// Whether attestations that [expire soon](Demand::notice) count as expired.
    pub(super) looks_ahead: Cell<bool>,
}

impl<'a> AsOf<'a> {
    pub(super) fn new(registry: Registry, documents: Compiled, revision: u64, lookups: &'a Lookups) -> Self {
        let has_missed = Cell::new(false);
        let looks_ahead = Cell::new(false);
        Self { registry, documents, revision, lookups, has_missed, looks_ahead }
    }

    /// Whether an image names a digest that its repository neither has, nor has had, nor could fetch.
    pub(super) fn lacks_manifest(&self, image: &Known) -> Result<bool, StorageError> {
        let (Some(repository), Some(digest)) = (&image.repository, &image.reference.digest) else { return Ok(false) };
        let images = ImageGraph::new(&self.registry, repository).with_deleted();
        Ok(!self.documents.rules.is_cached(repository)
            && self.planned_in(repository).is_none()
            && images.record(digest)?.is_none())
    }

    fn planned_in(&self, repository: &RepositoryName) -> Option<&PlannedImage> {
        self.lookups.planned.as_ref().filter(|planned| planned.target == *repository)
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
    /// first. These `signers` are tried.
    pub(super) fn any_signature(
        &self,
        image: &Known,
        demand: &Demand,
        signers: &[Arc<Signer>],
        mut is_enough: impl FnMut(&RepositoryName, &Digest, Attached) -> bool,
    ) -> Result<bool, StorageError> {
        self.any_place(image, demand, |repository, subject| {
            let Self { registry, documents, revision, lookups, .. } = self;
            let search = SignatureSearch {
                registry,
                revision: *revision,
                signers,
                verified: &documents.verified,
                files: *lookups,
                repository,
            };
            search.any(subject, &demand.kind, |attached| is_enough(repository, subject, attached))
        })
    }

    fn read_scans(&self, image: &Known) -> Result<ImageScans, ScanReadError> {
        let Compiled { scanner, summaries, rules, .. } = &self.documents;
        let unreachable = |reason: String| Ok(ImageScans::Unreachable(reason));
        let Some(repository) = &image.repository else {
            return unreachable(format!("{} is neither an upstream nor in registry_names", image.reference.registry));
        };
        let Some(digest) = image.digest else {
            return match self.lookups.failure_in(repository) {
                Some(failure) => Err(ScanReadError::Unread(failure)),
                None => unreachable(format!("{repository} has no such tag")),
            };
        };
        if scanner.signers.is_empty() {
            return unreachable("this registry has no scanner; ask an administrator to set one up".to_owned());
        }
        let planned = self.planned_in(repository).filter(|planned| planned.digest == digest);
        let repository = planned.map_or(repository, |planned| &planned.source);
        let reader = ScanReader { registry: &self.registry, keys: scanner, verified: summaries, files: self.lookups };
        let images = ImageGraph::new(&self.registry, repository).with_deleted();
        let mut platforms = Vec::new();
        for target in reader.targets(rules, repository, digest, image.system)? {
            // A pod or an index can name a manifest of another team, whose findings nobody must learn by that.
            if !rules.is_cached(repository) && images.record(&target.digest)?.is_none() {
                return unreachable(format!("{repository} has no manifest {}", target.digest));
            }
            let result = reader.history(&target.digest)?.result();
            self.lookups.request_scan(repository, target.digest, result.as_ref());
            if result.is_none()
                && let Some(failure) = self.lookups.failure_in(repository)
            {
                return Err(ScanReadError::Unread(failure));
            }
            platforms.push((target, result));
        }
        Ok(ImageScans::Platforms(platforms))
    }

    fn signers_of(&self, demand: &Demand) -> Vec<Arc<Signer>> {
        self.documents.signers.iter().filter(|signer| demand.signers.contains(&signer.name)).cloned().collect()
    }

    /// The block of an image that the tag in a reference has named before, or that was blocked under this tag.
    fn earlier_block(&self, image: &Known) -> Result<Option<Arc<Block>>, StorageError> {
        let Compiled { blocks, former_tags, .. } = &self.documents;
        if image.reference.digest.is_some() {
            return Ok(None);
        }
        let Some(tag) = &image.reference.tag else { return Ok(None) };
        if let Some(block) = image.names().find_map(|name| blocks.of_name(name, tag, false)) {
            return Ok(Some(block.clone()));
        }
        let Some(repository) = &image.repository else { return Ok(None) };
        match blocks.of_short_name(repository, tag) {
            Some(block) => Ok(Some(block.clone())),
            None => former_tags.block_of(&self.registry, blocks, self.revision, repository, tag),
        }
    }

    fn any_place(
        &self,
        image: &Known,
        demand: &Demand,
        mut is_enough: impl FnMut(&RepositoryName, &Digest) -> Result<bool, StorageError>,
    ) -> Result<bool, StorageError> {
        let Some(digest) = image.digest else { return Ok(false) };
        let signers = self.signers_of(demand);
        let mut repositories: Vec<_> =
            image.repository.iter().chain(signers.iter().flat_map(|signer| &signer.repository)).collect();
        repositories.sort();
        repositories.dedup();
        let planned = image.repository.as_ref().and_then(|target| self.planned_in(target));
        let mut is_signed = |subject: &Digest| {
            let source = planned.filter(|planned| planned.digest == *subject).map(|planned| &planned.source);
            for repository in repositories.iter().copied().chain(source) {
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
        let images = ImageGraph::new(&self.registry, repository).at(self.revision);
        for index in images.containers(digest, ImageGraph::SIGNING_MAX)? {
            if is_signed(&index)? {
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
        if let Some(planned) = self.planned_in(repository).filter(|planned| planned.tag == *tag) {
            return Ok(Some(planned.digest));
        }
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
        let planned = self.planned_in(repository).filter(|planned| planned.digest == *digest);
        Ok(former.map(|former| former.record.time_ms).or(planned.map(|planned| planned.time_ms)))
    }

    fn tag_was(&self, repository: &RepositoryName, tag: &Tag, digest: &Digest) -> Result<bool, StorageError> {
        let is_planned = self.planned_in(repository).is_some_and(|it| it.tag == *tag && it.digest == *digest);
        Ok(is_planned || self.registry.tag_was(repository, tag, digest, self.revision)?)
    }

    fn block(&self, image: &Known) -> Result<Option<(Arc<Block>, Blocked)>, StorageError> {
        let blocks = &self.documents.blocks;
        if blocks.all.is_empty() {
            return Ok(None);
        }
        let digests = match image.repository.as_ref().zip(image.digest) {
            Some((repository, digest)) => ImageGraph::new(&self.registry, repository).with_deleted().digests(digest)?,
            None => Vec::from_iter(image.digest),
        };
        if let Some((digest, block)) = digests.into_iter().find_map(|digest| Some((digest, blocks.of_digest(&digest)?)))
        {
            let how = if image.digest == Some(digest) { Blocked::Itself } else { Blocked::Part(digest) };
            return Ok(Some((block.clone(), how)));
        }
        let by_name = |name| blocks.of_name(name, image.reference.tag.as_ref()?, image.digest.is_some());
        if let Some(block) = image.names().find_map(by_name) {
            return Ok(Some((block.clone(), Blocked::Itself)));
        }
        let how = if image.digest.is_some() { Blocked::MovedTag } else { Blocked::DeletedTag };
        Ok(self.earlier_block(image)?.map(|block| (block, how)))
    }

    fn why_blocks_are_unchecked(&self, image: &Known) -> Option<String> {
        if self.documents.blocks.all.is_empty() {
            return None;
        }
        self.lookups.unread(image.repository.as_ref()?, &image.reference)
    }

    fn cooldown(&self, image: &Known) -> Option<Reason> {
        let repository = image.repository.as_ref()?;
        if !self.documents.rules.has_cooldown(Some(repository)) {
            return None;
        }
        // What is cached counts as old, even if its lookup was late.
        if image.digest.is_some_and(|digest| self.registry.manifest(repository, &digest).is_ok_and(|it| it.is_some())) {
            return None;
        }
        self.lookups.cooldown(repository, &image.reference)
    }

    fn may_have_tag(&self, repository: &RepositoryName) -> bool {
        self.lookups.failure_in(repository).is_some()
    }

    fn scans(&self, image: &Known) -> Result<ImageScans, StorageError> {
        match self.read_scans(image) {
            Ok(scans) => Ok(scans),
            Err(ScanReadError::Unread(reason)) => Ok(ImageScans::Unread(reason)),
            Err(ScanReadError::Storage(error)) => Err(error),
        }
    }

    fn proof(&self, image: &Known, demand: &Demand, now_ms: u64) -> Result<Proof, StorageError> {
        let signers = self.signers_of(demand);
        let mut unread = None;
        let mut objection = None::<Cause>;
        let notice = if self.looks_ahead.get() { demand.notice() } else { Duration::ZERO };
        let demand = &Demand { max_age: demand.max_age.map(|age| age - notice), ..demand.clone() };
        let mut object = |cause: Cause| {
            if objection.as_ref().is_none_or(|first| first.shortfall < cause.shortfall) {
                objection = Some(cause);
            }
        };
        let is_found = self.any_signature(image, demand, &signers, |_, subject, attached| {
            match attached.statement {
                Ok(statement) => match statement.check(subject, demand, now_ms) {
                    Ok(()) => return true,
                    Err(cause) if is_of_type(&statement.kind, &demand.kind) => object(cause),
                    Err(_) => {}
                },
                Err(Unusable::Unread(reason)) => drop(unread.get_or_insert(reason)),
                Err(Unusable::Invalid(reason)) => object(Shortfall::Unsigned.because(reason)),
            }
            false
        })?;
        if is_found {
            return Ok(Proof::Found);
        }

        self.has_missed.set(true);
        // Only now, so that no pod waits for an upstream if its signature is here.
        let mut failed = match &image.repository {
            Some(repository) if image.digest.is_none() => self.lookups.failure_in(repository),
            _ => None,
        };
        self.any_place(image, demand, |repository, subject| {
            failed = self.lookups.fetch_signatures(repository, *subject).err().or(failed.take());
            Ok(false)
        })?;

        let unknown = |reason: String| Some(Shortfall::UnknownImage.because(reason));
        let cause = match (&image.repository, image.digest, objection) {
            _ if signers.is_empty() => Some(Shortfall::Unsigned.because("no such signer exists")),
            (_, _, Some(Cause { shortfall, reason })) => {
                Some(shortfall.because(format!("one does not count, because {reason}")))
            }
            (None, ..) => unknown(format!("{} is neither an upstream nor in registry_names", image.reference.registry)),
            (Some(repository), None, _) => unknown(format!("{repository} has no such tag")),
            (Some(repository), Some(digest), _) if self.manifest(repository, &digest)?.is_none() => {
                unknown(format!("{repository} has no such digest"))
            }
            _ => None,
        };
        Ok(failed.or(unread).map_or(Proof::Missing(cause), Proof::Undecided))
    }
}
