//! The page about the audit log: who did what.

use std::cmp::Reverse;
use std::time::Duration;

use actix_web::http::StatusCode;
use actix_web::http::header::CONTENT_DISPOSITION;
use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::layout::{Page, Section};
use super::ui::{self, Heading, Icon, TextField, Tone};
use crate::access::audit::{AuditGap, AuditOperation, AuditRecord, AuditVerb};
use crate::api::audit::{AuditQuery, AuditRecords, InvalidParameter, export_csv, search_all};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::operations::OperationNotes;
use crate::http::request::{client, query, query_all};
use crate::node::Node;
use crate::values::timestamp;

/// How many records a page has.
const ROWS: usize = 100;

/// How many pages an address remembers for the way back. From the oldest of these, it leads to the first page.
const REMEMBERED_PAGES_MAX: usize = 20;

/// The most details of one record. Only the list of the operations of a request can be longer.
const DETAILS_MAX: usize = 400;

/// How far a search goes back unless it says otherwise.
const DEFAULT_PERIOD: Duration = Duration::from_hours(7 * 24);

/// The values of the parameter `action`, with their names.
const ACTIONS: [(&str, &str); 6] = [
    (CHANGES, "Changes"),
    ("rights", "Changes of rights"),
    ("refused", "Refusals"),
    ("read", "Reads"),
    ("write", "All writes"),
    ("", "Everything"),
];
const CHANGES: &str = "changes";

/// `GET /ui/audit`, or with `format=csv` the whole search as a file. Each `before` is where an earlier page has ended.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let page = Page::new("Audit log", Section::Audit, &client);
    let lead = if client.may(Permission::Audit, None) {
        "Who did what, on all nodes."
    } else {
        "You see what concerns your teams."
    };
    let mut heading = Heading { lead: Some(html! { (lead) }), ..Heading::new("Audit log") };
    let asked = asked(&request)?;
    if let Err(mistake) = check(&asked) {
        let content = html! { (heading) (filters(&request, &asked, Some(&mistake))) };
        return Ok(page.show_with(StatusCode::BAD_REQUEST, &content));
    }

    if query(&request, "format").is_some_and(|format| format == "csv") {
        OperationNotes::of(&request).set([AuditOperation::unnamed(AuditVerb::ExportAuditLog)]);
        let csv = export_csv(node.clone(), client.clone(), asked).await?;
        return Ok(HttpResponse::Ok()
            .content_type("text/csv; charset=utf-8")
            .insert_header((CONTENT_DISPOSITION, "attachment; filename=\"audit.csv\""))
            .streaming(csv));
    }

    let page_ends = Vec::from_iter(query_all(&request, "before").into_iter().map(|end| end.into_owned()));
    let until = page_ends.last().or(asked.until.as_ref()).cloned();
    let found = search_all(&node, &client, &AuditQuery { until, limit: Some(ROWS), ..asked.clone() }).await?;
    let download = link(&request, &[("format", "csv")]);
    heading.buttons = Some(html! { a.button href=(download) { (Icon::Download) "Download as CSV" } });
    let content = html! {
        (heading)
        (filters(&request, &asked, None))
        @if node.audit.is_none() {
            (ui::note(Tone::Info, html! { "There is no audit log, because clients need not log in (" code { "auth = off" } ")." }))
        } @else {
            (completeness(&found))
        }
        @if found.records.is_empty() { (nothing(found.is_cut)) } @else { (table(&found.records, node.consensus.now_ms())) }
        @if !found.records.is_empty() || found.is_cut || !page_ends.is_empty() { (pager(&request, &found, &page_ends)) }
    };
    Ok(page.show(&content))
}

/// The search of a request, with the defaults of the form.
fn asked(request: &HttpRequest) -> Result<AuditQuery, HttpError> {
    let mut asked = AuditQuery::parse(request.query_string())?;
    if query(request, "action").is_none_or(|action| action == CHANGES) {
        asked.action = None;
        asked.only_changes = true;
    }
    if query(request, "since").is_none() {
        let since = timestamp::now().saturating_sub(DEFAULT_PERIOD);
        asked.since = Some(format!("{:.10}", ui::with_seconds(since)));
    }
    Ok(asked)
}

