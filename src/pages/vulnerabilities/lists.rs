//! The tables of findings: a row for each image, or for each vulnerability.

use std::cmp::Reverse;
use std::collections::HashMap;

use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{FindingsQuery, SeverityFilters};
use crate::pages::addresses::in_query;
use crate::pages::affected::title;
use crate::pages::ui::{self, Tone, capitalized, counted, number, unverified};
use crate::trust::inspection::index::{FindingFilter, GapKind, ImageFindings, IndexedFinding, Searcher};
use crate::trust::scans::Severity;

/// A table with a row for each image; `None` if no image passes the filters. What runs comes first, and then the worst.
pub(super) fn by_image(
    searcher: &Searcher<'_>,
    asked: &FindingsQuery,
    images: &[ImageFindings<'_>],
    filter: &FindingFilter,
    severities: &SeverityFilters,
) -> Result<Option<Markup>, StorageError> {
    let filters = severities.each_ref().map(|severity| severity.and(filter));
    let mut rows = Vec::from_iter(images.iter().map(|image| (image, filters.each_ref().map(|it| image.count(it)))));
    if asked.is_unknown {
        rows.retain(|(image, _)| image.gap.is_some());
    } else if asked.is_filtered() {
        rows.retain(|(_, counts)| counts.iter().any(|count| *count > 0));
    }
    if rows.is_empty() {
        return Ok(None);
    }
    let urgency = |image: &ImageFindings<'_>, counts| Reverse((image.candidate.runs(), counts, image.gap.is_some()));
    rows.sort_by_key(|(image, counts)| urgency(image, *counts));
    let page = asked.paging.find(&rows, |(image, counts)| (urgency(image, *counts), image.candidate.order()));

    let mut body = Vec::new();
    for (image, counts) in page.rows(&rows) {
        let first = image.matching(filter).next();
        let parameters = match first {
            None => String::new(),
            Some(_) if asked.text.is_empty() => "&findings=".to_owned(),
            // The text may be the name of the package's source, which the page of the image does not know.
            Some(finding) if finding.package.source.to_lowercase().contains(&asked.text.to_lowercase()) => {
                "&findings=".to_owned()
            }
            Some(_) => format!("&findings={}", in_query(asked.text.split(['@', ' ']).next().unwrap_or_default())),
        };
        let fixable = image.matching(filter).filter(|finding| !finding.vulnerability.fixed.is_empty()).count();
        body.push(html! { tr {
            td.name { (title(&searcher.describe(image.candidate)?, &parameters)) }
            td { span.row {
                @for (severity, count) in Severity::ALL.into_iter().zip(*counts) {
                    @if count > 0 { (ui::severity(severity, format!("{} {severity}", number(count)))) }
                }
                @if first.is_none() { small { @if image.gap.is_some() { "Unknown" } @else { "No findings" } } }
            } }
            @if first.is_some() { td.number data-label="With a fix" { (number(fixable as u64)) } } @else { td {} }
            td.wrap { (scan_state(image)) }
        } });
    }
    let head = html! { th { "Image" } th { "Findings" } th.number { "With a fix" } th { "Scan" } };
    let address = format!("{}{}", asked.address(asked.tab), if asked.is_unknown { "&unknown" } else { "" });
    Ok(Some(html! {
        (ui::flowing_table("Findings of each image", &head, &html! { @for row in &body { (row) } }))
        (page.footer(&address, "image", "images"))
    }))
}

/// How far the findings of an image can be relied on.
fn scan_state(image: &ImageFindings<'_>) -> Markup {
    let Some(gap) = &image.gap else {
        return html! {
            @if image.is_unverified { (unverified()) }
            @else if image.has_claims() { small { "Partly signed reports" } }
            @else { small { "Signed report" } }
        };
    };
    let state = match gap.kind {
        GapKind::NotIndexed => "Not indexed",
        GapKind::NoReport => "Not scanned",
        GapKind::Outdated => "Outdated",
        GapKind::Incomplete => "Incomplete",
    };
    html! {
        span.row {
            (ui::badge(Tone::Warning, None, state))
            @if image.is_unverified || image.has_claims() { (unverified()) }
        }
        @if gap.reason != "no scan" { small { (ui::abridged(&capitalized(&gap.reason))) "." } }
    }
}

/// A vulnerability with the images that have it.
struct SpreadFinding<'a> {
    /// The worst of its findings. A verified one is preferred, so that no pusher can change what others see here.
    example: IndexedFinding<'a>,
    has_other_packages: bool,
    images: u64,
    running: u64,
    /// The index of the image that was counted last.
    last_image: Option<usize>,
}

