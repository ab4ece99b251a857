//! The list of repositories, and the tags of one.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::UNIX_EPOCH;

use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use flotilla_raft::{RepositoryName, Tag, TagRecord, TagVersion};
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::image::Summary;
use super::{Live, NOW, Page, address, ago, by, host, is_plain, limited, pager, rules, short};
use crate::access::Client;
use crate::api::cluster;
use crate::api::repositories::{SizedRepository, Sort, first_by};
use crate::api::status::Verdict;
use crate::documents::access::Permission;
use crate::escape;
use crate::http::error::{Code, HttpError, blocking_http};
use crate::http::guard::Guard;
use crate::http::request::{client, query};
use crate::http::view::{Repository, View};
use crate::node::Node;
use crate::oci::extract::encoded;

/// How many rows a page has.
const ROWS: usize = 100;

/// How many tags are read at a time, and how often. Others are missing from the page.
const TAGS_READ: usize = 1000;
const READS_MAX: usize = 100;

/// The image that a new user is invited to copy.
const FIRST: &str = "library/alpine";

/// The columns of the list, with their names in the parameter `sort`.
const COLUMNS: [(Sort, &str, &str); 4] = [
    (Sort::Name, "name", "Repository"),
    (Sort::Size, "size", "Size"),
    (Sort::Growth, "growth", "Growth since yesterday"),
    (Sort::Pushed, "pushed", "Last push"),
];

/// How many repositories the last page may come after. Finding them takes memory.
const SKIPPED_MAX: usize = 100_000;

/// `GET /`
pub(super) async fn list(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let search = query(&request, "search").unwrap_or_default().trim().to_lowercase();
    let sort = Sort::of(&request).unwrap_or(Sort::Name);
    let sorted = COLUMNS.iter().find(|(column, ..)| *column == sort).map_or("name", |(_, name, _)| name);
    let skipped = skipped(&request);
    let (freshness, host) = (node.catch_up().await?, host(&request).await?);
    let live = Live::images(&node, "**");
    let (view, wanted, now_ms) = (View::of(&request)?, search.clone(), node.consensus.now_ms());
    let (mut found, total) = blocking_http(move || {
        let sizes = |after: Option<&RepositoryName>, count| view.repository_sizes(after, count);
        first_by(sizes, now_ms, None, skipped + ROWS, |name| is_found(name, &wanted), sort)
    })
    .await?;
    found.drain(..skipped.min(found.len()));
    let searched = encoded(&search);
    let status = match client.may(Permission::Audit, None) {
        true => Some(cluster::status(&node).await?),
        false => None,
    };
    let trouble = status.filter(|status| status.verdict != Verdict::Healthy);
    let end = skipped + found.len();
    let has_next = (end as u64) < total && end <= SKIPPED_MAX;
    let content = html! {
        @if let Some(status) = trouble {
            p.notice { (status.summary()) " " a href="/ui/cluster" { "Look at the cluster" } }
        }
        h1 { "Repositories" }
        form.search method="get" action="/" role="search" {
            input type="search" name="search" value=(search) placeholder="Find a repository" aria-label="Find a repository";
            @if sort != Sort::Name { input type="hidden" name="sort" value=(sorted); }
            button { "Search" }
        }
        @if client.has_session() && client.is_user() {
            p.count { "To push and pull, " a href="/ui/account" { "create a token" } "." }
        }
        @if found.is_empty() {
            @if total > 0 { p { "There are no more repositories." } }
            @else if search.is_empty() && client.may(Permission::Push, FIRST.parse().ok().as_ref()) { (first_push(&host, &client, is_plain(&request))) }
            @else if search.is_empty() { p {
                "There are no images that you may pull."
                @if client.is_anonymous() { " " a href="/login" { "Log in" } " to see more." }
            } }
            @else { p { "No repository contains “" (search) "”." } }
        } @else {
            div.scroll { table {
                thead { tr { @for (column, name, title) in COLUMNS {
                    th.number[column != Sort::Name].minor[column == Sort::Growth] aria-sort=[(column == sort).then_some(if sort == Sort::Name { "ascending" } else { "descending" })] {
                        a href={ "/?sort=" (name) "&search=" (searched) } { (title) }
                    }
                } } }
                tbody { @for one in &found { tr {
                    td.name { a href={ "/ui/repositories/" (one.repository) } { (one.repository) } }
                    td.number { (ByteSize(one.bytes)) }
                    td.number.minor { (growth(one.growth_bytes)) }
                    td.number { (pushed(one, now_ms)) }
                } } }
            } }
            p.count {
                @if (found.len() as u64) < total { (skipped + 1) " to " (end) " of " }
                (total) @if total == 1 { " repository" } @else { " repositories" }
            }
        }
        (pager(&format!("/?sort={sorted}&search={searched}&skip="), skipped, ROWS, has_next))
    };
    Ok(Page { title: "Repositories", client: &client, freshness, live }.show(&content))
}

