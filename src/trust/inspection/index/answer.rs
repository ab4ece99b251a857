//! The answer to a question, as clients get it, and its summary in words.

use flotilla_storage::Digest;
use serde::{Deserialize, Serialize};

use super::question::Question;
use crate::registry::image::ShortDigest;
use crate::trust::scans::Severity;
use crate::values::text::first_of;

/// Which images have what was asked for.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Exposure {
    /// The images that have it. Those that run come first.
    pub(crate) affected: Vec<ExposedImage>,
    /// Those that could not be judged. They may be affected, too.
    pub(crate) unknown: Vec<ExposedImage>,
    /// In a search of what runs: those that are unaffected according to reports that no signer vouches for.
    pub(crate) unverified: Vec<ExposedImage>,
    /// How many of the affected images run, as far as the client may know. Null if it may know of none, if no cluster is set up,
    /// and in a search of what runs.
    #[serde(default)]
    pub(crate) running: Option<u64>,
    /// Whether images that run without a tag were not searched: no cluster is set up, or the client may know of none.
    #[serde(default)]
    pub(crate) is_only_tagged: bool,
    /// How many images the three lists leave out.
    #[serde(default)]
    pub(crate) omitted: OmittedImages,
    /// Why images could not be judged.
    #[serde(default)]
    pub(crate) gaps: GapCounts,
    /// The number of all images. An image counts once for each name under which it runs, or else once for each repository.
    pub(crate) total: u64,
    /// The time of the oldest report by which an image is unaffected, or of its database if that is known, in RFC 3339 format.
    pub(crate) oldest_report: Option<String>,
    /// How many images are unaffected according to a report that does not say when it was made.
    #[serde(default)]
    pub(crate) undated: u64,
    /// How many images are unaffected according to a scan that does not say how old its database is.
    #[serde(default)]
    pub(crate) unknown_databases: u64,
    /// Why images may be missing, such as a cluster that does not report.
    #[serde(default)]
    pub(crate) warnings: Vec<String>,
}

/// How many images are on other pages of an answer, or were not asked for.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct OmittedImages {
    pub(crate) affected: u64,
    pub(crate) unknown: u64,
    pub(crate) unverified: u64,
}

/// How many images could not be judged, for each reason.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct GapCounts {
    /// Nothing says it, such as a scan, an SBOM or a label.
    pub(crate) without_report: u64,
    /// The scan is older than `scanning.max_database_age`.
    pub(crate) outdated: u64,
    /// Something is unreadable or incomplete.
    pub(crate) incomplete: u64,
    pub(crate) not_indexed: u64,
}

/// An image that has a tag, runs, or is named by a workload.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ExposedImage {
    /// Its name as workloads write it, or else its repository with its first tag.
    pub(crate) image: String,
    /// Null if neither a pod nor this registry knows it.
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) digest: Option<Digest>,
    /// The repository that holds it; null if there is none that the client may pull from.
    #[serde(default)]
    pub(crate) repository: Option<String>,
    /// Up to 20 of its tags, the highest version first. Empty in a search of what runs.
    #[serde(default)]
    pub(crate) tags: Vec<String>,
    /// How many other tags it has.
    #[serde(default)]
    pub(crate) other_tags: u64,
    pub(crate) pods: u64,
    /// Its workloads and pods, if the client may know them.
    pub(crate) used_by: Vec<String>,
    /// The first 20 packages that match.
    pub(crate) matches: Vec<ReportMatch>,
    /// In a search for a commit: what names it.
    #[serde(default)]
    pub(crate) commit: Option<CommitMatch>,
    /// In a search for a base: the one that it is built on.
    #[serde(default)]
    pub(crate) base: Option<BaseImage>,
    /// Why there may be more; null if its reports are complete.
    pub(crate) gap: Option<String>,
}

