//! The page of a repository: its tags, and those that were deleted.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse};
use bytesize::ByteSize;
use flotilla_raft::paging;
use flotilla_raft::{Tag, TagRecord, TagVersion};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{
    Live, NOW, Page, ROWS, address, ago, ago_at, breadcrumbs, by, host, is_plain, limited, login, pager, rules, short,
    skipped, source_link, trust,
};
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::guard::Guard;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::image::Artifact;
use crate::registry::oci::extract::encoded;
use crate::registry::view::{Repository, View};
use crate::trust::inspection::{ImageSummary, Inspection, Wanted, WantedRows};
use crate::values::version::Version;

/// How many tags are read at a time, and how often. Others are missing from the page.
const TAGS_READ: usize = 1000;
const READS_MAX: usize = 100;

/// How long the page may read reports. Those that it does not get to are read for the next update.
const REPORTS_WITHIN: Duration = Duration::from_millis(1500);

/// The first two platforms, and how many more there are.
fn platforms(names: &[String]) -> Markup {
    let more = names.len().saturating_sub(2);
    html! {
        span.short title=(limited(&names.join(", "))) {
            (limited(&names[..names.len() - more].join(", "))) @if more > 0 { " and " (more) " more" }
        }
    }
}

/// Which tags a request asks for.
#[derive(Clone)]
struct TagQuery {
    search: String,
    by_version: bool,
    /// Whether it is for the tags of attachments instead of the others.
    of_attachments: bool,
    skipped: usize,
}

/// The tags on a page.
#[derive(Default)]
struct TagPage {
    tags: Vec<(Tag, TagRecord)>,
    /// The number of tags on all pages.
    total: usize,
    /// How many tags were left out because they belong to attachments.
    attachments: usize,
}

impl TagQuery {
    /// The newest or the highest come first.
    fn read(&self, repository: &Repository) -> Result<TagPage, StorageError> {
        let mut first = BinaryHeap::new();
        let mut page = TagPage::default();
        let read = |last: Option<&(Tag, TagRecord)>| repository.tag_records(last.map(|(tag, _)| tag), TAGS_READ);
        for tags in paging::pages(read).take(READS_MAX) {
            for (tag, record) in tags?.into_iter().filter(|(tag, _)| tag.as_str().contains(&self.search)) {
                if repository.images().is_attachment_tag(&tag, &record.digest)? != self.of_attachments {
                    page.attachments += usize::from(!self.of_attachments);
                    continue;
                }
                page.total += 1;
                first.push((Reverse((self.by_version.then(|| Version::of(tag.as_str())), record.time_ms)), tag));
                if first.len() > self.skipped + ROWS {
                    first.pop();
                }
            }
        }
        for (_, tag) in first.into_sorted_vec().into_iter().skip(self.skipped) {
            // It may have been deleted since it was listed.
            page.tags.extend(repository.tag(&tag)?.map(|record| (tag, record)));
        }
        Ok(page)
    }
}

