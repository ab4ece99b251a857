//! Judges the candidates of one client by what the index has.

use std::collections::HashSet;

use flotilla_raft::{DocumentKind, RepositoryName};
use flotilla_storage::{Digest, StorageError};

use super::answer::GapKind;
use super::candidates::{Candidate, Candidates};
use super::changes::Touched;
use super::contents::IndexContents;
use super::image::{ImageKey, IndexedImage, IndexedPlatform, IndexedReport, Origin};
use crate::documents::access::Permission;
use crate::registry::image::{Artifact, Platform};
use crate::registry::view::View;
use crate::trust::inspection::attached_file::ReportList;
use crate::trust::inspection::{Examiner, platform_name};
use crate::values::timestamp::rfc3339;

/// The index as one client may see it. Its methods block.
pub(crate) struct Searcher<'a> {
    pub(crate) examiner: &'a Examiner,
    pub(super) view: &'a View,
    pub(super) contents: &'a IndexContents,
    pub(super) candidates: &'a Candidates,
    pub(super) touched: Touched,
    now_ms: u64,
    is_auditor: bool,
    /// Whether a block may withhold something from the client.
    has_blocks: bool,
}

/// Why an image could not be judged.
#[derive(Debug, Clone)]
pub(crate) struct Gap {
    pub(crate) kind: GapKind,
    pub(crate) reason: String,
}

/// An image, as far as the client may see it and its platforms matter.
pub(super) struct Seen<'a> {
    pub(super) image: &'a IndexedImage,
    /// Whether it may have changed since it was read.
    pub(super) is_stale: bool,
    /// The positions of the platforms that matter.
    pub(super) platforms: Vec<usize>,
    /// The reports about those platforms, the verified ones first, and then the newest.
    pub(super) reports: Vec<&'a IndexedReport>,
    machines: &'a [Platform],
}

/// How far the reports of an image can be relied on.
#[derive(Default)]
pub(super) struct Coverage<'a> {
    /// Why there may be more.
    pub(super) gap: Option<Gap>,
    /// The best report for each platform that has one.
    pub(super) best: Vec<&'a IndexedReport>,
}

impl Gap {
    pub(super) fn new(kind: GapKind, reason: impl Into<String>) -> Self {
        Self { kind, reason: reason.into() }
    }

    pub(super) fn not_indexed() -> Self {
        Self::new(GapKind::NotIndexed, "it is not indexed yet")
    }
}

impl<'a> Searcher<'a> {
    pub(super) fn new(
        examiner: &'a Examiner,
        view: &'a View,
        contents: &'a IndexContents,
        candidates: &'a Candidates,
    ) -> Result<Self, StorageError> {
        let is_auditor = view.client().may(Permission::Audit, None);
        Ok(Self {
            examiner,
            view,
            contents,
            candidates,
            touched: Touched::since(examiner, contents.position)?,
            now_ms: examiner.shared.consensus.now_ms(),
            is_auditor,
            has_blocks: !is_auditor && examiner.registry().kind_revision(DocumentKind::Block)? > 0,
        })
    }

