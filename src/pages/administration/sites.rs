//! The page about other sites: those that this one follows, and those that follow it.

use actix_web::{HttpRequest, HttpResponse, web};
use bytesize::ByteSize;
use flotilla_raft::DocumentKind;
use maud::{Markup, html};

use super::{Topic, badges, documents, lag, sentence};
use crate::documents::follow::Follow;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::other_clusters::replicas::ReplicaStatus;
use crate::registry::view::View;
use crate::second_site::{FollowState, FollowStatus};

/// `GET /ui/sites`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    // This also asks the other nodes what they have heard, so it comes first.
    let replicas = node.maintenance.replicas().statuses().await?;
    let sites = node.second_sites.clone();
    let sources = blocking_http(move || sites.statuses()).await?;
    let in_force = node.documents.clone();
    let follows = blocking_http(move || in_force.follows(&registry)).await?;

    let now_ms = node.consensus.now_ms();
    let follow_of = |name: &str| follows.iter().map(|(_, follow)| &*follow.content).find(|follow| follow.name == name);
    let head = html! { th { "Site" } th { "State" } th { "Repositories" } th { "Lag" } th { "Last contact" } };
    let source_rows = html! { @for source in &sources { (primary_row(source, follow_of(&source.name), now_ms)) } };
    let replica_rows = html! { @for replica in &replicas { (replica_row(replica, now_ms)) } };
    let content = html! {
        @if sources.is_empty() && replicas.is_empty() { (nothing()) }
        @if !sources.is_empty() {
            h2 { "Sites that this one follows" }
            (ui::flowing_table("Sites that this one follows", &head, &source_rows))
        }
        @if !replicas.is_empty() {
            h2 { "Sites that follow this one" }
            (ui::flowing_table("Sites that follow this one", &head, &replica_rows))
        }
    };
    Ok(Topic::Sites.show(&client, freshness, &content))
}

fn nothing() -> Markup {
    let advice = html! {
        p {
            "A replica site keeps a copy of the images, and can take over if this one is lost. To set one up, apply a document of "
            "the kind " code { "follow" } " there."
        }
    };
    ui::empty(Icon::Copy, "This site follows no other, and none follows it", &advice)
}

fn primary_row(status: &FollowStatus, follow: Option<&Follow>, now_ms: u64) -> Markup {
    let host = follow.and_then(|follow| follow.urls.first()?.host_str());
    html! { tr {
        td.name {
            (documents::link(DocumentKind::Follow, &status.name))
            @if let Some(host) = host { small { (host) } }
        }
        td.wrap {
            (primary_state(status))
            @if let Some(error) = &status.error { small { bdi { (sentence(error)) } } }
            @if let Some(switch) = &status.switch { small { (sentence(&switch.to_string())) } }
            @if let Some(revision) = status.revision { small { "It has arrived at revision " (revision) "." } }
        }
        td.wrap { @if let Some(follow) = follow { (repositories(&follow.scope.0)) } }
        td.nowrap data-label="Lag" {
            @if status.is_behind { (lag(status.lag_seconds.max(1))) } @else { "None" }
            @if status.lag_bytes > 0 { br; small { (ByteSize(status.lag_bytes)) " to copy" } }
        }
        td data-label="Last contact" {
            @if let Some(time) = &status.last_contact { (ui::ago_at(now_ms, time)) } @else { "Never" }
        }
    } }
}

fn primary_state(status: &FollowStatus) -> Markup {
    let (tone, words) = match status.state {
        FollowState::Stopped => (Tone::Bad, "Stopped"),
        FollowState::HandingOver => (Tone::Info, "Handing over"),
        FollowState::Leading if status.error.is_some() => (Tone::Warning, "This site leads"),
        FollowState::Leading => (Tone::Good, "This site leads"),
        _ if status.error.is_some() => (Tone::Warning, "Failing"),
        FollowState::Comparing => (Tone::Info, "Comparing"),
        FollowState::Following if status.is_behind => (Tone::Warning, "Behind"),
        FollowState::Following => (Tone::Good, "Up to date"),
    };
    ui::badge(tone, None, words)
}

fn replica_row(replica: &ReplicaStatus, now_ms: u64) -> Markup {
    let (tone, state) = if replica.silent {
        (Tone::Warning, "Silent")
    } else if replica.revision.is_none() {
        (Tone::Info, "Not known to be complete")
    } else if replica.lag_seconds > 0 {
        (Tone::Warning, "Behind")
    } else {
        (Tone::Good, "Up to date")
    };
    html! { tr {
        td.name {
            @if replica.account.is_empty() { "A site without a login" } @else { strong { (ui::account(&replica.account)) } }
            small { "Cluster " (replica.cluster) }
        }
        td.wrap {
            (ui::badge(tone, None, state))
        }
        td.wrap { (repositories(&replica.repositories)) }
        td.nowrap data-label="Lag" { (lag(replica.lag_seconds)) }
        td data-label="Last contact" { (ui::ago_at(now_ms, &replica.last_contact)) }
    } }
}

fn repositories(patterns: &[String]) -> Markup {
    if patterns.iter().any(|pattern| pattern == "**") {
        html! { "All repositories" }
    } else {
        badges(patterns)
    }
}
