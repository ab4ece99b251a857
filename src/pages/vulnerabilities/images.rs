//! The images that the list of vulnerabilities and the search look at: the current ones of each repository, and what runs.

use std::collections::HashSet;
use std::sync::Arc;

use actix_web::HttpRequest;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use crate::admission::workloads::ImagesInUse;
use crate::http::request::query;
use crate::pages::addresses::{of_image, of_repository};
use crate::pages::paths::is_in_path;
use crate::pages::ui::{self, Icon, Tone, capitalized, counted, limited, number};
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{Examiner, ListedFinding, ReadingEffort, ScanCoverage, Synopsis, SynopsisOf};

/// How many workloads of an image are named.
const USERS_SHOWN: usize = 3;

/// A current image of a repository, or an image that runs.
pub(in crate::pages) struct CoveredImage {
    /// The name of the repository, or that of the image as workloads write it.
    pub(in crate::pages) name: String,
    /// `None` if it has not been read yet.
    pub(in crate::pages) synopsis: Option<Arc<Synopsis>>,
    /// `None` for a release.
    running: Option<RunningPlaces>,
}

struct RunningPlaces {
    /// The page of the image, if the client may open one.
    address: Option<String>,
    used_by: Vec<String>,
}

impl CoveredImage {
    /// The findings that are known.
    pub(in crate::pages) fn findings(&self) -> impl Iterator<Item = &ListedFinding> {
        self.synopsis.iter().flat_map(|synopsis| &synopsis.findings).map(|finding| &**finding)
    }

    /// Its name, with its tag or its users. The link leads to its page, with `parameters` added to the address.
    pub(in crate::pages) fn title(&self, parameters: &str) -> Markup {
        let icon = self.synopsis.as_ref().map_or(Icon::Image, |synopsis| Icon::of(&synopsis.artifact));
        let release = self.synopsis.as_ref().and_then(|synopsis| synopsis.release.as_ref());
        let content = match (&self.running, release) {
            (Some(running), _) => running.title(limited(&self.name), parameters),
            (None, Some(tag)) => html! {
                a href={ (of_image(&self.name, tag)) (parameters) } { (self.name) }
                small { (tag) }
            },
            (None, None) => html! { a href=(of_repository(&self.name)) { (self.name) } },
        };
        ui::named(icon, &content)
    }
}

impl RunningPlaces {
    fn title(&self, name: &str, parameters: &str) -> Markup {
        let shown = self.used_by.len().min(USERS_SHOWN);
        html! {
            @match &self.address {
                Some(address) => a href={ (address) (parameters) } { bdi { (name) } },
                None => strong { bdi { (name) } },
            }
            small {
                bdi { (capitalized(limited(&self.used_by[..shown].join(", ")))) }
                @if shown < self.used_by.len() { " and others" }
            }
        }
    }
}

/// How long the sender of a request wants to wait.
pub(in crate::pages) fn effort(request: &HttpRequest) -> ReadingEffort {
    if query(request, "patient").is_some() { ReadingEffort::Patient } else { ReadingEffort::Usual }
}

/// The newest release of each repository. The repositories come with their sizes in bytes.
pub(in crate::pages) fn releases(
    examiner: &Examiner,
    repositories: Vec<(Repository, u64)>,
    effort: ReadingEffort,
) -> Result<Vec<CoveredImage>, StorageError> {
    let mut names = Vec::new();
    let mut wanted = Vec::new();
    for (repository, bytes) in repositories {
        names.push(repository.name().to_string());
        wanted.push(SynopsisOf::Release { repository, bytes });
    }
    let read = names.into_iter().zip(examiner.synopses(&wanted, effort)?);
    Ok(read.map(|(name, synopsis)| CoveredImage { name, synopsis, running: None }).collect())
}

/// The releases, each followed by the other current images of its repository. Any guess at the release can be wrong.
pub(in crate::pages) fn current(releases: &[CoveredImage]) -> Vec<CoveredImage> {
    let mut images = Vec::new();
    for CoveredImage { name, synopsis, .. } in releases {
        images.push(CoveredImage { name: name.clone(), synopsis: synopsis.clone(), running: None });
        for other in synopsis.iter().flat_map(|synopsis| &synopsis.others) {
            images.push(CoveredImage { name: name.clone(), synopsis: Some(other.clone()), running: None });
        }
    }
    images
}

/// Adds those of some images that a list does not have yet.
pub(super) fn add_others(images: &mut Vec<CoveredImage>, others: Vec<CoveredImage>) {
    let digest = |image: &CoveredImage| image.synopsis.as_ref()?.digest;
    let mut listed: HashSet<_> = images.iter().filter_map(digest).collect();
    images.extend(others.into_iter().filter(|image| digest(image).is_none_or(|digest| listed.insert(digest))));
}