/// What a report says about a vulnerability or a package.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct ReportMatch {
    /// The id of the vulnerability; empty in a search for a package.
    #[serde(default)]
    pub(crate) id: String,
    pub(crate) package: String,
    pub(crate) version: String,
    /// The platforms that have it; empty if all do, or if that is not known.
    #[serde(default)]
    pub(crate) platforms: Vec<String>,
    /// Null in a search for a package.
    pub(crate) severity: Option<Severity>,
    /// The version with a fix; empty if the report knows none.
    pub(crate) fixed: String,
    /// When the report was made, in RFC 3339 format.
    pub(crate) time: String,
    /// Whether the report does not say when it was made. Then `time` is when it was attached.
    #[serde(default)]
    pub(crate) is_undated: bool,
    /// The signers who vouch for the report. If there are none, it is only a claim.
    pub(crate) signers: Vec<String>,
}

/// Why an image is said to be built from a commit.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct CommitMatch {
    /// The commit, or the tag that names it.
    pub(crate) text: String,
    /// `provenance`, `label` or `tag`.
    pub(crate) source: String,
    /// Whether a signer of this registry vouches for it.
    pub(crate) is_verified: bool,
}

/// Where an image comes from, and what comes from it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Lineage {
    /// Null if it is not known.
    pub(crate) base: Option<BaseImage>,
    /// The first 10 images that are built on it, as a search for this base gives them; null if none is known.
    pub(crate) derived: Option<Exposure>,
    /// Whether some images are not indexed, so that a base or derived images may be missing.
    pub(crate) is_partial: bool,
}

/// The image that another one is built on.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct BaseImage {
    /// Its repository with a tag that it has or had, or else what an annotation calls it.
    pub(crate) name: String,
    /// The repository that holds it; null if only an annotation names it.
    pub(crate) repository: Option<String>,
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub(crate) digest: Option<Digest>,
    /// Its former tags that now name another image.
    pub(crate) moved_tags: Vec<String>,
}

/// Why an image could not be judged; see [`GapCounts`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GapKind {
    NotIndexed,
    NoReport,
    Outdated,
    Incomplete,
}

/// Which images an answer lists.
#[derive(Debug, Clone, Copy)]
pub(crate) enum AnswerPage {
    /// All three lists in full.
    Everything,
    Affected {
        skipped: usize,
        limit: usize,
    },
    Unknown {
        skipped: usize,
        limit: usize,
    },
}

impl BaseImage {
    /// Its name, with the beginning of its digest.
    pub(crate) fn short_name(&self) -> String {
        match &self.digest {
            Some(digest) if self.name.is_empty() => ShortDigest::text_of(digest),
            Some(digest) if !self.name.contains('@') => format!("{}@{}", self.name, ShortDigest::text_of(digest)),
            _ => self.name.clone(),
        }
    }

    /// Says which tags have moved on, if any have.
    pub(crate) fn movement(&self) -> Option<String> {
        match &self.moved_tags[..] {
            [] => None,
            [tag] => Some(format!("the tag {tag} has moved on since")),
            tags => Some(format!("the tags {} have moved on since", first_of(tags, 3))),
        }
    }

    /// Its name, where that comes from, and whether its tag has moved on.
    pub(crate) fn in_words(&self) -> String {
        let source = if self.repository.is_some() { "" } else { ", according to an annotation" };
        let movement = self.movement().map(|movement| format!("; {movement}")).unwrap_or_default();
        format!("{}{source}{movement}", self.short_name())
    }
}

impl Lineage {
    /// Why no base is known.
    pub(crate) fn why_no_base(&self) -> &'static str {
        if self.is_partial {
            "not all images are indexed"
        } else {
            "no annotation names one, and no image that you may pull has its first layers"
        }
    }
}

impl ReportMatch {
    /// The package with its version, and its platforms if only some have it.
    pub(crate) fn in_words(&self) -> String {
        let Self { package, version, platforms, .. } = self;
        if platforms.is_empty() {
            format!("{package} {version}")
        } else {
            format!("{package} {version} ({})", platforms.join(", "))
        }
    }
}

impl GapCounts {
    pub(crate) fn add(&mut self, kind: GapKind) {
        match kind {
            GapKind::NoReport => self.without_report += 1,
            GapKind::Outdated => self.outdated += 1,
            GapKind::Incomplete => self.incomplete += 1,
            GapKind::NotIndexed => self.not_indexed += 1,
        }
    }

    pub(crate) fn sum(&self) -> u64 {
        self.without_report + self.outdated + self.incomplete + self.not_indexed
    }