/// A table with a row for each vulnerability, the worst first; `None` if no finding passes the filters.
pub(super) fn by_vulnerability(
    asked: &FindingsQuery,
    images: &[ImageFindings<'_>],
    filter: &FindingFilter,
) -> Option<Markup> {
    let rank = |finding: &IndexedFinding<'_>| (!finding.is_verified, finding.vulnerability.severity);
    let mut rows = Vec::new();
    let mut by_id = HashMap::new();
    // There are millions of findings, so each id is only looked up once for each rating.
    let mut by_number = Vec::new();
    for (index, image) in images.iter().enumerate() {
        for finding in image.matching(filter) {
            by_number.resize(by_number.len().max(finding.vulnerability_number + 1), None);
            let position = *by_number[finding.vulnerability_number]
                .get_or_insert_with(|| *by_id.entry(&finding.vulnerability.id).or_insert(rows.len()));
            if position == rows.len() {
                rows.push(SpreadFinding {
                    example: finding,
                    has_other_packages: false,
                    images: 0,
                    running: 0,
                    last_image: None,
                });
            }
            let spread = &mut rows[position];
            let is_same_row = std::ptr::eq(spread.example.package, finding.package);
            if !spread.has_other_packages && !is_same_row {
                spread.has_other_packages = spread.example.package.name != finding.package.name;
            }
            if rank(&finding) < rank(&spread.example) {
                spread.example = finding;
            }
            if spread.last_image != Some(index) {
                spread.last_image = Some(index);
                spread.images += 1;
                spread.running += u64::from(image.candidate.runs());
            }
        }
    }
    if by_id.is_empty() {
        return None;
    }
    // The number of images is no part of the order, because one push can change it for all rows.
    let urgency =
        |row: &SpreadFinding<'_>| (row.example.vulnerability.severity, !row.example.is_verified, row.running == 0);
    rows.sort_unstable_by_key(|row| (urgency(row), Reverse(&row.example.vulnerability.id)));
    let page = asked.paging.find(&rows, |row| (urgency(row), Reverse(row.example.vulnerability.id.clone())));
    let head = html! {
        th { "Vulnerability" }
        th { "Severity" }
        th { "Package" }
        th { "Fixed in" }
        th.number { "Found in" }
    };
    let body = html! { @for row in page.rows(&rows) { (vulnerability_row(row)) } };
    Some(html! {
        (ui::flowing_table("Vulnerabilities", &head, &body))
        (page.footer(&asked.address(asked.tab), "vulnerability", "vulnerabilities"))
    })
}

fn vulnerability_row(row: &SpreadFinding<'_>) -> Markup {
    let IndexedFinding { vulnerability, package, is_verified, .. } = row.example;
    let severity = vulnerability.severity;
    html! { tr {
        td.name { (ui::advisory(&vulnerability.id)) }
        td { span.row {
            (ui::severity(severity, capitalized(&severity.to_string())))
            @if !is_verified { (unverified()) }
        } }
        td.wrap data-label="Package" {
            bdi { (package.name) }
            @if row.has_other_packages { " " span.muted { "and others" } }
        }
        td.wrap data-label="Fixed in" {
            @if vulnerability.fixed.is_empty() { span.muted { "No known fix" } } @else { bdi { (vulnerability.fixed) } }
        }
        td.number data-label="Found in" {
            a href={ "/ui/search?q=" (in_query(&vulnerability.id)) } { (counted(row.images, "image", "images")) }
            @if row.running > 0 { div { small { (number(row.running)) " running" } } }
        }
    } }
}
