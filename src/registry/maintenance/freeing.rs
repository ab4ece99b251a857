//! What a deletion frees, and when. The plans of deletions and of retention all say it in these words.

use std::collections::{HashMap, HashSet};
use std::fmt;

use bytesize::ByteSize;
use flotilla_raft::rules::{Quota, Rules};
use flotilla_raft::{FreedContent, RepositoryName, Tag, Untagged, WholeState as _};
use flotilla_storage::{Digest, StorageError};
use serde::{Deserialize, Serialize};

use super::Maintenance;
use crate::registry::image::ImageGraph;
use crate::values::timestamp::to_second;

/// How many indexes of a manifest are read to see whether one of them stays.
const INDEXES_MAX: usize = 64;

/// The most manifests of a whole repository whose size is determined.
const REPOSITORY_MANIFESTS_MAX: usize = 100_000;

/// The most manifests of a repository whose size a plan determines.
pub(super) const MEASURED_MAX: usize = 10_000;

/// The most quotas that the text names.
const NAMED_QUOTAS_MAX: usize = 5;

/// What a deletion frees.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FreedSpace {
    /// The size of what its repositories no longer need, in bytes. Other repositories may still hold some of it.
    pub(crate) bytes: u64,
    /// The part of `bytes` that other repositories hold; null without the permission `audit`.
    pub(crate) shared_bytes: Option<u64>,
    /// Whether the deletion is too large to measure. It then frees more.
    pub(crate) is_partial: bool,
    /// When that leaves the disks at the earliest, in RFC 3339 format. A pull keeps an untagged image for longer.
    pub(crate) freed_at: String,
    /// The quotas that cover its repositories.
    pub(crate) quotas: Vec<FreedQuota>,
}

/// What a deletion frees in a quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FreedQuota {
    /// A repository, `PATH/**` for all below a path, or `PATH{,/**}` for both.
    pub(crate) repositories: String,
    /// The room that it makes at once, in bytes.
    pub(crate) at_once_bytes: u64,
    /// The room that comes later, because the allowance for deleted images is full, in bytes.
    pub(crate) later_bytes: u64,
    /// When that is, in RFC 3339 format; null without `later_bytes`.
    pub(crate) later_at: Option<String>,
}

/// Collects what the repositories of a deletion no longer need.
#[derive(Default)]
pub(super) struct Freeing {
    content: FreedContent,
    /// The longest time for which one of them keeps it, in milliseconds.
    kept_ms: u64,
    /// Whether a repository had too many images to measure.
    is_partial: bool,
}

impl Freeing {
    /// The size of all of it, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.content.bytes()
    }
}

impl FreedSpace {
    /// Leaves out what would reveal the content of other repositories.
    pub(crate) fn hide_sharing(&mut self) {
        self.shared_bytes = None;
    }
}

impl Maintenance {
    /// What deleting tags and images by hand frees, or without either, the whole repository. Does blocking I/O.
    pub(super) fn freed_by(
        &self,
        repository: &RepositoryName,
        tags: &[Tag],
        digests: &[Digest],
    ) -> Result<FreedSpace, StorageError> {
        let registry = self.consensus.registry();
        let rules = self.consensus.rules();
        let mut freeing = Freeing::default();
        if tags.is_empty() && digests.is_empty() {
            let mut all = HashSet::new();
            for manifest in registry.walk_manifests(repository).take(REPOSITORY_MANIFESTS_MAX) {
                all.insert(manifest?.0);
            }
            freeing.is_partial = all.len() == REPOSITORY_MANIFESTS_MAX;
            registry.add_freed(&rules, repository, &all, &mut freeing.content)?;
            freeing.kept_ms = rules.history_in_ms(repository);
            return self.freed_space(&rules, &freeing);
        }

        let mut lost_tags = HashMap::new();
        for tag in tags {
            // Without a rule, the image stays.
            if rules.untagged_due_ms(repository, 0, Some(tag)).is_some()
                && let Some(record) = registry.tag(repository, tag)?
            {
                *lost_tags.entry(record.digest).or_insert(0) += 1;
            }
        }
        let wait_ms = if lost_tags.is_empty() { 0 } else { rules.untagged_after_ms(repository).unwrap_or(0) };
        lost_tags.extend(digests.iter().map(|digest| (*digest, usize::MAX)));
        self.add_unneeded(&rules, repository, lost_tags, wait_ms, &mut freeing)?;
        self.freed_space(&rules, &freeing)
    }

    /// What erasing a repository with its history frees on the disks. Does blocking I/O.
    pub(super) fn freed_by_erasure(&self, repository: &RepositoryName) -> Result<FreedSpace, StorageError> {
        let content = self.consensus.registry().erased_content(repository)?;
        self.freed_space(&self.consensus.rules(), &Freeing { content, ..Freeing::default() })
    }

