//! Finds the signatures of a manifest in a repository, at one revision: its referrers, and cosign's tags.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use bytes::Bytes;
use flotilla_raft::{ManifestRecord, Registry, RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};

use super::formats::{COUNT_MAX, Layer, SIZE_MAX, hint, hints_otherwise, signatures_in};
use super::{Signers, Statement};
use crate::documents::demand::APPROVAL;
use crate::http::memory::Share;

/// The most referrers among which the newest are chosen.
const REFERRERS_MAX: usize = 10_000;

/// For how many kinds of statements the newest referrers are fetched.
const KINDS_MAX: usize = 4;

/// Reads content that is not part of the state, but a file on some nodes.
pub(crate) trait Files {
    /// The bytes, and the memory for parsing them. Blocks.
    ///
    /// # Errors
    /// Why they cannot be read in time.
    fn read(&self, digest: &Digest, size: u64) -> Result<(Bytes, Share), String>;
}

/// A signature that was found.
pub(crate) struct Attached {
    /// The manifest that contains it.
    pub(crate) manifest: Digest,
    pub(crate) statement: Result<Arc<Statement>, Unusable>,
}

/// Why a signature cannot be used.
pub(crate) enum Unusable {
    /// It is invalid; a retry will not help.
    Invalid(String),
    /// It cannot be read now.
    Unread(String),
}

/// The referrers that a search for any kind may read. Blocks.
///
/// # Errors
/// Damaged data.
pub(crate) fn newest_of_each_kind(
    registry: &Registry,
    repository: &RepositoryName,
    subject: &Digest,
) -> Result<BTreeSet<Digest>, StorageError> {
    let (mut listed, mut found, mut counts) = (Vec::new(), Vec::new(), HashMap::new());
    registry.referrers(repository, subject, None, |digest, referrer| {
        listed.push((digest, hint(referrer.annotations.iter().map(|(name, hint)| (name, hint))).cloned()));
        if listed.len() < REFERRERS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    for (digest, kind) in listed {
        found.extend(registry.manifest(repository, &digest)?.map(|record| (Reverse(record.revision), digest, kind)));
    }
    found.sort();
    let newest = found.into_iter().filter_map(|(_, digest, kind)| {
        let count = counts.entry(kind).and_modify(|count| *count += 1).or_insert(1);
        (*count <= COUNT_MAX).then_some(digest)
    });
    Ok(newest.take(KINDS_MAX * COUNT_MAX).collect())
}

/// A search in one repository. Its methods block.
pub(crate) struct SignatureSearch<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) revision: u64,
    pub(crate) signers: &'a Signers,
    pub(crate) files: &'a dyn Files,
    pub(crate) repository: &'a RepositoryName,
}

