//! The page about the audit log: who did what.

use actix_web::{HttpRequest, HttpResponse, web};
use maud::html;

use super::{Live, Page};
use crate::api::audit::search_all;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::{client, query};
use crate::node::Node;

/// How many records a page has.
const ROWS: usize = 200;

/// The values of the parameter `since`, with their names.
const TIMES: [(&str, &str); 4] =
    [("1h", "the last hour"), ("1d", "the last day"), ("7d", "the last week"), ("", "any time")];

/// The values of the parameter `action`, with their names.
const ACTIONS: [(&str, &str); 4] =
    [("", "Everything"), ("read", "Reads"), ("write", "Changes"), ("refused", "Refusals")];

/// `GET /ui/audit`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let found = search_all(&node, &request).await?;
    let value = |name| query(&request, name).unwrap_or_default();
    let action = value("action");
    let since = value("since");
    // Each layer needs several of these requests, and the one for the manifest says the same. Open pages watch for changes.
    let is_step =
        |path: &str| path.contains("/blobs/uploads/") || path.starts_with("/ui/static/") || path == "/api/v1/watch";
    let records: Vec<_> = found.records.iter().rev().filter(|record| !is_step(&record.path)).collect();
    let content = html! {
        h1 { "Audit log" }
        form.inline method="get" {
            select name="action" aria-label="Kind of request" {
                @for (value, name) in ACTIONS { option value=(value) selected[value == action] { (name) } }
            }
            span { label for="who" { "by " } input #who name="who" value=(value("who")) placeholder="alice" size="16"; }
            span {
                label for="repository" { "in " }
                input #repository name="repository" value=(value("repository")) placeholder="team/**" size="16";
            }
            span { label for="since" { "from " } select #since name="since" {
                @for (value, name) in TIMES { option value=(value) selected[value == since] { (name) } }
            } }
            button { "Show" }
        }
        @if node.audit.is_none() { p.notice { "There is no audit log, because clients need not log in (" code { "auth = off" } ")." } }
        @for name in &found.unreachable { p.notice { (name) " did not answer, so its records are missing." } }
        @if records.is_empty() { p { "No requests found." } } @else {
            div.scroll.lines { table {
                thead { tr { th { "Time (UTC)" } th { "Client" } th { "Request" } th.number { "Status" } th { "Address" } th { "Allowed by" } } }
                tbody { @for record in records.iter().take(ROWS) { tr {
                    td { (record.time.get(..19).unwrap_or_default().replace('T', " ")) }
                    td { bdi { (record.who) } }
                    td.command title=(record.path) { (record.method) " " (record.short_path()) }
                    td.number { (record.status) }
                    td { (record.address) }
                    td { (record.allowed_by.as_deref().unwrap_or("–")) }
                } } }
            } }
        }
        p.count {
            @if !records.is_empty() && (found.is_cut || records.len() > ROWS) { "Only the newest " (ROWS.min(records.len())) " are shown. " }
            "Uploads of layers and requests to watch changes are left out. The newest 1,000 records: " code { "flotilla audit" }
        }
    };
    Ok(Page { title: "Audit log", client: &client, freshness: Freshness::Current, live: Live::No }.show(&content))
}
