//! The parts of the pages that say whether an image can be trusted: its facts, findings, packages and attachments.

use actix_web::http::header::{CONTENT_DISPOSITION, CONTENT_ENCODING};
use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::{address, ago_at, capitalized, limited, short};
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::node::Node;
use crate::registry::oci::content;
use crate::registry::oci::extract::encoded;
use crate::registry::view::{Handout, Item, Purpose, Repository, View};
use crate::trust::inspection::{Assurance, Attachment, AttachmentRole, Fact, Inspection, READ_TIMEOUT, WantedRows};

/// How many findings the page of an image has, and how many rows a page with only one list.
const FIRST_ROWS: usize = 10;
const ROWS: usize = 1000;

/// How many facts stand in the row of a tag.
const BRIEFS_MAX: usize = 8;

/// Which rows a request asks for.
pub(super) fn listing(request: &HttpRequest) -> WantedRows {
    let text = |text: std::borrow::Cow<'_, str>| limited(text.trim()).to_owned();
    match (query(request, "findings").map(text), query(request, "packages").map(text)) {
        (None, None) => WantedRows { findings: Some(String::new()), packages: None, limit: FIRST_ROWS },
        (Some(search), _) => WantedRows { findings: Some(search), packages: None, limit: ROWS },
        (None, packages) => WantedRows { findings: None, packages, limit: ROWS },
    }
}

fn mark(assurance: Assurance) -> Markup {
    html! { @match assurance {
        Assurance::Verified => span.mark.verified title="A signer of this registry vouches for it" { "✓ verified" },
        Assurance::Unverified => span.mark title="Anybody who may push could have written it" { "unverified" },
        Assurance::Known | Assurance::Missing => {}
    } }
}

/// The facts about an image, as terms with descriptions.
pub(super) fn facts(inspection: &Inspection, now_ms: u64) -> Markup {
    let facts = inspection.facts();
    html! { @for group in facts.chunk_by(|one, other| one.topic == other.topic) {
        dt { (group[0].topic) }
        dd { @for Fact { text, time, is_undated, assurance, is_alarming, .. } in group { p {
            (mark(*assurance))
            bdi.alarming[*is_alarming].missing[*assurance == Assurance::Missing] { (capitalized(text)) }
            @if let Some(time) = time { @if !text.is_empty() { ", " } @if *is_undated { "attached " } (ago_at(now_ms, time)) }
        } } }
    } }
}

/// The facts about an image in one line, for a list.
pub(super) fn briefs(inspection: &Inspection, now_ms: u64) -> Markup {
    let mut facts = inspection.facts();
    facts.retain(|fact| !fact.brief.is_empty());
    let scans = facts.iter().filter(|fact| fact.topic == "Scanned").count();
    if facts.len() > BRIEFS_MAX {
        facts.retain(|fact| fact.topic != "Scanned" || fact.is_alarming || fact.assurance == Assurance::Missing);
        facts.truncate(BRIEFS_MAX);
    }
    let hidden = scans - facts.iter().filter(|fact| fact.topic == "Scanned").count();
    html! { ul.briefs {
        @for Fact { topic, text, brief, time, is_undated, assurance, is_alarming } in &facts {
            li.verified[*assurance == Assurance::Verified && !*is_alarming].unverified[*assurance == Assurance::Unverified] title={ (topic) ": " (limited(text)) } {
                bdi.alarming[*is_alarming] { (limited(brief)) }
                @if let Some(time) = time { @if *is_undated { ", attached" } @else if *topic == "Scanned" { ", scanned" } " " (ago_at(now_ms, time)) }
                @if *assurance == Assurance::Unverified { " (unverified)" }
            }
        }
        @if hidden > 0 { li { (hidden) " more scans" } }
    } }
}

/// A form that searches the findings or the packages of an image.
fn search(repository: &Repository, reference: &str, [list, hint]: [&str; 2], text: &str) -> Markup {
    html! { form.search method="get" action={ "/ui/repositories/" (repository) } role="search" {
        input type="hidden" name="image" value=(reference);
        input type="search" name=(list) value=(text) placeholder=(hint) aria-label=(hint);
        button { "Search" }
    } }
}

fn finding_rows(inspection: &Inspection) -> Markup {
    html! { div.scroll.lines { table {
        thead { tr { th { "Severity" } th { "Vulnerability" } th { "Package" } th { "Fixed in" } th { "Report" } } }
        tbody { @for one in &inspection.findings { tr {
            td { span.severity.(one.severity) { (one.severity) } }
            td.wrap { bdi { (one.id) } @if !one.aliases.is_empty() { br; small { bdi { (one.aliases) } } } }
            td.wrap { bdi { (one.package) } " " small { bdi { (one.version) } } }
            td.wrap { @if one.fixed.is_empty() { small { "no fix known" } } @else { small.narrow { "fixed in " } bdi { (one.fixed) } } }
            td { (mark(if one.is_verified { Assurance::Verified } else { Assurance::Unverified })) }
        } } }
    } } }
}

const FINDINGS: [&str; 2] = ["findings", "Find a CVE, a package or a severity"];
const PACKAGES: [&str; 2] = ["packages", "Find a package"];

