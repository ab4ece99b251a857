//! Looks through the attachments that a search has postponed because there are enough newer ones with the same label.
//!
//! A label does not say which tool wrote a report, so each report has to be read once. After that, a few bytes of
//! memory are enough to tell that a newer report has replaced it.

use std::hash::{BuildHasher as _, Hash, RandomState};

use flotilla_storage::Digest;
use quick_cache::sync::Cache;

use super::{Search, Wanted};
use crate::registry::image::Descriptor;
use crate::trust::inspection::Unread;
use crate::trust::inspection::attached_file::{AttachedFile, Label, ReportList};
use crate::trust::inspection::series::Series;

/// How many older attachments are remembered. Each takes about 64 bytes.
const REMEMBERED_MAX: usize = 250_000;

/// The most older reports of one manifest that are shown although no signer vouches for them.
const UNVERIFIED_MAX: usize = 64;

/// An attachment that is examined after all newer attachments.
pub(super) enum Postponed {
    Referrer {
        digest: Digest,
        label: Label,
        arrived_ms: u64,
    },
    /// A layer under one of cosign's tags. It is only of interest if `keeps` accepts it.
    Layer {
        manifest: Digest,
        layer: Descriptor,
        label: Label,
        arrived_ms: u64,
        keeps: fn(&AttachedFile) -> bool,
    },
    /// A file that has been verified, but whose report has not been read.
    File(AttachedFile),
}

/// The newest file of a series that a search has found.
#[derive(Clone, Copy)]
pub(super) struct Newest {
    time_ms: u64,
    arrived_ms: u64,
    manifest: Digest,
}

/// What is remembered about older attachments. Keys and series are hashed with a secret, so that nobody can cause a
/// collision.
pub(in crate::trust::inspection) struct OlderFiles {
    known: Cache<u64, OlderFile>,
    hasher: RandomState,
}

/// What is needed to tell whether a newer file replaces an attached file.
#[derive(Clone, Copy)]
struct OlderFile {
    /// The hash of the file's series; `None` if the file has neither findings nor packages.
    series: Option<u64>,
    /// The time that the file states; see [`AttachedFile::stated_ms`].
    stated_ms: u64,
    /// Whether the file is a signed statement.
    is_signed: bool,
}

impl Default for OlderFiles {
    fn default() -> Self {
        Self { known: Cache::new(REMEMBERED_MAX), hasher: RandomState::new() }
    }
}

impl OlderFiles {
    fn describe(&self, file: &AttachedFile) -> OlderFile {
        let lists = [ReportList::Findings, ReportList::Packages];
        let is_report = file.has_any_list() || lists.into_iter().any(|list| file.why_unreadable(list).is_some());
        let series = if is_report { Some(self.hasher.hash_one(Series::of(file))) } else { None };
        OlderFile { series, stated_ms: file.stated_ms(), is_signed: file.statement.is_some() }
    }
}

impl<'a> Search<'a> {
    /// Adds the postponed reports that no newer report of their series replaces.
    pub(super) fn add_postponed(&mut self) {
        let postponed = std::mem::take(&mut self.postponed);
        if self.wanted != Wanted::Newest {
            self.result.older += postponed.len() as u64;
            return;
        }
        for attachment in postponed {
            if let Err(Unread(reason)) = self.add_older(attachment) {
                self.result.older += 1;
                self.result.note_unread(reason);
            }
        }
    }

    /// Adds a file to the result, and records whether it is the newest of its series.
    pub(super) fn keep(&mut self, file: AttachedFile) {
        if let Some(series) = self.older_files().describe(&file).series {
            let this = Newest { time_ms: file.time_ms(), arrived_ms: file.arrived_ms, manifest: file.manifest };
            let newest = self.newest.entry(series).or_insert(this);
            if (this.time_ms, this.arrived_ms) > (newest.time_ms, newest.arrived_ms) {
                *newest = this;
            }
        }
        self.result.files.push(file);
    }

    fn older_files(&self) -> &'a OlderFiles {
        &self.examiner.shared.older_files
    }

    fn add_older(&mut self, attachment: Postponed) -> Result<(), Unread> {
        self.examiner.check_time()?;
        match attachment {
            Postponed::Referrer { digest, label, arrived_ms } => {
                // Looking for signatures of the manifest takes longer than all the rest, and a statement does not need
                // them.
                let mut signers = Vec::new();
                let known = self.older_files().known.get(&self.key((digest, &label, &signers)));
                if !known.is_some_and(|known| known.is_signed) {
                    signers = self.approvers(&digest)?;
                }
                let key = self.key((digest, &label, &signers));
                self.add_unless_known(key, digest, arrived_ms, |search| search.files_of(digest, &label, &signers))
            }
            Postponed::Layer { manifest, layer, label, arrived_ms, keeps } => {
                let key = self.key((layer.digest, layer.size, &label, &layer.annotations));
                self.add_unless_known(key, manifest, arrived_ms, |search| {
                    let file = search.examine_layer(manifest, Some(layer), label, arrived_ms, &[])?;
                    Ok(if keeps(&file) { vec![file] } else { Vec::new() })
                })
            }
            Postponed::File(file) => {
                let layer = file.layer.as_ref().map(|layer| (layer.digest, layer.size, &layer.annotations));
                let key = self.key((file.manifest, layer, &file.label, &file.signers));
                self.add_unless_known(key, file.manifest, file.arrived_ms, |_| Ok(vec![file]))
            }
        }
    }

    /// A hash of everything that the series of an attachment depends on.
    fn key(&self, attachment: impl Hash) -> u64 {
        self.older_files().hasher.hash_one((self.repository, self.subject, self.examiner.signers_hash, attachment))
    }

    /// Adds the files of an attachment, unless it is known to be replaced. `open` returns the files, and is only called
    /// if they may count.
    fn add_unless_known(
        &mut self,
        key: u64,
        manifest: Digest,
        arrived_ms: u64,
        open: impl FnOnce(&mut Self) -> Result<Vec<AttachedFile>, Unread>,
    ) -> Result<(), Unread> {
        let older_files = self.older_files();
        match older_files.known.get(&key) {
            Some(known) if self.is_replaced(known, manifest, arrived_ms) => {
                self.result.older += 1;
                return Ok(());
            }
            Some(_) => {}
            None => self.examiner.check_time_for_older()?,
        }
        let failures_before = self.result.failures;
        let files = open(self)?;
        let is_only_file = files.len() == 1;
        for mut file in files {
            self.read_report(&mut file);
            let described = older_files.describe(&file);
            if is_only_file && self.result.failures == failures_before {
                older_files.known.insert(key, described);
            }
            if self.is_replaced(described, manifest, arrived_ms) {
                self.result.older += 1;
                continue;
            }
            if !file.is_verified() {
                self.older_unverified += 1;
                if self.older_unverified > UNVERIFIED_MAX {
                    return Err(Unread("it has too many different reports".to_owned()));
                }
            }
            self.keep(file);
        }
        Ok(())
    }

    /// Whether an older file adds nothing to the files that have been found. The unsigned layers of one manifest do not
    /// replace each other.
    fn is_replaced(&self, file: OlderFile, manifest: Digest, arrived_ms: u64) -> bool {
        let Some(series) = file.series else { return true };
        let Some(newest) = self.newest.get(&series) else { return false };
        let is_sibling = !file.is_signed && newest.manifest == manifest;
        let time_ms = file.stated_ms.min(arrived_ms);
        !is_sibling && (newest.time_ms, newest.arrived_ms) >= (time_ms, arrived_ms)
    }
}