    /// The images that are searched: those that run first.
    pub(crate) fn candidates(&self) -> &'a [Candidate] {
        &self.candidates.all
    }

    /// Why images may be missing from the candidates.
    pub(crate) fn warnings(&self) -> &'a [String] {
        &self.candidates.warnings
    }

    /// Whether nothing is known about what runs, so that only images with a tag are searched.
    pub(crate) fn is_only_tagged(&self) -> bool {
        self.candidates.is_only_tagged
    }

    /// The repositories of the candidates whose newest release has a wanted description. Also returns whether all
    /// descriptions were known.
    pub(crate) fn described(
        &self,
        is_wanted: impl Fn(&RepositoryName, &str) -> bool,
    ) -> Result<(HashSet<RepositoryName>, bool), StorageError> {
        let mut found = HashSet::new();
        let mut is_complete = !self.candidates.lacks_tags;
        for candidate in self.candidates().iter().filter(|candidate| !candidate.tags().is_empty()) {
            let Some(key @ ImageKey { repository: Some(name), digest }) = &candidate.key else { continue };
            let Some(image) = self.contents.images.get(key) else {
                is_complete = false;
                continue;
            };
            if !image.description.is_empty()
                && is_wanted(name, &image.description)
                && let Some(repository) = self.view.repository(name.clone())
                && self.examiner.release(&repository)?.is_some_and(|(_, release)| release.digest == *digest)
                && !self.is_withheld(key, image)?
            {
                found.insert(name.clone());
            }
        }
        Ok((found, is_complete))
    }

    /// The kind and the description of an image, as far as the index has them and the client may read them.
    pub(crate) fn about(&self, repository: &RepositoryName, digest: Digest) -> (Artifact, &'a str) {
        let key = ImageKey { repository: Some(repository.clone()), digest };
        match self.contents.images.get(&key) {
            Some(image) if matches!(self.is_withheld(&key, image), Ok(false)) => (image.artifact, &image.description),
            image => (image.map(|image| image.artifact).unwrap_or_default(), ""),
        }
    }

    /// What the client may see of a candidate, or why nothing is known about it.
    pub(super) fn see(&self, candidate: &'a Candidate) -> Result<Result<Seen<'a>, Gap>, StorageError> {
        let Some(key) = &candidate.key else {
            return Ok(Err(Gap::new(GapKind::NoReport, "it is not stored here, and no pod reports its digest")));
        };
        let Some((image, reports)) = self.contents.images.get(key).and_then(|it| Some((it, it.reports.as_ref()?)))
        else {
            if self.contents.has_left_out(key) {
                return Ok(Err(Gap::new(GapKind::NotIndexed, "the index is full: raise this node's `index_memory`")));
            }
            return Ok(Err(Gap::not_indexed()));
        };
        let machines = candidate.used.as_ref().map_or(&[][..], |used| &used.machines);
        let platforms = if candidate.runs() && machines.is_empty() {
            // The machines could not be listed, so new pods may get any platform.
            (0..image.platforms.len()).collect()
        } else {
            platforms_that_matter(&image.platforms, machines, !candidate.tags().is_empty())
        };
        let mut visible = Vec::new();
        for report in reports {
            // An index can name a manifest of another team, which the scanner has scanned there.
            let is_foreign = matches!(report.origin, Origin::Scanner)
                && !self.is_auditor
                && !report.platforms.iter().all(|position| image.platforms[*position].is_stored);
            if !is_foreign
                && report.platforms.iter().any(|position| platforms.contains(position))
                && self.may_read(&report.origin, key, image)?
            {
                visible.push(report);
            }
        }
        Ok(Ok(Seen { image, is_stale: !self.touched.spares(image), platforms, reports: visible, machines }))
    }

    /// Whether the client may read what is written there. The caller has checked that it may see the image.
    pub(super) fn may_read(&self, origin: &Origin, key: &ImageKey, image: &IndexedImage) -> Result<bool, StorageError> {
        match origin {
            Origin::Label => Ok(!self.is_withheld(key, image)?),
            Origin::Scanner => Ok(true),
            Origin::Attachment { repository, manifest } => {
                let sees = key.repository.as_ref() == Some(repository) || self.examiner.sees(repository);
                Ok(sees && !(self.has_blocks && self.view.withholds(manifest)?))
            }
        }
    }

    /// Whether a block withholds the manifests of an image from the client.
    pub(super) fn is_withheld(&self, key: &ImageKey, image: &IndexedImage) -> Result<bool, StorageError> {
        if self.has_blocks {
            for digest in image.platforms.iter().map(|part| &part.digest).chain([&key.digest]) {
                if self.view.withholds(digest)? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Checks that each platform has a complete and recent report with this list. No other report makes up for an unreadable
    /// one, which may come from another tool.
    pub(super) fn coverage(&self, seen: &Seen<'a>, list: ReportList) -> Coverage<'a> {
        let mut coverage = Coverage { gap: seen.flaw(list), best: Vec::new() };
        let is_here = seen.image.stored_ms.is_some();
        // An image in another registry may be an index with all platforms.
        let mut parts =
            Vec::from_iter(seen.platforms.iter().map(|at| (*at, seen.image.platforms[*at].platform.as_ref())));
        if !is_here && seen.machines.is_empty() {
            let gap = || Gap::new(GapKind::Incomplete, "the platforms of the worker nodes are not known");
            coverage.gap.get_or_insert_with(gap);
        } else if !is_here {
            parts = seen.machines.iter().map(|machine| (0, Some(machine))).collect();
        }

        let names_platforms = seen.image.platforms.len() > 1 || (!is_here && !seen.reports.is_empty());
        for (position, platform) in parts {
            let fits = |report: &&IndexedReport| {
                let is_for_platform = match (&report.stated_platform, platform) {
                    (Some(stated), Some(own)) => stated.resembles(own),
                    _ => seen.machines.len() == 1,
                };
                report.list(list).is_current
                    && report.is_whole
                    && report.platforms == [position]
                    && (is_here || is_for_platform)
            };
            let is_outdated = |report: &IndexedReport| {
                list == ReportList::Findings && self.examiner.scanning.is_outdated(report.knowledge_ms(), self.now_ms)
            };
            // Anybody who may push can attach a fresh, clean scan, so a verified one is preferred even if it is outdated.
            let best = seen.reports.iter().copied().filter(fits).min_by_key(|report| {
                (!report.is_verified(), is_outdated(report), report.database_ms.is_none(), report.is_undated)
            });
            let Some(best) = best else {
                let missing = if list == ReportList::Packages { "no list of packages" } else { "no scan" };
                let reason = match platform_name(platform) {
                    Some(name) if names_platforms => format!("{missing} for {name}"),
                    _ => missing.to_owned(),
                };
                coverage.gap.get_or_insert(Gap::new(GapKind::NoReport, reason));
                continue;
            };
            if is_outdated(best) {
                let reason =
                    format!("its scan is outdated: it knows nothing after {:.10}", rfc3339(best.knowledge_ms()));
                coverage.gap.get_or_insert(Gap::new(GapKind::Outdated, reason));
            }
            coverage.best.push(best);
        }
        coverage
    }
}

impl Seen<'_> {
    /// Whether it is something that has no scans or packages, such as a chart.
    pub(super) fn needs_no_reports(&self) -> bool {
        let image = self.image;
        image.artifact != Artifact::Image && self.reports.is_empty() && !self.is_stale && !image.is_partly_read()
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &IndexedPlatform> {
        self.platforms.iter().map(|position| &self.image.platforms[*position])
    }

    /// Why a list may lack something, whatever reports there are.
    fn flaw(&self, list: ReportList) -> Option<Gap> {
        if self.is_stale {
            return Some(Gap::not_indexed());
        }
        let of_scanner = || match list {
            ReportList::Findings => self.parts().find_map(|part| part.scan_gap.as_ref()),
            ReportList::Packages => None,
        };
        let of_report = || self.reports.iter().find_map(|report| report.list(list).gap.as_ref());
        let reason = self.image.unread_reports.as_ref().or_else(of_scanner).or_else(of_report)?;
        Some(Gap::new(GapKind::Incomplete, reason))
    }
}

/// The positions of the platforms that some of the `machines` may run, and of the stored ones if the image `is_tagged`. If there are
/// none, all matter.
fn platforms_that_matter(all: &[IndexedPlatform], machines: &[Platform], is_tagged: bool) -> Vec<usize> {
    let is_listed = |machine: &Platform| all.iter().flat_map(|part| &part.platform).any(|own| machine.covers(own));
    // Without an entry of its own, a machine may fall back to another architecture, as arm64 does to arm.
    let may_run =
        |machine: &Platform, own: &Platform| machine.covers(own) || (machine.os == own.os && !is_listed(machine));
    let matters = |position: &usize| {
        let part = &all[*position];
        (is_tagged && part.is_stored)
            || machines.iter().any(|machine| part.platform.as_ref().is_none_or(|own| may_run(machine, own)))
    };
    let found = Vec::from_iter((0..all.len()).filter(matters));
    if found.is_empty() { (0..all.len()).collect() } else { found }
}
