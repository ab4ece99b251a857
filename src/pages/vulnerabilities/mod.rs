//! The findings of each repository's current images and, for auditors, of what runs.

pub(super) mod images;
mod lists;

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::addresses::{self, in_query};
use super::layout::{Page, Section};
use super::paths::repositories_in;
use super::ui::{self, Heading, Icon, Tab, counted, limited, number};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::inspection::ReadingEffort;
use crate::trust::scans::Severity;
use images::{CoveredImage, ScanTally};

/// The choices of the filter for severities.
const SEVERITIES: [(Severity, &str); 4] = [
    (Severity::Critical, "Critical"),
    (Severity::High, "High or worse"),
    (Severity::Medium, "Medium or worse"),
    (Severity::Low, "Low or worse"),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum FindingsTab {
    Repositories,
    Vulnerabilities,
    Running,
}

impl FindingsTab {
    const ALL: [Self; 3] = [Self::Repositories, Self::Vulnerabilities, Self::Running];

    /// Its value in the parameter `tab`.
    fn key(self) -> &'static str {
        match self {
            Self::Repositories => "repositories",
            Self::Vulnerabilities => "vulnerabilities",
            Self::Running => "running",
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Repositories => "By repository",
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
    /// A part of a name, an id or a package.
    text: String,
    skipped: usize,
    may_audit: bool,
}

impl FindingsQuery {
    fn of(request: &HttpRequest, may_audit: bool) -> Self {
        let tab = query(request, "tab").unwrap_or_default();
        let severity = query(request, "severity").unwrap_or_default();
        Self {
            tab: FindingsTab::ALL.into_iter().find(|one| one.key() == tab).unwrap_or(FindingsTab::Repositories),
            path: limited(query(request, "path").unwrap_or_default().trim().trim_matches('/')).to_lowercase(),
            severity: Severity::ALL.into_iter().find(|one| one.to_string() == severity),
            text: limited(query(request, "search").unwrap_or_default().trim()).to_owned(),
            skipped: addresses::skipped(request),
            may_audit,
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
    let asked = FindingsQuery::of(&request, client.may(Permission::Audit, None));
    let effort = images::effort(&request);
    let lead = match asked.tab {
        FindingsTab::Running => "What scans have found in the images that run in Kubernetes.",
        _ if asked.may_audit => {
            "What scans have found in the newest release, the tag latest and the last push of each repository, and in what runs."
        }
        _ => "What scans have found in the newest release, the tag latest and the last push of each repository.",
    };
    let body = match asked.tab {
        FindingsTab::Running => of_running(&node, &view, asked, effort).await?,
        _ => of_releases(&node, &view, asked, effort).await?,
    };
    let content = html! {
        (Heading { lead: Some(html! { (lead) }), ..Heading::new("Vulnerabilities") })
        (body)
    };
    Ok(Page { freshness, ..Page::new("Vulnerabilities", Section::Vulnerabilities, &client) }.show(&content))
}

async fn of_releases(
    node: &Node,
    view: &View,
    asked: FindingsQuery,
    effort: ReadingEffort,
) -> Result<Markup, HttpError> {
    let in_use = if asked.may_audit { node.workloads.images_in_use(view).await? } else { None };
    let in_use = in_use.unwrap_or_default();
    let seen = view.clone();
    let read = node.inspector.examine(view, effort, move |examiner| {
        let running = images::running(examiner, &seen, &in_use, &asked.path, effort)?;
        let releases = images::releases(examiner, repositories_in(&seen, &asked.path)?, effort)?;
        let mut all = images::current(&releases);
        images::add_others(&mut all, running);
        Ok(html! { (images::cluster_warnings(&in_use)) (overview(&asked, &all)) })
    });
    read.await
}

async fn of_running(
    node: &Node,
    view: &View,
    asked: FindingsQuery,
    effort: ReadingEffort,
) -> Result<Markup, HttpError> {
    let Some(in_use) = node.workloads.images_in_use(view).await? else {
        let advice = html! { p {
            "Install Flotilla with its Helm chart, set " code { "kubeconfig" } " or add a reporter to see the findings of what runs."
        } };
        return Ok(html! {
            (tabs(&asked))
            (ui::empty(Icon::Server, "No Kubernetes cluster is connected", &advice))
        });
    };
    let seen = view.clone();
    let read = node.inspector.examine(view, effort, move |examiner| {
        let running = images::running(examiner, &seen, &in_use, &asked.path, effort)?;
        Ok(html! {
            (images::cluster_warnings(&in_use))
            (overview(&asked, &running))
        })
    });
    read.await
}

/// The page below its heading. This goes through all findings, so it belongs on a blocking thread.
fn overview(asked: &FindingsQuery, images: &[CoveredImage]) -> Markup {
    let tally = ScanTally::of(images);
    let list = match asked.tab {
        FindingsTab::Vulnerabilities => lists::by_vulnerability(asked, images),
        FindingsTab::Repositories | FindingsTab::Running => lists::by_image(asked, images),
    };
    html! {
        (tally.cut_short(&asked.address(asked.tab)))
        (figures(images, &tally))
        (tabs(asked))
        (filters(asked))
        (list.unwrap_or_else(|| nothing(asked, &tally)))
    }
}

/// How many findings of a severity there are, and in how many images.
#[derive(Default, Clone, Copy)]
struct SeverityTotal {
    findings: u64,
    images: u64,
}

fn figures(images: &[CoveredImage], tally: &ScanTally) -> Markup {
    let mut totals = [SeverityTotal::default(); Severity::ALL.len()];
    let mut affected = 0;
    for image in images {
        let counts = lists::count(image.findings());
        affected += u64::from(counts.iter().any(|count| *count > 0));
        for (total, count) in totals.iter_mut().zip(counts) {
            total.findings += count;
            total.images += u64::from(count > 0);
        }
    }
    // Without any scan, a zero would look like good news.
    let is_known = tally.scanned > 0 || affected > 0;
    let figure = |value: u64| if is_known { number(value) } else { "–".to_owned() };
    let of_severity = |label: &str, severity: Severity| {
        let total = totals[severity as usize];
        let remark = if is_known {
            format!("in {}", counted(total.images, "image", "images"))
        } else {
            "No scan is known".to_owned()
        };
        ui::stat(label, figure(total.findings), remark)
    };

    let mut all = format!("of {}", number(tally.total()));
    if tally.unverified > 0 {
        all.push_str(&format!(", {} with unverified scans", number(tally.unverified)));
    }
    let incomplete = match tally.incomplete {
        0 => String::new(),
        count => format!("{} more without a complete scan", number(count)),
    };
    html! { div.stats {
        (of_severity("Critical findings", Severity::Critical))
        (of_severity("High findings", Severity::High))
        (ui::stat("Affected images", figure(affected), all))
        (ui::stat("Not scanned", number(tally.unscanned), incomplete))
        (ui::stat("Not read yet", number(tally.unread), if tally.unread > 0 { "Reload to read more" } else { "" }))
    } }
}

fn tabs(asked: &FindingsQuery) -> Markup {
    let shown = FindingsTab::ALL.into_iter().filter(|tab| asked.may_audit || *tab != FindingsTab::Running);
    let tabs = Vec::from_iter(shown.map(|tab| Tab::new(tab.name(), asked.address(tab))));
    ui::tabs("Views of the findings", &tabs, asked.tab.name())
}

fn filters(asked: &FindingsQuery) -> Markup {
    html! { form.filters method="get" action="/ui/vulnerabilities" role="search" aria-label="Findings" {
        input type="hidden" name="tab" value=(asked.tab.key());
        label {
            "Name, CVE or package"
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
fn nothing(asked: &FindingsQuery, tally: &ScanTally) -> Markup {
    if tally.total() == 0 {
        let title = if asked.path.is_empty() { "No images to show" } else { "No images in this path" };
        let advice = html! { p { "Findings appear here once the scanner runs, or a report is attached to an image." } };
        return ui::empty(Icon::Bug, title, &advice);
    }
    let title = if asked.is_filtered() { "No known finding matches" } else { "No known findings" };
    let advice = html! { p {
        @if tally.unknown() == 0 { "Every image has a complete scan. " }
        (tally.caveats())
    } };
    ui::empty(Icon::Bug, title, &advice)
}