/// The content of a page with only findings or packages; `None` if the request is for the image itself.
pub(super) fn list(
    repository: &Repository,
    reference: &str,
    inspection: &Inspection,
    listing: &WantedRows,
) -> Option<Markup> {
    let cut = html! { p.count { "Only the first " (ROWS) " are shown. Search for others, or download the report." } };
    let gap = if listing.findings.is_some() { &inspection.findings_gap } else { &inspection.packages_gap };
    let unread = html! { @if let Some(reason) = gap { p.notice { "This list may be incomplete: " (reason) "." } } };
    match (&listing.findings, &listing.packages) {
        _ if listing.limit != ROWS => None,
        (Some(text), _) => Some(html! {
            h2 { "Findings" }
            (unread)
            @if !inspection.unscanned.is_empty() { p.notice { "There is no complete scan of " (inspection.unscanned.join(", ")) "." } }
            (search(repository, reference, FINDINGS, text))
            @if !inspection.findings.is_empty() { (finding_rows(inspection)) } @else if inspection.unscanned.is_empty() { p { "No findings to show." } }
            @if inspection.has_more_findings { (cut) }
        }),
        (None, text) => Some(html! {
            h2 { "Packages" }
            (unread)
            (search(repository, reference, PACKAGES, text.as_deref().unwrap_or_default()))
            @if inspection.packages.is_empty() {
                @if gap.is_none() { p { @if has_packages(inspection) { "No report lists such a package." } @else { "They are unknown, because there is no SBOM." } } }
            } @else { div.scroll { table {
                thead { tr { th { "Package" } th { "Version" } th.minor { "Type" } th { "Report" } } }
                tbody { @for one in &inspection.packages { tr {
                    td.wrap { bdi { (one.name) } } td.wrap { bdi { (one.version) } } td.minor { bdi { (one.kind) } }
                    td { (mark(if one.is_verified { Assurance::Verified } else { Assurance::Unverified })) }
                } } }
            } } }
            @if inspection.has_more_packages { (cut) }
        }),
    }
}

fn has_packages(inspection: &Inspection) -> bool {
    inspection.attachments.iter().any(|one| one.packages.is_some())
}

/// The first findings of an image, the way to its packages, and its attachments.
pub(super) fn sections(repository: &Repository, reference: &str, inspection: &Inspection, now_ms: u64) -> Markup {
    let page = address(repository, encoded(reference));
    html! {
        @if !inspection.findings.is_empty() {
            h2 { "Findings" }
            (finding_rows(inspection))
            @if inspection.has_more_findings { p { a href={ (page) "&findings=" } { "All findings" } } }
        }
        @if has_packages(inspection) {
            h2 { "Packages" }
            (search(repository, reference, PACKAGES, ""))
            p { a href={ (page) "&packages=" } { "All packages" } }
        }
        @if !inspection.attachments.is_empty() {
            h2 { "Signatures and other attachments" }
            div.scroll.lines { table {
                thead { tr { th { "Attachment" } th { "Author" } th { "Made" } th.number { "Size" } th {} } }
                tbody { @for one in &inspection.attachments { (attachment(one, now_ms)) } }
            } }
            @if inspection.older_attachments > 0 { p.count { (inspection.older_attachments) " older ones are not shown." } }
        }
    }
}

fn attachment(one: &Attachment, now_ms: u64) -> Markup {
    let is_replaced =
        matches!(one.role, AttachmentRole::Scan | AttachmentRole::Sbom) && !one.is_current && one.objection.is_none();
    html! { tr {
        td.wrap {
            a href=(address(&one.repository, one.manifest)) { bdi { (one.title) } }
            @if !one.about.is_empty() { " " small { "for " bdi { (one.about) } } }
            @if is_replaced && (one.findings.is_some() || one.packages.is_some()) { " " small { "replaced" } }
        }
        td.wrap { @match &one.objection {
            Some(reason) => { "Does not count: " bdi { (limited(reason)) } }
            None => { (mark(one.assurance())) bdi { (one.author()) } }
        } }
        td { @if one.is_undated { "attached " } (ago_at(now_ms, &one.time)) }
        td.number { @if one.blob.is_some() { (ByteSize(one.bytes)) } @else { (short(&one.manifest.to_string())) } }
        td { @if let Some(blob) = one.blob {
            @let download = format!("/ui/attachments/{}?blob={blob}", one.repository);
            @if one.statement_type.is_empty() { a href=(download) { "Download" } } @else {
                a href={ (download) "&predicate=" } { "Download" } " " small { "or " a href=(download) { "as attached" } }
            }
        } }
    } }
}

/// `GET /ui/attachments/{repository}`: a blob as a file, or with `predicate` what its attestation says. A session does not count
/// for `/v2`.
pub(super) async fn download(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    let digest: Digest = query(&request, "blob").unwrap_or_default().parse()?;
    let freshness = node.catch_up().await?;
    let grant = repository.content(Item::Blob(digest), Purpose::Download)?.and_then(Handout::granted);
    let grant = grant.ok_or_else(|| freshness.missing(HttpError::blob_unknown(&digest)))?;
    let name = format!("{}-{:.12}", repository.name().as_str().replace('/', "-"), digest.hex().to_string());
    let mut response = HttpResponse::Ok();
    response.content_type("application/octet-stream").insert_header((CONTENT_ENCODING, "identity"));
    let file = |end: &str| (CONTENT_DISPOSITION, format!("attachment; filename=\"{name}{end}\""));
    if query(&request, "predicate").is_some() {
        let view = View::of(&request)?;
        let content = node
            .inspector
            .examine(&view, READ_TIMEOUT, move |examiner| examiner.predicate(&repository, &digest))
            .await?;
        return Ok(response
            .insert_header(file(if content.starts_with(b"{") { ".json" } else { ".txt" }))
            .body(content));
    }
    response.insert_header(file(""));
    content::send(&node.oci, &request, response, &grant).await
}