fn growth(bytes: i64) -> Markup {
    let size = ByteSize(bytes.unsigned_abs());
    html! { @if bytes > 0 { "+" (size) } @else if bytes < 0 { "−" (size) } @else { "–" } }
}

fn pushed(one: &SizedRepository, now_ms: u64) -> Markup {
    let time =
        one.pushed.as_ref().and_then(|text| humantime::parse_rfc3339(text).ok()?.duration_since(UNIX_EPOCH).ok());
    html! { @if let Some(time) = time { (ago(now_ms, time.as_millis() as u64)) } @else { "–" } }
}

/// Whether a repository is found by a part of its name, or by the whole name of an image, as in `docker pull`.
fn is_found(repository: &RepositoryName, search: &str) -> bool {
    let path = search.trim_start_matches("docker://").split('@').next().unwrap_or_default();
    let path = path.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(path, |(path, _)| path);
    let is_host = |host: &str| host.strip_suffix('/').is_some_and(|host| !host.contains('/'));
    repository.as_str().contains(path) || path.strip_suffix(repository.as_str()).is_some_and(is_host)
}

/// The number of rows on earlier pages.
fn skipped(request: &HttpRequest) -> usize {
    query(request, "skip").and_then(|number| number.parse().ok()).unwrap_or(0).min(SKIPPED_MAX)
}

fn first_push(host: &str, client: &Client, plain: bool) -> Markup {
    html! {
        p { "There are no images yet. Push one:" }
        pre { code {
            @if !client.name().is_empty() { "skopeo login " @if plain { "--tls-verify=false " } (escape::argument(host)) "\n" }
            "skopeo copy " @if plain { "--dest-tls-verify=false " }
            "docker://docker.io/" (FIRST) " " (escape::argument(&format!("docker://{host}/{FIRST}")))
        } }
    }
}

/// The first two platforms, and how many more there are.
fn platforms(names: &[String]) -> Markup {
    let more = names.len().saturating_sub(2);
    html! {
        span.short title=(limited(&names.join(", "))) {
            (limited(&names[..names.len() - more].join(", "))) @if more > 0 { " and " (more) " more" }
        }
    }
}

/// A tag in the list of a repository.
struct Row {
    tag: Tag,
    digest: Digest,
    summary: Summary,
    is_blocked: bool,
    /// When the tag was moved here, and by whom.
    pushed: (u64, String),
}

