//! One search for repositories, tags and digests, and for the images with a vulnerability, a package, a commit, a layer or a base.

pub(super) mod names;
pub(super) mod terms;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::named_enum;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::addresses::in_query;
use super::affected::AnswerQuery;
use super::layout::{Page, Section};
use super::ui::{self, Heading, Icon, Tone};
use crate::admission::workloads::Patience;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::inspection::index::{Question, Searcher};
use names::NameSearch;
use terms::SearchTerms;

/// The most characters of a search. The name of an image with a host, a tag and a digest fits.
const TEXT_MAX: usize = 800;

/// What can be searched for, each with an example.
const EXAMPLES: [(&str, &str); 8] = [
    ("Words in a name or a description", "api payments"),
    ("The name of an image", "registry.example.com/payments/api:v1.4.0"),
    ("A tag", "v1.4"),
    ("The digest of a manifest or a layer, with at least 12 digits", "sha256:4f53cda18c2b"),
    ("A commit, with at least 7 digits", "2cab84f"),
    ("The whole id of a vulnerability", "CVE-2021-44228"),
    ("A package, with or without a version", "log4j-core@2.14"),
    ("A base image", "debian:12"),
];

named_enum! {
    /// A kind of result. Its name is the value of the parameter `only`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum ResultGroup {
        Digests = "digests",
        Layer = "layer",
        Commit = "commit",
        Repositories = "repositories",
        Tags = "tags",
        Base = "base",
        Reports = "reports",
    }
}

/// One search by one client.
struct RegistrySearch {
    view: View,
    text: String,
    terms: SearchTerms,
    /// Only this group is shown, on any of its pages.
    only: Option<ResultGroup>,
    asked: AnswerQuery,
}

/// The card of a group.
struct GroupCard {
    markup: Markup,
    has_results: bool,
    /// Whether it says something that matters even if other groups have results.
    is_expected: bool,
    is_complete: bool,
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
    let only = query(&request, "only").unwrap_or_default();
    let mut search = RegistrySearch {
        view: view.clone(),
        terms: SearchTerms::of(&text),
        text: text.clone(),
        only: ResultGroup::ALL.into_iter().find(|group| only == group.name()),
        asked: AnswerQuery::of(&request, node.consensus.now_ms()),
    };
    let lead = html! {
        "Results for “" (ui::abridged(&text)) "”"
        @if search.only.is_some() { ". " a href={ "/ui/search?q=" (in_query(&text)) } { "Show all kinds of results" } }
    };
    let results = node
        .search(&view, freshness, "", Patience::Page, move |searcher| {
            search.terms.keep_known_path(&search.view)?;
            Ok(search.results(searcher)?)
        })
        .await?;
    Ok(page.show(&html! {
        (Heading { lead: Some(lead), ..Heading::new("Search") })
        (results)
    }))
}

impl RegistrySearch {
    fn results(&self, searcher: &Searcher<'_>) -> Result<Markup, StorageError> {
        let mut cards = Vec::new();
        for group in ResultGroup::ALL.into_iter().filter(|group| self.only.is_none_or(|only| only == *group)) {
            cards.extend(self.card(searcher, group)?);
        }
        let has_results = cards.iter().any(|card| card.has_results);
        let is_nothing = !has_results && cards.iter().all(|card| card.is_complete && !card.is_expected);
        // A text can mean several things. Once one meaning has results, the others only matter if they may have some.
        cards.retain(|card| card.has_results || card.is_expected || (!card.is_complete && !has_results));
        cards.sort_by_key(|card| !card.has_results);
        let advice =
            html! { p { "Check the spelling, or use fewer words. The search covers the images that you may pull." } };
        Ok(html! {
            @if is_nothing { (ui::empty(Icon::Search, "Nothing found", &advice)) }
            @for card in &cards { (card.markup) }
            @if !has_results && self.only.is_none() { (examples()) }
        })
    }

    /// `None` if the text cannot have the meaning that the group is about.
    fn card(&self, searcher: &Searcher<'_>, group: ResultGroup) -> Result<Option<GroupCard>, StorageError> {
        let address = format!("/ui/search?q={}&only={}", in_query(&self.text), group.name());
        let names = NameSearch {
            searcher,
            view: &self.view,
            terms: &self.terms,
            address: &address,
            paging: &self.asked.paging,
        };
        let is_digest = self.terms.words.is_empty();
        let (title, question) = match group {
            ResultGroup::Digests => return names.digests(),
            ResultGroup::Repositories => return names.repositories(),
            ResultGroup::Tags => return names.tags(),
            ResultGroup::Layer => ("Images with this layer", Question::layer(&self.text)),
            ResultGroup::Commit => ("Images built from this commit", Question::commit(&self.text)),
            ResultGroup::Base => ("Images built on this base", Question::base(self.terms.image_name())),
            ResultGroup::Reports if is_digest => return Ok(None),
            ResultGroup::Reports => match Question::of_reports(&self.text) {
                Ok(question @ Question::Vulnerability(_)) => ("Images with this vulnerability", Ok(question)),
                Ok(question @ Question::Package(_)) => ("Images with this package", Ok(question)),
                Ok(question) => ("Images with this vulnerability or package", Ok(question)),
                Err(reason) => return Ok(Some(GroupCard::warning(&format!("No report was searched: {reason}.")))),
            },
        };
        let Ok(question) = question else { return Ok(None) };
        let judged = searcher.judge_all(&question)?;
        let found = &judged.counts;
        let has_results = found.affected_count() > 0;
        let is_expected = match &question {
            _ if self.only.is_some() => true,
            Question::Vulnerability(_) => true,
            // A repository may have the name of the package that somebody is worried about.
            Question::Package(_) | Question::Either(_) => !found.is_complete() && !self.text.contains([':', '/', ' ']),
            // Any word could be the name of a base.
            Question::Base(name) if name.pointer().is_none() && !has_results => return Ok(None),
            _ => false,
        };
        let advisory = html! { @if let Question::Vulnerability(id) = &question { (ui::advisory(id)) } };
        let markup = ui::card(title, &advisory, &self.asked.show(searcher, &question, &judged, &address)?);
        Ok(Some(GroupCard { markup, has_results, is_expected, is_complete: found.is_complete() }))
    }
}

impl GroupCard {
    fn warning(sentence: &str) -> Self {
        Self { markup: ui::note(Tone::Warning, sentence), has_results: false, is_expected: false, is_complete: false }
    }
}

fn examples() -> Markup {
    let list = html! { dl { @for (kind, example) in EXAMPLES {
        dt { (kind) }
        dd { code { (example) } }
    } } };
    ui::card("What you can search for", &html! {}, &list)
}
