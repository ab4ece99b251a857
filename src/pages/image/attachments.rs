//! The signatures, reports and other files that are attached to an image, and their downloads.

use actix_web::http::header::{CONTENT_DISPOSITION, CONTENT_ENCODING};
use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::ImagePage;
use crate::http::error::HttpError;
use crate::http::request::query;
use crate::node::Node;
use crate::pages::addresses;
use crate::pages::ui::{self, Icon, Tone, ago_at, capitalized};
use crate::registry::oci::content;
use crate::registry::view::{Handout, Item, Purpose, Repository, View};
use crate::trust::inspection::{Attachment, AttachmentRole, READ_TIMEOUT};
use crate::values::escape;

/// The tab with the attachments.
pub(super) fn tab(page: &ImagePage<'_>) -> Markup {
    let inspection = &page.inspection;
    let now_ms = page.named.now_ms;
    let name = format!("{}@{}", page.full_repository, page.image.digest);
    let plain = if addresses::is_plain(page.named.request) { "--plain-http " } else { "" };
    let head = html! { th { "Attachment" } th { "Signed" } th { "Made" } th.number { "Size" } (ui::buttons_heading()) };
    let rows = html! { @for one in &inspection.attachments { (row(&inspection.repository, one, now_ms)) } };
    html! {
        @if let Some(reason) = &inspection.unread {
            (ui::note(Tone::Warning, format!("This list may be incomplete: {reason}.")))
        }
        @if !inspection.attachments.is_empty() {
            (ui::flowing_table("Signatures and other attachments", &head, &rows))
        } @else if inspection.unread.is_none() {
            (ui::empty(Icon::Signature, "Nothing is attached", &html! { p { "Signatures, scans and SBOMs appear here." } }))
        }
        @if inspection.older_attachments > 0 {
            small { "Not shown: " (ui::counted(inspection.older_attachments, "older attachment", "older attachments")) ". This lists all referrers:" }
            (ui::command(format!("oras discover {plain}{}", escape::argument(&name))))
        }
    }
}

fn row(repository: &str, one: &Attachment, now_ms: u64) -> Markup {
    let icon = match one.role {
        AttachmentRole::Signature => Icon::Signature,
        AttachmentRole::Scan => Icon::Bug,
        AttachmentRole::Sbom | AttachmentRole::Provenance => Icon::Log,
        AttachmentRole::Other => Icon::File,
    };
    html! { tr {
        td.name { (ui::named(icon, &title(one))) }
        td.wrap { @match &one.objection {
            Some(reason) => { "Does not count: " (ui::long_text(reason, |text| html! { bdi { (text) } })) }
            None => {
                (ui::abridged(&capitalized(&one.author())))
                @if one.signers.is_empty() && one.is_signed { " " (ui::unverified()) }
            }
        } }
        td.nowrap { @if one.is_undated { "Attached " } (ago_at(now_ms, &one.time)) }
        td.number { @if one.blob.is_some() { (ByteSize(one.bytes)) } }
        td.buttons {
            @if let Some(image) = one.scan_of {
                a.button href={ "/ui/attachments/" (repository) "?scan=" (image) } { (Icon::Download) "Download" }
            } @else if let Some(blob) = one.blob {
                (download_buttons(one, blob))
            }
        }
    } }
}

fn title(one: &Attachment) -> Markup {
    let is_report = matches!(one.role, AttachmentRole::Scan | AttachmentRole::Sbom);
    let has_list = one.findings.is_some() || one.packages.is_some();
    let is_replaced = is_report && has_list && !one.is_current && one.objection.is_none();
    html! {
        @if one.scan_of.is_some() {
            (one.title)
        } @else {
            a href=(addresses::of_image(&one.repository, one.manifest)) { (ui::abridged(&one.title)) }
        }
        @if is_replaced { " " (ui::badge(Tone::Neutral, None, "Replaced")) }
        small {
            (ui::short(&one.manifest.to_string()))
            @if !one.about.is_empty() { " for " bdi { (one.about) } }
        }
    }
}

fn download_buttons(one: &Attachment, blob: Digest) -> Markup {
    let address = format!("/ui/attachments/{}?blob={blob}", one.repository);
    html! {
        @if one.statement_type.is_empty() {
            a.button href=(address) { (Icon::Download) "Download" }
        } @else {
            a.button href=(address) title="The attestation, with the report inside it" { "As attached" }
            " "
            a.button href={ (address) "&predicate=" } { (Icon::Download) "Download" }
        }
    }
}

/// `GET /ui/attachments/{repository}`: a blob as a file, or with `predicate` what its attestation says. A session does not count
/// for `/v2`.
pub(in crate::pages) async fn download(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let repository = Repository::of(&request)?;
    if let Some(image) = query(&request, "scan") {
        return download_scan(&node, &request, repository, image.parse()?).await;
    }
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

/// The scanner's report about an image.
async fn download_scan(
    node: &Node,
    request: &HttpRequest,
    repository: Repository,
    image: Digest,
) -> Result<HttpResponse, HttpError> {
    node.catch_up().await?;
    let view = View::of(request)?;
    let report = node.inspector.examine(&view, READ_TIMEOUT, move |examiner| examiner.scan_report(&repository, &image));
    let file = (CONTENT_DISPOSITION, format!("attachment; filename=\"scan-{:.12}.json\"", image.hex()));
    Ok(HttpResponse::Ok().content_type("application/octet-stream").insert_header(file).body(report.await?))
}