/// Those tags that contain a text, the newest first, without the first `skipped` ones. Also returns how many there are.
fn rows(repository: &Repository, search: &str, skipped: usize) -> Result<(Vec<Row>, usize), StorageError> {
    let (mut newest, mut total, mut after) = (BinaryHeap::new(), 0, None::<Tag>);
    for _ in 0..READS_MAX {
        let tags = repository.tag_records(after.as_ref(), TAGS_READ)?;
        after = tags.last().map(|(tag, _)| tag.clone());
        for (tag, record) in tags.into_iter().filter(|(tag, _)| tag.as_str().contains(search)) {
            total += 1;
            newest.push((Reverse(record.time_ms), tag));
            if newest.len() > skipped + ROWS {
                newest.pop();
            }
        }
        if after.is_none() {
            break;
        }
    }
    let mut rows = Vec::new();
    for (_, tag) in newest.into_sorted_vec().into_iter().skip(skipped) {
        // It may have been deleted since it was listed.
        let Some(TagRecord { digest, time_ms, actor, .. }) = repository.tag(&tag)? else { continue };
        rows.push(Row {
            tag,
            digest,
            summary: Summary::of(repository, &digest)?,
            is_blocked: repository.is_blocked(&digest)?,
            pushed: (time_ms, actor),
        });
    }
    Ok((rows, total))
}

/// The tags of a repository.
pub(super) async fn show(
    node: &Node,
    guard: &Guard,
    request: &HttpRequest,
    repository: Repository,
) -> Result<HttpResponse, HttpError> {
    let client = client(request)?;
    let search = query(request, "search").unwrap_or_default().trim().to_owned();
    let skipped = skipped(request);
    let freshness = node.catch_up().await?;
    let live = Live::images(node, repository.name().as_str());
    let (listed, wanted) = (repository.clone(), search.clone());
    let read = blocking_http(move || Ok::<_, StorageError>((listed.exists()?, rows(&listed, &wanted, skipped)?)));
    let (exists, (rows, total)) = read.await?;
    if !exists {
        return Err(freshness.missing(HttpError::not_found(Code::NameUnknown, "no such repository")));
    }
    let (now_ms, host) = (node.consensus.now_ms(), host(request).await?);
    let other_pages = format!("/ui/repositories/{repository}?search={}&skip=", encoded(&search));
    let rules = rules::of_repository(node, guard, View::of(request)?, repository.name().clone()).await?;
    let content = html! {
        p.path { a href="/" { "Repositories" } }
        h1 { (repository) }
        @if total > ROWS || !search.is_empty() {
            form.search method="get" role="search" {
                input type="search" name="search" value=(search) placeholder="Find a tag" aria-label="Find a tag";
                button { "Search" }
            }
        }
        @if !rows.is_empty() {
            @if let Some(newest) = rows.iter().find(|row| row.tag.companion_of().is_none() && !row.is_blocked).filter(|_| skipped == 0) {
                pre { code { (newest.summary.artifact.pull(&format!("{host}/{repository}:{}", newest.tag), is_plain(request))) } }
            }
            div.scroll { table {
                thead { tr { th { "Tag" } th.minor { "Platforms" } th.number { "Size" } th { "Pushed" } th.minor { "Digest" } } }
                tbody { @for row in &rows { tr {
                    td.name { a href=(address(&repository, &row.tag)) { (row.tag) } @if row.is_blocked { " " strong { "blocked" } } }
                    td.minor { (platforms(&row.summary.platforms)) }
                    td.number { (row.summary.bytes.map_or("–".to_owned(), |bytes| ByteSize(bytes).to_string())) }
                    td { (ago(now_ms, row.pushed.0)) (by(&client, &row.pushed.1)) }
                    td.minor { (short(&row.digest.to_string())) }
                } } }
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
        p { a href={ "/ui/repositories/" (repository) "?deleted" } { "Deleted tags" } }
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
        p.path { a href="/" { "Repositories" } " / " a href={ "/ui/repositories/" (repository) } { (repository) } }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_is_found_by_a_part_of_its_name_and_by_the_name_of_an_image() {
        let repository = "team/app".parse().unwrap();
        for search in
            ["", "app", "team/", "team/app:v1", "r.example:5000/team/app", "docker://r.example/team/app@sha256:0"]
        {
            assert!(is_found(&repository, search), "{search}");
        }
        for search in ["apps", "r.example/other/team/app", "r.example:5000", "xteam/app"] {
            assert!(!is_found(&repository, search), "{search}");
        }
    }
}
