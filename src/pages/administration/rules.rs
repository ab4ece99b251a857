//! The page about the rules: what they mean for an image or a client, what they have refused, and their documents.

use std::cmp::Reverse;

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::{Topic, checks, documents, with_full_stop};
use crate::admission::metrics::Denial;
use crate::api::last_hour;
use crate::api::space::QuotaUse;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::addresses::public_url;
use crate::pages::layout::{Page, Section};
use crate::pages::ui;
use crate::registry::view::View;

/// How many denials are shown.
const DENIALS_MAX: usize = 20;

/// How many quotas are shown without a click.
const FULLEST_QUOTAS: usize = 8;

/// `GET /ui/rules`; with `document`, that document.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    if let Some(name) = query(&request, "document") {
        let content = documents::one(&node, registry, &name, &public_url(&request)).await?;
        return Ok(Page { freshness, ..Page::new(&name, Section::Administration, &client) }.show(&content));
    }

    let image_check = checks::of_image(&node, &request).await?;
    let client_check = checks::of_client(&node, &request).await;
    let mut denials = Vec::from_iter(last_hour::all(&node).await?.into_values().flat_map(|report| report.denials));
    denials.sort_by(|one, other| other.time.cmp(&one.time));
    let state = registry.clone();
    let rules = node.consensus.rules();
    let mut used = blocking_http(move || QuotaUse::of(&state, rules.all_quotas())).await?;
    used.sort_by_key(|quota| Reverse(quota.used_bytes.saturating_mul(1000) / quota.limit_bytes.max(1)));
    let now_ms = node.consensus.now_ms();
    let list = documents::list(&node, registry, &request).await?;
    let content = html! {
        div.columns { (image_check) (client_check) }
        @if !used.is_empty() { (quotas(&used)) }
        @if !denials.is_empty() { (refused(&denials, now_ms)) }
        (list)
    };
    Ok(Topic::Rules.show(&client, freshness, &content))
}

fn quotas(all: &[QuotaUse]) -> Markup {
    let (fullest, others) = all.split_at(all.len().min(FULLEST_QUOTAS));
    html! {
        h2 { "Quotas" }
        (meters(fullest))
        @if !others.is_empty() {
            details {
                summary { (ui::counted(others.len() as u64, "more quota", "more quotas")) }
                div.stack { (meters(others)) }
            }
        }
    }
}

fn meters(quotas: &[QuotaUse]) -> Markup {
    html! { div.quotas {
        @for quota in quotas {
            div.stat {
                strong { (quota.name()) }
                (ui::meter(&format!("Storage of {}", quota.name()), quota.used_bytes, quota.limit_bytes))
                small { (quota) }
            }
        }
    } }
}

fn refused(denials: &[Denial], now_ms: u64) -> Markup {
    let head = html! { th { "Object" } th { "Reason" } th { "When" } };
    let rows = html! {
        @for denial in denials.iter().take(DENIALS_MAX) {
            tr {
                td.name {
                    @if denial.name.is_empty() { "Not named yet" } @else { bdi { (denial.name) } }
                    small { "In the namespace " bdi { (denial.namespace) } }
                }
                td.wrap { bdi { (with_full_stop(&denial.reason)) } }
                td { (ui::ago_at(now_ms, &denial.time)) }
            }
        }
    };
    html! {
        h2 { "Recently refused in Kubernetes" }
        (ui::flowing_table("Recent denials", &head, &rows))
    }
}
