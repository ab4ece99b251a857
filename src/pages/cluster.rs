//! The page about the nodes.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use maud::{Markup, html};

use super::{Live, Page, ago};
use crate::api::cluster::status;
use crate::api::last_hour::{self, NodeReport};
use crate::api::status::Verdict;
use crate::http::error::HttpError;
use crate::http::freshness::Freshness;
use crate::http::last_hour::MINUTES;
use crate::http::request::client;
use crate::node::Node;
use crate::node::health::members::{NodeStatus, Role};
use crate::peers::node_id::node_id_text;
use crate::process::problems::{Problem, ProblemKind};
use crate::values::timestamp::duration;

/// The size of a chart and its bars, in units of its own. The stylesheet stretches it.
const CHART_HEIGHT: u64 = 40;
const BAR_WIDTH: usize = 4;

const HOUR: Duration = Duration::from_secs(3600);

/// `GET /ui/cluster`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let status = status(&node).await?;
    let reports: BTreeMap<_, _> =
        last_hour::all(&node).await?.into_iter().map(|(id, report)| (node_id_text(id), report)).collect();
    let is_unique = |name: &str| status.nodes.iter().filter(|node| node.name == name).count() == 1;
    let sum = |counts: fn(&NodeReport) -> &[u32]| {
        let mut sum = vec![0; MINUTES];
        for report in reports.values() {
            sum.iter_mut().zip(counts(report)).for_each(|(sum, count)| *sum += u64::from(*count));
        }
        sum
    };
    let pulls = sum(|report| &report.pulls);
    let pushes = sum(|report| &report.pushes);
    let silent = status.nodes.iter().filter(|node| !reports.contains_key(&node.id));
    let silent: Vec<_> = silent.map(|node| node.name.as_str()).collect();
    let restarts = status.nodes.iter().filter_map(|node| {
        let age = Duration::from_secs(reports.get(&node.id)?.counted_seconds?);
        (age < HOUR).then(|| format!("{} ({} ago)", node.name, duration(age).split(' ').next().unwrap_or_default()))
    });
    let restarts: Vec<_> = restarts.collect();
    let class = match status.verdict {
        Verdict::Healthy => "good",
        Verdict::Degraded => "warning",
        Verdict::NoQuorum => "bad",
    };
    let content = html! {
        h1 { "Cluster" }
        p.verdict.(class) { (with_code(&status.sentence())) }
        @for found in &status.problems { (problem(found, node.consensus.now_ms())) }
        div.charts { (chart("Manifests pulled", &pulls)) (chart("Manifests pushed", &pushes)) }
        @if !silent.is_empty() { p.count { "The charts do not include " (silent.join(", ")) "." } }
        @if !restarts.is_empty() { p.count { "The charts begin when a node starts: " (restarts.join(", ")) "." } }
        div.scroll { table.nodes {
            thead { tr {
                th { "Node" } th { "Role" } th.minor { "Version" } th.number.minor { "Blobs" } th.number.minor { "Size" } th.number { "Missing copies" }
                th.number.minor { "Entries behind" } th.number { "Free space" }
            } }
            tbody { @for node in &status.nodes { tr {
                td { span.dot.(state(node)) {} (node.name) @if !is_unique(&node.name) { " " small { (node.id) } } @if !node.zone.is_empty() { " " small { (node.zone) } } }
                td { (role(node)) }
                td.minor { (node.version.as_deref().unwrap_or("–")) }
                @if let Some(blobs) = node.blobs {
                    td.number.minor { (blobs.held) @if blobs.surplus > 0 { " " small { "+ " (blobs.surplus) " for other nodes" } } }
                    td.number.minor { (ByteSize(blobs.held_bytes)) }
                    td.number { (blobs.missing) }
                } @else {
                    td.number.minor { "–" } td.number.minor { "–" } td.number { "–" }
                }
                td.number.minor { (node.lag.map_or("–".to_owned(), |lag| lag.to_string())) }
                td.number { (reports.get(&node.id).map_or("–".to_owned(), |report| ByteSize(report.free_bytes).to_string())) }
            } } }
        } }
        @if !status.follows.is_empty() {
            h2 { "Other sites" }
            div.scroll { table {
                thead { tr { th { "Follow" } th { "State" } th { "Revision" } th { "Lag" } th { "Error" } } }
                tbody { @for follow in &status.follows { tr { @for cell in follow.cells() { td.wrap { (cell) } } } } }
            } }
            @for follow in &status.follows {
                @if let Some(switch) = &follow.switch { p { (follow.name) ": " (switch.to_string()) "." } }
            }
        }
        h2 { "Commands" }
        dl.commands {
            dt { "Show this in a terminal" } dd { code.run { "flotilla status" } }
            dt { "Move the data of a node to the others, and remove it" } dd { code.run { "flotilla node decommission NODE" } }
            dt { "Verify all files" } dd { code.run { "flotilla scrub run" } }
            dt { "Back up all images" } dd { code.run { "flotilla export --everything DIRECTORY" } }
        }
    };
    Ok(Page { title: "Cluster", client: &client, freshness: Freshness::Current, live: Live::Always }.show(&content))
}

fn problem(problem: &Problem, now_ms: u64) -> Markup {
    let since = humantime::parse_rfc3339(&problem.since).ok().and_then(|since| since.duration_since(UNIX_EPOCH).ok());
    html! {
        div.verdict.problem.(if problem.degrades && !problem.is(ProblemKind::CopiesUnchecked) { "bad" } else { "warning" }) {
            small { (problem.name) @if let Some(since) = since { ", began " (ago(now_ms, since.as_millis() as u64)) } }
            // The message may quote an upstream, which must not be able to suggest a command.
            p { strong { (problem) "." } }
            p { (with_code(&problem.remedy)) "." }
        }
    }
}

/// A text of our own, whose commands are in backticks.
fn with_code(text: &str) -> Markup {
    html! { @for (number, part) in text.split('`').enumerate() { @if number % 2 == 1 { code { (part) } } @else { (part) } } }
}

/// A bar for each minute of the last hour.
fn chart(title: &str, counts: &[u64]) -> Markup {
    let total = counts.iter().sum::<u64>();
    let most = counts.iter().max().copied().unwrap_or_default().max(1);
    let bars = counts.iter().enumerate().filter(|(_, count)| **count > 0).map(|(minute, count)| {
        let height = (count * CHART_HEIGHT).div_ceil(most);
        (minute * BAR_WIDTH, CHART_HEIGHT - height, height)
    });
    html! {
        figure {
            figcaption { (title) " in the last hour " strong { (total) } }
            svg viewBox={ "0 0 " (MINUTES * BAR_WIDTH) " " (CHART_HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                @for (x, y, height) in bars { rect x=(x) y=(y) width=(BAR_WIDTH - 1) height=(height) {} }
            }
        }
    }
}

fn state(node: &NodeStatus) -> &'static str {
    match node.blobs {
        _ if !node.reachable => "bad",
        Some(blobs) if blobs.missing > 0 => "warning",
        _ => "good",
    }
}

fn role(node: &NodeStatus) -> &'static str {
    match node.role {
        _ if node.has_left() => "surplus",
        _ if !node.reachable => "unreachable",
        _ if node.draining => "being drained",
        Role::Leader => "leader",
        Role::Follower => "follower",
        Role::Learner => "joining",
    }
}
