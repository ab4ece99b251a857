//! The page about the health of the cluster: its problems, its nodes and its last hour.

use std::collections::BTreeMap;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use maud::{Markup, html};

use super::{Topic, chart, sentence, with_code, with_full_stop};
use crate::api::cluster::{status, stored_bytes};
use crate::api::last_hour::{self, NodeReport};
use crate::api::status::{ClusterStatus, Verdict};
use crate::events::hooks::HookStatus;
use crate::http::error::{HttpError, blocking_http};
use crate::http::freshness::Freshness;
use crate::http::last_hour::MINUTES;
use crate::http::request::client;
use crate::node::Node;
use crate::node::health::members::{NodeFitness, NodeStatus, Role, voters_to_spare};
use crate::pages::ui::{self, Icon, Tone};
use crate::peers::node_id::node_id_text;
use crate::process::problems::{Problem, ProblemKind};

const HOUR: Duration = Duration::from_secs(3600);

/// The reports of the nodes that have answered, by their ids.
type ReportsById = BTreeMap<String, NodeReport>;

/// `GET /ui/cluster`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let status = status(&node).await?;
    let reports = last_hour::all(&node).await?;
    let reports: ReportsById = reports.into_iter().map(|(id, report)| (node_id_text(id), report)).collect();
    let hooks = node.hooks.clone();
    let hooks = blocking_http(move || hooks.statuses()).await?;
    let stored_bytes = stored_bytes(&node).await?;
    let now_ms = node.consensus.now_ms();
    let tone = match status.verdict {
        Verdict::Healthy => Tone::Good,
        Verdict::Degraded => Tone::Warning,
        Verdict::NoQuorum => Tone::Bad,
    };
    let content = html! {
        (ui::note(tone, html! { strong { (with_code(&status.sentence())) } }))
        (figures(&status, &reports, stored_bytes))
        @if !status.problems.is_empty() {
            h2 { "Problems" }
            @for found in &status.problems { (problem(found, &headline(found, &status, &hooks), now_ms)) }
        }
        h2 { "Nodes" }
        (nodes(&status.nodes, &reports))
        small { "Blobs of up to 12 KiB are not counted as files: every node stores them with the metadata." }
        (charts(&status.nodes, &reports, now_ms))
        (other_nodes(&status))
    };
    Ok(Topic::Cluster.show(&client, Freshness::Current, &content))
}

/// What the script says about the nodes when this one no longer answers.
fn other_nodes(status: &ClusterStatus) -> Markup {
    let own = status.nodes.iter().find(|node| node.id == status.responded);
    let others = Vec::from_iter(status.nodes.iter().filter(|node| node.id != status.responded && !node.has_left()));
    html! { template #other-nodes data-node=[own.map(|node| &node.name)] {
        @if !others.is_empty() {
            p {
                "Ask another node:"
                @for (number, node) in others.iter().enumerate() {
                    @if number > 0 { "," }
                    " " a href={ (node.url) "/ui/cluster" } { (node.name) }
                }
            }
        }
    } }
}

fn figures(status: &ClusterStatus, reports: &ReportsById, stored_bytes: u64) -> Markup {
    let all = status.nodes.len();
    let reachable = status.nodes.iter().filter(|node| node.reachable).count();
    let leader = status.leader.as_ref().map_or("There is no leader".to_owned(), |it| format!("{} leads", it.name));
    let free = reports.values().map(|report| report.free_bytes).min().unwrap_or_default();
    let fullest = if reports.len() == all { "On the fullest node" } else { "On the fullest node that answers" };
    html! { div.stats {
        (ui::stat("Reachable nodes", format!("{reachable} of {all}"), leader))
        (tolerance(status))
        (ui::stat("Stored", ByteSize(stored_bytes).to_string(), "All repositories, without copies"))
        (ui::stat("Free space", ByteSize(free).to_string(), fullest))
    } }
}

/// How many nodes may fail or, if none may, what the next failure would do.
fn tolerance(status: &ClusterStatus) -> Markup {
    if status.failures_tolerated > 0 {
        let to_spare = ui::counted(status.failures_tolerated as u64, "node", "nodes");
        return ui::stat("Can lose", to_spare, "And keep working, with all images");
    }
    match voters_to_spare(&status.nodes) {
        None => ui::stat("Pushes", "Stopped", "Until there is a quorum again"),
        Some(_) if status.nodes.len() == 1 => ui::stat("A failure", "Stops the registry", "There is only one node"),
        Some(0) => ui::stat("The next failure", "Can stop pushes", "The cluster would lose its quorum"),
        Some(_) => ui::stat("The next failure", "Can stop pulls", "Some blobs may have only one copy"),
    }
}

/// What is wrong, as a sentence.
fn headline(problem: &Problem, status: &ClusterStatus, hooks: &[HookStatus]) -> String {
    // The message has the id of the event, which only commands need.
    if problem.is(ProblemKind::HookFailing)
        && let Some(hook) = hooks.iter().find(|hook| hook.name == problem.subject && hook.error.is_none())
        && let Some(failure) = &hook.failure
    {
        return sentence(&format!("the hook {} cannot deliver its events: {}", hook.name, failure.reason));
    }
    let message = problem.to_string();
    let first = message.split([' ', ',']).next().unwrap_or_default();
    let is_name = first == problem.subject || status.nodes.iter().any(|node| node.name == first);
    if is_name { with_full_stop(&message) } else { sentence(&message) }
}

