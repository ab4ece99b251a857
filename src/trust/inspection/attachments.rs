//! The attachments of a whole image: which platforms each describes, and which reports count.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use flotilla_raft::RepositoryName;
use flotilla_storage::Digest;

use super::attached_file::AttachedFile;
use super::outline::ImageManifests;
use super::search::{Search, SearchResult, Wanted};
use super::summary::platform_name;
use super::{Examiner, Unread};
use crate::registry::image::{ImageGraph, Platform};
use crate::trust::scans::ReportSummary;

/// What is attached to an image, to its platforms, and to the indexes that contain it.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    /// The verified ones first, and then the newest.
    pub(super) all: Vec<PlacedFile>,
    /// The manifests of the image that are not indexes.
    pub(super) platforms: Vec<(Digest, Option<Platform>)>,
    /// The indexes that are part of it.
    pub(super) indexes: Vec<Digest>,
    pub(super) older: u64,
    /// Why something may be missing.
    pub(super) unread: Option<String>,
}

/// An attachment with its place in an image.
#[derive(Debug)]
pub(super) struct PlacedFile {
    pub(super) file: AttachedFile,
    /// The manifests that it may describe. A report on an index that does not name its platform may describe any.
    pub(super) platforms: Vec<Digest>,
    /// Whether no newer report has replaced its findings, and its packages.
    pub(super) has_current_findings: bool,
    pub(super) has_current_packages: bool,
}

impl PlacedFile {
    /// Whether it is certain to describe all of this manifest.
    pub(super) fn covers(&self, platform: &Digest) -> bool {
        self.platforms == [*platform] && self.file.report.as_ref().is_some_and(|report| !report.is_partial)
    }
}

impl Examiner {
    /// The attachments of an image. Without a repository, it is in another registry, and only signers may have some here.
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
        let repositories = BTreeSet::from_iter(repository.into_iter().chain(of_signers.filter(|it| self.sees(it))));
        let layout_of = |digest: &Digest, result: &mut SearchResult| {
            let layout = repository.and_then(|repository| result.note(self.layout(repository, digest)));
            if layout.as_ref().is_some_and(|layout| layout.is_cut) {
                result.note::<()>(Err(Unread("it has too many platforms".to_owned())));
            }
            layout.unwrap_or_else(|| ImageManifests { platforms: vec![(*digest, None)], ..ImageManifests::default() })
        };
        let own = layout_of(&image, &mut result);
        let containers = repository.map(|repository| {
            ImageGraph::new(self.registry(), repository)
                .containers(image, ImageGraph::SIGNING_MAX)
                .map_err(Unread::from)
        });
        let containers = containers.and_then(|containers| result.note(containers)).unwrap_or_default();
        let is_own = |part: &Digest| own.platforms.iter().any(|(own, _)| own == part);
        // BuildKit's attestations and their images, with the signers of the indexes that say so.
        let mut built = BTreeMap::<(Digest, Digest), Vec<String>>::new();
        for index in containers.iter().chain(&own.indexes) {
            let ImageManifests { platforms, attestations, .. } = layout_of(index, &mut result);
            for repository in &repositories {
                Search::new(self, (repository, *index), wanted, platforms.len(), &mut result).run();
            }
            let signatures = result.files.iter().filter(|file| file.is_signature());
            for (attestation, part) in attestations.into_iter().filter(|(_, part)| is_own(part)) {
                built
                    .entry((attestation, part))
                    .or_default()
                    .extend(signatures.clone().flat_map(|it| it.signers.clone()));
            }
            placed.extend(result.files.drain(..).map(|file| place(file, &platforms)));
        }
        if let Some(repository) = repository.filter(|_| wanted == Wanted::Newest) {
            for ((attestation, part), signers) in built {
                Search::new(self, (repository, part), wanted, 1, &mut result).run_on(attestation, signers);
            }
        }
        for (part, _) in &own.platforms {
            for repository in &repositories {
                Search::new(self, (repository, *part), wanted, 1, &mut result).run();
            }
        }
        placed.extend(result.files.drain(..).map(|file| place_by_subject(file, &own)));
        placed.retain(|one| !containers.contains(&one.file.subject) || one.platforms.iter().any(is_own));
        for PlacedFile { file, platforms, .. } in &mut placed {
            let named = file.report.as_ref().map_or(&[][..], |report| &report.image);
            let is_named = |digest: &Digest| named.contains(digest);
            let has_config = |part: &Digest| {
                let record = repository.and_then(|repository| self.registry().manifest(repository, part).ok()?);
                record.is_some_and(|record| record.blobs.iter().any(is_named))
            };
            let mut manifests =
                [&file.subject, &image].into_iter().chain(&containers).chain(&own.indexes).chain(&*platforms);
            if !named.is_empty() && !manifests.any(is_named) && !platforms.iter().any(has_config) {
                file.objection.get_or_insert_with(|| "it describes another image".to_owned());
            }
        }
        placed.sort_by_key(|one| Reverse((one.file.time_ms(), one.file.arrived_ms)));
        mark_current(&mut placed, |report| report.findings.is_some(), |one| one.has_current_findings = true);
        mark_current(&mut placed, |report| report.packages.is_some(), |one| one.has_current_packages = true);
        placed.sort_by_key(|one| !one.file.is_verified());
        let SearchResult { older, unread, .. } = result;
        Attachments { all: placed, platforms: own.platforms, indexes: own.indexes, older, unread }
    }
}

