//! The page about what runs in Kubernetes, and whether it could start again.

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::RepositoryName;
use maud::{Markup, html};

use super::{Topic, parameter, sentence, with_code, with_full_stop};
use crate::access::Client;
use crate::admission::workloads::{ExposedImage, Exposure, RunningImage, RunningImages};
use crate::documents::access::Permission;
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::pages::addresses::of_image;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::other_clusters::Reporter;
use crate::registry::view::View;
use crate::trust::inspection::ReportMatch;
use crate::trust::scans::Question;

/// How many images the page has. Those that need attention come first.
const IMAGES_MAX: usize = 1000;

/// `GET /ui/running`; with `search`, the images that have a vulnerability or a package.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    if let Some(text) = parameter(&request, "search") {
        let found = match search(&node, &View::of(&request)?, &text).await {
            Ok((question, found)) => exposure(&question, &found, &client, node.consensus.now_ms()),
            Err(reason) => ui::note(Tone::Warning, sentence(&reason)),
        };
        return Ok(Topic::Running.show(&client, freshness, &html! { (search_form(&text)) (found) }));
    }

    let clusters = node.maintenance.reporters().all().await?;
    let only = parameter(&request, "cluster");
    let knows_cluster = node.workloads.is_connected() || !clusters.is_empty();
    let found = match node.workloads.images(&[], only.as_deref(), None).await {
        Ok(found) => images(&found, &client),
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
async fn search(node: &Node, view: &View, text: &str) -> Result<(Question, Exposure), String> {
    // The names of packages can look like ids, but none begins like these.
    let is_id = ["CVE", "GHSA-"].iter().any(|prefix| text.to_uppercase().starts_with(prefix));
    let question = if is_id { Question::vulnerability(text)? } else { Question::package(text)? };
    let found = node.workloads.exposure(&node.inspector, view, question.clone(), None).await;
    Ok((question, found.map_err(|error| error.message())?))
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

fn images(found: &RunningImages, client: &Client) -> Markup {
    let is_fine = found.would_start == found.images.len() && found.blocked_pods == 0;
    let head = html! { th { "Image" } th { "If it had to start again" } th { "Used by" } };
    let rows = html! { @for image in found.images.iter().take(IMAGES_MAX) { (image_row(image, client)) } };
    html! {
        (ui::note(if is_fine { Tone::Good } else { Tone::Warning }, html! { strong { (found.summary()) } }))
        @for warning in &found.warnings { (ui::note(Tone::Warning, sentence(warning))) }
        @if found.images.is_empty() {
            (ui::empty(Icon::Image, "No images are known to run", &html! { p { "The images of pods and workloads appear here." } }))
        } @else {
            (ui::flowing_table("Images that run", &head, &rows))
        }
        small {
            @if found.images.len() > IMAGES_MAX { "Only the first " (ui::number(IMAGES_MAX as u64)) " are shown. " }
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
    let name = html! { bdi { (ui::limited(name)) } };
    html! { @if let Some(address) = address { a href=(address) { (name) } } @else { (name) } }
}

fn users(names: &[String]) -> Markup {
    html! { @for name in names { div { bdi { (ui::capitalized(name)) } } } }
}

fn exposure(question: &Question, found: &Exposure, client: &Client, now_ms: u64) -> Markup {
    let is_certain = found.unknown.is_empty() && found.unverified.is_empty() && found.warnings.is_empty();
    let tone = match (found.affected.is_empty(), is_certain) {
        (false, _) => Tone::Bad,
        (true, false) => Tone::Warning,
        (true, true) => Tone::Neutral,
    };
    let listed = found.affected.len() + found.unknown.len();
    let head = html! { th { "Image" } th { "Finding" } th { "Used by" } };
    let rows = html! {
        @for image in found.affected.iter().chain(&found.unknown).take(IMAGES_MAX) { (exposed_row(image, client, now_ms)) }
    };
    html! {
        (ui::note(tone, with_full_stop(&found.summary(question).join(" "))))
        @if listed > 0 { (ui::flowing_table("Images that may be affected", &head, &rows)) }
        @if listed > IMAGES_MAX { small { "Only the first " (ui::number(IMAGES_MAX as u64)) " are shown." } }
    }
}

fn exposed_row(image: &ExposedImage, client: &Client, now_ms: u64) -> Markup {
    // Only an image that is stored here has a report.
    let has_page = !image.matches.is_empty() && client.may(Permission::Pull, None);
    let address = if has_page { image.digest.map(|digest| format!("/ui/search?q={digest}")) } else { None };
    html! { tr {
        td.name {
            (image_name(&image.image, address))
            @if let Some(digest) = image.digest { small { (ui::short(&digest.to_string())) } }
        }
        td.wrap.explained {
            @for found in &image.matches { (finding(found, now_ms)) }
            @if let Some(gap) = &image.gap {
                (ui::badge(Tone::Warning, None, "Unknown"))
                small { (sentence(gap)) }
            }
        }
        td.wrap { (users(&image.used_by)) }
    } }
}

fn finding(found: &ReportMatch, now_ms: u64) -> Markup {
    html! {
        div {
            @if let Some(severity) = found.severity { (ui::severity(severity, severity.to_string())) " " }
            strong { bdi { (ui::limited(&found.package)) " " (ui::limited(&found.version)) } }
            @if !found.fixed.is_empty() { ", fixed in " bdi { (ui::limited(&found.fixed)) } }
        }
        small {
            @if found.is_undated { "Attached " } @else { "Reported " }
            (ui::ago_at(now_ms, &found.time))
            @if found.signers.is_empty() { ", unverified" } @else { ", by " (found.signers.join(" and ")) }
        }
    }
}
