//! The page about hooks: whether their events arrive. Of a receiver it only shows the host, because a URL may be a secret.

use std::collections::BTreeMap;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::DocumentKind;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{Topic, documents, lag, sentence, with_code, with_full_stop};
use crate::api::hooks::statuses;
use crate::documents::hook::{Destination, Hook, HookFormat};
use crate::events::hooks::{HookStatus, filter_mismatch};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::View;

/// `GET /ui/hooks`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    let mut statuses = statuses(&node, node.consensus.applied_index()).await?;
    let order = |status: &HookStatus| (status.trouble().is_empty(), status.name.clone());
    statuses.sort_by_cached_key(order);

    let page = Paging::of(&request).find(&statuses, order);
    let shown = Vec::from_iter(page.rows(&statuses).iter().map(|status| status.name.clone()));
    let in_force = node.documents.clone();
    let (hooks, mismatches) = blocking_http(move || {
        let hooks = in_force.hooks(&registry)?;
        let mut mismatches = BTreeMap::new();
        for (_, hook) in hooks.iter().filter(|(_, hook)| shown.contains(&hook.content.name)) {
            if let Some(reason) = filter_mismatch(&hook.content, &registry, &in_force)? {
                mismatches.insert(hook.content.name.clone(), reason);
            }
        }
        Ok::<_, StorageError>((hooks, mismatches))
    })
    .await?;
    let hook_of = |name: &str| hooks.iter().map(|(_, hook)| &*hook.content).find(|hook| hook.name == name);
    let head = html! { th { "Hook" } th { "State" } th { "Lag" } th { "Last error" } };
    let rows = html! {
        @for status in page.rows(&statuses) {
            (row(status, hook_of(&status.name), mismatches.get(&status.name).map(String::as_str), node.consensus.now_ms()))
        }
    };
    let content = html! {
        @if statuses.is_empty() {
            (nothing())
        } @else {
            p.muted { "Hooks tell other services about pushes, deletions and blocks. Events wait while a receiver fails." }
            (ui::flowing_table("Hooks", &head, &rows))
            (page.pager("/ui/hooks", "hooks"))
        }
    };
    Ok(Topic::Hooks.show(&client, freshness, &content))
}

fn nothing() -> Markup {
    let advice = html! {
        p {
            "A hook tells a deployment tool or a chat about pushes, deletions and blocks. To add one, apply a document of the kind "
            code { "hook" } "."
        }
    };
    ui::empty(Icon::Hook, "There are no hooks yet", &advice)
}

/// `mismatch` says why no tag passes the filters of the hook.
fn row(status: &HookStatus, hook: Option<&Hook>, mismatch: Option<&str>, now_ms: u64) -> Markup {
    let name = html! {
        (documents::link(DocumentKind::Hook, &status.name))
        @if let Some(hook) = hook { small { (receiver(hook)) } }
    };
    html! { tr {
        td.name { (ui::named(Icon::Hook, &name)) }
        td.nowrap { (state(status, mismatch.is_some())) }
        td.nowrap data-label="Lag" { (lag(status.lag_seconds)) }
        td.wrap.explained {
            (errors(status, now_ms))
            @if let Some(mismatch) = mismatch { p { (with_code(&sentence(mismatch))) } }
        }
    } }
}

fn receiver(hook: &Hook) -> String {
    let format = match hook.format {
        HookFormat::CloudEvents => "CloudEvents",
        HookFormat::Harbor => "Events in Harbor's format",
        HookFormat::Slack => "Chat messages",
    };
    match &hook.destination {
        Destination::Url(url) => format!("{format} to {}", url.host_str().unwrap_or_default()),
        Destination::File(_) => format!("{format} to a secret address"),
    }
}

fn state(status: &HookStatus, matches_nothing: bool) -> Markup {
    let (tone, words) = if status.error.is_some() {
        (Tone::Bad, "Cannot run")
    } else if status.failure.is_some() {
        (Tone::Bad, "Failing")
    } else if status.file_error.is_some() {
        (Tone::Warning, "Unusable file")
    } else if status.gap.is_some() || status.dropped.is_some() {
        (Tone::Warning, "Lost events")
    } else if status.lag_seconds > 0 {
        (Tone::Info, "Catching up")
    } else if matches_nothing {
        (Tone::Warning, "Matches nothing")
    } else {
        (Tone::Good, "Up to date")
    };
    ui::badge(tone, None, words)
}

/// The reasons may quote a receiver, so nothing in them is shown as a command.
fn errors(status: &HookStatus, now_ms: u64) -> Markup {
    html! {
        @if let Some(error) = &status.error { p { "The hook cannot run: " bdi { (ui::with_quotes(&with_full_stop(error))) } } }
        @if let Some(failure) = &status.failure {
            p { bdi { (ui::with_quotes(&sentence(&failure.reason))) } }
            small { "It began to fail " (ui::ago_at(now_ms, &failure.since)) "." }
        } @else if let Some(error) = &status.file_error {
            p { (ui::with_quotes(&with_full_stop(error))) }
        }
        @if let Some(dropped) = &status.dropped {
            p {
                "A message was dropped " (ui::ago_at(now_ms, &dropped.dropped_at)) ": "
                bdi { (ui::with_quotes(&with_full_stop(&dropped.reason))) }
            }
        }
        @if let Some(gap) = &status.gap {
            p title={ "Revisions " (gap.first) " to " (gap.last) } { "The receiver has missed some events in the last day." }
        }
    }
}
