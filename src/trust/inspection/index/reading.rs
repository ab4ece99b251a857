//! Reads an image and its reports for the index.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};

use flotilla_raft::RepositoryName;
use flotilla_storage::{Algorithm, Digest, Hasher, StorageError};
use parking_lot::RwLock;
use roaring::RoaringBitmap;

use super::contents::IndexContents;
use super::image::{
    ImageInputs, ImageKey, IndexedCommit, IndexedImage, IndexedList, IndexedPlatform, IndexedReport, Origin, compacted,
};
use super::rows::Rows;
use crate::registry::image::{Artifact, ImageGraph, digest_key};
use crate::trust::inspection::attached_file::ReportList;
use crate::trust::inspection::attachments::{Attachments, PlacedFile};
use crate::trust::inspection::outline::{Outline, PlatformManifest};
use crate::trust::inspection::{Examiner, Unread, Wanted};
use crate::trust::scans::Tables;

impl Examiner {
    /// What the entry of an image would be made from now. This reads no file.
    pub(super) fn inputs(&self, key: &ImageKey) -> Result<ImageInputs, StorageError> {
        let mut subjects = vec![key.digest];
        if let Some(repository) = &key.repository {
            let images = ImageGraph::new(self.registry(), repository);
            subjects = images.versions_in_pods(key.digest)?;
        }
        let scans = RepositoryName::of_scans();
        let mut repositories = BTreeSet::from_iter(&key.repository);
        repositories.extend(self.signers.iter().filter_map(|signer| signer.repository.as_ref()));
        if !self.scanner.signers.is_empty() {
            repositories.extend(&scans);
        }

        let mut stamp = Hasher::new(Algorithm::Sha256);
        let mut manifests = BTreeSet::new();
        for repository in repositories {
            let images = ImageGraph::new(self.registry(), repository);
            for digest in images.whole(subjects.iter().copied())? {
                manifests.insert(digest_key(&digest));
                let Some(record) = images.record(&digest)? else { continue };
                stamp.update(&digest.to_key());
                stamp.update(&record.revision.to_be_bytes());
            }
        }
        for signer in &self.signers {
            stamp.update(format!("{} {}\n", signer.name, signer.fingerprint()).as_bytes());
        }
        stamp.update(&serde_json::to_vec(&self.scanner.fingerprints()).unwrap_or_default());
        Ok(ImageInputs { manifests: Vec::from_iter(manifests), stamp: digest_key(&stamp.finish()) })
    }

    /// Reads the manifests and the configurations of an image.
    pub(super) fn read_manifests(&self, key: &ImageKey) -> Result<IndexedImage, StorageError> {
        let mut image = IndexedImage::default();
        if let Some(repository) = &key.repository {
            image.stored_ms = self.registry().manifest(repository, &key.digest)?.map(|record| record.time_ms);
            let about = self.about(repository, &key.digest);
            image.artifact = about.artifact;
            image.description = about.description;
            if let Err(Unread(reason)) = self.add_platforms(repository, key.digest, &mut image) {
                image.unread_manifests = Some(reason);
            }
        }
        if image.platforms.is_empty() {
            image.platforms.push(IndexedPlatform::new(PlatformManifest { digest: key.digest, platform: None }, None));
        }
        image.platforms.shrink_to_fit();
        image.commits.shrink_to_fit();
        Ok(image)
    }

    fn add_platforms(
        &self,
        repository: &RepositoryName,
        digest: Digest,
        image: &mut IndexedImage,
    ) -> Result<(), Unread> {
        let manifests = self.image_manifests(repository, &digest)?;
        for index in &manifests.indexes {
            image.add_outline(&self.outline(repository, index)?.unwrap_or_default());
        }
        for part in manifests.platforms {
            let outline = self.outline(repository, &part.digest)?;
            if let Some(outline) = &outline {
                image.add_outline(outline);
                if outline.artifact == Artifact::Image {
                    image.artifact = Artifact::Image;
                }
            }
            image.platforms.push(IndexedPlatform::new(part, outline.as_deref()));
        }
        if manifests.is_truncated { Err(Unread("it has too many platforms".to_owned())) } else { Ok(()) }
    }

