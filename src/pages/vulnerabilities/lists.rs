//! The tables of findings: a row for each image, or for each vulnerability. The worst come first.

use std::cmp::Reverse;
use std::collections::HashMap;

use maud::{Markup, html};

use super::images::{CoveredImage, fix, rating, unverified};
use super::{FindingsQuery, FindingsTab};
use crate::pages::addresses::{ROWS, in_query, neighbours};
use crate::pages::ui::{self, Tone, capitalized, counted, limited, number};
use crate::trust::inspection::{ListedFinding, ScanCoverage};
use crate::trust::scans::Severity;

/// A number for each severity, the worst first.
type PerSeverity = [u64; Severity::ALL.len()];

/// How many findings there are of each severity.
pub(super) fn count<'a>(findings: impl Iterator<Item = &'a ListedFinding>) -> PerSeverity {
    let mut counts = PerSeverity::default();
    for finding in findings {
        counts[finding.severity as usize] += 1;
    }
    counts
}

/// The findings of an image that pass the filters. If its name has the text, its findings need not.
fn matching<'a>(asked: &'a FindingsQuery, image: &'a CoveredImage) -> impl Iterator<Item = &'a ListedFinding> {
    let is_named = has_text(&image.name, &asked.text);
    image.findings().filter(move |finding| {
        let cells = [&finding.id, &finding.aliases, &finding.package];
        asked.severity.is_none_or(|mildest| finding.severity <= mildest)
            && (is_named || cells.iter().any(|cell| has_text(cell, &asked.text)))
    })
}

fn has_text(cell: &str, text: &str) -> bool {
    text.is_empty() || cell.as_bytes().windows(text.len()).any(|part| part.eq_ignore_ascii_case(text.as_bytes()))
}

/// An image with the findings that pass the filters.
struct ImageFindings<'a> {
    image: &'a CoveredImage,
    counts: PerSeverity,
    /// Whether it may have more.
    is_unknown: bool,
}

/// A table with a row for each image; `None` if no image passes the filters.
pub(super) fn by_image(asked: &FindingsQuery, images: &[CoveredImage]) -> Option<Markup> {
    let mut rows = Vec::new();
    for image in images {
        let coverage = image.synopsis.as_ref().map(|synopsis| &synopsis.coverage);
        let counts = count(matching(asked, image));
        let is_named = asked.severity.is_none() && has_text(&image.name, &asked.text);
        if coverage != Some(&ScanCoverage::NoImage) && (is_named || counts != PerSeverity::default()) {
            rows.push(ImageFindings { image, counts, is_unknown: coverage != Some(&ScanCoverage::Complete) });
        }
    }
    if rows.is_empty() {
        return None;
    }
    rows.sort_by_key(|row| Reverse((row.counts, row.is_unknown)));
    let head = html! {
        th { @if asked.tab == FindingsTab::Running { "Image" } @else { "Repository" } }
        th { "Findings" }
        th.number { "With a fix" }
        th { "Scan" }
    };
    let body = html! { @for row in rows.iter().skip(asked.skipped).take(ROWS) { (image_row(asked, row)) } };
    Some(html! {
        (ui::flowing_table("Findings of each image", &head, &body))
        (pager(asked, rows.len(), &counted(rows.len() as u64, "image", "images")))
    })
}

fn image_row(asked: &FindingsQuery, row: &ImageFindings<'_>) -> Markup {
    let has_findings = row.counts != PerSeverity::default();
    let fixable = matching(asked, row.image).filter(|finding| !finding.fixed.is_empty()).count();
    let parameters = if !has_findings {
        String::new()
    } else if has_text(&row.image.name, &asked.text) {
        "&findings=".to_owned()
    } else {
        format!("&findings={}", in_query(&asked.text))
    };
    html! { tr {
        td.name { (row.image.title(&parameters)) }
        td { span.row {
            @for (severity, count) in Severity::ALL.into_iter().zip(row.counts) {
                @if count > 0 { (ui::severity(severity, format!("{} {severity}", number(count)))) }
            }
            @if !has_findings { small { @if row.is_unknown { "Unknown" } @else { "No findings" } } }
        } }
        @if has_findings { td.number data-label="With a fix" { (number(fixable as u64)) } } @else { td {} }
        td.wrap { (scan_state(row.image)) }
    } }
}

