//! The groups of results of a search. Each is `None` if it has nothing to say.

use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::terms::SearchTerms;
use crate::pages::addresses::{in_query, of_image, of_repository};
use crate::pages::paths::manifests_beginning;
use crate::pages::ui::{self, Icon, Tone, counted, limited, number};
use crate::pages::vulnerabilities::images::{CoveredImage, ScanTally, fix, rating, unverified};
use crate::registry::image::ShortDigest;
use crate::registry::view::Repository;
use crate::trust::inspection::{Examiner, ListedFinding, SourceCommit};

/// The most results of a group that are shown.
const SHOWN_MAX: usize = 25;

/// How many tags of a manifest are shown.
const TAGS_MAX: usize = 5;

/// Which images a group is about.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SearchedImages {
    Releases,
    Running,
}

/// A card with the first of `total` results, and a `remark` below them.
fn group(title: &str, total: usize, head: &Markup, rows: &Markup, remark: &Markup) -> Markup {
    let all = counted(total as u64, "result", "results");
    let count = html! { small { @if total > SHOWN_MAX { "The first " (SHOWN_MAX) " of " } (all) } };
    let content = html! {
        @if total > 0 { (ui::flowing_table(title, head, rows)) }
        (remark)
    };
    ui::card(title, &count, &content)
}

/// The repositories with the words in their names or descriptions.
pub(super) fn repositories(terms: &SearchTerms, releases: &[CoveredImage]) -> Option<Markup> {
    let mut found = Vec::new();
    for image in releases {
        let description = image.synopsis.as_ref().map_or("", |synopsis| synopsis.description.as_str());
        if let Some(rank) = terms.rank(&image.name, description) {
            found.push((rank, image));
        }
    }
    if found.is_empty() {
        return None;
    }
    found.sort_by_key(|(rank, _)| *rank);
    let head = html! { th { "Repository" } th { "Newest release" } };
    let rows = html! { @for (_, image) in found.iter().take(SHOWN_MAX) { (repository_row(image)) } };
    Some(group("Repositories", found.len(), &head, &rows, &html! {}))
}

fn repository_row(image: &CoveredImage) -> Markup {
    let synopsis = image.synopsis.as_deref();
    let icon = synopsis.map_or(Icon::Image, |synopsis| Icon::of(&synopsis.artifact));
    let description = synopsis.map_or("", |synopsis| limited(&synopsis.description));
    let name = html! {
        a href=(of_repository(&image.name)) { (image.name) }
        @if !description.is_empty() { small { bdi { (description) } } }
    };
    html! { tr {
        td.name { (ui::named(icon, &name)) }
        td.wrap {
            @if let Some(tag) = synopsis.and_then(|synopsis| synopsis.release.as_ref()) {
                (ui::tag(tag.as_str(), &of_image(&image.name, tag)))
            } @else if synopsis.is_none() {
                small { "Not read yet" }
            }
        }
    } }
}

/// The tags with the words, or with the commit. Exact matches come first.
pub(super) fn tags(terms: &SearchTerms, releases: &[CoveredImage]) -> Option<Markup> {
    let mut exact = Vec::new();
    let mut others = Vec::new();
    let mut total = 0;
    for image in releases {
        let Some(synopsis) = &image.synopsis else { continue };
        let mut found = terms.tags(&image.name, &synopsis.tags);
        if terms.commit.is_some() {
            found.retain(|(tag, _)| !terms.is_commit_tag(tag));
            found.extend(synopsis.tags.lines().filter(|tag| terms.is_commit_tag(tag)).map(|tag| (tag, true)));
        }
        total += found.len();
        for (tag, is_exact) in found {
            let list = if is_exact { &mut exact } else { &mut others };
            if list.len() < SHOWN_MAX {
                list.push((image.name.as_str(), tag));
            }
        }
    }
    if total == 0 {
        return None;
    }
    let head = html! { th { "Repository" } th { "Tag" } };
    let rows = html! { @for (name, tag) in exact.into_iter().chain(others).take(SHOWN_MAX) {
        tr {
            td.name { a href=(of_repository(name)) { (name) } }
            td.wrap { (ui::tag(tag, &of_image(name, tag))) }
        }
    } };
    Some(group("Tags", total, &head, &rows, &html! {}))
}

