//! The page about what runs in Kubernetes, and whether it could start again.

use actix_web::{HttpRequest, HttpResponse, web};
use maud::html;

use super::{Live, Page, capitalized};
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;

/// How many images the page has. Those that would not start come first.
const ROWS: usize = 1000;

/// `GET /ui/running`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let (client, freshness) = (client(&request)?, node.catch_up().await?);
    let content = html! {
        h1 { "Running" }
        @match node.running.images(&[]).await {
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
