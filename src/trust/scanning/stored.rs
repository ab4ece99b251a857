//! Finds and verifies the scanner's results in the state of this node. They belong to a digest, in whichever repository that is.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use flotilla_raft::{Registry, RepositoryName};
use flotilla_storage::{Digest, StorageError};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};

use super::summary::{SUMMARY_MAX, SUMMARY_PREDICATE, ScanHead, ScanResult, ScanSummary};
use crate::documents::images::ImageRules;
use crate::documents::scanner::ScannerKeys;
use crate::registry::image::{Descriptor, ImageGraph, Manifest, Platform};
use crate::trust::signatures::formats::{Layer, payload};
use crate::trust::signatures::search::Files;

/// The annotation of a scan's manifest that has its [`ScanLabel`].
pub(crate) const SCAN_LABEL: &str = "dev.flotilla.scan";

/// The most summaries of one platform that are read, and the most manifests of one image.
const SUMMARIES_MAX: usize = 64;
const MANIFESTS_MAX: usize = 128;

/// The memory for parsing a summary or an index, as a multiple of its size.
const PARSE_MEMORY: usize = 12;

/// What a scan says about itself. Nobody has signed this, so it only decides what is read, and what is scanned next.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ScanLabel {
    pub(crate) scan: ScanHead,
    /// The fingerprint of the key that has signed it.
    pub(crate) key: Digest,
}

/// A scan in one of the scanner's repositories.
#[derive(Debug, Clone)]
pub(crate) struct StoredScan {
    pub(crate) repository: RepositoryName,
    pub(crate) manifest: Digest,
    pub(crate) label: ScanLabel,
}

/// The scans of one platform.
#[derive(Debug, Default)]
pub(crate) struct ScanHistory {
    /// Those that count, with their verified summaries.
    pub(crate) current: Vec<(StoredScan, Arc<ScanSummary>)>,
    /// Those that a verified scan in the same repository supersedes.
    pub(crate) superseded: Vec<StoredScan>,
}

impl ScanHistory {
    /// What the scans add up to; `None` if there is none.
    pub(crate) fn result(&self) -> Option<ScanResult> {
        ScanResult::of(self.current.iter().map(|(_, summary)| summary.clone()).collect())
    }
}

/// A manifest that needs a scan of its own.
#[derive(Debug, Clone)]
pub(crate) struct ScanTarget {
    pub(crate) digest: Digest,
    /// Its platform, if an index names one.
    pub(crate) platform: Option<Platform>,
}

/// The operating system that a pod asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PodSystem {
    /// Also if it names none.
    #[default]
    Linux,
    Windows,
}

/// Why scans cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScanReadError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    Unread(String),
}

/// The verified summary in each manifest; `None` if it has none. A manifest names its key, so this never changes.
pub(crate) struct VerifiedSummaries(Cache<Digest, Option<Arc<ScanSummary>>, BySummarySize>);

#[derive(Clone)]
struct BySummarySize;

impl Weighter<Digest, Option<Arc<ScanSummary>>> for BySummarySize {
    fn weight(&self, _: &Digest, summary: &Option<Arc<ScanSummary>>) -> u64 {
        const ROW_BYTES: u64 = 300;
        ROW_BYTES * (1 + summary.as_ref().map_or(0, |summary| summary.findings.len() as u64))
    }
}

impl Default for VerifiedSummaries {
    fn default() -> Self {
        const BYTES_MAX: u64 = 32 << 20;
        // With few expected entries, the cache has one shard, in which the largest summary fits.
        Self(Cache::with_weighter(16, BYTES_MAX, BySummarySize))
    }
}

/// Reads scans. Its methods block.
pub(crate) struct ScanReader<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) keys: &'a ScannerKeys,
    pub(crate) verified: &'a VerifiedSummaries,
    pub(crate) files: &'a dyn Files,
}