fn problem(problem: &Problem, headline: &str, now_ms: u64) -> Markup {
    let is_grave = problem.degrades && !problem.is(ProblemKind::CopiesUnchecked);
    let content = html! {
        // The message may quote an upstream, which must not be able to suggest a command.
        p { strong { (ui::with_quotes(headline)) } }
        p { (with_code(&with_full_stop(&problem.remedy))) }
        small title={ "The manual and the metrics call this " (problem.name) } {
            "Began " (ui::ago_at(now_ms, &problem.since))
        }
    };
    ui::notice(if is_grave { Tone::Bad } else { Tone::Warning }, &content)
}

fn nodes(nodes: &[NodeStatus], reports: &ReportsById) -> Markup {
    let head = html! {
        th { "Node" }
        th { "State" }
        th.number { "Blob files" }
        th.number { "Size" }
        th.number { "Missing copies" }
        th.number { "Changes behind" }
        th.number { "Free space" }
    };
    let rows = html! {
        @for node in nodes {
            @let is_unique = nodes.iter().filter(|other| other.name == node.name).count() == 1;
            (row(node, is_unique, reports.get(&node.id)))
        }
    };
    ui::flowing_table("Nodes", &head, &rows)
}

fn row(node: &NodeStatus, is_unique: bool, report: Option<&NodeReport>) -> Markup {
    let or_dash = |text: Option<String>| text.unwrap_or_else(|| "–".to_owned());
    let surplus = node.blobs.map_or(0, |blobs| blobs.surplus);
    let name = html! {
        strong { (node.name) }
        small { (description(node)) }
        @if !is_unique { small { (node.id) } }
    };
    html! { tr {
        td.name { (ui::named(Icon::Server, &name)) }
        td { (state(node)) }
        td.number data-label="Blob files" {
            (or_dash(node.blobs.map(|blobs| ui::number(blobs.held))))
            @if surplus > 0 { br; small { "and " (ui::number(surplus)) " for other nodes" } }
        }
        td.number data-label="Size" { (or_dash(node.blobs.map(|blobs| ByteSize(blobs.held_bytes).to_string()))) }
        td.number data-label="Missing copies" { (or_dash(node.blobs.map(|blobs| ui::number(blobs.missing)))) }
        td.number data-label="Changes behind" { (or_dash(node.lag.map(ui::number))) }
        td.number data-label="Free" { (or_dash(report.map(|report| ByteSize(report.free_bytes).to_string()))) }
    } }
}

fn description(node: &NodeStatus) -> String {
    let mut text = node.version.as_ref().map_or("Version unknown".to_owned(), |version| format!("Version {version}"));
    if !node.zone.is_empty() {
        text += &format!(", zone {}", node.zone);
    }
    text
}

fn state(node: &NodeStatus) -> Markup {
    let is_incomplete = node.blobs.is_some_and(|blobs| blobs.missing > 0);
    let working = if is_incomplete { Tone::Warning } else { Tone::Good };
    let (tone, words) = match node.role {
        _ if node.has_left() => (Tone::Neutral, "Surplus"),
        _ if !node.reachable => (Tone::Bad, "Unreachable"),
        _ if node.fitness == Some(NodeFitness::Unfit) => (Tone::Bad, "Unfit"),
        _ if node.fitness == Some(NodeFitness::Slow) => (Tone::Warning, "Slow"),
        _ if node.draining => (Tone::Info, "Being drained"),
        Role::Leader => (working, "Leader"),
        Role::Follower => (working, "Follower"),
        Role::Learner => (Tone::Info, "Joining"),
    };
    ui::badge(tone, None, words)
}

fn charts(nodes: &[NodeStatus], reports: &ReportsById, now_ms: u64) -> Markup {
    let pulls = summed(reports.values().map(|report| report.pulls.as_slice()));
    let pushes = summed(reports.values().map(|report| report.pushes.as_slice()));
    let silent = nodes.iter().filter(|node| !reports.contains_key(&node.id));
    let silent = Vec::from_iter(silent.map(|node| node.name.as_str()));
    let restarts = Vec::from_iter(nodes.iter().filter_map(|node| {
        let age = Duration::from_secs(reports.get(&node.id)?.counted_seconds?);
        (age < HOUR).then(|| format!("{} ({} ago)", node.name, ui::time_span(age)))
    }));
    html! {
        h2 { "Activity" }
        div.columns {
            (chart::last_hour("Manifests pulled in the last hour", &pulls, now_ms))
            (chart::last_hour("Manifests pushed in the last hour", &pushes, now_ms))
        }
        @if !silent.is_empty() { small { "The charts do not include " (silent.join(", ")) "." } }
        @if !restarts.is_empty() { small { "The charts begin when a node starts: " (restarts.join(", ")) "." } }
    }
}

/// The counts of several nodes, added up for each minute.
fn summed<'a>(nodes: impl Iterator<Item = &'a [u32]>) -> Vec<u64> {
    let mut sums = vec![0; MINUTES];
    for counts in nodes {
        for (sum, count) in sums.iter_mut().zip(counts) {
            *sum += u64::from(*count);
        }
    }
    sums
}
