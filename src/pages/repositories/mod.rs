//! The start page: the list of repositories, and a tab for the deleted ones.

mod deleted;
mod listing;
mod table;

use std::collections::HashSet;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::RepositoryName;
use maud::{Markup, html};

use super::addresses;
use super::layout::{Live, Page, Section};
use super::search::names;
use super::search::terms::SearchTerms;
use super::ui::{self, Heading, Icon, Tab, Tone};
use crate::access::Client;
use crate::admission::workloads::Patience;
use crate::api::cluster;
use crate::api::status::Verdict;
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::inspection::index::SearchScope;
use crate::values::escape;
use listing::{LISTED_MAX, ListOrder, ListQuery, RELEASES_TIMEOUT};

/// The image that a new user is invited to copy.
const FIRST: &str = "library/alpine";

const CURRENT: &str = "Current";
const DELETED: &str = "Deleted";

/// `GET /`; with `deleted`, the deleted repositories.
pub(super) async fn list(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let asked = ListQuery::of(&request);
    let freshness = node.catch_up().await?;
    let live = Live::images(&node, "**");
    let tab = if query(&request, "deleted").is_some() { DELETED } else { CURRENT };
    let list = if tab == DELETED {
        deleted::tab(&node, &request).await?
    } else {
        current(&node, &request, freshness, &asked).await?
    };
    let trouble = trouble(&node, &client).await?;
    let may_restore = client.may(Permission::Audit, None) || client.may(Permission::Manage, None);
    let content = html! {
        (trouble)
        (heading(&asked.path, &client))
        @if may_restore { (ui::tabs("Repositories", &[Tab::new(CURRENT, "/"), Tab::new(DELETED, "/?deleted")], tab)) }
        (list)
    };
    Ok(Page { freshness, live, ..Page::new("Repositories", Section::Repositories, &client) }.show(&content))
}

/// A notice if the cluster is not healthy, for clients that may know.
async fn trouble(node: &web::Data<Node>, client: &Client) -> Result<Markup, HttpError> {
    if !client.may(Permission::Audit, None) {
        return Ok(html! {});
    }
    let status = cluster::status(node).await?;
    if status.verdict == Verdict::Healthy {
        return Ok(html! {});
    }
    Ok(ui::note(Tone::Warning, html! { (status.summary()) " " a href="/ui/cluster" { "Look at the cluster" } }))
}

fn heading(path: &str, client: &Client) -> Heading {
    let mut heading = match path.parse::<RepositoryName>() {
        Ok(name) => Heading {
            crumbs: addresses::crumbs_to(&name),
            buttons: Some(html! { a.button href=(addresses::of_storage(&name)) { "Storage" } }),
            ..Heading::new(format!("Repositories in {path}"))
        },
        Err(_) => Heading::new("Repositories"),
    };
    if client.has_session() && client.is_user() {
        heading.lead = Some(html! { "To push and pull, " a href="/ui/account" { "create a token" } "." });
    }
    heading
}

/// The repositories that exist.
async fn current(
    node: &Node,
    request: &HttpRequest,
    freshness: Freshness,
    asked: &ListQuery,
) -> Result<Markup, HttpError> {
    let view = View::of(request)?;
    let now_ms = node.consensus.now_ms();
    let wanted = asked.clone();
    let seen = view.clone();
    let fetcher = node.fetcher.clone();
    let mut described = (HashSet::new(), true);
    if !asked.search.is_empty() {
        let mut terms = SearchTerms::of(&asked.search);
        let seen = view.clone();
        let scope = SearchScope { freshness, path: asked.path.clone(), in_use: None, is_only_running: false };
        let wait = Patience::Page.for_index();
        described = node
            .index
            .search(&view, scope, wait, move |searcher| {
                terms.keep_known_path(&seen)?;
                Ok(names::described(searcher, &terms)?)
            })
            .await?;
    }
    let read = node.inspector.examine(&view, RELEASES_TIMEOUT, move |examiner| {
        Ok(wanted.read(examiner, &seen, &fetcher, described, now_ms)?)
    });
    let list = read.await?;
    if list.total == 0 && asked.search.is_empty() && asked.path.is_empty() {
        return Ok(first_steps(&addresses::host(request).await?, view.client(), addresses::is_plain(request)));
    }
    Ok(html! {
        (table::form(asked, &list))
        @if list.is_partial {
            (ui::note(Tone::Warning, "Not all descriptions and digests could be searched."))
        }
        @if list.total > LISTED_MAX as u64 { (not_all_listed(asked.order)) }
        @if list.total == 0 {
            (nothing_found(asked))
        } @else {
            (table::rows(asked, &list.rows, now_ms))
            (list.page.footer(&asked.address(asked.order), "repository", "repositories"))
        }
    })
}

fn not_all_listed(order: ListOrder) -> Markup {
    let count = ui::number(LISTED_MAX as u64);
    let which =
        if order == ListOrder::Pulls { format!("{count} most recently pushed") } else { format!("first {count}") };
    ui::note(Tone::Warning, format!("Only the {which} repositories are listed. Filter the list to include others."))
}

fn nothing_found(asked: &ListQuery) -> Markup {
    let title = if asked.search.is_empty() {
        format!("There are no repositories in “{}”", asked.path)
    } else {
        format!("No repository has “{}” in its name, description or digests", ui::limited(&asked.search))
    };
    ui::empty(Icon::Search, title, &html! { p { a href="/" { "Show all repositories" } } })
}

/// What a client can do that sees no repository at all.
fn first_steps(host: &str, client: &Client, is_plain: bool) -> Markup {
    if !client.may(Permission::Push, FIRST.parse().ok().as_ref()) {
        let advice = html! { @if client.is_anonymous() { p { a href="/login" { "Log in" } " to see more." } } };
        return ui::empty(Icon::Image, "There are no images that you may pull", &advice);
    }
    let plain = |flag: &'static str| if is_plain { flag } else { "" };
    let login = format!("skopeo login {}{}", plain("--tls-verify=false "), escape::argument(host));
    let target = format!("docker://{host}/{FIRST}");
    let copy = format!(
        "skopeo copy {}docker://docker.io/{FIRST} {}",
        plain("--dest-tls-verify=false "),
        escape::argument(&target)
    );
    let advice = html! {
        p { "Push one, and it appears here:" }
        @if !client.name().is_empty() { (ui::command(&login)) }
        (ui::command(&copy))
    };
    ui::empty(Icon::Image, "There are no images yet", &advice)
}
