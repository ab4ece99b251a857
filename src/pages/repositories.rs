//! The list of repositories.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use flotilla_storage::{Digest, StorageError};
use maud::{Markup, html};

use super::{Live, Page, ROWS, SKIPPED_MAX, address, ago_at, host, is_plain, limited, pager, short, skipped};
use crate::access::Client;
use crate::api::cluster;
use crate::api::repositories::{SizedRepository, Sort, add_pulls, first_by};
use crate::api::status::Verdict;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::image::ShortDigest;
use crate::registry::oci::extract::encoded;
use crate::registry::view::View;
use crate::trust::inspection::{About, Examiner};
use crate::values::escape;

/// The most first path segments that the page offers.
const FOLDERS_MAX: usize = 100;

/// How long the page may read descriptions. Those that it has read are remembered.
const DESCRIPTIONS_WITHIN: Duration = Duration::from_secs(2);

/// The image that a new user is invited to copy.
const FIRST: &str = "library/alpine";

/// The columns of the list, with their names in the parameter `sort`.
const COLUMNS: [(Sort, &str, &str); 4] = [
    (Sort::Name, "name", "Repository"),
    (Sort::Size, "size", "Size"),
    (Sort::Growth, "growth", "Growth since yesterday"),
    (Sort::Pushed, "pushed", "Last push"),
];

/// What a request for the list asks for.
#[derive(Clone)]
struct ListQuery {
    /// In lower case.
    search: String,
    /// A first path segment; empty for all.
    folder: String,
    sort: Sort,
    skipped: usize,
}

/// A page of the list.
struct RepositoryList {
    /// Each with what it is, and its manifest if the search is for a digest.
    rows: Vec<(SizedRepository, Option<About>, Option<Digest>)>,
    total: u64,
    /// The first path segments, each with its number of repositories.
    folders: BTreeMap<String, u64>,
    /// Whether some descriptions were not searched.
    is_partial: bool,
}

impl ListQuery {
    fn read(&self, examiner: &Examiner, view: &View, now_ms: u64) -> Result<RepositoryList, StorageError> {
        let Self { search, folder, sort, skipped } = self;
        let digits = search.rsplit('@').next().unwrap_or_default();
        let digest = ShortDigest::parse(digits).or_else(|| ShortDigest::parse(&format!("sha256:{digits}")));
        let manifest_in = |name: &RepositoryName| {
            view.repository(name.clone())?.manifests_beginning(digest.as_ref()?).ok()?.into_iter().next()
        };
        let folders = RefCell::new(BTreeMap::new());
        let is_partial = Cell::new(false);
        let about = |name: &RepositoryName| {
            if is_partial.get() || !examiner.has_time() {
                is_partial.set(true);
                return None;
            }
            let repository = view.repository(name.clone())?;
            examiner.about_repository(&repository).ok().flatten()
        };
        let is_wanted = |name: &RepositoryName| {
            let first = name.as_str().split_once('/').map(|(first, _)| first);
            let mut folders = folders.borrow_mut();
            if let Some(first) = first.filter(|first| folders.len() < FOLDERS_MAX || folders.contains_key(*first)) {
                *folders.entry(first.to_owned()).or_default() += 1;
            }
            (folder.is_empty() || first == Some(folder))
                && ((is_found(name, search) && !search.starts_with("sha256:") && !search.starts_with('@'))
                    || manifest_in(name).is_some()
                    || (digest.is_none()
                        && about(name).is_some_and(|it| it.description.to_lowercase().contains(search))))
        };
        let sizes = |after: Option<&RepositoryName>, count| view.repository_sizes(after, count);
        let (found, total) = first_by(sizes, now_ms, None, skipped + ROWS, is_wanted, *sort)?;
        let mut found = Vec::from_iter(found.into_iter().skip(*skipped));
        add_pulls(view, &mut found, now_ms)?;
        let was_partial = is_partial.get();
        let row = |one: SizedRepository| {
            let name = one.repository.parse::<RepositoryName>().ok();
            (one, name.as_ref().and_then(about), name.as_ref().and_then(manifest_in))
        };
        let rows = found.into_iter().map(row).collect();
        Ok(RepositoryList { rows, total, folders: folders.into_inner(), is_partial: was_partial })
    }
}

