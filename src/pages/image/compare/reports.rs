//! Compares the findings and the packages of two images.

use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::table::{Comparison, ListText, brief, differing, text_cells};
use crate::pages::image::stored::Image;
use crate::pages::ui::{self, capitalized};
use crate::registry::image::Artifact;
use crate::registry::view::Repository;
use crate::trust::inspection::{Attachment, Examiner, Inspection, Wanted, WantedRows};

/// How many findings and how many packages of each image are compared.
const COMPARED_MAX: usize = 20_000;

/// The cards of the findings and the packages. Charts and files only have those for which there are reports.
pub(super) fn compare(
    comparison: &Comparison,
    examiner: &Examiner,
    repository: &Repository,
    images: &[Image; 2],
) -> Result<Markup, StorageError> {
    let rows = WantedRows { findings: Some(String::new()), packages: Some(String::new()), limit: COMPARED_MAX };
    let inspect = |image: &Image| examiner.inspect(repository, None, image.digest, Wanted::Newest, &rows);
    let sides = [inspect(&images[0])?, inspect(&images[1])?];
    let is_container = sides.iter().any(|side| side.kind == Artifact::Image.kind());
    let applies = |lists: &[ReportedList<'_>; 2]| {
        is_container || lists.iter().any(|list| !list.reports.is_empty() || list.gap.is_some())
    };
    let scans = sides.each_ref().map(ReportedList::of_findings);
    let sboms = sides.each_ref().map(ReportedList::of_packages);
    Ok(html! {
        @if applies(&scans) { (findings(comparison, &sides, &scans)) }
        @if applies(&sboms) { (packages(comparison, &sides, &sboms)) }
    })
}

/// Where the findings or the packages of an image come from.
struct ReportedList<'a> {
    reports: Vec<&'a Attachment>,
    /// Why the list may be incomplete.
    gap: Option<String>,
}

impl<'a> ReportedList<'a> {
    fn of_findings(image: &'a Inspection) -> Self {
        let scans = image.attachments.iter().filter(|one| one.findings.is_some());
        Self::new(scans, image.findings_gap.as_ref(), image.has_more_findings)
    }

    fn of_packages(image: &'a Inspection) -> Self {
        let sboms = image.attachments.iter().filter(|one| one.packages.is_some());
        Self::new(sboms, image.packages_gap.as_ref(), image.has_more_packages)
    }

    fn new(reports: impl Iterator<Item = &'a Attachment>, gap: Option<&String>, has_more: bool) -> Self {
        let mut reports = Vec::from_iter(reports.filter(|report| report.objection.is_none()));
        // The packages of a scan still count after a scan without packages has replaced its findings.
        if reports.iter().any(|report| report.is_current) {
            reports.retain(|report| report.is_current);
        }
        let gap = if gap.is_some() {
            gap.cloned()
        } else if has_more {
            Some(format!("only the first {} entries are compared", ui::number(COMPARED_MAX as u64)))
        } else if !reports.is_empty() && reports.iter().all(|report| !report.about.is_empty()) {
            Some("its report does not say which platform it describes".to_owned())
        } else {
            None
        };
        Self { reports, gap }
    }
}

/// Adds what is missing, and where the lists come from: another tool or a newer database explains many differences.
fn with_sources(mut text: ListText, comparison: &Comparison, lists: &[ReportedList<'_>; 2], kind: &str) -> ListText {
    for (side, list) in lists.iter().enumerate() {
        let problem = match (&list.gap, list.reports.is_empty()) {
            (None, false) => continue,
            (None, true) => format!("has no {kind}, so these are not compared"),
            (Some(gap), true) => format!("has no usable {kind}, so these are not compared: {gap}"),
            (Some(gap), false) => format!("may have more than is compared here: {gap}"),
        };
        text.gaps.push(comparison.sentence(side, &problem));
    }
    if are_comparable(lists) {
        text.remark =
            Some(html! { @for (list, name) in lists.iter().zip(&comparison.names) { @for report in &list.reports {
                (brief(name)) ": " @if report.signers.is_empty() { "unverified" } @else { "signed" } " report"
                @if !report.tool.is_empty() { " by " (ui::abridged(&report.tool)) }
                @if report.is_undated { ", attached on " } @else { ", made on " }
                (format!("{:.10}. ", report.time))
            } } });
    }
    text
}

fn are_comparable(lists: &[ReportedList<'_>; 2]) -> bool {
    lists.iter().all(|list| !list.reports.is_empty())
}

fn findings(comparison: &Comparison, sides: &[Inspection; 2], scans: &[ReportedList<'_>; 2]) -> Markup {
    let lists = sides.each_ref().map(|side| {
        let rows = side.findings.iter().map(|one| ((&one.id, &one.package), (one.severity, &one.version, &one.fixed)));
        sorted(rows)
    });
    let mut differences = if are_comparable(scans) { differing(lists) } else { Vec::new() };
    // What is new or fixed comes first, and of that the worst.
    differences.sort_by_key(|one| {
        let worst = one.sides.iter().flatten().map(|(severity, ..)| *severity).min();
        (!one.sides.iter().any(Vec::is_empty), worst)
    });
    comparison.card(
        &with_sources(ListText::new("Findings", "Vulnerability"), comparison, scans, "scan"),
        &differences,
        |(id, package)| html! { (ui::advisory(id)) small { bdi { (package) } } },
        |sides| {
            sides.each_ref().map(|found| {
                html! { @for (severity, version, fixed) in found { p {
                    (ui::severity(*severity, capitalized(&severity.to_string()))) " " bdi { (version) }
                    @if !fixed.is_empty() { span.muted { ", fixed in " bdi { (fixed) } } }
                } } }
            })
        },
    )
}

fn packages(comparison: &Comparison, sides: &[Inspection; 2], sboms: &[ReportedList<'_>; 2]) -> Markup {
    let lists = sides.each_ref().map(|side| {
        sorted(
            side.packages
                .iter()
                .map(|one| (&one.name, if one.version.is_empty() { "no version" } else { &one.version })),
        )
    });
    let differences = if are_comparable(sboms) { differing(lists) } else { Vec::new() };
    let text = with_sources(ListText::new("Packages", "Package"), comparison, sboms, "SBOM");
    comparison.card(&text, &differences, |name| html! { bdi { (name) } }, text_cells)
}

/// The order of an image's rows depends on who has signed them, which is no difference between the images.
fn sorted<T: Ord>(rows: impl Iterator<Item = T>) -> Vec<T> {
    let mut rows = Vec::from_iter(rows);
    rows.sort();
    rows
}
