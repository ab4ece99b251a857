//! Collects the attachments of a whole image, and decides which platforms each describes and which reports count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;

use super::attached_file::{AttachedFile, ReportList};
use super::outline::{BuildAttestation, ImageManifests, PlatformManifest};
use super::own_scans::ScanGap;
use super::search::{Search, SearchResult, Wanted};
use super::summary::platform_name;
use super::{Examiner, Unread};
use crate::registry::image::ImageGraph;

/// How much of a digest stands in for the name of a platform: `sha256:` and 12 digits.
const SHORT_DIGEST_CHARS: usize = 19;

/// What is attached to an image, to its platforms, and to the indexes that contain it.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    /// All attachments. The verified ones come first, and each group is sorted from the newest to the oldest.
    pub(super) all: Vec<PlacedFile>,
    /// The manifests of the image that are not indexes.
    pub(super) platforms: Vec<PlatformManifest>,
    /// The indexes that are part of the image.
    pub(super) indexes: Vec<Digest>,
    /// How many attachments were left out because there are newer ones.
    pub(super) older: u64,
    /// The platforms whose scans by Flotilla's scanner are incomplete or outdated, with the reasons.
    pub(super) scan_gaps: Vec<ScanGap>,
    /// Why attachments may be missing.
    pub(super) unread: Option<String>,
}

/// An attachment with its place in an image.
#[derive(Debug)]
pub(super) struct PlacedFile {
    pub(super) file: AttachedFile,
    /// The manifests that the file may describe. A report on an index that does not name its platform may describe any
    /// platform.
    pub(super) platforms: Vec<Digest>,
    /// Whether the file lists findings that no newer report has replaced.
    pub(super) has_current_findings: bool,
    /// Whether the file lists packages that no newer report has replaced.
    pub(super) has_current_packages: bool,
}

impl PlacedFile {
    /// Whether the file is certain to describe all of this manifest.
    pub(super) fn covers(&self, platform: &Digest) -> bool {
        self.platforms == [*platform] && self.file.report.as_ref().is_some_and(|report| !report.is_partial)
    }
}

impl Examiner {
    /// Finds the attachments of an image. Without a `repository`, the image is in another registry, and only the
    /// repositories of signers can have attachments for it.
    pub(super) fn attachments(
        &self,
        repository: Option<&RepositoryName>,
        image: Digest,
        wanted: Wanted,
    ) -> Attachments {
        let mut result = SearchResult::default();
        let mut placed = Vec::new();
        let repository = repository.filter(|repository| self.sees(repository));
        let of_signers = self.signers.iter().filter_map(|signer| signer.repository.as_ref());
        let of_signers = of_signers.filter(|repository| self.sees(repository));
        let repositories = BTreeSet::from_iter(repository.into_iter().chain(of_signers));
        let own = self.known_manifests(repository, &image, &mut result);
        let containers = match repository {
            Some(repository) => {
                let read = ImageGraph::new(self.registry(), repository).containers(image, ImageGraph::SIGNING_MAX);
                result.note(read.map_err(Unread::from)).unwrap_or_default()
            }
            None => Vec::new(),
        };

        // Search the indexes. The signers of an index vouch for the attestations that BuildKit has listed in it.
        let mut attestation_signers = BTreeMap::<BuildAttestation, Vec<String>>::new();
        for index in containers.iter().chain(&own.indexes) {
            let ImageManifests { platforms, attestations, .. } = self.known_manifests(repository, index, &mut result);
            for repository in &repositories {
                Search::new(self, repository, *index, wanted, platforms.len(), &mut result).run();
            }
            let signatures = result.files.iter().filter(|file| file.is_signature());
            let signers = Vec::from_iter(signatures.flat_map(|signature| signature.signers.clone()));
            for attestation in attestations {
                if own.has_platform(&attestation.image) {
                    attestation_signers.entry(attestation).or_default().extend_from_slice(&signers);
                }
            }
            placed.extend(result.files.drain(..).map(|file| place(file, &platforms)));
        }

        // Search BuildKit's attestations and the platforms.
        if wanted == Wanted::Newest
            && let Some(repository) = repository
        {
            for (attestation, signers) in attestation_signers {
                let search = Search::new(self, repository, attestation.image, wanted, 1, &mut result);
                search.run_on(attestation.manifest, signers);
            }
        }
        for part in &own.platforms {
            for repository in &repositories {
                Search::new(self, repository, part.digest, wanted, 1, &mut result).run();
            }
        }
        placed.extend(result.files.drain(..).map(|file| place_by_subject(file, &own)));

        // An index that contains the image may also have attachments that only describe its other platforms.
        placed.retain(|attachment| {
            !containers.contains(&attachment.file.subject)
                || attachment.platforms.iter().any(|part| own.has_platform(part))
        });
        let mut related = vec![image];
        related.extend_from_slice(&containers);
        related.extend_from_slice(&own.indexes);
        for attachment in &mut placed {
            if self.describes_another_image(repository, attachment, &related) {
                attachment.file.objection.get_or_insert_with(|| "it describes another image".to_owned());
            }
        }

        let mut scan_gaps = Vec::new();
        if wanted == Wanted::Newest {
            for part in &own.platforms {
                let Some(scan) = result.note(self.own_scan(repository, part.digest)).flatten() else { continue };
                scan_gaps.extend(scan.gap);
                if let Some(file) = scan.file {
                    placed.push(PlacedFile {
                        file,
                        platforms: vec![part.digest],
                        has_current_findings: false,
                        has_current_packages: false,
                    });
                }
            }
        }
        placed.sort_by_key(|attachment| Reverse((attachment.file.time_ms(), attachment.file.arrived_ms)));
        mark_current(&mut placed, ReportList::Findings);
        mark_current(&mut placed, ReportList::Packages);
        placed.sort_by_key(|attachment| !attachment.file.is_verified());
        let SearchResult { older, unread, .. } = result;
        Attachments { all: placed, platforms: own.platforms, indexes: own.indexes, older, scan_gaps, unread }
    }

