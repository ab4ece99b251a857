//! Searches the names of things: repositories, tags and digests.

use std::cmp::Reverse;
use std::collections::HashSet;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::GroupCard;
use super::terms::{RepositoryRank, SearchTerms};
use crate::pages::addresses::{of_image, of_repository, of_tags};
use crate::pages::paging::{ListPage, Paging};
use crate::pages::ui::{self, Icon, Tone, counted};
use crate::registry::view::{Repository, View};
use crate::trust::inspection::index::Searcher;
use crate::values::version::TagByVersion;

/// How many tags of a manifest are shown.
const TAGS_MAX: usize = 5;

/// The most tags that a search lists, apart from exact matches.
const PARTIAL_MATCHES_MAX: usize = 100_000;

/// A tag that has the words.
struct FoundTag<'a> {
    is_exact: bool,
    repository: &'a Repository,
    tag: Tag,
}

/// Each method gives `None` if the text cannot be such a name.
pub(super) struct NameSearch<'a> {
    pub(super) searcher: &'a Searcher<'a>,
    pub(super) view: &'a View,
    pub(super) terms: &'a SearchTerms,
    /// The address of the group's first page.
    pub(super) address: &'a str,
    pub(super) paging: &'a Paging,
}

impl NameSearch<'_> {
    /// A card with one page of results. `warning` says why there may be more.
    fn card(&self, title: &str, page: &ListPage, head: &Markup, rows: &[Markup], warning: Option<&str>) -> GroupCard {
        let total = page.total();
        let all = counted(total as u64, "result", "results");
        let content = html! {
            @if let Some(warning) = warning { (ui::note(Tone::Warning, warning)) }
            @if !rows.is_empty() { (ui::flowing_table(title, head, &html! { @for row in rows { (row) } })) }
            (page.pager(self.address, "results"))
        };
        let markup = ui::card(title, &html! { small { (all) } }, &content);
        GroupCard { markup, has_results: total > 0, is_expected: false, is_complete: warning.is_none() }
    }

    /// The repositories with the words in their names or descriptions.
    pub(super) fn repositories(&self) -> Result<Option<GroupCard>, StorageError> {
        if self.terms.words.is_empty() {
            return Ok(None);
        }
        let (described, is_complete) = described(self.searcher, self.terms)?;
        let mut found = Vec::new();
        for repository in self.view.repositories_in("")? {
            let by_description = described.contains(repository.name()).then_some(RepositoryRank::Description);
            if let Some(rank) = self.terms.rank(repository.name().as_str(), "").or(by_description) {
                found.push((rank, repository));
            }
        }
        found.sort_by_key(|(rank, _)| *rank);
        let page = self.paging.find(&found, |(rank, repository)| (*rank, repository.to_string()));
        let rows = Vec::from_iter(page.rows(&found).iter().map(|(_, repository)| self.repository_row(repository)));
        let head = html! { th { "Repository" } th { "Newest release" } };
        let warning = (!is_complete).then_some("Not all descriptions could be searched.");
        Ok(Some(self.card("Repositories", &page, &head, &rows, warning)))
    }

    fn repository_row(&self, repository: &Repository) -> Markup {
        let examiner = self.searcher.examiner;
        let read = examiner.release(repository);
        let release = read.as_ref().ok().and_then(Option::as_ref);
        let about = release.map(|(_, record)| self.searcher.about(repository.name(), record.digest));
        let (artifact, description) = about.unwrap_or_default();
        let name = html! {
            a href=(of_repository(repository)) { (repository.name().as_str()) }
            @if !description.is_empty() { small { (ui::abridged(description)) } }
        };
        html! { tr {
            td.name { (ui::named(Icon::of(&artifact), &name)) }
            td.wrap {
                @if let Some((tag, _)) = release { (ui::tag(tag.as_str(), &of_image(repository, tag))) }
                @if read.is_err() { (ui::badge(Tone::Warning, None, "Cannot be read")) }
            }
        } }
    }

    /// The tags with the words. Exact matches come first, and the highest versions of each repository.
    pub(super) fn tags(&self) -> Result<Option<GroupCard>, StorageError> {
        if self.terms.words.is_empty() {
            return Ok(None);
        }
        let repositories = self.view.repositories_in("")?;
        let mut exact = Vec::new();
        let mut others = Vec::new();
        let mut warning = None;
        for repository in &repositories {
            let Some(wanted) = self.terms.tag_words(repository.name().as_str()) else { continue };
            let tagged = self.searcher.examiner.images_by_tags(repository);
            if !tagged.as_ref().is_ok_and(|tagged| tagged.is_complete) {
                warning = Some("Some repositories have tags that could not be searched.");
            }
            let mut found = Vec::new();
            for tag in tagged.iter().flat_map(|tagged| &tagged.images).flat_map(|image| &image.tags) {
                match wanted.find(tag.as_str()) {
                    Some(false) if others.len() + found.len() >= PARTIAL_MATCHES_MAX => {
                        warning = Some("There are too many tags to list them all. Add a word, such as the repository.");
                    }
                    Some(is_exact) => found.push(FoundTag { is_exact, repository, tag: tag.clone() }),
                    None => {}
                }
            }
            found.sort_by_cached_key(|one| Reverse(TagByVersion::of(one.tag.as_str())));
            for one in found {
                if one.is_exact { exact.push(one) } else { others.push(one) }
            }
        }
        let mut found = exact;
        found.append(&mut others);
        let page = self.paging.find(&found, |one| {
            (!one.is_exact, one.repository.to_string(), Reverse(TagByVersion::of(one.tag.as_str())))
        });
        let rows = Vec::from_iter(page.rows(&found).iter().map(tag_row));
        let head = html! { th { "Repository" } th { "Tag" } };
        Ok(Some(self.card("Tags", &page, &head, &rows, warning)))
    }

    /// The manifests whose digests begin like the text.
    pub(super) fn digests(&self) -> Result<Option<GroupCard>, StorageError> {
        let Some(digest) = &self.terms.digest else { return Ok(None) };
        let (found, is_complete) = self.view.manifests_beginning("", digest)?;
        let page = self.paging.find(&found, |(repository, _)| repository.to_string());
        let shown = page.rows(&found).iter();
        let rows = shown.map(|(repository, digest)| digest_row(repository, digest)).collect::<Result<Vec<_>, _>>()?;
        let head = html! { th { "Repository" } th { "Digest" } th { "Tags" } };
        let warning = (!is_complete).then_some("Some repositories could not be searched for this digest.");
        Ok(Some(self.card("Digests", &page, &head, &rows, warning)))
    }
}