    /// As in `3 without a scan, 1 not indexed yet`. `report` is what the first lack.
    pub(crate) fn in_words(&self, report: &str) -> String {
        let kinds = [
            (self.without_report, format!("without {report}")),
            (self.outdated, "with an outdated scan".to_owned()),
            (self.incomplete, "known only in part".to_owned()),
            (self.not_indexed, "not indexed yet".to_owned()),
        ];
        let kinds = kinds.into_iter().filter(|(count, _)| *count > 0);
        Vec::from_iter(kinds.map(|(count, words)| format!("{count} {words}"))).join(", ")
    }
}

impl Exposure {
    /// The caveat for [`Self::is_only_tagged`].
    pub(crate) const ONLY_TAGGED: &str =
        "Only images with a tag were searched, because what runs is unknown or hidden from you.";

    pub(crate) fn affected_count(&self) -> u64 {
        self.affected.len() as u64 + self.omitted.affected
    }

    pub(crate) fn unknown_count(&self) -> u64 {
        self.unknown.len() as u64 + self.omitted.unknown
    }

    pub(crate) fn unverified_count(&self) -> u64 {
        self.unverified.len() as u64 + self.omitted.unverified
    }

    /// Whether every image was judged.
    pub(crate) fn is_complete(&self) -> bool {
        self.unknown_count() == 0 && self.warnings.is_empty()
    }

    /// What the search has found, and what it could not tell. `question` is what was asked.
    pub(crate) fn summary(&self, question: &Question) -> Vec<String> {
        let total = self.total;
        let images = if total == 1 { "image" } else { "images" };
        let report = match question {
            Question::Vulnerability(_) | Question::Severity(_) => "a scan",
            Question::Package(_) => "an SBOM",
            Question::Either(_) => "both a scan and an SBOM",
            Question::Commit(_) => "a known commit",
            Question::Layer(_) => "known layers",
            Question::Base(_) => "a known origin",
        };
        let affected = self.affected_count();
        let unknown = self.unknown_count();
        let mut lines = vec![match affected {
            0 if unknown == total => format!("Nothing is known about {question}."),
            0 if !self.is_complete() => format!("No image is known to have {question}."),
            _ if affected == 1 || total == 1 => format!("{affected} of {total} {images} has {question}."),
            _ => format!("{affected} of {total} {images} have {question}."),
        }];
        match self.running {
            Some(0) if affected > 0 => lines.push("None of them is known to run.".to_owned()),
            Some(1) => lines.push("1 of them is known to run.".to_owned()),
            Some(running @ 2..) => lines.push(format!("{running} of them are known to run.")),
            _ => {}
        }
        if unknown > 0 {
            let reasons = self.gaps.in_words(report);
            let colon = if reasons.is_empty() { "" } else { ": " };
            lines.push(format!(
                "{unknown} of {total} {images} could not be judged, and may be affected{colon}{reasons}."
            ));
        } else if total == 0 {
            lines.push("There are no images to search.".to_owned());
        } else if affected < total {
            lines.push(format!("All others have {report}."));
        }
        lines.extend(self.warnings.iter().map(|warning| format!("Note that {warning}.")));
        lines
    }

    /// Says what was not searched, and how far the reports of the unaffected images can be trusted.
    pub(crate) fn caveats(&self, question: &Question) -> Vec<String> {
        let mut lines = Vec::new();
        if self.is_only_tagged {
            lines.push(Self::ONLY_TAGGED.to_owned());
        }
        let unverified = self.unverified_count();
        if unverified > 0 {
            lines.push(format!("For {unverified} of the unaffected, no signer vouches for the report."));
        }
        if !question.needs_findings() {
            return lines;
        }
        let Self { oldest_report, unknown_databases, undated, .. } = self;
        if let Some(time) = oldest_report {
            lines.push(format!(
                "The oldest scan that does not list it is from {time:.10}, and misses what was published later."
            ));
        }
        if *unknown_databases > 0 {
            lines.push(format!(
                "For {unknown_databases} of the unaffected, the scan does not say how old its database is."
            ));
        }
        if *undated > 0 {
            lines.push(format!("For {undated} of the unaffected, the scan does not say how old it is."));
        }
        lines
    }
}