/// The tags of a repository.
pub(super) async fn show(
    node: &Node,
    guard: &Guard,
    request: &HttpRequest,
    repository: Repository,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let view = View::of(request)?;
    let asked = TagQuery {
        search: query(request, "search").unwrap_or_default().trim().to_owned(),
        by_version: query(request, "sort").is_some_and(|order| order == "version"),
        of_attachments: query(request, "attachments").is_some(),
        skipped: skipped(request),
    };
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let listed = repository.clone();
    let wanted = asked.clone();
    let seen = view.clone();
    let users = node.workloads.users(&view, repository.name(), true).await;
    let read = node.inspector.examine(&view, REPORTS_WITHIN, move |examiner| {
        if !listed.exists()? {
            let folder = format!("{listed}/");
            return Ok(Err(seen.catalog(Some(&folder), 1)?.iter().any(|name| name.as_str().starts_with(&folder))));
        }
        let page = wanted.read(&listed)?;
        let mut rows = Vec::<(Tag, Inspection)>::new();
        for (tag, TagRecord { digest, .. }) in &page.tags {
            let mut found = examiner.inspect(&listed, Some(tag), *digest, Wanted::Newest, &WantedRows::default())?;
            users.add_to(&mut found, &listed.images().versions_in_pods(*digest)?);
            rows.push((tag.clone(), found));
        }
        let newest =
            rows.iter().find(|(_, found)| found.blocked.is_none() && wanted.skipped == 0 && !wanted.of_attachments);
        let newest =
            newest.map(|(tag, found)| ImageSummary::of(&listed, &found.digest).map(|it| (tag.clone(), it.artifact)));
        let newest: Option<(Tag, Artifact)> = newest.transpose()?;
        Ok(Ok((page, rows, newest, examiner.about_repository(&listed)?)))
    });
    let (TagPage { total, attachments, .. }, rows, newest, about) = match read.await? {
        Ok(read) => read,
        Err(true) if repository.name().as_str().contains('/') => {
            return Ok(login::see(&format!("/?search={repository}/")).finish());
        }
        Err(true) => return Ok(login::see(&format!("/?path={repository}")).finish()),
        Err(false) => return Err(freshness.missing(HttpError::not_found(Code::NameUnknown, "no such repository"))),
    };
    let now_ms = node.consensus.now_ms();
    let host = host(request).await?;
    let TagQuery { search, by_version, of_attachments, skipped } = asked;
    let own = format!(
        "/ui/repositories/{repository}?search={}{}",
        encoded(&search),
        if of_attachments { "&attachments=" } else { "" }
    );
    let other_pages = format!("{own}{}&skip=", if by_version { "&sort=version" } else { "" });
    let rules = rules::of_repository(node, guard, view, repository.name().clone()).await?;
    let content = html! {
        (breadcrumbs(&repository, false))
        h1 { (repository) @if let Some(about) = &about { " " span.kind { (about.artifact.kind()) } } }
        @if let Some(about) = about.filter(|about| !about.description.is_empty() || !about.source.is_empty()) { p.lead {
            bdi { (about.description) } @if !about.source.is_empty() { " " (source_link(&about.source)) }
        } }
        @if total > ROWS || !search.is_empty() {
            form.search method="get" role="search" {
                input type="search" name="search" value=(search) placeholder="Find a tag" aria-label="Find a tag";
                button { "Search" }
            }
        }
        @if !rows.is_empty() {
            @if let Some((tag, artifact)) = newest { pre { code { (artifact.pull(&format!("{host}/{repository}:{tag}"), is_plain(request))) } } }
            div.scroll { table.tags {
                thead { tr {
                    th aria-sort=[by_version.then_some("descending")] { a href={ (own) "&sort=version" } title="Sort as versions" { "Tag" } }
                    th.minor { "Platforms" } th.number { "Size" }
                    th aria-sort=[(!by_version).then_some("descending")] { a href=(own) { "Pushed" } }
                    th.minor { "Digest" }
                } }
                @for (tag, image) in &rows { tbody {
                    tr {
                        td.name { a href=(address(&repository, tag)) { (tag) } @if image.blocked.is_some() { " " strong.alarming { "blocked" } } }
                        td.minor { (platforms(&image.platforms)) }
                        td.number { (image.bytes.map_or("–".to_owned(), |bytes| ByteSize(bytes).to_string())) }
                        td { (ago_at(now_ms, &image.pushed)) (by(&client, &image.pushed_by)) }
                        td.minor { (short(&image.digest.to_string())) }
                    }
                    @if !of_attachments { tr { td colspan="5" { (trust::briefs(image, now_ms)) } } }
                } }
            } }
            @if total > ROWS { p.count { @if total >= TAGS_READ * READS_MAX { "At least " } (total) " tags" } }
        } @else if !search.is_empty() {
            p {
                "No tag contains “" (search) "”."
                @if search.parse::<Tag>().is_ok() { " " a href=(address(&repository, &search)) { "Was it deleted?" } }
            }
        } @else if total > 0 {
            p { "There are no more tags." }
        } @else {
            p { "No tags. Images without a tag can still be pulled by their digest." }
        }
        (pager(&other_pages, skipped, ROWS, total > skipped + ROWS))
        p.pager {
            a href={ "/ui/repositories/" (repository) "?deleted" } { "Deleted tags" }
            @if attachments > 0 { a href={ (own) "&attachments=" } { "Tags of attachments (" (attachments) ")" } }
        }
        (rules)
    };
    Ok(Page { title: repository.name().as_str(), client: &client, freshness, live }.show(&content))
}

/// The tags of a repository that were deleted and can be restored, in alphabetical order.
pub(super) async fn deleted(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let first = query(request, "deleted").and_then(|tag| tag.parse::<Tag>().ok());
    let listed = repository.clone();
    let read = blocking_http(move || Ok::<_, StorageError>((listed.exists()?, deleted_tags(&listed, first)?)));
    let (exists, Deleted { tags, next }) = read.await?;
    if !exists && tags.is_empty() {
        return Err(freshness.missing(HttpError::not_found(Code::NameUnknown, "no such repository")));
    }
    let now_ms = node.consensus.now_ms();
    let content = html! {
        (breadcrumbs(&repository, true))
        h1 { "Deleted tags" }
        @if tags.is_empty() { p { "None that can be restored." } } @else {
            div.scroll { table {
                thead { tr { th { "Tag" } th { "Deleted" } } }
                tbody { @for (tag, version) in &tags { tr {
                    td.name { a href=(address(&repository, tag)) { (tag) } }
                    td { (ago(now_ms, version.time_ms)) (by(&client, &version.actor)) }
                } } }
            } }
        }
        @if let Some(next) = next { p { a href={ "/ui/repositories/" (repository) "?deleted=" (next) } { "Next page" } } }
    };
    Ok(Page { title: "Deleted tags", client: &client, freshness, live }.show(&content))
}

/// A page of deleted tags.
struct Deleted {
    tags: Vec<(Tag, TagVersion)>,
    /// The tag after which the next page begins.
    next: Option<Tag>,
}

/// About [`ROWS`] deleted tags after another one.
fn deleted_tags(repository: &Repository, mut after: Option<Tag>) -> Result<Deleted, StorageError> {
    let mut deleted = Vec::new();
    for _ in 0..READS_MAX {
        let tags = repository.tags_at(NOW, after.as_ref(), ROWS)?;
        let Some((last, _)) = tags.last() else { return Ok(Deleted { tags: deleted, next: None }) };
        after = Some(last.clone());
        for (tag, _) in tags.into_iter().filter(|(_, digest)| digest.is_none()) {
            if let Some((_, version)) = repository.tag_history(&tag, None, 1)?.pop() {
                deleted.push((tag, version));
            }
        }
        if deleted.len() >= ROWS {
            break;
        }
    }
    Ok(Deleted { tags: deleted, next: after })
}
