//! The page about what runs in Kubernetes, and whether it could start again.

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::RepositoryName;
use maud::{Markup, html};

use super::{Topic, parameter, sentence, with_code};
use crate::access::Client;
use crate::admission::workloads::{Patience, RunningImage, RunningImages};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::request::client;
use crate::node::Node;
use crate::pages::addresses::{in_query, of_image};
use crate::pages::affected::AnswerQuery;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::other_clusters::Reporter;
use crate::registry::view::View;
use crate::trust::inspection::index::Question;

/// `GET /ui/running`; with `search`, the images that have a vulnerability or a package.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    if let Some(text) = parameter(&request, "search") {
        let found = search(&node, &request, freshness, &text)
            .await
            .unwrap_or_else(|reason| ui::note(Tone::Warning, sentence(&reason)));
        return Ok(Topic::Running.show(&client, freshness, &html! { (search_form(&text)) (found) }));
    }

    let clusters = node.maintenance.reporters().all().await?;
    let only = parameter(&request, "cluster");
    let knows_cluster = node.workloads.is_connected() || !clusters.is_empty();
    let found = match node.workloads.images(&[], only.as_deref(), None).await {
        Ok(found) => {
            let address = format!("/ui/running?cluster={}", in_query(only.as_deref().unwrap_or_default()));
            images(&found, &Paging::of(&request), &address, &client)
        }
        Err(error) if knows_cluster => ui::note(Tone::Warning, sentence(&error.message())),
        Err(error) => {
            let advice = html! { p { (with_code(&sentence(&error.message()))) } };
            ui::empty(Icon::Server, "No Kubernetes cluster is connected", &advice)
        }
    };
    let content = html! {
        @if knows_cluster {
            div.toolbar {
                (search_form(""))
                @if !clusters.is_empty() { (cluster_form(&clusters, only.as_deref())) }
            }
        }
        (found)
    };
    Ok(Topic::Running.show(&client, freshness, &content))
}

/// Finds the images that have a vulnerability or a package.
async fn search(node: &Node, request: &HttpRequest, freshness: Freshness, text: &str) -> Result<Markup, String> {
    // This form has no options that could say what an ambiguous text means.
    let question = Question::guess(text).or_else(|_| Question::of_reports(text))?;
    let view = View::of(request).map_err(|error| error.message())?;
    let asked = AnswerQuery::of(request, node.consensus.now_ms());
    let address = format!("/ui/running?search={}", in_query(text));
    let found = node.search_running(&view, freshness, None, Patience::Page, move |searcher| {
        Ok(asked.show(searcher, &question, &searcher.judge_all(&question)?, &address)?)
    });
    found.await.map_err(|error| error.message())
}

fn search_form(text: &str) -> Markup {
    html! { form.filters method="get" role="search" aria-label="Running images" {
        input type="search" name="search" value=(text) placeholder="Do we run this CVE or package?"
            aria-label="A CVE or a package";
        button { "Search" }
        @if !text.is_empty() { a.button href="/ui/running" { "Show all" } }
    } }
}

fn cluster_form(clusters: &[Reporter], only: Option<&str>) -> Markup {
    html! { form.filters method="get" {
        select name="cluster" aria-label="Kubernetes cluster" {
            option value="" { "All clusters" }
            @for cluster in clusters {
                @let name = cluster.name.name();
                option value=(name) selected[only == Some(name)] { (name) @if cluster.is_silent { " (silent)" } }
            }
        }
        button { "Show" }
    } }
}

/// The images that need attention come first.
fn images(found: &RunningImages, paging: &Paging, address: &str, client: &Client) -> Markup {
    let order = |image: &&RunningImage| {
        (image.blocked_pods.is_empty(), image.would_start, image.cluster.clone(), image.image.clone())
    };
    let mut sorted = Vec::from_iter(&found.images);
    sorted.sort_by_cached_key(order);
    let page = paging.find(&sorted, order);
    let is_fine = found.would_start == found.images.len() && found.blocked_pods == 0;
    let head = html! { th { "Image" } th { "If it had to start again" } th { "Used by" } };
    let rows = html! { @for image in page.rows(&sorted) { (image_row(image, client)) } };
    html! {
        (ui::note(if is_fine { Tone::Good } else { Tone::Warning }, html! { strong { (found.summary()) } }))
        @for warning in &found.warnings { (ui::note(Tone::Warning, sentence(warning))) }
        @if found.images.is_empty() {
            (ui::empty(Icon::Image, "No images are known to run", &html! { p { "The images of pods and workloads appear here." } }))
        } @else {
            (ui::flowing_table("Images that run", &head, &rows))
            (page.pager(address, "images"))
        }
        small {
            @if !found.platforms.is_empty() { "Platforms in use: " (found.platforms.join(", ")) ". " }
            @if found.images.iter().any(RunningImage::can_be_fetched) {
                code { "flotilla running --fetch" } " stores what is missing."
            }
        }
    }
}

fn image_row(image: &RunningImage, client: &Client) -> Markup {
    html! { tr {
        td.name {
            (image_name(&image.image, address(image, client)))
            small {
                (ui::capitalized(image.origin()))
                @if let Some(cluster) = &image.cluster { ", runs in " (cluster) }
            }
        }
        td.wrap.explained {
            @if image.would_start {
                (ui::badge(Tone::Good, None, "Would start"))
            } @else {
                (ui::badge(Tone::Warning, None, "Would not start"))
                small { bdi { (sentence(&image.obstacles())) } }
            }
            @for remark in image.remarks() { small { (sentence(&remark)) } }
        }
        td.wrap {
            (users(&image.used_by))
            @if let Some(alarm) = image.alarm() {
                (ui::badge(Tone::Bad, Some(Icon::Blocked), "Blocked"))
                small { (sentence(&alarm)) }
            }
        }
    } }
}

/// The page of an image, if it is stored here and the client may see it.
fn address(image: &RunningImage, client: &Client) -> Option<String> {
    let repository: RepositoryName = image.repository.as_ref()?.parse().ok()?;
    let digest = image.next_digest.as_ref().or(image.digests.first())?;
    let is_stored = image.missing.is_none() || image.blocked;
    (is_stored && client.may(Permission::Pull, Some(&repository))).then(|| of_image(&repository, digest))
}

fn image_name(name: &str, address: Option<String>) -> Markup {
    let name = ui::abridged(name);
    html! { @if let Some(address) = address { a href=(address) { (name) } } @else { (name) } }
}

fn users(names: &[String]) -> Markup {
    html! { @for name in names { div { bdi { (ui::capitalized(name)) } } } }
}
