//! One search for repositories, tags, digests, commits and vulnerabilities.

mod groups;
pub(super) mod terms;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::addresses::in_query;
use super::layout::{Page, Section};
use super::paths::repositories_in;
use super::ui::{self, Heading, Icon, Tone, counted, limited};
use super::vulnerabilities::images::{self, CoveredImage, ScanTally};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::inspection::{Examiner, ReadingEffort};
use groups::SearchedImages;
use terms::SearchTerms;

/// The most characters of a search. The name of an image with a host, a tag and a digest fits.
const TEXT_MAX: usize = 800;

/// What can be searched for, each with an example.
const EXAMPLES: [(&str, &str); 7] = [
    ("Words in a name or a description", "api payments"),
    ("The name of an image", "registry.example.com/payments/api:v1.4.0"),
    ("A tag", "v1.4"),
    ("A digest, with at least 12 digits", "sha256:4f53cda18c2b"),
    ("A commit, with at least 7 digits", "2cab84f"),
    ("The whole id of a vulnerability", "CVE-2021-44228"),
    ("A package with a vulnerability", "log4j-core"),
];

/// One search by one client.
#[derive(Clone)]
struct RegistrySearch {
    view: View,
    terms: SearchTerms,
    effort: ReadingEffort,
    /// The address of its page.
    address: String,
}

/// What a search has found in the repositories.
#[derive(Default)]
struct RegistryResults {
    /// Why there may be more.
    warnings: Vec<Markup>,
    vulnerability: Option<Markup>,
    other_groups: Vec<Markup>,
    /// How far a search for a commit goes.
    commit_remark: Option<Markup>,
}

/// `GET /ui/search`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let text = String::from_iter(query(&request, "q").unwrap_or_default().trim().chars().take(TEXT_MAX));
    let page = Page { freshness, search: &text, ..Page::new("Search", Section::Other, &client) };
    if text.is_empty() {
        let lead = html! { "Type into the field at the top, or press " kbd { "/" } " on any page." };
        return Ok(page.show(&html! {
            (Heading { lead: Some(lead), ..Heading::new("Search") })
            (examples())
        }));
    }

    let view = View::of(&request)?;
    let effort = images::effort(&request);
    let address = format!("/ui/search?q={}", in_query(&text));
    let search = RegistrySearch { view: view.clone(), terms: SearchTerms::of(&text), effort, address };
    let asked = search.clone();
    let found = node.inspector.examine(&view, effort, move |examiner| Ok(asked.in_repositories(examiner)?)).await?;
    let is_vulnerability = found.vulnerability.is_some();
    let mut running = None;
    if client.may(Permission::Audit, None) && (is_vulnerability || search.terms.commit.is_some()) {
        running = search.in_running(&node, is_vulnerability).await?;
    }

    let is_empty = !is_vulnerability && found.other_groups.is_empty();
    let lead = html! { "Results for “" bdi { (limited(&text)) } "”" };
    Ok(page.show(&html! {
        (Heading { lead: Some(lead), ..Heading::new("Search") })
        @for warning in &found.warnings { (warning) }
        @if let Some(group) = &found.vulnerability { (group) }
        @for group in &found.other_groups { (group) }
        @if is_empty { (nothing(found.warnings.is_empty())) }
        @if let Some(remark) = &found.commit_remark { (remark) }
        @if let Some(running) = &running { (running) }
        @if is_empty { (examples()) }
    }))
}

impl RegistrySearch {
    fn in_repositories(&self, examiner: &Examiner) -> Result<RegistryResults, StorageError> {
        let terms = &self.terms;
        let mut found = RegistryResults::default();
        let repositories = repositories_in(&self.view, "")?;
        if let Some(digest) = &terms.digest {
            let group = groups::digests(examiner, digest, &repositories, &mut found.warnings)?;
            found.other_groups.extend(group);
        }
        if terms.words.is_empty() {
            return Ok(found);
        }

        let releases = images::releases(examiner, repositories, self.effort)?;
        found.warnings.extend(self.warnings(&releases));
        let current = images::current(&releases);
        found.vulnerability = groups::vulnerability(terms, &current, SearchedImages::Releases, terms.is_advisory);
        if terms.commit.is_some() {
            found.other_groups.extend(groups::commits(terms, &releases, SearchedImages::Releases));
            found.commit_remark = Some(groups::without_commit(&releases, SearchedImages::Releases));
        }
        found.other_groups.extend(groups::repositories(terms, &releases));
        found.other_groups.extend(groups::tags(terms, &releases));
        found.other_groups.extend(groups::packages(terms, &current));
        Ok(found)
    }

    /// Searches what runs for a vulnerability, or else for a commit; `None` if no cluster is known.
    async fn in_running(self, node: &Node, is_vulnerability: bool) -> Result<Option<Markup>, HttpError> {
        let Some(in_use) = node.workloads.images_in_use(&self.view).await? else { return Ok(None) };
        let view = self.view.clone();
        let effort = self.effort;
        let read = node.inspector.examine(&view, effort, move |examiner| {
            let running = images::running(examiner, &self.view, &in_use, "", effort)?;
            let group = match is_vulnerability {
                true => groups::vulnerability(&self.terms, &running, SearchedImages::Running, true),
                false => groups::commits(&self.terms, &running, SearchedImages::Running),
            };
            Ok(Some(html! {
                (images::cluster_warnings(&in_use))
                (ScanTally::of(&running).cut_short(&self.address))
                @if let Some(group) = &group { (group) }
                @if !is_vulnerability { (groups::without_commit(&running, SearchedImages::Running)) }
            }))
        });
        read.await
    }

    /// Why the search may have missed something in these releases.
    fn warnings(&self, releases: &[CoveredImage]) -> Vec<Markup> {
        let mut warnings = Vec::new();
        let tally = ScanTally::of(releases);
        if tally.unread > 0 {
            warnings.push(tally.cut_short(&self.address));
        }
        let read = || releases.iter().filter_map(|image| image.synopsis.as_deref());
        let crowded = read().filter(|synopsis| synopsis.has_more_tags).count() as u64;
        if crowded > 0 && !self.terms.is_advisory {
            let subject = counted(crowded, "repository has", "repositories have");
            warnings.push(ui::note(Tone::Warning, format!("{subject} too many tags to search them all.")));
        }
        let partly_read = read().filter(|synopsis| synopsis.is_partly_read).count() as u64;
        if partly_read > 0 {
            let subject = counted(partly_read, "release", "releases");
            warnings.push(ui::note(Tone::Warning, format!("{subject} could only be read in part.")));
        }
        warnings
    }
}

fn nothing(is_complete: bool) -> Markup {
    let title = if is_complete { "Nothing found" } else { "Nothing found so far" };
    let advice = html! { p { "Check the spelling, or use fewer words. The search covers the repositories that you may pull from." } };
    ui::empty(Icon::Search, title, &advice)
}

fn examples() -> Markup {
    let list = html! { dl { @for (kind, example) in EXAMPLES {
        dt { (kind) }
        dd { code { (example) } }
    } } };
    ui::card("What you can search for", &html! {}, &list)
}
