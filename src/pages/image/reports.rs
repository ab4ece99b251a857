//! The findings and the packages of an image.

use actix_web::HttpRequest;
use maud::{Markup, html};

use super::tabs::ImageTab;
use super::{ImagePage, filter_form, filter_text};
use crate::pages::addresses::{self, in_query};
use crate::pages::paging::{ListPage, Paging};
use crate::pages::ui::{self, Icon, Tone, capitalized};
use crate::trust::inspection::{Inspection, ListedFinding, ListedPackage, WantedRows};

/// How many findings the overview has.
const WORST_MAX: usize = 5;

/// How many rows a tab has on one page, and on all pages.
const PAGE_ROWS: usize = 500;
const ROWS_MAX: usize = 10_000;

/// The rows of the reports that a tab shows.
pub(super) fn wanted_rows(request: &HttpRequest, tab: ImageTab) -> WantedRows {
    let findings = filter_text(request, "findings");
    let packages = filter_text(request, "packages");
    match tab {
        ImageTab::Overview => WantedRows { findings: Some(String::new()), packages: None, limit: WORST_MAX },
        ImageTab::Findings => WantedRows { findings: Some(findings), packages: None, limit: ROWS_MAX },
        ImageTab::Packages => WantedRows { findings: None, packages: Some(packages), limit: ROWS_MAX },
        _ => WantedRows::default(),
    }
}

/// Whether signers of this registry vouch for the rows of a list.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SignedRows {
    All,
    Partly,
    Not,
}

impl SignedRows {
    /// `rows` says for each row whether it is verified.
    fn of(mut rows: impl Iterator<Item = bool> + Clone) -> Self {
        if rows.clone().all(|is_verified| is_verified) {
            Self::All
        } else if rows.any(|is_verified| is_verified) {
            Self::Partly
        } else {
            Self::Not
        }
    }

    fn sentence(self) -> &'static str {
        match self {
            Self::All => "From signed reports.",
            Self::Partly => "From signed reports, except where marked as unverified.",
            Self::Not => "From unverified reports, which anybody who may push could have written.",
        }
    }

    /// Marks a row if it differs from what the sentence says.
    fn badge(self, is_verified: bool) -> Markup {
        html! { @if self == Self::Partly && !is_verified { " " (ui::unverified()) } }
    }
}

fn signed_findings(inspection: &Inspection) -> SignedRows {
    SignedRows::of(inspection.findings.iter().map(|one| one.is_verified))
}

/// The first findings, for the overview; nothing if there are none.
pub(super) fn worst_findings(page: &ImagePage<'_>) -> Markup {
    let inspection = &page.inspection;
    if inspection.findings.is_empty() {
        return html! {};
    }
    let beside = html! {
        small { (signed_findings(inspection).sentence()) }
        @if inspection.has_more_findings { a.button href=(ImageTab::Findings.address(page)) { "All findings" } }
    };
    let title = if inspection.has_more_findings { "Worst findings" } else { "Findings" };
    ui::card(title, &beside, &findings_table(inspection, &inspection.findings))
}

/// The tab with the findings.
pub(super) fn findings_tab(page: &ImagePage<'_>) -> Markup {
    let inspection = &page.inspection;
    let text = filter_text(page.named.request, "findings");
    let listed = Paging::of(page.named.request)
        .with_rows(PAGE_ROWS)
        .find(&inspection.findings, |one| (!one.is_verified, one.severity, one.id.clone(), one.package.clone()));
    let advice = if text.is_empty() { "The current scans list none." } else { "None matches this filter." };
    html! {
        (incomplete(inspection.findings_gap.as_deref()))
        @if !inspection.unscanned.is_empty() {
            (ui::note(Tone::Warning, html! { "There is no complete scan of " bdi { (inspection.unscanned.join(", ")) } "." }))
        }
        (filter_form(page, "findings", "CVE, package or severity", &text))
        @if !inspection.findings.is_empty() {
            small { (signed_findings(inspection).sentence()) }
            (findings_table(inspection, listed.rows(&inspection.findings)))
            (pager(page, &listed, "findings", &text))
        } @else if inspection.unscanned.is_empty() {
            (ui::empty(Icon::Search, "No findings to show", &html! { p { (advice) } }))
        }
        @if inspection.has_more_findings { (cut()) }
    }
}