    /// Lists the manifests of an image, and records in `result` why some may be missing. An image that is in another
    /// registry, or cannot be read, counts as a single manifest with an unknown platform.
    fn known_manifests(
        &self,
        repository: Option<&RepositoryName>,
        image: &Digest,
        result: &mut SearchResult,
    ) -> ImageManifests {
        if let Some(repository) = repository
            && let Some(manifests) = result.note(self.image_manifests(repository, image))
        {
            if manifests.is_truncated {
                result.note_unread("it has too many platforms".to_owned());
            }
            return manifests;
        }
        let itself = PlatformManifest { digest: *image, platform: None };
        ImageManifests { platforms: vec![itself], ..ImageManifests::default() }
    }

    /// Whether a report names the image that it describes, and that is another image. `related` has the image, its
    /// indexes, and the indexes that contain it. A report may also name a platform, or the configuration of a platform.
    fn describes_another_image(
        &self,
        repository: Option<&RepositoryName>,
        placed: &PlacedFile,
        related: &[Digest],
    ) -> bool {
        let Some(report) = &placed.file.report else { return false };
        if report.image.is_empty() {
            return false;
        }
        let is_named = |digest: &Digest| report.image.contains(digest);
        if is_named(&placed.file.subject) || related.iter().chain(&placed.platforms).any(is_named) {
            return false;
        }
        let has_named_blob = |part: &Digest| {
            let record = repository.and_then(|repository| self.registry().manifest(repository, part).ok().flatten());
            record.is_some_and(|record| record.blobs.iter().any(is_named))
        };
        !placed.platforms.iter().any(has_named_blob)
    }
}

/// Places a file that is attached to the manifest of one platform.
fn place_by_subject(file: AttachedFile, image: &ImageManifests) -> PlacedFile {
    let subject = Vec::from_iter(image.platforms.iter().filter(|part| part.digest == file.subject).cloned());
    place(file, &subject)
}

/// Finds out which of the platforms of its subject a file describes.
fn place(mut file: AttachedFile, of_subject: &[PlatformManifest]) -> PlacedFile {
    let stated = file.report.as_ref().and_then(|report| report.platform.clone());
    let fits = |part: &&PlatformManifest| match (&part.platform, &stated) {
        (Some(own), Some(stated)) => own.resembles(stated),
        _ => true,
    };
    let platforms = Vec::from_iter(of_subject.iter().filter(fits).map(|part| part.digest));
    if platforms.is_empty()
        && let Some(stated) = stated
    {
        file.objection = Some(format!("it describes an image for {stated}"));
    }
    PlacedFile { file, platforms, has_current_findings: false, has_current_packages: false }
}

/// Marks the reports whose `list` is current: for each platform, the newest report of each tool, signer and type.
///
/// The type matters because a search for secrets looks like a clean scan, but has a type of its own. A newer verified
/// report also replaces an unverified report, but never the other way round. A report without a time only replaces
/// other reports without a time. `newest_first` must be sorted by time.
fn mark_current(newest_first: &mut [PlacedFile], list: ReportList) {
    let mut current = HashMap::<(Vec<Digest>, String), Vec<AttachedFile>>::new();
    for placed in newest_first {
        if placed.file.objection.is_some() || !placed.file.has_list(list) {
            continue;
        }
        let Some(report) = &placed.file.report else { continue };
        let of_same_tool = current.entry((placed.platforms.clone(), report.tool.clone())).or_default();
        if of_same_tool.iter().any(|newer| replaces(newer, &placed.file)) {
            continue;
        }
        of_same_tool.push(placed.file.clone());
        match list {
            ReportList::Findings => placed.has_current_findings = true,
            ReportList::Packages => placed.has_current_packages = true,
        }
    }
}

/// Whether a report replaces an earlier one by the same tool, for the same platforms.
fn replaces(newer: &AttachedFile, older: &AttachedFile) -> bool {
    if newer.is_undated() && !older.is_undated() {
        return false;
    }
    if newer.is_verified() && !older.is_verified() {
        return true;
    }
    // BuildKit writes an SBOM for each stage of a build, all in one manifest.
    let is_sibling = older.statement.is_none() && newer.manifest == older.manifest;
    newer.signers == older.signers && newer.kind_or_media_type() == older.kind_or_media_type() && !is_sibling
}

impl PlacedFile {
    /// Names the part of an image that the file describes; empty if the file describes the whole image.
    pub(super) fn about(&self, all: &Attachments, image: Digest) -> String {
        let is_report = self.file.has_any_list();
        let subject = self.file.subject;
        let is_part = all.platforms.iter().any(|part| part.digest == subject);
        match self.platforms[..] {
            [_, _, ..] if is_report => "an unstated platform".to_owned(),
            [digest] if (is_report || is_part) && all.platforms.len() > 1 => {
                let part = all.platforms.iter().find(|part| part.digest == digest);
                let name = part.and_then(|part| platform_name(part.platform.as_ref()));
                name.unwrap_or_else(|| format!("{:.SHORT_DIGEST_CHARS$}", digest.to_string()))
            }
            _ if subject == image || is_report => String::new(),
            _ if is_part => "its only platform".to_owned(),
            _ if all.indexes.contains(&subject) => "an index inside it".to_owned(),
            _ => "its index".to_owned(),
        }
    }
}
