//! The tab about the images of a team that nobody uses.

use std::cmp::Reverse;

use actix_web::HttpRequest;
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use maud::{Markup, html};

use super::overview::TeamOverview;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::maintenance::{UnusedImage, UnusedList};
use crate::registry::view::View;

const MEANING: &str =
    "An image is unused if nobody has pulled or pushed it for 30 days, and nothing is known to run it.";

pub(super) async fn tab(
    node: &Node,
    request: &HttpRequest,
    overview: &TeamOverview,
    offers: &Offers,
    paging: &Paging,
    address: &str,
) -> Result<Markup, HttpError> {
    let view = View::of(request)?;
    let paths = overview.team.paths.clone();
    let found = node.maintenance.unused_images(&view, move |name| paths.contains(name)).await?;

    let content = match &found.unused {
        None => cannot_tell(&found.cannot_tell),
        Some(list) if list.images.is_empty() => {
            ui::empty(Icon::Check, "No image is unused", &html! { p { (MEANING) } })
        }
        Some(list) => {
            let page = paging.find(&list.images, |image| Reverse(image.bytes));
            let rows = html! { @for image in page.rows(&list.images) { (row(&view, offers, image, overview.now_ms)) } };
            html! { (table(list, &rows)) (page.pager(address, "images")) }
        }
    };
    Ok(ui::card("Unused images", &html! {}, &content))
}

fn cannot_tell(reasons: &[String]) -> Markup {
    let content = html! {
        p { strong { "The registry cannot tell which images are unused." } }
        @for reason in reasons { p { (ui::capitalized(reason)) "." } }
    };
    html! {
        (ui::notice(Tone::Info, &content))
        p.muted { (MEANING) }
    }
}

fn table(list: &UnusedList, rows: &Markup) -> Markup {
    let head = html! {
        th { "Image" }
        th { "Tags" }
        th.number { "Size" }
        th { "Pushed" }
        th { "Last pulled" }
        (ui::buttons_heading())
    };
    let count = ui::counted(list.total, "unused image", "unused images");
    let listed = list.images.len() as u64;
    html! {
        p {
            strong { (count) ", " (ByteSize(list.bytes).to_string()) " in all." }
            " " (MEANING)
            @if listed < list.total { " Only the largest " (ui::number(listed)) " are listed." }
        }
        (ui::flowing_table("List of unused images", &head, rows))
    }
}

fn row(view: &View, offers: &Offers, image: &UnusedImage, now_ms: u64) -> Markup {
    let Ok(repository) = image.repository.parse::<RepositoryName>() else { return html! {} };
    let address = addresses::of_image(&repository, image.digest);
    let may_open = view.sees(&repository);
    let tags = image.tags.iter().filter_map(|tag| tag.parse().ok()).collect();
    let delete = offers.button(&PageAction::DeleteImage { repository, image: image.digest, tags });
    html! { tr {
        td.name {
            @if may_open { a href=(address) { (image.repository) } } @else { (image.repository) }
            small { (ui::short(&image.digest.to_string())) }
        }
        td.wrap { div.row {
            @if image.tags.is_empty() { span.muted { "No tag" } }
            @for tag in &image.tags { span.tag { (tag) } }
        } }
        td.number { (ByteSize(image.bytes).to_string()) }
        td data-label="Pushed" { (ui::ago_at(now_ms, &image.pushed)) }
        td data-label="Last pulled" {
            @if let Some(time) = &image.last_pulled { (ui::ago_at(now_ms, time)) } @else { span.muted { "None counted" } }
        }
        td.buttons { (delete) }
    } }
}