    /// Adds the reports to an image, and their rows to the `contents`. An image whose rows need more than `bytes_max` gets none.
    pub(super) fn read_reports(
        &self,
        key: &ImageKey,
        image: &mut IndexedImage,
        contents: &RwLock<IndexContents>,
        bytes_max: usize,
    ) {
        let Attachments { mut all, scan_gaps, unread, .. } =
            self.attachments(key.repository.as_ref(), key.digest, Wanted::Newest);
        image.unread_reports = unread.or_else(|| image.unread_manifests.clone());
        for platform in &mut image.platforms {
            let gap = scan_gaps.iter().find(|gap| gap.platform == platform.digest && !gap.is_only_outdated);
            platform.scan_gap = gap.map(|gap| gap.reason.clone());
        }
        for placed in all.iter().filter(|placed| placed.file.objection.is_none()) {
            let reported = placed.file.report.as_ref().and_then(|report| report.build.clone());
            if let Some(build) = reported.or_else(|| placed.file.certified_build()) {
                image.add_commit(&build.commit, Origin::of(placed), placed.file.is_verified());
            }
        }

        // SBOMs go first, because they know the sources of the packages that scans name.
        all.sort_by_key(|placed| !placed.has_current_packages);
        let mut sources = HashMap::new();
        let mut reports = Vec::new();
        for placed in &all {
            let mut report = indexed_report(placed, &image.platforms);
            let has_rows = placed.has_current_findings || placed.has_current_packages;
            if let Some(layer) = &placed.file.layer
                && has_rows
                && image.new_row_bytes <= bytes_max
            {
                match self.tables(&placed.file.repository, layer) {
                    Ok(tables) => {
                        let rows = &mut contents.write().rows;
                        let before_bytes = rows.bytes;
                        add_rows(&mut report, &tables, rows, &mut sources);
                        image.new_row_bytes += rows.bytes - before_bytes;
                    }
                    Err(Unread(reason)) => image.unread_reports = Some(reason),
                }
            }
            if has_rows || report.findings.gap.is_some() || report.packages.gap.is_some() {
                reports.push(report);
            }
        }
        if image.new_row_bytes > bytes_max {
            image.new_row_bytes = 0;
            for list in reports.iter_mut().flat_map(|report| [&mut report.findings, &mut report.packages]) {
                list.rows = RoaringBitmap::new();
                list.gap = Some("its reports are too large for this node's `index_memory`".to_owned());
            }
        }
        // The worker reads it again by itself.
        if let Some(reason) = &mut image.unread_reports {
            reason.truncate(reason.trim_end_matches("; ask again").len());
        }
        reports.sort_by_key(|report| (!report.is_verified(), Reverse(report.time_ms)));
        reports.shrink_to_fit();
        image.commits.shrink_to_fit();
        image.reports = Some(reports);
    }
}

/// A report without its rows.
fn indexed_report(placed: &PlacedFile, platforms: &[IndexedPlatform]) -> IndexedReport {
    let file = &placed.file;
    let describes = |position: &usize| placed.platforms.contains(&platforms[*position].digest);
    let list =
        |list| IndexedList { is_current: placed.is_current(list), gap: placed.gap(list), rows: RoaringBitmap::new() };
    IndexedReport {
        origin: Origin::of(placed),
        platforms: (0..platforms.len()).filter(describes).collect(),
        is_whole: placed.platforms.first().is_some_and(|first| placed.covers(first)),
        stated_platform: file.report.as_ref().and_then(|report| report.platform.clone()),
        signers: file.signers.clone(),
        time_ms: file.time_ms(),
        database_ms: file.database_ms,
        is_undated: file.is_undated(),
        findings: list(ReportList::Findings),
        packages: list(ReportList::Packages),
    }
}

/// `sources` has the source of each package of the image that has one.
fn add_rows(report: &mut IndexedReport, tables: &Tables, rows: &mut Rows, sources: &mut HashMap<String, String>) {
    for package in tables.packages() {
        report.packages.rows.insert(rows.add_package(package.name, package.version, package.source));
        if !package.source.is_empty() {
            sources.insert(package.name.to_owned(), package.source.to_owned());
        }
    }
    for finding in tables.findings() {
        let source = sources.get(finding.package).map_or("", String::as_str);
        let package = rows.add_package(finding.package, finding.version, source);
        report.packages.rows.insert(package);
        if report.findings.is_current {
            report.findings.rows.insert(rows.add_finding(&finding, package));
        }
    }
    report.findings.rows = compacted(&report.findings.rows);
    report.packages.rows = compacted(&report.packages.rows);
}

impl IndexedImage {
    fn add_outline(&mut self, outline: &Outline) {
        self.awaits_config |= outline.awaits_config;
        if outline.lacks_config && !outline.awaits_config {
            self.unread_manifests.get_or_insert_with(|| "its configuration cannot be read".to_owned());
        }
        if let Some(base) = outline.named_base.as_ref().filter(|base| !self.named_bases.contains(base)) {
            self.named_bases.push(base.clone());
        }
        if let Some(build) = &outline.build {
            self.add_commit(&build.commit, Origin::Label, false);
        }
    }

    fn add_commit(&mut self, id: &str, origin: Origin, is_verified: bool) {
        let id = id.to_lowercase();
        let is_same = |known: &IndexedCommit| {
            known.id == id && matches!((&known.origin, &origin), (Origin::Label, Origin::Label))
        };
        if !id.is_empty() && !self.commits.iter().any(is_same) {
            self.commits.push(IndexedCommit { id, origin, is_verified });
        }
    }
}

impl IndexedPlatform {
    /// Without an `outline`, its manifest is not stored here.
    fn new(part: PlatformManifest, outline: Option<&Outline>) -> Self {
        let empty = Outline::default();
        let Outline { layers, uncompressed_layers, steps, .. } = outline.unwrap_or(&empty);
        Self {
            digest: part.digest,
            platform: part.platform,
            is_stored: outline.is_some(),
            layers: layers.clone(),
            uncompressed_layers: uncompressed_layers.clone(),
            steps: *steps,
            scan_gap: None,
        }
    }
}

impl Origin {
    fn of(placed: &PlacedFile) -> Self {
        match placed.file.database_ms {
            Some(_) => Self::Scanner,
            None => Self::Attachment { repository: placed.file.repository.clone(), manifest: placed.file.manifest },
        }
    }
}
