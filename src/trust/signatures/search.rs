//! Finds the signatures of a manifest in a repository, at one revision: its referrers, and cosign's tags.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use flotilla_raft::{Referrer, Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use quick_cache::sync::GuardResult;

use super::formats::{COUNT_MAX, Layer, SIZE_MAX, hint, is_signed_type, signatures_in, verify_memory};
use super::{Statement, Unusable, VerifiedStatements};
use crate::documents::demand::{APPROVAL, is_of_type};
use crate::documents::signer::Signer;
use crate::http::memory::Share;
use crate::registry::image::{Companion, ImageGraph, Manifest};

/// The memory for reading a manifest, as a multiple of its size.
const MANIFEST_MEMORY: usize = 12;

/// For how many kinds of statements the newest referrers are fetched.
const KINDS_MAX: usize = 4;

/// Reads content that is not part of the state, but a file on some nodes.
pub(crate) trait Files {
    /// The bytes, and `factor` times as much memory for parsing them. Does blocking I/O.
    ///
    /// # Errors
    /// Why they cannot be read in time.
    fn read(&self, digest: &Digest, size: u64, factor: usize) -> Result<(Bytes, Share), String>;

    /// Prepares to wait for another request that verifies the same layer. Returns for how long; `None` for as long as that takes.
    fn begin_waiting(&self) -> Option<Duration> {
        None
    }
}

/// A signature that was found.
pub(crate) struct Attached {
    /// The manifest that contains it.
    pub(crate) manifest: Digest,
    pub(crate) statement: Result<Arc<Statement>, Unusable>,
}

/// What a referrer says about itself. Nobody has signed that, so it only decides what is read first.
#[derive(Clone, PartialEq, Eq, Hash)]
struct ReferrerLabel {
    /// `None` if its type does not say.
    is_signature: Option<bool>,
    /// The type of its statement.
    kind: Option<String>,
}

/// When a search reads a referrer. The variants are in that order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum ReadPriority {
    /// The referrer seems to be of the wanted kind.
    First,
    /// The referrer does not say what it is.
    Vague,
    /// The referrer names another kind of statement.
    Unlikely,
    /// The type of the referrer is not that of a signature.
    Last,
}

impl ReferrerLabel {
    fn of(referrer: &Referrer) -> Self {
        let kind = hint(&referrer.annotations).map(str::to_owned);
        Self { is_signature: is_signed_type(referrer.artifact_type.as_deref()), kind }
    }

    /// When to read the referrer in a search for a kind of statement.
    fn priority(&self, wanted: &str) -> ReadPriority {
        match (self.is_signature, &self.kind) {
            (Some(false), _) => ReadPriority::Last,
            (_, Some(kind)) if !is_of_type(kind, wanted) => ReadPriority::Unlikely,
            (None, None) => ReadPriority::Vague,
            _ => ReadPriority::First,
        }
    }
}

/// The referrers of a manifest, the newest first.
fn referrers(images: ImageGraph<'_>, subject: &Digest) -> Result<Vec<(Digest, ReferrerLabel)>, StorageError> {
    let mut found = Vec::new();
    for (digest, label) in images.referrers(subject, |digest, referrer| (digest, ReferrerLabel::of(&referrer)))? {
        found.extend(images.record(&digest)?.map(|record| (record.revision, digest, label)));
    }
    found.sort_by_key(|(revision, digest, _)| (Reverse(*revision), *digest));
    Ok(found.into_iter().map(|(_, digest, label)| (digest, label)).collect())
}

/// The referrers that a search for any kind may need. Does blocking I/O.
pub(crate) fn newest_of_each_kind(images: ImageGraph<'_>, subject: &Digest) -> Result<BTreeSet<Digest>, StorageError> {
    let mut found = referrers(images, subject)?;
    let mut counts = HashMap::new();
    // Images are checked for an approval more often than for anything else.
    found.sort_by_key(|(_, label)| label.priority(APPROVAL));
    let newest = found.into_iter().filter_map(|(digest, label)| {
        let count = counts.entry(label).and_modify(|count| *count += 1).or_insert(1);
        (*count <= COUNT_MAX).then_some(digest)
    });
    Ok(newest.take(KINDS_MAX * COUNT_MAX).collect())
}

/// A search in one repository. Its methods block.
pub(crate) struct SignatureSearch<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) revision: u64,
    /// The signers that are tried.
    pub(crate) signers: &'a [Arc<Signer>],
    pub(crate) verified: &'a VerifiedStatements,
    pub(crate) files: &'a dyn Files,
    pub(crate) repository: &'a RepositoryName,
}