impl SignatureSearch<'_> {
    /// Calls `is_enough` for each signature of `subject`, until it returns true. Returns whether it did. Signatures that seem to
    /// be of this `kind` come first, and among them the newest: daily scans must not hide the one approval.
    ///
    /// # Errors
    /// Damaged data.
    pub(crate) fn any(
        &self,
        subject: &Digest,
        kind: &str,
        mut is_enough: impl FnMut(Attached) -> bool,
    ) -> Result<bool, StorageError> {
        let (mut seen, mut left) = (HashSet::new(), COUNT_MAX);
        let (likely, unlikely) = self.referrers(subject, kind)?;
        let tags = if kind == APPROVAL { [".sig", "", ".att"] } else { [".att", "", ".sig"] };
        // The tags are only looked up if the referrers are not enough, but a flood of referrers must not hide them.
        let (first, rest) = likely.split_at(likely.len().min(COUNT_MAX / 2));
        let groups = std::iter::once(Ok(first.to_vec())).chain(tags.iter().map(|suffix| self.tagged(subject, suffix)));
        for group in groups.chain([Ok(rest.to_vec()), Ok(unlikely)]) {
            for manifest in group?.into_iter().filter(|manifest| seen.insert(*manifest)) {
                let mut layers = match self.layers(&manifest)? {
                    Ok(layers) => layers,
                    Err(unusable) => {
                        is_enough(Attached { manifest, statement: Err(unusable) });
                        Vec::new()
                    }
                };
                layers.sort_by_key(|layer| layer.hints_otherwise(kind));
                for layer in layers.iter().take(left) {
                    if is_enough(Attached { manifest, statement: self.statement(layer)? }) {
                        return Ok(true);
                    }
                }
                left = left.saturating_sub(layers.len().max(1));
                if left == 0 {
                    let reason = format!("only {COUNT_MAX} signatures and other attachments of an image are read");
                    return Ok(is_enough(Attached { manifest, statement: Err(Unusable::Invalid(reason)) }));
                }
            }
        }
        Ok(false)
    }

    /// The referrers that may be of this kind, and the others, the newest first.
    fn referrers(&self, subject: &Digest, kind: &str) -> Result<(Vec<Digest>, Vec<Digest>), StorageError> {
        let (mut listed, mut found) = (Vec::new(), Vec::new());
        self.registry.referrers(self.repository, subject, None, |digest, referrer| {
            listed.push((hints_otherwise(referrer.annotations.iter().map(|(name, hint)| (name, hint)), kind), digest));
            if listed.len() < REFERRERS_MAX { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        for (is_unlikely, digest) in listed {
            found.extend(self.record(&digest)?.map(|record| (Reverse(record.revision), is_unlikely, digest)));
        }
        found.sort();
        let those = |unlikely| found.iter().filter(|one| one.1 == unlikely).map(|one| one.2).take(COUNT_MAX).collect();
        Ok((those(false), those(true)))
    }

    /// The manifest under a tag for `subject`. Without a suffix, that is an index of referrers: then those.
    fn tagged(&self, subject: &Digest, suffix: &str) -> Result<Vec<Digest>, StorageError> {
        let Some(tag) = Tag::companion(subject, suffix) else { return Ok(Vec::new()) };
        let version = self.registry.tag_at(self.repository, &tag, self.revision)?;
        Ok(match version.and_then(|(_, version)| version.digest) {
            Some(index) if suffix.is_empty() => {
                self.record(&index)?.map_or(Vec::new(), |index| index.manifests.into_iter().rev().collect())
            }
            found => Vec::from_iter(found),
        })
    }

    fn record(&self, digest: &Digest) -> Result<Option<ManifestRecord>, StorageError> {
        Ok(self.registry.manifest(self.repository, digest)?.filter(|record| record.revision <= self.revision))
    }

    fn layers(&self, manifest: &Digest) -> Result<Result<Vec<Layer>, Unusable>, StorageError> {
        let Some(record) = self.record(manifest)? else { return Ok(Ok(Vec::new())) };
        self.with_content(manifest, record.size, signatures_in)
    }

    fn statement(&self, layer: &Layer) -> Result<Result<Arc<Statement>, Unusable>, StorageError> {
        // Before the cache, so that a node that has verified it elsewhere decides like the others.
        let link = self.registry.link(self.repository, &layer.digest)?.filter(|link| link.revision <= self.revision);
        let size = link.as_ref().map_or(layer.size, |link| link.size);
        if size > SIZE_MAX {
            return Ok(Err(Unusable::Invalid(format!("it is larger than {} MiB", SIZE_MAX >> 20))));
        }
        if link.is_none() {
            return Ok(Err(Unusable::Unread(format!("the blob {} is not in {}", layer.digest, self.repository))));
        }
        let identity = layer.identity();
        if let Some(known) = self.signers.verified.get(&identity) {
            return Ok(known.map_err(Unusable::Invalid));
        }
        let verify = |content: &[u8]| layer.verify(content, &self.signers.all).map(Arc::new);
        Ok(self.with_content(&layer.digest, size, verify)?.and_then(|verified| {
            self.signers.verified.insert(identity, verified.clone());
            verified.map_err(Unusable::Invalid)
        }))
    }

    fn with_content<T>(
        &self,
        digest: &Digest,
        size: u64,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<Result<T, Unusable>, StorageError> {
        Ok(match self.registry.body(digest)? {
            Some(body) => Ok(read(&body)),
            None => match self.files.read(digest, size) {
                Ok((body, _memory)) => Ok(read(&body)),
                Err(reason) => Err(Unusable::Unread(format!("{digest} cannot be read: {reason}"))),
            },
        })
    }
}
