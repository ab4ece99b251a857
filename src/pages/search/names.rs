//! Searches the names of things: repositories, tags and digests.

use std::collections::HashSet;

use flotilla_raft::{RepositoryName, Tag};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::GroupCard;
use super::terms::{RepositoryRank, SearchTerms};
use crate::pages::addresses::{ROWS, of_image, of_repository};
use crate::pages::affected::pager;
use crate::pages::ui::{self, Icon, Tone, counted, limited};
use crate::registry::view::{Repository, View};
use crate::trust::inspection::index::Searcher;

/// How many tags of a manifest are shown.
const TAGS_MAX: usize = 5;

/// Each method gives `None` if the text cannot be such a name.
pub(super) struct NameSearch<'a> {
    pub(super) searcher: &'a Searcher<'a>,
    pub(super) view: &'a View,
    pub(super) terms: &'a SearchTerms,
    /// The address of the group's first page.
    pub(super) address: &'a str,
    pub(super) skipped: usize,
}

impl NameSearch<'_> {
    /// A card with one page of `total` results. `warning` says why there may be more.
    fn card(&self, title: &str, total: usize, head: &Markup, rows: &[Markup], warning: Option<&str>) -> GroupCard {
        let all = counted(total as u64, "result", "results");
        let content = html! {
            @if let Some(warning) = warning { (ui::note(Tone::Warning, warning)) }
            @if !rows.is_empty() { (ui::flowing_table(title, head, &html! { @for row in rows { (row) } })) }
            @if total > ROWS { (pager(self.address, self.skipped, total as u64, &all)) }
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
        let shown = found.iter().skip(self.skipped).take(ROWS);
        let rows = Vec::from_iter(shown.map(|(_, repository)| self.repository_row(repository)));
        let head = html! { th { "Repository" } th { "Newest release" } };
        let warning = (!is_complete).then_some("Some images are not indexed, so their descriptions were not searched.");
        Ok(Some(self.card("Repositories", found.len(), &head, &rows, warning)))
    }

    fn repository_row(&self, repository: &Repository) -> Markup {
        let examiner = self.searcher.examiner;
        // The searcher has a warning for each repository whose tags cannot be read.
        let release = examiner.release(repository).unwrap_or_default();
        let about = release.as_ref().map(|(_, record)| self.searcher.about(repository.name(), record.digest));
        let (artifact, description) = about.unwrap_or_default();
        let name = html! {
            a href=(of_repository(repository)) { (repository.name().as_str()) }
            @if !description.is_empty() { small { bdi { (limited(description)) } } }
        };
        html! { tr {
            td.name { (ui::named(Icon::of(&artifact), &name)) }
            td.wrap { @if let Some((tag, _)) = &release { (ui::tag(tag.as_str(), &of_image(repository, tag))) } }
        } }
    }

    /// The tags with the words. Exact matches come first, and the highest versions of each repository.
    pub(super) fn tags(&self) -> Result<Option<GroupCard>, StorageError> {
        if self.terms.words.is_empty() {
            return Ok(None);
        }
        let mut exact = Vec::new();
        let mut others = Vec::new();
        let mut total = 0;
        let mut is_complete = true;
        for repository in self.view.repositories_in("")? {
            let Some(wanted) = self.terms.tag_words(repository.name().as_str()) else { continue };
            let Ok(tagged) = self.searcher.examiner.images_by_tags(&repository) else {
                is_complete = false;
                continue;
            };
            is_complete &= tagged.is_complete;
            let mut images = Vec::from_iter(&tagged.images);
            images.sort_unstable_by_key(|image| image.place_by_version);
            for tag in images.into_iter().flat_map(|image| &image.tags) {
                let Some(is_exact) = wanted.find(tag.as_str()) else { continue };
                total += 1;
                let list = if is_exact { &mut exact } else { &mut others };
                if list.len() < self.skipped + ROWS {
                    list.push((repository.name().clone(), tag.clone()));
                }
            }
        }
        let rows = Vec::from_iter(exact.iter().chain(&others).skip(self.skipped).take(ROWS).map(tag_row));
        let head = html! { th { "Repository" } th { "Tag" } };
        let warning = (!is_complete).then_some("Some repositories have tags that could not be searched.");
        Ok(Some(self.card("Tags", total, &head, &rows, warning)))
    }

    /// The manifests whose digests begin like the text.
    pub(super) fn digests(&self) -> Result<Option<GroupCard>, StorageError> {
        let Some(digest) = &self.terms.digest else { return Ok(None) };
        let (found, is_complete) = self.view.manifests_beginning("", digest)?;
        let shown = found.iter().skip(self.skipped).take(ROWS);
        let rows = shown.map(|(repository, digest)| digest_row(repository, digest)).collect::<Result<Vec<_>, _>>()?;
        let head = html! { th { "Repository" } th { "Digest" } th { "Tags" } };
        let warning = (!is_complete).then_some("Some repositories could not be searched for this digest.");
        Ok(Some(self.card("Digests", found.len(), &head, &rows, warning)))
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

fn tag_row((repository, tag): &(RepositoryName, Tag)) -> Markup {
    html! { tr {
        td.name { a href=(of_repository(repository)) { (repository.as_str()) } }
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
        } }
    } })
}