/// The manifests whose digests begin like this. Adds to `warnings` if there is no time for all repositories.
pub(super) fn digests(
    examiner: &Examiner,
    digest: &ShortDigest,
    repositories: &[(Repository, u64)],
    warnings: &mut Vec<Markup>,
) -> Result<Option<Markup>, StorageError> {
    let mut rows = Vec::new();
    let mut total = 0;
    let mut searched = 0;
    for (repository, _) in repositories {
        if !examiner.has_time() {
            break;
        }
        let Some(manifests) = manifests_beginning(repository, digest) else { continue };
        searched += 1;
        for found in manifests {
            total += 1;
            if rows.len() < SHOWN_MAX {
                rows.push(digest_row(repository, &found)?);
            }
        }
    }
    if searched < repositories.len() {
        warnings.push(digests_cut_short(digest, searched, repositories.len()));
    }
    if total == 0 {
        return Ok(None);
    }
    let head = html! { th { "Repository" } th { "Digest" } th { "Tags" } };
    Ok(Some(group("Digests", total, &head, &html! { @for row in &rows { (row) } }, &html! {})))
}

fn digests_cut_short(digest: &ShortDigest, searched: usize, all: usize) -> Markup {
    let sentences = html! {
        "Only " (number(searched as u64)) " of " (counted(all as u64, "repository", "repositories"))
        " could be searched for this digest. "
        a href={ "/?search=" (in_query(&digest.to_string())) } { "The list of repositories" } " can search one path at a time."
    };
    ui::note(Tone::Warning, sentences)
}

fn digest_row(repository: &Repository, digest: &Digest) -> Result<Markup, StorageError> {
    let tags = repository.tags_of(digest, None, TAGS_MAX)?;
    Ok(html! { tr {
        td.name { a href=(of_repository(repository)) { (repository.name().as_str()) } }
        td { a href=(of_image(repository, digest)) { (ui::short(&digest.to_string())) } }
        td.wrap { span.row {
            @for tag in &tags { (ui::tag(tag.as_str(), &of_image(repository, tag))) }
            @if tags.is_empty() { small { "No tag" } }
        } }
    } })
}

/// The images that are said to be built from the commit.
pub(super) fn commits(terms: &SearchTerms, images: &[CoveredImage], searched: SearchedImages) -> Option<Markup> {
    let mut found = Vec::new();
    for image in images {
        let mut named = image.synopsis.iter().flat_map(|synopsis| &synopsis.commits);
        let commit = named.find(|commit| terms.is_commit(&commit.id));
        // Only the names of images that run have a tag.
        let tag = image.name.split('@').next().and_then(|name| name.rsplit_once(':')).map(|(_, tag)| tag);
        if commit.is_some() || tag.is_some_and(|tag| terms.is_commit_tag(tag)) {
            found.push((image, commit));
        }
    }
    if found.is_empty() && searched == SearchedImages::Releases {
        return None;
    }
    found.sort_by_key(|(_, commit)| !commit.is_some_and(|commit| commit.is_verified));
    let head = html! { th { "Image" } th { "Commit" } th { "According to" } };
    let rows = html! { @for (image, commit) in found.iter().take(SHOWN_MAX) { (commit_row(image, *commit)) } };
    let title = match searched {
        SearchedImages::Releases => "Newest releases built from this commit",
        SearchedImages::Running => "Running images built from this commit",
    };
    let remark = html! { @if found.is_empty() { p { "No image that runs is known to be built from it." } } };
    Some(group(title, found.len(), &head, &rows, &remark))
}

fn commit_row(image: &CoveredImage, commit: Option<&SourceCommit>) -> Markup {
    let source = match commit {
        Some(commit) if commit.is_label => "Its label",
        Some(_) => "Its provenance",
        None => "Its tag",
    };
    html! { tr {
        td.name { (image.title("")) }
        td.wrap { @if let Some(commit) = commit { code { bdi { (commit.id) } } } }
        td { span.row {
            (source)
            @if commit.is_some_and(|commit| commit.is_verified) {
                (ui::badge(Tone::Neutral, Some(Icon::Signature), "Verified"))
            } @else {
                (unverified())
            }
        } }
    } }
}

