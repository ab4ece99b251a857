//! The page about what runs in Kubernetes, and whether it could start again.

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::{Live, Page, ago_at, capitalized, short};
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::registry::view::View;
use crate::trust::scans::Question;

/// How many images the page has. Those that would not start come first.
const ROWS: usize = 1000;

/// `GET /ui/running`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    if let Some(text) = query(&request, "search").filter(|text| !text.trim().is_empty()) {
        let content = html! { h1 { "Running" } (form(&text)) (exposure(&node, &View::of(&request)?, &text).await) };
        return Ok(Page { title: "Running", client: &client, freshness, live: Live::No }.show(&content));
    }
    let clusters = node.maintenance.reporters().all().await?;
    let only = query(&request, "cluster");
    let content = html! {
        h1 { "Running" @if let Some(name) = &only { " in " bdi { (name) } } }
        @if node.workloads.is_connected() || !clusters.is_empty() { (form("")) }
        @if !clusters.is_empty() { p {
            "Clusters: " a href="/ui/running" { "all" }
            @for one in &clusters { ", " a href={ "/ui/running?cluster=" (one.name.name()) } { (one.name.name()) } @if one.is_silent { " (silent)" } }
        } }
        @match node.workloads.images(&[], only.as_deref()).await {
            Err(error) => p.notice { (capitalized(&error.message())) "." },
            Ok(found) => {
                p.verdict.(if found.would_start == found.images.len() && found.blocked_pods == 0 { "good" } else { "warning" }) { (found.summary()) }
                @for warning in &found.warnings { p.notice { (capitalized(warning)) "." } }
                div.scroll { table {
                    thead { tr { th { "Image" } th { "Would start" } th { "Source" } th { "Used by" } } }
                    tbody { @for one in found.images.iter().take(ROWS) { tr {
                        td.command { (one.image) }
                        td { @if one.would_start { "Yes" } @else { "No: " (one.obstacles()) } @for remark in one.remarks() { br; (remark) } }
                        td { (one.origin()) }
                        td { (one.used_by.join(", ")) @if let Some(alarm) = one.alarm() { br; strong { (capitalized(&alarm)) } } }
                    } } }
                } }
                p.count {
                    @if found.images.len() > ROWS { "Only the first " (ROWS) " are shown. " }
                    "Platforms in use: " (found.platforms.join(", ")) ". To store what is missing: " code { "flotilla running --fetch" }
                }
            }
        }
    };
    Ok(Page { title: "Running", client: &client, freshness, live: Live::No }.show(&content))
}

fn form(text: &str) -> Markup {
    html! { form.search method="get" role="search" {
        input type="search" name="search" value=(text) placeholder="Do we run this CVE or package?" aria-label="A CVE or a package";
        button { "Search" }
    } }
}

/// Which images have a vulnerability or a package.
async fn exposure(node: &Node, view: &View, text: &str) -> Markup {
    // The names of packages can look like ids, but none begins like these.
    let is_id = ["CVE", "GHSA-"].iter().any(|prefix| text.trim().to_uppercase().starts_with(prefix));
    let question = match if is_id { Question::vulnerability(text) } else { Question::package(text) } {
        Ok(question) => question,
        Err(reason) => return html! { p.notice { (capitalized(&reason)) "." } },
    };
    let found = match node.workloads.exposure(&node.inspector, view, question.clone(), None).await {
        Ok(found) => found,
        Err(error) => return html! { p.notice { (capitalized(&error.message())) "." } },
    };
    let is_clean = found.affected.is_empty()
        && found.unknown.is_empty()
        && found.unverified.is_empty()
        && found.warnings.is_empty();
    html! {
        p.verdict.warning[!is_clean].bad[!found.affected.is_empty()] { (found.summary(&question).join(" ")) }
        @if !found.affected.is_empty() || !found.unknown.is_empty() { div.scroll.lines { table {
            thead { tr { th { "Image" } th { "Finding" } th { "Used by" } } }
            tbody { @for one in found.affected.iter().chain(&found.unknown).take(ROWS) { tr {
                td.command { (one.image) @if let Some(digest) = one.digest { " " (short(&digest.to_string())) } }
                td.wrap {
                    @for it in &one.matches { div {
                        bdi.alarming { (it.package) " " (it.version) } @if !it.fixed.is_empty() { ", fixed in " bdi { (it.fixed) } } " "
                        small { @if it.is_undated { "attached " } (ago_at(node.consensus.now_ms(), &it.time)) ", " @if it.signers.is_empty() { "unverified" } @else { "by " (it.signers.join(" and ")) } }
                    } }
                    @if let Some(gap) = &one.gap { span.missing { "Unknown: " (gap) } }
                }
                td.wrap { (one.used_by.join(", ")) }
            } } }
        } } }
    }
}
