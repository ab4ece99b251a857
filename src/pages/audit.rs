//! The page about the audit log: who did what.

use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::html;

use super::{Live, Page};
use crate::access::audit::{AuditOperation, AuditVerb};
use crate::api::audit::{AuditQuery, export_csv, search_all};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query};
use crate::node::Node;

/// How many records a page has.
const ROWS: usize = 100;

/// The values of the parameter `since`, with their names.
const TIMES: [(&str, &str); 4] =
    [("1h", "the last hour"), ("1d", "the last day"), (DEFAULT_TIME, "the last week"), ("", "any time")];
const DEFAULT_TIME: &str = "7d";

/// The values of the parameter `action`, with their names.
const ACTIONS: [(&str, &str); 5] =
    [(CHANGES, "Changes"), ("refused", "Refusals"), ("read", "Reads"), ("write", "All writes"), ("", "Everything")];
const CHANGES: &str = "changes";

/// `GET /ui/audit`, or with `format=csv` the same search as a file.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let value = |name| query(&request, name).unwrap_or_default();
    let action = query(&request, "action").unwrap_or(CHANGES.into());
    let since = query(&request, "since").unwrap_or(DEFAULT_TIME.into());
    let mut asked = AuditQuery { limit: Some(ROWS), ..AuditQuery::of(&request)? };
    if action == CHANGES {
        asked.action = None;
        asked.only_changes = true;
    }
    if !since.is_empty() {
        asked.since = Some(since.to_string());
    }

    if value("format") == "csv" {
        OperationNotes::of(&request).set([AuditOperation::unnamed(AuditVerb::ExportAuditLog)]);
        return Ok(HttpResponse::Ok()
            .content_type("text/csv; charset=utf-8")
            .insert_header((CONTENT_DISPOSITION, "attachment; filename=\"audit.csv\""))
            .body(export_csv(&node, &client, &asked).await?));
    }

    let found = search_all(&node, &client, &asked).await?;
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
        @if found.records.is_empty() {
            p { @if found.is_cut { "Nothing was found so far." } @else { "Nothing was found." } }
        } @else {
            div.scroll.lines { table {
                thead { tr { th { "Time (UTC)" } th { "What happened" } th { "Address" } th { "Allowed by" } } }
                tbody { @for record in found.records.iter().rev() { tr {
                    td { (record.time.get(..19).unwrap_or_default().replace('T', " ")) }
                    td.command title={ (record.method) " " (record.path) " (" (record.status) ")" } {
                        bdi { (record.sentence.as_deref().unwrap_or_default()) }
                    }
                    td { (record.address) }
                    td.command { (record.permission().as_deref().unwrap_or("–")) }
                } } }
            } }
        }
        @if let Some(until) = &found.next_until { p { a href=(link(&request, "until", until)) { "Next page" } } }
        p.count {
            @if !client.may(Permission::Audit, None) { "You see what concerns your teams. " }
            a href=(link(&request, "format", "csv")) { "Download as CSV" }
        }
    };
    Ok(Page { title: "Audit log", client: &client, freshness: Freshness::Current, live: Live::No }.show(&content))
}

/// The address of this page with another value for one parameter.
fn link(request: &HttpRequest, name: &str, value: &str) -> String {
    let others = form_urlencoded::parse(request.query_string().as_bytes()).filter(|(other, _)| other != name);
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).append_pair(name, value).finish();
    format!("/ui/audit?{query}")
}