/// Says how many images do not tell which commit they are built from.
pub(super) fn without_commit(images: &[CoveredImage], searched: SearchedImages) -> Markup {
    let read = images.iter().filter_map(|image| image.synopsis.as_deref());
    let count = read.filter(|synopsis| synopsis.commits.is_empty()).count() as u64;
    let (place, all) = match searched {
        SearchedImages::Releases => (
            "Commits are looked up in all tags, and in the provenance and labels of each newest release. ",
            "repositories",
        ),
        SearchedImages::Running => ("", "running images"),
    };
    html! { @if !place.is_empty() || count > 0 {
        p.muted {
            (place)
            @if count > 0 { "The commit is not known for " (number(count)) " of " (number(images.len() as u64)) " " (all) "." }
        }
    } }
}

/// The images that have the vulnerability. With `is_expected`, there is a group even if none has it.
pub(super) fn vulnerability(
    terms: &SearchTerms,
    images: &[CoveredImage],
    searched: SearchedImages,
    is_expected: bool,
) -> Option<Markup> {
    let mut found = Vec::new();
    for image in images {
        let mut findings = image.findings().filter(|finding| terms.is_finding(finding));
        if let Some(first) = findings.next() {
            found.push((image, first, findings.any(|other| other.package != first.package)));
        }
    }
    if found.is_empty() && !is_expected {
        return None;
    }
    found.sort_by_key(|(_, finding, _)| (!finding.is_verified, finding.severity));
    let (title, tab) = match searched {
        SearchedImages::Releases => ("Current images with this vulnerability", "repositories"),
        SearchedImages::Running => ("Running images with this vulnerability", "running"),
    };
    let head = html! { th { "Image" } th { "Severity" } th { "Package" } th { "Fixed in" } };
    let rows = html! { @for (image, finding, has_others) in found.iter().take(SHOWN_MAX) {
        (finding_row(image, finding, *has_others))
    } };
    let tally = ScanTally::of(images);
    let remark = html! {
        p {
            @if found.is_empty() { "No scan that was read lists " } @else { "Scans list " }
            (ui::advisory(&terms.id))
            @if !found.is_empty() { " in " (number(found.len() as u64)) " of " (counted(tally.total(), "image", "images")) }
            ". A scan misses what was published after it. "
            @if found.len() > SHOWN_MAX {
                a href={ "/ui/vulnerabilities?tab=" (tab) "&search=" (in_query(&terms.id)) } { "Show all" }
            }
        }
        @if tally.unknown() > 0 || tally.unverified > 0 {
            (ui::note(Tone::Warning, format!("More images may be affected. {}", tally.caveats())))
        }
    };
    Some(group(title, found.len(), &head, &rows, &remark))
}

/// The images whose scans list a vulnerability in a package with the text in its name.
pub(super) fn packages(terms: &SearchTerms, images: &[CoveredImage]) -> Option<Markup> {
    let wanted = terms.id.to_lowercase();
    let mut found = Vec::new();
    for image in images {
        let findings = image.findings().filter(|finding| finding.package.to_lowercase().contains(&wanted));
        if let Some(worst) = findings.min_by_key(|finding| finding.severity) {
            found.push((image, worst));
        }
    }
    if found.is_empty() {
        return None;
    }
    found.sort_by_key(|(_, finding)| (!finding.is_verified, finding.severity));
    let head = html! { th { "Image" } th { "Severity" } th { "Package" } th { "Fixed in" } };
    let rows = html! { @for (image, finding) in found.iter().take(SHOWN_MAX) { (finding_row(image, finding, false)) } };
    let remark = html! { p {
        "Images that have the package without a known vulnerability are not listed. "
        a href={ "/ui/vulnerabilities?tab=repositories&search=" (in_query(&terms.id)) } { "Show all" }
    } };
    Some(group("Current images with a vulnerable package", found.len(), &head, &rows, &remark))
}

fn finding_row(image: &CoveredImage, finding: &ListedFinding, has_other_packages: bool) -> Markup {
    html! { tr {
        td.name { (image.title(&format!("&findings={}", in_query(&finding.id)))) }
        td { (rating(finding)) }
        td.wrap data-label="Package" {
            bdi { (finding.package) " " (finding.version) }
            @if has_other_packages { " " span.muted { "and others" } }
        }
        td.wrap data-label="Fixed in" { (fix(finding)) }
    } }
}
