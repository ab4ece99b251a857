//! The tab about the deleted repositories of a team that can still be restored.

use actix_web::HttpRequest;
use bytesize::ByteSize;
use maud::{Markup, html};

use super::overview::TeamOverview;
use super::parts::time_left;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon};
use crate::registry::view::View;

const TITLE: &str = "Deleted repositories";

/// The most repositories on all pages of the list.
const LISTED_MAX: usize = 100_000;

pub(super) async fn tab(
    node: &Node,
    request: &HttpRequest,
    overview: &TeamOverview,
    offers: &Offers,
    paging: &Paging,
    address: &str,
) -> Result<Markup, HttpError> {
    let client = client(request)?;
    let now_ms = overview.now_ms;
    let rules = node.consensus.rules();
    let read = {
        let view = View::of(request)?;
        let rules = rules.clone();
        let paths = overview.team.paths.clone();
        move || {
            view.deleted_repositories(None, LISTED_MAX, |name, deletion| {
                paths.contains(name) && deletion.kept_until_ms(name, &rules) > now_ms
            })
        }
    };
    let deleted = blocking_http(read).await?;
    if deleted.is_empty() {
        let advice = html! { p { "A deleted repository is listed here for as long as it can be restored." } };
        return Ok(ui::card(TITLE, &html! {}, &ui::empty(Icon::Undo, "There is nothing to restore", &advice)));
    }

    let head = html! {
        th { "Repository" }
        th.number { "Size" }
        th { "Deleted" }
        th { "Gone for good" }
        (ui::buttons_heading())
    };
    let page = paging.find(&deleted, |(name, ..)| name.to_string());
    let rows = html! { @for (name, deletion, bytes) in page.rows(&deleted) {
        tr {
            td.name { (name.as_str()) }
            td.number { (ByteSize(*bytes).to_string()) }
            td.wrap data-label="Deleted" { (ui::ago(now_ms, deletion.time_ms)) (ui::by(&client, &deletion.actor)) }
            td data-label="Gone for good" { (time_left(now_ms, deletion.kept_until_ms(name, &rules))) }
            td.buttons { (offers.button(&PageAction::RestoreRepository { repository: name.clone() })) }
        }
    } };
    let content = html! {
        (ui::flowing_table("List of deleted repositories", &head, &rows))
        (page.pager(address, "repositories"))
    };
    Ok(ui::card(TITLE, &html! {}, &content))
}