    /// Adds what rules free in a repository. `lost_tags` has the number of tags that each image loses. Does blocking I/O.
    pub(super) fn add_expired(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        mut lost_tags: HashMap<Digest, usize>,
        untagged: &[Untagged],
        freeing: &mut Freeing,
    ) -> Result<(), StorageError> {
        freeing.is_partial |= lost_tags.len() >= MEASURED_MAX || untagged.len() > MEASURED_MAX;
        let last_due_ms = untagged.iter().map(|one| one.due_ms).max().unwrap_or(0);
        let mut wait_ms = last_due_ms.saturating_sub(self.consensus.agreed_now_ms());
        if !lost_tags.is_empty() {
            wait_ms = wait_ms.max(rules.untagged_after_ms(repository).unwrap_or(0));
        }
        lost_tags.extend(untagged.iter().take(MEASURED_MAX).map(|one| (one.digest, 0)));
        self.add_unneeded(rules, repository, lost_tags, wait_ms, freeing)
    }

    /// Adds what a repository no longer needs once some images have lost tags, and those without any are deleted,
    /// which happens after `wait_ms`. `lost_tags` has the number of tags that each loses, or `usize::MAX` for all. Does
    /// blocking I/O.
    pub(super) fn add_unneeded(
        &self,
        rules: &Rules,
        repository: &RepositoryName,
        lost_tags: HashMap<Digest, usize>,
        wait_ms: u64,
        freeing: &mut Freeing,
    ) -> Result<(), StorageError> {
        let registry = self.consensus.registry();
        let images = ImageGraph::new(registry, repository);
        let mut parts = HashSet::new();
        for image in lost_tags.keys() {
            parts.extend(images.digests(*image)?);
        }
        let mut unneeded = parts.clone();
        for part in &parts {
            let lost = lost_tags.get(part).copied().unwrap_or(0);
            let keeps_tag = lost < usize::MAX && registry.tags_of(repository, part, None, lost + 1)?.len() > lost;
            let indexes = images.containers(*part, INDEXES_MAX)?;
            if keeps_tag || indexes.iter().any(|index| !parts.contains(index)) {
                for needed in images.digests(*part)? {
                    unneeded.remove(&needed);
                }
            }
        }
        if !unneeded.is_empty() {
            freeing.kept_ms = freeing.kept_ms.max(wait_ms.saturating_add(rules.history_in_ms(repository)));
        }
        registry.add_freed(rules, repository, &unneeded, &mut freeing.content)
    }

    /// What it means for the disks and the quotas if this is deleted now. Does blocking I/O.
    pub(super) fn freed_space(&self, rules: &Rules, freeing: &Freeing) -> Result<FreedSpace, StorageError> {
        let unused_ms = self.consensus.agreed_now_ms().saturating_add(freeing.kept_ms);
        let freed_ms = unused_ms.saturating_add(rules.garbage_grace_ms());
        let gains = self.consensus.registry().room_gains(rules, &freeing.content, unused_ms)?;
        let quotas = gains.into_iter().map(|gain| FreedQuota {
            repositories: gain.quota.repositories,
            at_once_bytes: gain.at_once_bytes,
            later_bytes: gain.later_bytes,
            later_at: (gain.later_bytes > 0).then(|| to_second(gain.later_ms.div_ceil(1000))),
        });
        let freed_at = to_second(freed_ms.div_ceil(1000));
        let shared_bytes = Some(self.consensus.registry().shared_bytes(&freeing.content)?);
        let is_partial = freeing.is_partial || freeing.content.is_full();
        Ok(FreedSpace { bytes: freeing.bytes(), shared_bytes, is_partial, freed_at, quotas: quotas.collect() })
    }
}

/// Whole sentences.
impl fmt::Display for FreedSpace {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.bytes == 0 {
            return write!(out, "This frees no space, because the images stay.");
        }
        if self.is_partial {
            write!(out, "There is too much to measure, so these figures are too small. ")?;
        }
        let time = &self.freed_at;
        match self.shared_bytes.map(|shared| self.bytes.saturating_sub(shared)) {
            Some(0) => {
                write!(out, "This frees nothing on the disks, because other repositories have the same content.")?
            }
            Some(bytes) => write!(out, "This frees {} on the disks, but not before {time}.", ByteSize(bytes))?,
            None => write!(
                out,
                "This frees {} on the disks, less what other repositories share, but not before {time}.",
                ByteSize(self.bytes)
            )?,
        }
        let mut gaining =
            Vec::from_iter(self.quotas.iter().filter(|quota| quota.at_once_bytes + quota.later_bytes > 0));
        if gaining.is_empty() && !self.quotas.is_empty() {
            return write!(out, " It makes no further room in a quota.");
        }
        // Those that have to wait matter most.
        gaining.sort_by_key(|quota| quota.later_bytes == 0);
        for quota in gaining.iter().take(NAMED_QUOTAS_MAX) {
            write!(out, " {quota}")?;
        }
        match gaining.len().saturating_sub(NAMED_QUOTAS_MAX) {
            0 => Ok(()),
            more => write!(out, " It also makes room in {more} more."),
        }
    }
}

impl fmt::Display for FreedQuota {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = Quota::in_words(&self.repositories);
        let at_once = ByteSize(self.at_once_bytes);
        let later = ByteSize(self.later_bytes);
        let reason = "because its allowance for deleted images is full";
        match &self.later_at {
            Some(time) if self.at_once_bytes == 0 => {
                write!(out, "In the quota for {name}, {later} only becomes free by {time}, {reason}.")
            }
            Some(time) => write!(
                out,
                "In the quota for {name}, {at_once} becomes free at once, and {later} only by {time}, {reason}."
            ),
            None => write!(out, "In the quota for {name}, {at_once} becomes free at once."),
        }
    }
}