fn place_by_subject(file: AttachedFile, image: &ImageManifests) -> PlacedFile {
    let subject = Vec::from_iter(image.platforms.iter().filter(|(part, _)| *part == file.subject).cloned());
    place(file, &subject)
}

/// Finds out which of the platforms of its subject a file describes.
fn place(mut file: AttachedFile, platforms: &[(Digest, Option<Platform>)]) -> PlacedFile {
    let stated = file.report.as_ref().and_then(|report| report.platform.clone());
    let fits =
        |own: &Option<Platform>| own.as_ref().zip(stated.as_ref()).is_none_or(|(own, stated)| own.resembles(stated));
    let platforms = Vec::from_iter(platforms.iter().filter(|(_, own)| fits(own)).map(|(part, _)| *part));
    if let Some(stated) = stated.filter(|_| platforms.is_empty()) {
        file.objection = Some(format!("it describes an image for {stated}"));
    }
    PlacedFile { file, platforms, has_current_findings: false, has_current_packages: false }
}

/// Marks the newest report of each tool, signer and type for each platform: a search for secrets looks like a clean scan, but
/// has a type of its own. An unverified one is also replaced by a newer verified one, but never the other way round.
/// A report without a time only replaces others without one. `newest_first` is sorted by time.
fn mark_current(newest_first: &mut [PlacedFile], has: impl Fn(&ReportSummary) -> bool, mark: impl Fn(&mut PlacedFile)) {
    let mut current = HashMap::<(Vec<Digest>, String), Vec<AttachedFile>>::new();
    for one in newest_first.iter_mut().filter(|one| one.file.objection.is_none()) {
        let Some(report) = one.file.report.as_ref().filter(|report| has(report)) else { continue };
        let of_same_tool = current.entry((one.platforms.clone(), report.tool.clone())).or_default();
        if !of_same_tool.iter().any(|newer| replaces(newer, &one.file)) {
            of_same_tool.push(one.file.clone());
            mark(one);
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
    /// The part of an image that it describes, in words; empty for all of it.
    pub(super) fn about(&self, all: &Attachments, image: Digest) -> String {
        let is_report = self.file.report.as_ref().is_some_and(|it| it.findings.is_some() || it.packages.is_some());
        let subject = self.file.subject;
        let is_part = all.platforms.iter().any(|(part, _)| *part == subject);
        match self.platforms[..] {
            [_, _, ..] if is_report => "an unstated platform".to_owned(),
            [one] if (is_report || is_part) && all.platforms.len() > 1 => {
                let platform = all.platforms.iter().find(|(part, _)| *part == one);
                platform
                    .and_then(|(_, it)| platform_name(it.as_ref()))
                    .unwrap_or_else(|| format!("{:.19}", one.to_string()))
            }
            _ if subject == image || is_report => String::new(),
            _ if is_part => "its only platform".to_owned(),
            _ if all.indexes.contains(&subject) => "an index inside it".to_owned(),
            _ => "its index".to_owned(),
        }
    }
}