/// The repositories whose newest release has the words that their names lack in its description, and whether all descriptions
/// were known.
pub(in crate::pages) fn described(
    searcher: &Searcher<'_>,
    terms: &SearchTerms,
) -> Result<(HashSet<RepositoryName>, bool), StorageError> {
    searcher.described(|name, description| terms.rank(name.as_str(), description) == Some(RepositoryRank::Description))
}

fn tag_row(FoundTag { repository, tag, .. }: &FoundTag<'_>) -> Markup {
    html! { tr {
        td.name { a href=(of_repository(repository)) { (repository.name().as_str()) } }
        td.wrap { (ui::tag(tag.as_str(), &of_image(repository, tag))) }
    } }
}

fn digest_row(repository: &Repository, digest: &Digest) -> Result<Markup, StorageError> {
    let tags = repository.tags_of(digest, None, TAGS_MAX)?;
    Ok(html! { tr {
        td.name { a href=(of_repository(repository)) { (repository.name().as_str()) } }
        td { a href=(of_image(repository, digest)) { (ui::short(&digest.to_string())) } }
        td.wrap { span.row {
            @for tag in &tags { (ui::tag(tag.as_str(), &of_image(repository, tag))) }
            @if tags.is_empty() { small { "No tag" } }
            @if tags.len() == TAGS_MAX { small { a href=(of_tags(repository, digest)) { "All tags" } } }
        } }
    } })
}
