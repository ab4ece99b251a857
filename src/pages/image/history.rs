//! The images that a tag has pointed at, and the page of a deleted tag.

use std::cmp::Reverse;

use flotilla_raft::{Tag, TagVersion};
use flotilla_storage::Digest;
use maud::{Markup, html};

use super::nearby::NearbyImages;
use super::{RequestedImage, folded_commands};
use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::pages::actions::PageAction;
use crate::pages::addresses;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Heading, Icon, Tone};

/// How many versions of a tag are read.
const VERSIONS_MAX: usize = 10_000;

/// The tab with the history of the tag, and the form that compares it with another.
pub(super) async fn tab(named: &RequestedImage<'_>, image: Digest) -> Result<Markup, HttpError> {
    let Some(tag) = &named.tag else {
        return Ok(ui::empty(Icon::Clock, "Only tags have a history", &html! { p { "A digest never changes." } }));
    };
    let repository = named.repository.clone();
    let own = tag.clone();
    let history = blocking_http(move || repository.tag_history(&own, None, VERSIONS_MAX)).await?;
    let nearby = NearbyImages::read(named.node, named.request, named.repository, named.reference, image).await?;
    Ok(html! {
        @if !nearby.tags.is_empty() { (nearby.form(named.repository, named.reference, "")) }
        (versions(named, tag, &history))
    })
}

/// What is known about a deleted tag; `None` if there was no such tag.
pub(super) async fn of_deleted_tag(named: &RequestedImage<'_>) -> Result<Option<Markup>, HttpError> {
    let Some(tag) = &named.tag else { return Ok(None) };
    let repository = named.repository.clone();
    let own = tag.clone();
    let history = blocking_http(move || repository.tag_history(&own, None, VERSIONS_MAX)).await?;
    if history.is_empty() {
        return Ok(None);
    }
    let repository = named.repository.name().clone();
    let restore = if named.offers.is_deleted {
        PageAction::RestoreRepository { repository }
    } else {
        PageAction::RestoreTag { repository, tag: tag.clone() }
    };
    let heading = Heading {
        crumbs: addresses::crumbs_through(named.repository.name()),
        buttons: Some(named.offers.button(&restore)),
        ..Heading::new(named.title())
    };
    Ok(Some(html! {
        (heading)
        (ui::note(Tone::Warning, "This tag was deleted."))
        (versions(named, tag, &history))
    }))
}

/// The versions of a tag, each with its revision and the newest first.
fn versions(named: &RequestedImage<'_>, tag: &Tag, history: &[(u64, TagVersion)]) -> Markup {
    let current = history.first().and_then(|(_, version)| version.digest);
    let head = html! { th { "Image" } th { "Changed" } (ui::buttons_heading()) };
    let page = Paging::of(named.request).find(history, |(revision, _)| Reverse(*revision));
    let rows = html! { @for (revision, version) in page.rows(history) { tr {
        td { @match version.digest {
            Some(digest) => {
                a href=(addresses::of_image(named.repository, digest)) { (ui::short(&digest.to_string())) }
                @if history.first().is_some_and(|(newest, _)| newest == revision) { " " (ui::badge(Tone::Info, None, "Current")) }
            }
            None => { span.muted { "Deleted" } }
        } }
        td.wrap { (ui::ago(named.now_ms, version.time_ms)) (ui::by(named.client, &version.actor)) }
        td.buttons { @if let Some(digest) = other_than(current, version) {
            @if current.is_some() {
                a.button href={ (addresses::of_image(named.repository, digest)) "&with=" (tag) } { "Compare with current" }
                " "
            }
            (roll_back(named, tag, *revision))
        } }
    } } };
    let content = html! {
        (ui::flowing_table("Versions of the tag", &head, &rows))
        (page.pager(&format!("{}&tab=history", addresses::of_image(named.repository, tag)), "versions"))
        @if history.len() == VERSIONS_MAX {
            small { "These are the newest " (ui::number(VERSIONS_MAX as u64)) " versions. The command below lists all." }
        }
    };
    let previous = history.iter().find(|(_, version)| other_than(current, version).is_some());
    html! {
        (ui::card(&format!("History of {tag}"), &html! {}, &content))
        (commands(named, previous.map(|(revision, _)| *revision)))
    }
}

/// The image of a version, unless it is the `current` one.
fn other_than(current: Option<Digest>, version: &TagVersion) -> Option<Digest> {
    version.digest.filter(|digest| Some(*digest) != current)
}

fn roll_back(named: &RequestedImage<'_>, tag: &Tag, revision: u64) -> Markup {
    named.offers.button(&PageAction::RollBackTag {
        repository: named.repository.name().clone(),
        tag: tag.clone(),
        revision,
    })
}

/// `previous` is the revision at which the tag last got another image than it has now.
fn commands(named: &RequestedImage<'_>, previous: Option<u64>) -> Markup {
    let name = named.title();
    let may_manage = named.client.may(Permission::Manage, Some(named.repository.name()));
    let previous = if may_manage { previous } else { None };
    folded_commands(&html! {
        (named.command("List all versions", &format!("tag history {name}")))
        @if let Some(revision) = previous {
            (named.command("Go back to the previous image", &format!("tag rollback {name} --to {revision}")))
        }
    })
}