/// The images in use that come from a path. An empty path has all of them, also those of other registries.
pub(in crate::pages) fn running(
    examiner: &Examiner,
    view: &View,
    in_use: &ImagesInUse,
    path: &str,
    effort: ReadingEffort,
) -> Result<Vec<CoveredImage>, StorageError> {
    let mut images = Vec::new();
    let mut wanted = Vec::new();
    let mut without_digest = Vec::new();
    for (repository, image) in &in_use.images {
        if !repository.as_ref().map_or(path.is_empty(), |name| is_in_path(name, path)) {
            continue;
        }
        let mut places = RunningPlaces { address: None, used_by: image.used_by.clone() };
        let name = image.image.clone();
        let Some(digest) = image.digest else {
            let synopsis = Arc::new(Synopsis::unknown("it is not stored here, and no pod reports its digest"));
            without_digest.push(CoveredImage { name, synopsis: Some(synopsis), running: Some(places) });
            continue;
        };
        if let Some(seen) = repository.clone().and_then(|name| view.repository(name))
            && seen.manifest(&digest)?.is_some()
        {
            places.address = Some(of_image(&seen, digest));
        }
        wanted.push(SynopsisOf::Manifest { repository: repository.clone(), digest });
        images.push(CoveredImage { name, synopsis: None, running: Some(places) });
    }
    for (image, synopsis) in images.iter_mut().zip(examiner.synopses(&wanted, effort)?) {
        image.synopsis = synopsis;
    }
    images.append(&mut without_digest);
    Ok(images)
}

/// Says which clusters are missing from the images in use.
pub(in crate::pages) fn cluster_warnings(in_use: &ImagesInUse) -> Markup {
    html! { @if !in_use.warnings.is_empty() {
        (ui::notice(Tone::Warning, &html! {
            p { "Some of what runs may be missing." }
            @for warning in &in_use.warnings { p { (capitalized(warning)) "." } }
        }))
    } }
}

/// How much is not known about some images.
#[derive(Default)]
pub(in crate::pages) struct ScanTally {
    /// The images with a complete scan.
    pub(in crate::pages) scanned: u64,
    pub(in crate::pages) unscanned: u64,
    pub(in crate::pages) incomplete: u64,
    /// The images that have not been read yet.
    pub(in crate::pages) unread: u64,
    /// The images whose scans no signer vouches for.
    pub(in crate::pages) unverified: u64,
}

impl ScanTally {
    pub(in crate::pages) fn of(images: &[CoveredImage]) -> Self {
        let mut tally = Self::default();
        for image in images {
            let Some(synopsis) = &image.synopsis else {
                tally.unread += 1;
                continue;
            };
            tally.unverified += u64::from(synopsis.is_unverified);
            match synopsis.coverage {
                ScanCoverage::NoImage => {}
                ScanCoverage::Unscanned => tally.unscanned += 1,
                ScanCoverage::Incomplete(_) => tally.incomplete += 1,
                ScanCoverage::Complete => tally.scanned += 1,
            }
        }
        tally
    }

    /// How many images there are, without charts and the like.
    pub(in crate::pages) fn total(&self) -> u64 {
        self.scanned + self.unknown()
    }

    /// How many images may have findings that are not known.
    pub(in crate::pages) fn unknown(&self) -> u64 {
        self.unscanned + self.incomplete + self.unread
    }

    /// What is not known, in sentences; empty if every image has a complete and verified scan.
    pub(in crate::pages) fn caveats(&self) -> String {
        let kinds = [
            (self.unscanned, "image has no scan.", "images have no scan."),
            (self.incomplete, "image has no complete scan.", "images have no complete scan."),
            (self.unread, "image has not been read yet.", "images have not been read yet."),
            (self.unverified, "image has only unverified scans.", "images have only unverified scans."),
        ];
        let kinds = kinds.into_iter().filter(|(count, ..)| *count > 0);
        Vec::from_iter(kinds.map(|(count, one, several)| counted(count, one, several))).join(" ")
    }

    /// Says that the page at `address` was cut short, if it was. The address must have a query.
    pub(in crate::pages) fn cut_short(&self, address: &str) -> Markup {
        html! { @if self.unread > 0 {
            (ui::notice(Tone::Warning, &html! { p {
                "These results were cut short: " (number(self.unread)) " of " (counted(self.total(), "image", "images"))
                " could not be read in time. Each request continues where the last one stopped. "
                a href={ (address) "&patient" } rel="nofollow" { "Keep reading for up to 10 seconds" }
            } }))
        } }
    }
}

/// Marks what no signer of this registry vouches for.
pub(in crate::pages) fn unverified() -> Markup {
    html! { span title="No signer of this registry vouches for this." { (ui::badge(Tone::Neutral, None, "Unverified")) } }
}

/// The version that fixes a finding.
pub(in crate::pages) fn fix(finding: &ListedFinding) -> Markup {
    html! { @if finding.fixed.is_empty() { span.muted { "No known fix" } } @else { bdi { (finding.fixed) } } }
}

/// The severity of a finding, and whether it is only a claim.
pub(in crate::pages) fn rating(finding: &ListedFinding) -> Markup {
    html! { span.row {
        (ui::severity(finding.severity, capitalized(&finding.severity.to_string())))
        @if !finding.is_verified { (unverified()) }
    } }
}