impl SignatureSearch<'_> {
    /// Calls `is_enough` for each signature of `subject`, until it returns true. Returns whether it did. Signatures that seem to
    /// be of this `kind` come first, and among them the newest: daily scans must not hide the one approval.
    pub(crate) fn any(
        &self,
        subject: &Digest,
        kind: &str,
        mut is_enough: impl FnMut(Attached) -> bool,
    ) -> Result<bool, StorageError> {
        let listed = referrers(self.images(), subject)?;
        let mut first = Vec::new();
        let mut vague = Vec::new();
        let mut unlikely = Vec::new();
        let mut last = Vec::new();
        for (digest, label) in &listed {
            let group = match label.priority(kind) {
                ReadPriority::First => &mut first,
                ReadPriority::Vague => &mut vague,
                ReadPriority::Unlikely => &mut unlikely,
                ReadPriority::Last => &mut last,
            };
            if group.len() < COUNT_MAX {
                group.push(*digest);
            }
        }

        let mut tags = [Companion::Signatures, Companion::Referrers, Companion::Attestations];
        if kind != APPROVAL {
            tags.reverse();
        }
        // The tags are only looked up if the referrers are not enough, but a flood of referrers must not hide them.
        let rest = first.split_off(first.len().min(COUNT_MAX / 2));
        let tagged = tags.into_iter().map(|tag| self.tagged(subject, tag, &listed));

        let mut seen = HashSet::new();
        let mut left = COUNT_MAX;
        for group in std::iter::once(Ok(first)).chain(tagged).chain([rest, vague, unlikely, last].map(Ok)) {
            for manifest in group?.into_iter().filter(|manifest| seen.insert(*manifest)) {
                let mut layers = match self.layers(&manifest)? {
                    Ok(layers) => layers,
                    Err(unusable) => {
                        is_enough(Attached { manifest, statement: Err(unusable) });
                        Vec::new()
                    }
                };
                layers.sort_by_key(|layer| (!layer.is_supported(), layer.hints_otherwise(kind)));
                for layer in layers.iter().take(left) {
                    if is_enough(Attached { manifest, statement: self.statement(layer)? }) {
                        return Ok(true);
                    }
                }
                left = left.saturating_sub(layers.iter().filter(|layer| layer.is_supported()).count());
                if left == 0 {
                    let reason = format!("only {COUNT_MAX} signatures and attestations of an image are read");
                    return Ok(is_enough(Attached { manifest, statement: Err(Unusable::Invalid(reason)) }));
                }
            }
        }
        Ok(false)
    }

    fn images(&self) -> ImageGraph<'_> {
        ImageGraph::new(self.registry, self.repository).at(self.revision)
    }

    /// The manifest under a tag for `subject`. For an index of referrers, the newest of its entries that are not `listed`.
    fn tagged(
        &self,
        subject: &Digest,
        tag: Companion,
        listed: &[(Digest, ReferrerLabel)],
    ) -> Result<Vec<Digest>, StorageError> {
        let images = self.images();
        let Some(found) = images.companion(subject, tag)? else { return Ok(Vec::new()) };
        if tag != Companion::Referrers {
            return Ok(vec![found]);
        }
        let Some(index) = images.record(&found)? else { return Ok(Vec::new()) };
        let listed: HashSet<&Digest> = listed.iter().map(|(digest, _)| digest).collect();
        Ok(images.entries(&index)?.into_iter().rev().filter(|entry| !listed.contains(entry)).take(COUNT_MAX).collect())
    }

    fn layers(&self, manifest: &Digest) -> Result<Result<Vec<Layer>, Unusable>, StorageError> {
        let Some(record) = self.images().record(manifest)? else { return Ok(Ok(Vec::new())) };
        let read = |content: &[u8]| signatures_in(&Manifest::read(content));
        Ok(self.with_content(manifest, self.registry.body(manifest)?, record.size, MANIFEST_MEMORY, read))
    }

    /// Verifies a layer of this repository.
    pub(crate) fn statement(&self, layer: &Layer) -> Result<Result<Arc<Statement>, Unusable>, StorageError> {
        // Before the cache, so that a node that has verified it elsewhere decides like the others.
        let digest = layer.digest();
        let link = self.registry.link(self.repository, &digest)?.filter(|link| link.revision <= self.revision);
        let size = link.as_ref().map_or(layer.size(), |link| link.size);
        if size > SIZE_MAX {
            return Ok(Err(Unusable::Invalid(format!("it is larger than {} MiB", SIZE_MAX >> 20))));
        }
        if link.is_none() {
            return Ok(Err(Unusable::Unread(format!("the blob {digest} is not in {}", self.repository))));
        }
        let body = self.registry.body(&digest)?;
        let verify = |content: &[u8]| match layer.verify(content, self.signers) {
            Ok(statement) => Ok(Ok(Arc::new(statement))),
            Err(Unusable::Invalid(reason)) => Ok(Err(reason)),
            Err(unread) => Err(unread),
        };
        // The pods of a rollout wait for one verification, which takes long for a large statement.
        let cache = &self.verified.0;
        let key = layer.identity(self.signers);
        let found = match cache.get_value_or_guard(&key, Some(Duration::ZERO)) {
            GuardResult::Timeout => cache.get_value_or_guard(&key, self.files.begin_waiting()),
            found => found,
        };
        let verified = match found {
            GuardResult::Value(verified) => Ok(verified),
            GuardResult::Guard(guard) => {
                let verified = self.with_content(&digest, body, size, verify_memory(self.signers), verify);
                verified.and_then(|verified| verified).inspect(|verified| _ = guard.insert(verified.clone()))
            }
            GuardResult::Timeout => Err(Unusable::Unread(format!("{digest} is still being verified; ask again"))),
        };
        let statement = verified.and_then(|verified| verified.map_err(Unusable::Invalid));
        if let Ok(statement) = &statement {
            for signer in self.signers.iter().filter(|signer| statement.outdated_roots.contains(&signer.name)) {
                signer.unknown_authority.note(self.repository);
            }
        }
        Ok(statement)
    }

    /// Reads content from `body` if that is in the state, and else from its file.
    fn with_content<T>(
        &self,
        digest: &Digest,
        body: Option<Bytes>,
        size: u64,
        factor: usize,
        read: impl FnOnce(&[u8]) -> T,
    ) -> Result<T, Unusable> {
        if let Some(body) = body {
            return Ok(read(&body));
        }
        match self.files.read(digest, size, factor) {
            Ok((body, _memory)) => Ok(read(&body)),
            Err(reason) => Err(Unusable::Unread(format!("{digest} cannot be read: {reason}"))),
        }
    }
}