fn findings_table(inspection: &Inspection, shown: &[ListedFinding]) -> Markup {
    let signed = signed_findings(inspection);
    let head = html! { th { "Vulnerability" } th { "Severity" } th { "Package" } th { "Fixed in" } };
    let rows = html! { @for one in shown { tr {
        td.name {
            (ui::advisory(&one.id))
            (signed.badge(one.is_verified))
            @if !one.aliases.is_empty() { small { (ui::abridged(&one.aliases)) } }
        }
        td { (ui::severity(one.severity, capitalized(&one.severity.to_string()))) }
        td.wrap {
            (ui::abridged(&one.package)) " " span.muted { (ui::abridged(&one.version)) }
            @if !one.platforms.is_empty() {
                small { "Listed for " bdi { (one.platforms.join(", ")) } }
            }
        }
        @if one.fixed.is_empty() {
            td.nowrap.muted { "No known fix" }
        } @else {
            td.wrap data-label="Fixed in" { (ui::abridged(&one.fixed)) }
        }
    } } };
    ui::flowing_table("Findings", &head, &rows)
}

/// The tab with the packages.
pub(super) fn packages_tab(page: &ImagePage<'_>) -> Markup {
    let inspection = &page.inspection;
    let text = filter_text(page.named.request, "packages");
    let listed = Paging::of(page.named.request)
        .with_rows(PAGE_ROWS)
        .find(&inspection.packages, |one| (!one.is_verified, one.name.clone()));
    let has_list = inspection.attachments.iter().any(|one| one.packages.is_some());
    let advice =
        if has_list { "No report lists such a package." } else { "They are unknown, because there is no SBOM." };
    html! {
        (incomplete(inspection.packages_gap.as_deref()))
        (filter_form(page, "packages", "Name of a package", &text))
        @if !inspection.packages.is_empty() {
            (packages_table(inspection, listed.rows(&inspection.packages)))
            (pager(page, &listed, "packages", &text))
        } @else if inspection.packages_gap.is_none() {
            (ui::empty(Icon::Search, "No packages to show", &html! { p { (advice) } }))
        }
        @if inspection.has_more_packages { (cut()) }
    }
}

fn packages_table(inspection: &Inspection, shown: &[ListedPackage]) -> Markup {
    let signed = SignedRows::of(inspection.packages.iter().map(|one| one.is_verified));
    let head = html! { th { "Package" } th { "Version" } th.minor { "Type" } };
    let rows = html! { @for one in shown { tr {
        td.wrap { (ui::abridged(&one.name)) (signed.badge(one.is_verified)) }
        td.wrap { (ui::abridged(&one.version)) }
        td.wrap.minor { (ui::abridged(&one.kind)) }
    } } };
    html! {
        small { (signed.sentence()) }
        (ui::table("Packages", &head, &rows))
    }
}

/// `list` is the name of the rows, and of the parameter with the `text` of their filter.
fn pager(page: &ImagePage<'_>, listed: &ListPage, list: &str, text: &str) -> Markup {
    let image = addresses::of_image(page.named.repository, page.named.reference);
    listed.pager(&format!("{image}&{list}={}", in_query(text)), list)
}

fn incomplete(gap: Option<&str>) -> Markup {
    html! { @if let Some(reason) = gap { (ui::note(Tone::Warning, format!("This list may be incomplete: {reason}."))) } }
}

fn cut() -> Markup {
    html! { small { "Only the first " (ui::number(ROWS_MAX as u64)) " are shown. Filter the list, or download the report." } }
}
