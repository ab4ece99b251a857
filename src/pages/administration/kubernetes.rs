//! The page about the Kubernetes clusters that report what they run.

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::DocumentKind;
use maud::{Markup, html};

use super::{Topic, documents};
use crate::http::error::HttpError;
use crate::http::request::client;
use crate::node::Node;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::other_clusters::{Reporter, ReportingCluster};

/// `GET /ui/clusters`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let mut clusters = Vec::from_iter(node.maintenance.reporters().current().await?.iter().map(Reporter::status));
    clusters.sort_by_cached_key(|cluster| (!cluster.silent, cluster.name.clone()));
    let silent = clusters.iter().filter(|cluster| cluster.silent).count();

    let page = Paging::of(&request).find(&clusters, |cluster| (!cluster.silent, cluster.name.clone()));
    let head = html! { th { "Cluster" } th { "State" } th { "Last report" } th.number { "Images in use" } };
    let rows = html! { @for cluster in page.rows(&clusters) { (row(cluster, node.consensus.now_ms())) } };
    let content = html! {
        @if silent > 0 { (silence(silent)) }
        @if node.workloads.is_connected() {
            p.muted {
                "This registry is set up to ask one Kubernetes cluster directly, which needs no reporter. "
                a href="/ui/running" { "See what runs" } "."
            }
        }
        @if clusters.is_empty() {
            (nothing())
        } @else {
            (ui::flowing_table("Clusters that report", &head, &rows))
            (page.pager("/ui/clusters", "clusters"))
        }
    };
    Ok(Topic::Kubernetes.show(&client, freshness, &content))
}

fn silence(count: usize) -> Markup {
    let content = html! {
        p { strong { (ui::counted(count as u64, "cluster is", "clusters are")) " silent, so retention is paused." } }
        p { "Start the reporter of each silent cluster, or read its log." }
    };
    ui::notice(Tone::Warning, &content)
}

fn nothing() -> Markup {
    let advice = html! {
        p {
            "A cluster that pulls from here can report which images it runs, so that retention keeps them. To add one, apply a "
            "document of the kind " code { "cluster" } ", and start a reporter there."
        }
    };
    ui::empty(Icon::Server, "No clusters report to this registry", &advice)
}

fn row(cluster: &ReportingCluster, now_ms: u64) -> Markup {
    let (tone, state) = if cluster.silent { (Tone::Warning, "Silent") } else { (Tone::Good, "Reporting") };
    html! { tr {
        td.name { (Icon::Server) " " (documents::link(DocumentKind::Cluster, &cluster.name)) }
        td { (ui::badge(tone, None, state)) }
        td data-label="Last report" {
            @if let Some(time) = &cluster.reported_at { (ui::ago_at(now_ms, time)) } @else { "Never" }
        }
        td.number {
            @if cluster.reported_at.is_some() {
                a href={ "/ui/running?cluster=" (cluster.name) } { (ui::counted(cluster.images, "image", "images")) }
            } @else {
                "Unknown"
            }
        }
    } }
}