impl ScanReader<'_> {
    /// The scans of a manifest that claim to have a trusted key, the newest first. This reads no summary.
    pub(crate) fn list(&self, subject: &Digest) -> Result<Vec<StoredScan>, StorageError> {
        let mut found = Vec::new();
        if self.keys.signers.is_empty() {
            return Ok(found);
        }
        for repository in RepositoryName::of_scans() {
            let scans = ImageGraph::new(self.registry, &repository).referrers(subject, |manifest, referrer| {
                let label = referrer.annotations.get(SCAN_LABEL)?;
                Some(StoredScan { repository: repository.clone(), manifest, label: serde_json::from_str(label).ok()? })
            })?;
            found.extend(scans.into_iter().flatten().filter(|scan| self.keys.signers.contains_key(&scan.label.key)));
        }
        found.sort_by_key(|scan| (Reverse(scan.label.scan.recency()), scan.manifest));
        Ok(found)
    }

    /// Verifies the scans of a manifest that are not superseded.
    pub(crate) fn history(&self, subject: &Digest) -> Result<ScanHistory, ScanReadError> {
        let mut history = ScanHistory::default();
        let mut read = 0;
        for scan in self.list(subject)? {
            // A switch of sites can discard the newest scans in one repository, so each keeps its own dates.
            let supersedes = |newer: &StoredScan| {
                newer.repository == scan.repository && newer.label.scan.supersedes(&scan.label.scan)
            };
            if history.current.iter().any(|(newer, _)| supersedes(newer)) {
                history.superseded.push(scan);
                continue;
            }
            read += 1;
            if read > SUMMARIES_MAX {
                return Err(ScanReadError::Unread(format!("{subject} has more than {SUMMARIES_MAX} scans")));
            }
            let verified = self.verified.0.get_or_insert_with(&scan.manifest, || self.verify(subject, &scan))?;
            let Some(mut summary) = verified else { continue };
            // A thief's clean scan would turn all findings into later ones.
            if summary.dated_by.iter().any(|key| self.keys.has_revoked(*key)) {
                let summary = Arc::make_mut(&mut summary);
                summary.make_first();
                summary.dated_by.insert(scan.label.key);
            }
            history.current.push((scan, summary));
        }
        Ok(history)
    }

    fn verify(&self, subject: &Digest, scan: &StoredScan) -> Result<Option<Arc<ScanSummary>>, ScanReadError> {
        #[derive(Deserialize)]
        struct SignedSummary {
            predicate: ScanSummary,
        }
        let unread = |reason: &dyn fmt::Display| {
            ScanReadError::Unread(format!(
                "{}@{}: {reason} (if it is lost, use `flotilla import --repair`, or delete that manifest)",
                scan.repository, scan.manifest
            ))
        };
        let Some(body) = self.registry.body(&scan.manifest)? else { return Ok(None) };
        let layer =
            Manifest::read(&body).layers.first().and_then(Layer::of).filter(|layer| layer.size() <= SUMMARY_MAX);
        let Some(layer) = layer else { return Ok(None) };
        let signers = Vec::from_iter(self.keys.signers.get(&scan.label.key).cloned());
        let verify = |content: &[u8]| {
            let statement = layer.verify(content, &signers).ok()?;
            if statement.signers.is_empty() || statement.kind != SUMMARY_PREDICATE || statement.subjects != [*subject] {
                return None;
            }
            let SignedSummary { mut predicate } = serde_json::from_slice(&payload(layer.format(), content)?).ok()?;
            predicate.dated_by.insert(scan.label.key);
            (predicate.scan == scan.label.scan && predicate.scan.has_valid_times()).then(|| Arc::new(predicate))
        };
        self.with_content(&layer.digest(), layer.size(), verify).map_err(|error| unread(&error))
    }

    /// The platforms of an image that a pod may run, whether or not they are stored here. Those for Windows only count if the
    /// pod asks for that, or if there are no others.
    pub(crate) fn targets(
        &self,
        rules: &ImageRules,
        repository: &RepositoryName,
        image: Digest,
        system: PodSystem,
    ) -> Result<Vec<ScanTarget>, ScanReadError> {
        let images = ImageGraph::new(self.registry, repository).with_deleted();
        let mut targets = Vec::new();
        let mut open = vec![ScanTarget { digest: image, platform: None }];
        for _ in 0..=MANIFESTS_MAX {
            let Some(target) = open.pop() else {
                let has_only_windows = targets.is_empty() && system == PodSystem::Linux;
                return if has_only_windows {
                    self.targets(rules, repository, image, PodSystem::Windows)
                } else {
                    Ok(targets)
                };
            };
            let record = images.record(&target.digest)?;
            let mut entries = match record.filter(|record| !record.manifests.is_empty() || !record.either.is_empty()) {
                Some(index) => self.with_content(&target.digest, index.size, Manifest::read)?.manifests,
                None => Vec::new(),
            };
            entries.retain(|entry| !entry.platform.as_ref().is_some_and(Platform::is_unknown));
            if entries.is_empty() {
                targets.push(target);
            }
            if system == PodSystem::Linux {
                entries.retain(|entry| entry.platform.as_ref().is_none_or(|platform| platform.os != "windows"));
                if rules.is_cached(repository) {
                    keep_platforms(&mut entries, &rules.scanning.cached_platforms);
                }
            }
            for entry in entries.into_iter().take(MANIFESTS_MAX).rev() {
                open.push(ScanTarget { digest: entry.digest, platform: entry.platform.map(Platform::shortened) });
            }
        }
        Err(ScanReadError::Unread(format!("it has more than {MANIFESTS_MAX} manifests")))
    }

    fn with_content<T>(&self, digest: &Digest, size: u64, read: impl FnOnce(&[u8]) -> T) -> Result<T, ScanReadError> {
        if let Some(body) = self.registry.body(digest)? {
            return Ok(read(&body));
        }
        let (body, _memory) = self.files.read(digest, size, PARSE_MEMORY).map_err(ScanReadError::Unread)?;
        Ok(read(&body))
    }
}

/// Leaves out the entries for other platforms. A runtime falls back to those if its own is missing, so then all stay.
fn keep_platforms(entries: &mut Vec<Descriptor>, names: &[String]) {
    let mut wanted = Vec::<Platform>::from_iter(names.iter().filter_map(|name| name.parse().ok()));
    wanted.retain(|platform| platform.os != "windows");
    let is_listed = |wanted: &Platform| entries.iter().flat_map(|entry| &entry.platform).any(|own| wanted.covers(own));
    if !wanted.is_empty() && wanted.iter().all(is_listed) {
        let is_wanted = |own: &Platform| !own.is_real() || wanted.iter().any(|wanted| wanted.covers(own));
        entries.retain(|entry| entry.platform.as_ref().is_none_or(is_wanted));
    }
}