/// `GET /`
pub(super) async fn list(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let search = query(&request, "search").unwrap_or_default().trim().to_lowercase();
    let sort = Sort::of(&request).unwrap_or(Sort::Name);
    let sorted = COLUMNS.iter().find(|(column, ..)| *column == sort).map_or("name", |(_, name, _)| name);
    let skipped = skipped(&request);
    let freshness = node.catch_up().await?;
    let host = host(&request).await?;
    let live = Live::images(&node, "**");
    let folder = limited(query(&request, "path").unwrap_or_default().trim_matches('/')).to_owned();
    let view = View::of(&request)?;
    let now_ms = node.consensus.now_ms();
    let asked = ListQuery { search: search.clone(), folder: folder.clone(), sort, skipped };
    let seen = view.clone();
    let read =
        node.inspector.examine(&view, DESCRIPTIONS_WITHIN, move |examiner| Ok(asked.read(examiner, &seen, now_ms)?));
    let RepositoryList { rows: found, total, folders, is_partial } = read.await?;
    let searched = format!("{}&path={}", encoded(&search), encoded(&folder));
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
            input type="search" name="search" value=(search) placeholder="Name, description or digest" aria-label="Find a repository";
            @if !folder.is_empty() { input type="hidden" name="path" value=(folder); }
            @if sort != Sort::Name { input type="hidden" name="sort" value=(sorted); }
            button { "Search" }
        }
        @if folders.len() > 1 || !folder.is_empty() { nav.folders aria-label="Paths" {
            a href="/" aria-current=[folder.is_empty().then_some("page")] { "All" }
            @for (name, count) in &folders {
                a href={ "/?path=" (name) } aria-current=[(*name == folder).then_some("page")] { (name) " " small { (count) } }
            }
        } }
        @if is_partial { p.notice { "Not all descriptions could be searched in time. Search again to include more." } }
        @if client.has_session() && client.is_user() {
            p.count { "To push and pull, " a href="/ui/account" { "create a token" } "." }
        }
        @if found.is_empty() {
            @if total > 0 { p { "There are no more repositories." } }
            @else if search.is_empty() && !folder.is_empty() { p { "There are no repositories below “" (folder) "”." } }
            @else if search.is_empty() && client.may(Permission::Push, FIRST.parse().ok().as_ref()) { (first_push(&host, &client, is_plain(&request))) }
            @else if search.is_empty() { p {
                "There are no images that you may pull."
                @if client.is_anonymous() { " " a href="/login" { "Log in" } " to see more." }
            } }
            @else { p { "No repository has “" (search) "” in its name, description or digests." } }
        } @else {
            div.scroll { table {
                thead { tr { @for (column, name, title) in COLUMNS {
                    th.number[column != Sort::Name].minor[column == Sort::Growth] aria-sort=[(column == sort).then_some(if sort == Sort::Name { "ascending" } else { "descending" })] {
                        a href={ "/?sort=" (name) "&search=" (searched) } { (title) }
                    }
                } th.number.minor title="In the last 30 days" { "Pulls" } } }
                tbody { @for (one, about, digest) in &found { tr {
                    td.name {
                        a href={ "/ui/repositories/" (one.repository) } { (one.repository) }
                        @if let Some(about) = about { " " span.kind { (about.artifact.kind()) } }
                        @if let Some(digest) = digest { br; a href=(address(&one.repository, digest)) { (short(&digest.to_string())) } }
                        @if let Some(about) = about.as_ref().filter(|it| !it.description.is_empty()) { br; small { bdi { (about.description) } } }
                    }
                    td.number { (ByteSize(one.bytes)) }
                    td.number.minor { (growth(one.growth_bytes)) }
                    td.number { (ago_at(now_ms, one.pushed.as_deref().unwrap_or_default())) }
                    td.number.minor.pulls { @if let Some(pulls) = one.pulls { (pulls) } @else { "–" } }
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

/// Whether a repository is found by a part of its name, or by the whole name of an image, as in `docker pull`.
fn is_found(repository: &RepositoryName, search: &str) -> bool {
    let path = search.trim_start_matches("docker://").split('@').next().unwrap_or_default();
    let path = path.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(path, |(path, _)| path);
    let is_host = |host: &str| host.strip_suffix('/').is_some_and(|host| !host.contains('/'));
    repository.as_str().contains(path) || path.strip_suffix(repository.as_str()).is_some_and(is_host)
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
