//! The page that says what takes the space of a repository or a path.

use actix_web::http::StatusCode;
use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use maud::{Markup, html};

use super::addresses;
use super::layout::{Page, Section};
use super::paging::Paging;
use super::ui::{self, Heading, Icon, TextField, Tone};
use crate::api::space::{QuotaUse, RepositorySpace, SpaceReport, parse_path};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;

/// `GET /ui/storage`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let client = client(&request)?;
    let typed = query(&request, "path").unwrap_or_default();
    let path = if typed.trim().is_empty() { None } else { Some(parse_path(&typed)) };
    let mistake = path.as_ref().and_then(|path| path.as_ref().err());
    let report = match &path {
        Some(Ok(path)) => {
            let view = View::of(&request)?;
            let rules = node.consensus.rules();
            let path = path.clone();
            Some(blocking_http(move || SpaceReport::read(&view, &rules, &path)).await?)
        }
        _ => None,
    };

    let lead =
        html! { "What takes the space of a repository and of all below it. A layer that images share counts once." };
    let field = TextField::new("Repository or path", "path", Some(&typed));
    let content = html! {
        (Heading { lead: Some(lead), ..Heading::new("Storage") })
        form.filters method="get" action="/ui/storage" {
            (TextField { error: mistake.map(String::as_str), ..field })
            button { "Show" }
        }
        @if let Some(report) = &report { (explanation(report, &Paging::of(&request))) }
    };
    let mut response = Page { freshness, ..Page::new("Storage", Section::Repositories, &client) }.show(&content);
    if mistake.is_some() {
        *response.status_mut() = StatusCode::BAD_REQUEST;
    }
    Ok(response)
}

fn explanation(report: &SpaceReport, paging: &Paging) -> Markup {
    if report.repositories.is_empty() && report.quotas.is_empty() {
        let advice = html! { p { "No repository that you may pull has this name, or lies below it." } };
        return ui::empty(Icon::Search, "Nothing is stored there", &advice);
    }
    html! {
        @if !report.is_complete { (ui::note(Tone::Warning, SpaceReport::INCOMPLETE)) }
        div.stats { @for part in report.parts() {
            (ui::stat(&ui::capitalized(part.name), ByteSize(part.bytes).to_string(), ui::with_readable_times(&part.explanation)))
        } }
        @if !report.quotas.is_empty() { (ui::card("Quotas", &html! {}, &quotas(&report.quotas))) }
        @if !report.repositories.is_empty() { (ui::card("Repositories", &html! {}, &repositories(report, paging))) }
    }
}

fn quotas(quotas: &[QuotaUse]) -> Markup {
    let head = html! { th { "Quota" } th { "Used" } th { "Allowance for deletions" } };
    let rows = html! { @for quota in quotas { tr {
        td.name { code { (quota.name()) } }
        td.wrap data-label="Used" {
            (quota)
            (ui::meter(&format!("Use of the quota for {}", quota.name()), quota.used_bytes, quota.limit_bytes))
        }
        td.wrap data-label="Allowance" {
            (quota.allowance())
            (ui::meter(&format!("Use of the allowance of {}", quota.name()), quota.deleted_bytes, quota.limit_bytes))
        }
    } } };
    html! {
        (ui::flowing_table("List of quotas", &head, &rows))
        p.muted { (QuotaUse::ALLOWANCE) }
    }
}

fn repositories(report: &SpaceReport, paging: &Paging) -> Markup {
    let page = paging.find(&report.repositories, RepositorySpace::rank);
    let has_unfinished = report.total.unfinished_bytes > 0;
    let head = html! {
        th { "Repository" }
        th.number { "Tagged" }
        th.number { "Untagged" }
        th.number { "Deleted" }
        @if has_unfinished { th.number { "Unfinished" } }
    };
    let rows = html! { @for RepositorySpace { repository, space } in page.rows(&report.repositories) { tr {
        td.name { a href=(addresses::of_repository(repository)) { (repository) } }
        td.number data-label="Tagged" { (ByteSize(space.tagged_bytes)) }
        td.number data-label="Untagged" {
            @if space.untagged_bytes > 0 {
                a href=(addresses::of_untagged(repository)) { (ByteSize(space.untagged_bytes)) }
            } @else {
                (ByteSize(0))
            }
        }
        td.number data-label="Deleted" { (ByteSize(space.deleted_bytes)) }
        @if has_unfinished { td.number data-label="Unfinished" { (ByteSize(space.unfinished_bytes)) } }
    } } };
    html! {
        (ui::flowing_table("Space by repository", &head, &rows))
        (page.pager(&addresses::of_storage(&report.path), "repositories"))
        @if page.total() > 1 { p.muted { (SpaceReport::SHARING) } }
    }
}
