//! The findings of all images that have a tag or run.

mod lists;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::addresses::in_query;
use super::layout::{Page, Section};
use super::paging::Paging;
use super::ui::{self, Heading, Icon, Tab, Tone, capitalized, counted, limited, number};
use crate::admission::workloads::Patience;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::{View, parse_path};
use crate::trust::inspection::index::{
    Exposure, FindingFilter, GapCounts, ImageFindings, Question, SearchScope, Searcher,
};
use crate::trust::scans::Severity;

/// A filter for each severity, the worst first.
type SeverityFilters = [FindingFilter; Severity::ALL.len()];

/// The choices of the filter for severities.
const SEVERITIES: [(Severity, &str); 4] = [
    (Severity::Critical, "Critical"),
    (Severity::High, "High or worse"),
    (Severity::Medium, "Medium or worse"),
    (Severity::Low, "Low or worse"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum FindingsTab {
    Images,
    Vulnerabilities,
    Running,
}

impl FindingsTab {
    const ALL: [Self; 3] = [Self::Images, Self::Vulnerabilities, Self::Running];

    /// Its value in the parameter `tab`.
    fn key(self) -> &'static str {
        match self {
            Self::Images => "repositories",
            Self::Vulnerabilities => "vulnerabilities",
            Self::Running => "running",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Images => "By image",
            Self::Vulnerabilities => "By vulnerability",
            Self::Running => "What runs",
        }
    }
}

/// What a request for the page asks for.
#[derive(Clone)]
struct FindingsQuery {
    tab: FindingsTab,
    /// Empty for all repositories.
    path: String,
    /// The mildest severity that is listed; `None` lists all findings, and the images without any.
    severity: Option<Severity>,
    /// The id of a vulnerability, or a package.
    text: String,
    paging: Paging,
    /// Lists the images that could not be judged.
    is_unknown: bool,
    /// Whether the client may know of anything that runs.
    knows_workloads: bool,
}

impl FindingsQuery {
    fn of(request: &HttpRequest, knows_workloads: bool) -> Self {
        let tab = query(request, "tab").unwrap_or_default();
        let severity = query(request, "severity").unwrap_or_default();
        Self {
            tab: FindingsTab::ALL.into_iter().find(|one| one.key() == tab).unwrap_or(FindingsTab::Images),
            path: parse_path(limited(&query(request, "path").unwrap_or_default())),
            severity: Severity::ALL.into_iter().find(|one| one.to_string() == severity),
            text: limited(query(request, "search").unwrap_or_default().trim()).to_owned(),
            paging: Paging::of(request),
            is_unknown: query(request, "unknown").is_some(),
            knows_workloads,
        }
    }

    fn is_filtered(&self) -> bool {
        self.severity.is_some() || !self.text.is_empty()
    }

    /// The first page of a tab with the same filters.
    fn address(&self, tab: FindingsTab) -> String {
        let severity = self.severity.map(|severity| severity.to_string()).unwrap_or_default();
        let mut address = format!("/ui/vulnerabilities?tab={}", tab.key());
        for (name, value) in [("path", &self.path), ("severity", &severity), ("search", &self.text)] {
            if !value.is_empty() {
                address.push_str(&format!("&{name}={}", in_query(value)));
            }
        }
        address
    }
}

/// `GET /ui/vulnerabilities`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let view = View::of(&request)?;
    let knows_workloads = client.confined_to(Permission::Audit).is_none_or(|teams| !teams.is_empty());
    let asked = FindingsQuery::of(&request, knows_workloads);
    let is_only_running = asked.tab == FindingsTab::Running;
    if is_only_running && !knows_workloads {
        return Err(HttpError::forbidden("seeing what runs needs the permission audit, or owning a team"));
    }
    let in_use = node.workloads.images_in_use(&view, Patience::Page).await;
    let lead = match asked.tab {
        FindingsTab::Running => "What scans have found in the images that run in Kubernetes.",
        _ if in_use.is_some() => "What scans have found in all images that have a tag or run.",
        _ => "What scans have found in all images that have a tag.",
    };
    let body = if in_use.is_none() && is_only_running {
        let advice = html! { p {
            "Install Flotilla with its Helm chart, set " code { "kubeconfig" } " or add a reporter to see the findings of what runs."
        } };
        html! { (tabs(&asked)) (ui::empty(Icon::Server, "No Kubernetes cluster is connected", &advice)) }
    } else {
        let scope = SearchScope { freshness, path: asked.path.clone(), in_use, is_only_running };
        let wait = Patience::Page.for_index();
        node.index.search(&view, scope, wait, move |searcher| Ok(overview(searcher, &asked)?)).await?
    };
    let content = html! {
        (Heading { lead: Some(html! { (lead) }), ..Heading::new("Vulnerabilities") })
        (body)
    };
    Ok(Page { freshness, ..Page::new("Vulnerabilities", Section::Vulnerabilities, &client) }.show(&content))
}

