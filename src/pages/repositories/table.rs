//! The table of repositories, with its filter.

use bytesize::ByteSize;
use maud::{Markup, html};

use super::listing::{FOLDERS_MAX, ListOrder, ListQuery, RepositoryList, RepositoryRow, RowRelease};
use crate::pages::addresses::{self, of_image};
use crate::pages::repository::kind_badge;
use crate::pages::ui::{self, Icon, Tone};

/// The form that filters and sorts the list.
pub(super) fn form(asked: &ListQuery, list: &RepositoryList) -> Markup {
    let is_other_path = !asked.path.is_empty() && !list.folders.contains_key(&asked.path);
    html! { form.filters method="get" action="/" role="search" aria-label="Repositories" {
        input type="search" name="search" value=(asked.search) placeholder="Filter by name, description or digest"
            aria-label="Filter the repositories";
        @if list.folders.len() == FOLDERS_MAX {
            input type="text" name="path" value=(asked.path) placeholder="All paths" aria-label="Path" autocapitalize="none";
        } @else if is_other_path || !list.folders.is_empty() {
            select.paths name="path" aria-label="Path" {
                option value="" { "All paths" }
                @if is_other_path { option value=(asked.path) selected { (asked.path) } }
                @for (name, count) in &list.folders {
                    option value=(name) selected[*name == asked.path] { (name) " (" (ui::number(*count)) ")" }
                }
            }
        }
        select name="sort" aria-label="Order" {
            @for order in ListOrder::ALL {
                option value=(order.name()) selected[order == asked.order] { (in_words(order)) }
            }
        }
        button { "Filter" }
    } }
}

fn in_words(order: ListOrder) -> &'static str {
    match order {
        ListOrder::Name => "By name",
        ListOrder::Pushed => "Last pushed",
        ListOrder::Pulls => "Most pulled",
        ListOrder::Size => "Largest",
        ListOrder::Growth => "Fastest growing",
    }
}

pub(super) fn rows(asked: &ListQuery, rows: &[RepositoryRow], now_ms: u64) -> Markup {
    let direction = if asked.order == ListOrder::Name { "ascending" } else { "descending" };
    let sorted = |order: ListOrder| (order == asked.order).then_some(direction);
    let link = |order: ListOrder, title: &str| html! { a href=(asked.address(order)) { (title) } };
    let head = html! {
        th aria-sort=[sorted(ListOrder::Name)] { (link(ListOrder::Name, "Repository")) }
        th { "Newest release" }
        th { "Signature" }
        th { "Findings" }
        th.number aria-sort=[sorted(ListOrder::Pulls)] title="In the last 30 days" { (link(ListOrder::Pulls, "Pulls")) }
        th.number aria-sort=[sorted(ListOrder::Size)] { (link(ListOrder::Size, "Size")) }
        th.number aria-sort=[sorted(ListOrder::Pushed)] { (link(ListOrder::Pushed, "Last push")) }
    };
    let rows = html! { @for row in rows { tr {
        td.name { (name(row)) }
        (release_cells(row))
        td.number data-label="Pulls" { @if let Some(pulls) = row.sized.pulls { (ui::number(pulls)) } @else { "–" } }
        td.number data-label="Size" {
            (ByteSize(row.sized.present_bytes()))
            @if row.sized.deleted_bytes > 0 { div { small { "and " (ByteSize(row.sized.deleted_bytes)) " deleted" } } }
            @if asked.order == ListOrder::Growth { (growth(row.sized.growth_bytes)) }
        }
        td.number data-label="Pushed" { (ui::ago_at(now_ms, row.sized.pushed.as_deref().unwrap_or_default())) }
    } } };
    ui::flowing_table("Repositories", &head, &rows)
}

fn name(row: &RepositoryRow) -> Markup {
    let repository = &row.sized.repository;
    let (artifact, description) = match &row.release {
        RowRelease::Read { about, .. } => (about.artifact, about.description.as_str()),
        RowRelease::NoTags | RowRelease::Unread | RowRelease::Unreadable => (Default::default(), ""),
    };
    let content = html! {
        div.row {
            a href=(addresses::of_repository(repository)) { (repository) }
            (kind_badge(artifact))
            (row.origin.badge())
        }
        @if !description.is_empty() { small.description { (ui::abridged(description)) } }
        @if let Some(digest) = &row.manifest {
            small { a href=(of_image(repository, digest)) { (ui::short(&digest.to_string())) } }
        }
    };
    ui::named(Icon::of(&artifact), &content)
}

/// The cells for the release, its signature and its findings.
fn release_cells(row: &RepositoryRow) -> Markup {
    match &row.release {
        RowRelease::Read { tag, image, .. } => html! {
            td.wrap { div.row {
                (ui::tag(tag.as_str(), &of_image(&row.sized.repository, tag)))
                @if image.blocked.is_some() { (ui::badge(Tone::Bad, Some(Icon::Blocked), "Blocked")) }
            } }
            td.wrap { (ui::signature(image)) }
            td { (ui::findings(image)) }
        },
        RowRelease::NoTags => html! { td colspan="3" { small { "No tags" } } },
        RowRelease::Unread => html! { td colspan="3" { small { "Not read yet" } } },
        RowRelease::Unreadable => html! { td colspan="3" { (ui::badge(Tone::Warning, None, "Cannot be read")) } },
    }
}

fn growth(bytes: i64) -> Markup {
    let sign = if bytes < 0 { "−" } else { "+" };
    html! { @if bytes != 0 { div { small { (sign) (ByteSize(bytes.unsigned_abs())) " since yesterday" } } } }
}