fn check(asked: &AuditQuery) -> Result<(), InvalidParameter> {
    let wanted = asked.filter(None)?;
    if wanted.until.is_some_and(|until| until <= wanted.since) {
        return Err(InvalidParameter::new("since", "this must be earlier than “To”"));
    }
    Ok(())
}

/// From when a search is complete, and what may be missing.
pub(super) fn completeness(found: &AuditRecords) -> Markup {
    let sentence = |gap: &AuditGap| html! { p { (ui::with_readable_times(&gap.sentence)) } };
    html! {
        @match &found.completeness.gaps[..] {
            [] => {},
            [gap] => (ui::notice(Tone::Warning, &sentence(gap))),
            gaps => (ui::notice(Tone::Warning, &html! { details.inline {
                summary { "Records may be missing: the log has " (gaps.len()) " gaps in this period." }
                @for gap in gaps { (sentence(gap)) }
            } })),
        }
        @if let Some(since) = timestamp::parse(&found.completeness.since) {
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

fn filters(request: &HttpRequest, asked: &AuditQuery, mistake: Option<&InvalidParameter>) -> Markup {
    let action = query(request, "action").unwrap_or(CHANGES.into());
    let error = |name: &str| Some(mistake.filter(|mistake| mistake.name == name)?.reason.as_str());
    let field = |label, name, value: &Option<String>, placeholder| {
        let placeholder = Some(placeholder);
        html! { (TextField { placeholder, error: error(name), ..TextField::new(label, name, value.as_deref()) }) }
    };
    html! {
        form.filters.audit method="get" role="search" aria-label="Audit log" {
            label {
                "Show"
                select name="action" {
                    @for (value, name) in ACTIONS { option value=(value) selected[value == action] { (name) } }
                }
            }
            (field("Done by", "who", &asked.who, "alice"))
            (field("Repository or tag", "repository", &asked.repository, "team/app:v1"))
            (field("Rights of", "rights_of", &asked.rights_of, "bob"))
            (field("From", "since", &asked.since, "2027-01-31 or 30d"))
            (field("To", "until", &asked.until, "now"))
            button { "Filter" }
        }
        // Only an address that was written by hand can be wrong in these.
        @for name in ["action", "digest"] {
            @if let Some(reason) = error(name) { (ui::note(Tone::Bad, format!("The {name} in the address is invalid: {reason}."))) }
        }
    }
}

/// `page_ends` has the times at which the earlier pages have ended.
fn pager(request: &HttpRequest, found: &AuditRecords, page_ends: &[String]) -> Markup {
    let after = |ends: &[String]| {
        let remembered = &ends[ends.len().saturating_sub(REMEMBERED_PAGES_MAX)..];
        link(request, &Vec::from_iter(remembered.iter().map(|end| ("before", end.as_str()))))
    };
    let previous = page_ends.split_last().map(|(_, earlier)| after(earlier));
    let next = found.next_until.as_ref().map(|end| after(&[page_ends, std::slice::from_ref(end)].concat()));
    let count = found.records.len() as u64;
    let summary = if page_ends.is_empty() {
        format!("{}, the newest first", ui::counted(count, "record", "records"))
    } else {
        ui::counted(count, "older record", "older records")
    };
    ui::pager(summary, previous, next)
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
    let head = html! { th { "What happened" } th { "When" } th { "Address" } th { "Allowed by" } };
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
                    @if let Some(reason) = record.permission() { small { (ui::capitalized(&reason)) } }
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
            (details(&record.details()))
        }
    }
}

/// Everything that a sentence only counts.
fn details(lines: &[String]) -> Markup {
    html! { @if !lines.is_empty() { details.inline {
        summary { "Show all " (ui::number(lines.len() as u64)) }
        ul { @for line in lines.iter().take(DETAILS_MAX) { li { bdi { (ui::capitalized(line)) } } } }
        @if lines.len() > DETAILS_MAX { small { "The download has the others." } }
    } } }
}

/// The address of the first page of this search, with further parameters.
fn link(request: &HttpRequest, further: &[(&str, &str)]) -> String {
    let search = form_urlencoded::parse(request.query_string().as_bytes()).filter(|(name, _)| name != "before");
    let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(search).extend_pairs(further).finish();
    format!("/ui/audit?{query}")
}
