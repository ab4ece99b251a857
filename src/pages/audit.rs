//! The page about the audit log: who did what.

use std::cmp::Reverse;

use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::layout::{Page, Section};
use super::ui::{self, Heading, Icon, Tone};
use crate::access::audit::{AuditOperation, AuditRecord, AuditVerb};
use crate::api::audit::{AuditQuery, AuditRecords, export_csv, search_all};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::values::timestamp;

/// How many records a page has.
const ROWS: usize = 100;

/// The values of the parameter `since`, with their names.
const TIMES: [(&str, &str); 4] =
    [("1h", "The last hour"), ("1d", "The last day"), (DEFAULT_TIME, "The last week"), ("", "Any time")];
const DEFAULT_TIME: &str = "7d";

/// The values of the parameter `action`, with their names.
const ACTIONS: [(&str, &str); 5] =
    [(CHANGES, "Changes"), ("refused", "Refusals"), ("read", "Reads"), ("write", "All writes"), ("", "Everything")];
const CHANGES: &str = "changes";

/// `GET /ui/audit`, or with `format=csv` the same search as a file.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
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

    if query(&request, "format").is_some_and(|format| format == "csv") {
        OperationNotes::of(&request).set([AuditOperation::unnamed(AuditVerb::ExportAuditLog)]);
        return Ok(HttpResponse::Ok()
            .content_type("text/csv; charset=utf-8")
            .insert_header((CONTENT_DISPOSITION, "attachment; filename=\"audit.csv\""))
            .body(export_csv(&node, &client, &asked).await?));
    }

    let found = search_all(&node, &client, &asked).await?;
    let lead = if client.may(Permission::Audit, None) {
        "Who did what, on all nodes."
    } else {
        "You see what concerns your teams."
    };
    let heading = Heading {
        lead: Some(html! { (lead) }),
        buttons: Some(html! { a.button href=(link(&request, "format", "csv")) { (Icon::Download) "Download as CSV" } }),
        ..Heading::new("Audit log")
    };
    let next = found.next_until.as_ref().map(|until| link(&request, "until", until));
    let summary = format!("{}, the newest first", ui::counted(found.records.len() as u64, "record", "records"));
    let content = html! {
        (heading)
        (filters(&request, &action, &since))
        @if node.audit.is_none() {
            (ui::note(Tone::Info, html! { "There is no audit log, because clients need not log in (" code { "auth = off" } ")." }))
        } @else {
            (completeness(&found))
        }
        @if found.records.is_empty() { (nothing(found.is_cut)) } @else { (table(&found.records, node.consensus.now_ms())) }
        @if !found.records.is_empty() || next.is_some() { (ui::pager(summary, None, next)) }
    };
    Ok(Page::new("Audit log", Section::Audit, &client).show(&content))
}

/// From when a search is complete, and what may be missing.
pub(super) fn completeness(found: &AuditRecords) -> Markup {
    let completeness = &found.completeness;
    html! {
        @if !completeness.gaps.is_empty() {
            (ui::notice(Tone::Warning, &html! { @for gap in &completeness.gaps { p { (gap.sentence) } } }))
        }
        @if let Some(since) = timestamp::parse(&completeness.since) {
            p.muted { "The log is complete since " (ui::moment(since)) "." }
        }
    }
}

/// A short table of who did what and when, the newest first.
pub(super) fn changes_table(records: &[AuditRecord<'_>], now_ms: u64) -> Markup {
    let mut records = Vec::from_iter(records.iter().rev());
    records.sort_by_key(|record| Reverse(record.time.to_string()));
    let rows = html! {
        @for record in records {
            tr {
                (what_happened(record))
                td { (ui::ago_at(now_ms, &record.time)) }
            }
        }
    };
    ui::flowing_table("Changes in the audit log", &html! { th { "What happened" } th { "When" } }, &rows)
}

/// A text that names an access rule as people count: `rules[0]` becomes `rule 1`.
pub(super) fn with_rule_numbers(text: &str) -> String {
    if let Some((before, rest)) = text.split_once("rules[")
        && let Some((index, after)) = rest.split_once(']')
        && let Ok(index) = index.parse::<u32>()
    {
        return format!("{before}rule {}{after}", u64::from(index) + 1);
    }
    text.to_owned()
}

fn filters(request: &HttpRequest, action: &str, since: &str) -> Markup {
    let who = query(request, "who");
    let repository = query(request, "repository");
    html! { form.filters method="get" role="search" aria-label="Audit log" {
        label { "Show" select name="action" { (options(&ACTIONS, action)) } }
        label { "Account" input name="who" value=[who] placeholder="alice" size="16" autocapitalize="none"; }
        label { "Repositories" input name="repository" value=[repository] placeholder="team/**" size="16" autocapitalize="none"; }
        label { "Period" select name="since" { (options(&TIMES, since)) } }
        button { "Filter" }
    } }
}

fn options(choices: &[(&str, &str)], current: &str) -> Markup {
    html! { @for (value, name) in choices { option value=(value) selected[*value == current] { (name) } } }
}

fn nothing(is_cut: bool) -> Markup {
    if is_cut {
        return ui::empty(
            Icon::Log,
            "Nothing was found so far.",
            &html! { p { "The next page searches older records." } },
        );
    }
    ui::empty(Icon::Log, "Nothing was found.", &html! { p { "Try a longer period, or fewer filters." } })
}

/// `records` begins with the oldest.
fn table(records: &[AuditRecord<'_>], now_ms: u64) -> Markup {
    let head = html! { th { "What happened" } th { "When" } th { "From" } th { "Allowed by" } };
    let rows = html! {
        @for record in records.iter().rev() {
            tr {
                (what_happened(record))
                td.nowrap {
                    (ui::ago_at(now_ms, &record.time))
                    @if let Some(time) = timestamp::parse(&record.time) { div.minor { small { (ui::with_seconds(time)) } } }
                }
                td.wrap data-label="From" { (record.address) }
                td.wrap {
                    @if let Some(reason) = record.permission() { small { (ui::capitalized(&with_rule_numbers(&reason))) } }
                }
            }
        }
    };
    ui::flowing_table("Records", &head, &rows)
}

fn what_happened(record: &AuditRecord<'_>) -> Markup {
    let sentence = record.sentence.as_deref().unwrap_or_default();
    // A shortened digest needs no full stop after its ellipsis.
    let sentence = if sentence.ends_with("….") { sentence.trim_end_matches('.') } else { sentence };
    let predicate = sentence.strip_prefix(&*record.who).filter(|rest| rest.starts_with(' '));
    html! {
        td.name title={ (record.method) " " (record.path) " (" (record.status) ")" } {
            @if let Some(predicate) = predicate {
                strong { (ui::account(&record.who)) }
                " " bdi { (predicate.trim_start()) }
            } @else {
                bdi { (sentence) }
            }
            @if record.status == 403 { " " (ui::badge(Tone::Bad, None, "Refused")) }
        }
    }
}

/// The address of this page with another value for one parameter.
fn link(request: &HttpRequest, name: &str, value: &str) -> String {
    let others = form_urlencoded::parse(request.query_string().as_bytes()).filter(|(other, _)| other != name);
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(others).append_pair(name, value).finish();
    format!("/ui/audit?{query}")
}