/// How far the findings of an image can be relied on.
fn scan_state(image: &CoveredImage) -> Markup {
    let Some(synopsis) = &image.synopsis else { return ui::badge(Tone::Warning, None, "Not read yet") };
    let has_claims = synopsis.is_unverified || image.findings().any(|finding| !finding.is_verified);
    match &synopsis.coverage {
        ScanCoverage::NoImage | ScanCoverage::Unscanned => ui::badge(Tone::Warning, None, "Not scanned"),
        ScanCoverage::Incomplete(reason) => html! {
            span.row {
                (ui::badge(Tone::Warning, None, "Incomplete"))
                @if has_claims { (unverified()) }
            }
            small { bdi { (capitalized(limited(reason))) } "." }
        },
        ScanCoverage::Complete if synopsis.is_unverified => unverified(),
        ScanCoverage::Complete if has_claims => html! { small { "Partly signed reports" } },
        ScanCoverage::Complete => html! { small { "Signed report" } },
    }
}

/// A vulnerability with the images that have it.
struct SpreadFinding<'a> {
    /// The worst of its findings. A verified one is preferred, so that no pusher can change what others see here.
    example: &'a ListedFinding,
    has_other_packages: bool,
    images: u64,
    /// The index of the image that was counted last.
    last_image: Option<usize>,
}

/// A table with a row for each vulnerability; `None` if no finding passes the filters.
pub(super) fn by_vulnerability(asked: &FindingsQuery, images: &[CoveredImage]) -> Option<Markup> {
    let mut by_id = HashMap::new();
    for (index, image) in images.iter().enumerate() {
        for finding in matching(asked, image) {
            let first = SpreadFinding { example: finding, has_other_packages: false, images: 0, last_image: None };
            let spread = by_id.entry(finding.id.as_str()).or_insert(first);
            spread.has_other_packages |= spread.example.package != finding.package;
            if (!finding.is_verified, finding.severity) < (!spread.example.is_verified, spread.example.severity) {
                spread.example = finding;
            }
            if spread.last_image != Some(index) {
                spread.last_image = Some(index);
                spread.images += 1;
            }
        }
    }
    if by_id.is_empty() {
        return None;
    }
    let mut rows = Vec::from_iter(by_id.into_values());
    rows.sort_unstable_by_key(|row| {
        let example = row.example;
        (example.severity, !example.is_verified, Reverse(row.images), example.id.as_str())
    });
    let head = html! {
        th { "Vulnerability" }
        th { "Severity" }
        th { "Package" }
        th { "Fixed in" }
        th.number { "Found in" }
    };
    let body = html! { @for row in rows.iter().skip(asked.skipped).take(ROWS) { (vulnerability_row(row)) } };
    Some(html! {
        (ui::flowing_table("Vulnerabilities", &head, &body))
        (pager(asked, rows.len(), &counted(rows.len() as u64, "vulnerability", "vulnerabilities")))
    })
}

fn vulnerability_row(row: &SpreadFinding<'_>) -> Markup {
    let finding = row.example;
    html! { tr {
        td.name { (ui::advisory(&finding.id)) }
        td { (rating(finding)) }
        td.wrap data-label="Package" {
            bdi { (finding.package) }
            @if row.has_other_packages { " " span.muted { "and others" } }
        }
        td.wrap data-label="Fixed in" { (fix(finding)) }
        td.number data-label="Found in" {
            a href={ "/ui/search?q=" (in_query(&finding.id)) } { (counted(row.images, "image", "images")) }
        }
    } }
}

/// `all` is the number of `rows` with its noun.
fn pager(asked: &FindingsQuery, rows: usize, all: &str) -> Markup {
    let end = rows.min(asked.skipped + ROWS);
    let summary = if rows <= ROWS || asked.skipped >= rows {
        all.to_owned()
    } else {
        format!("{} to {} of {all}", number(asked.skipped as u64 + 1), number(end as u64))
    };
    let (previous, next) = neighbours(&format!("{}&skip=", asked.address(asked.tab)), asked.skipped, end < rows);
    ui::pager(summary, previous, next)
}