/// The page below its heading.
fn overview(searcher: &Searcher<'_>, asked: &FindingsQuery) -> Result<Markup, StorageError> {
    let images = searcher.findings()?;
    let mut gaps = GapCounts::default();
    for gap in images.iter().filter_map(|image| image.gap.as_ref()) {
        gaps.add(gap.kind);
    }
    let severities = Severity::ALL.map(|wanted| searcher.severity_filter(|severity| severity == wanted));
    let mut filter = searcher.severity_filter(|severity| asked.severity.is_none_or(|mildest| severity <= mildest));
    let question = (!asked.text.is_empty()).then(|| Question::of_reports(&asked.text));
    if let Some(Ok(question)) = &question {
        filter = filter.and(&searcher.filter(question));
    }
    let list = match (&question, asked.tab) {
        (Some(Err(reason)), _) => Some(ui::note(Tone::Warning, format!("Nothing was searched: {reason}."))),
        (_, FindingsTab::Vulnerabilities) => lists::by_vulnerability(asked, &images, &filter),
        _ => lists::by_image(searcher, asked, &images, &filter, &severities)?,
    };
    let is_complete = gaps.sum() == 0 && searcher.warnings().is_empty();
    Ok(html! {
        @for warning in searcher.warnings() { (ui::note(Tone::Warning, format!("{}.", capitalized(warning)))) }
        @if gaps.sum() > 0 { (not_judged(asked, &gaps, images.len())) }
        (figures(&images, &severities, &gaps))
        (tabs(asked))
        (filters(asked))
        (list.unwrap_or_else(|| nothing(asked, images.len(), is_complete)))
        @if searcher.is_only_tagged() { p.muted { (Exposure::ONLY_TAGGED) } }
    })
}

fn not_judged(asked: &FindingsQuery, gaps: &GapCounts, total: usize) -> Markup {
    let tab = if asked.tab == FindingsTab::Running { asked.tab } else { FindingsTab::Images };
    ui::note(
        Tone::Warning,
        html! {
            (number(gaps.sum())) " of " (counted(total as u64, "image", "images"))
            " could not be judged, and may have other findings: " (gaps.in_words("a scan")) ". "
            @if asked.is_unknown {
                "They are listed below. " a href=(asked.address(tab)) { "Back to the findings" }
            } @else {
                a href={ (asked.address(tab)) "&unknown" } { "List them" }
            }
        },
    )
}

fn figures(images: &[ImageFindings<'_>], severities: &SeverityFilters, gaps: &GapCounts) -> Markup {
    let affected = images.iter().filter(|image| image.has_findings()).count() as u64;
    // Without any scan, a zero would look like good news.
    let is_known = gaps.sum() < images.len() as u64 || affected > 0;
    let figure = |value: u64| if is_known { number(value) } else { "–".to_owned() };
    let of_severity = |label: &str, severity: Severity| {
        let counts = Vec::from_iter(images.iter().map(|image| image.count(&severities[severity as usize])));
        let with_any = counted(counts.iter().filter(|count| **count > 0).count() as u64, "image", "images");
        let remark = if is_known { format!("in {with_any}") } else { "No scan is known".to_owned() };
        ui::stat(label, figure(counts.iter().sum()), remark)
    };

    let mut all = format!("of {}", number(images.len() as u64));
    let unverified = images.iter().filter(|image| image.is_unverified).count() as u64;
    if unverified > 0 {
        all.push_str(&format!(", {} with unverified scans", number(unverified)));
    }
    html! { div.stats {
        (of_severity("Critical findings", Severity::Critical))
        (of_severity("High findings", Severity::High))
        (ui::stat("Affected images", figure(affected), all))
        (ui::stat("Not judged", number(gaps.sum()), ""))
    } }
}

fn tabs(asked: &FindingsQuery) -> Markup {
    let shown = FindingsTab::ALL.into_iter().filter(|tab| asked.knows_workloads || *tab != FindingsTab::Running);
    let tabs = Vec::from_iter(shown.map(|tab| Tab::new(tab.name(), asked.address(tab))));
    ui::tabs("Views of the findings", &tabs, asked.tab.name())
}

fn filters(asked: &FindingsQuery) -> Markup {
    html! { form.filters method="get" action="/ui/vulnerabilities" role="search" aria-label="Findings" {
        input type="hidden" name="tab" value=(asked.tab.key());
        label {
            "CVE or package"
            input type="search" name="search" value=(asked.text) autocapitalize="none";
        }
        label {
            "Path"
            input type="text" name="path" value=(asked.path) placeholder="All paths" autocapitalize="none";
        }
        label {
            "Severity"
            select name="severity" {
                option value="" { "Any" }
                @for (severity, name) in SEVERITIES {
                    option value=(severity) selected[asked.severity == Some(severity)] { (name) }
                }
            }
        }
        button { "Filter" }
    } }
}

/// What stands in the place of a list without rows.
fn nothing(asked: &FindingsQuery, images: usize, is_complete: bool) -> Markup {
    if images == 0 {
        let title = if asked.path.is_empty() { "No images to show" } else { "No images in this path" };
        let advice = html! { p { "Findings appear here once the scanner runs, or a report is attached to an image." } };
        return ui::empty(Icon::Bug, title, &advice);
    }
    let title = if asked.is_filtered() { "No known finding matches" } else { "No known findings" };
    let advice = html! {
        p { @if is_complete { "Every image has a complete scan." } @else { "This is not an all-clear: see the warning above." } }
        @if !asked.text.is_empty() {
            p { "A package without findings is not listed here. " a href={ "/ui/search?q=" (in_query(&asked.text)) } { "Search for it" } }
        }
    };
    ui::empty(Icon::Bug, title, &advice)
}
