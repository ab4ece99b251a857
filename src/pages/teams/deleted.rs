//! The tab about the deleted repositories of a team that can still be restored.

use actix_web::HttpRequest;
use bytesize::ByteSize;
use maud::{Markup, html};

use super::overview::TeamOverview;
use super::parts::{Paging, time_left};
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::ROWS;
use crate::pages::ui::{self, Icon};
use crate::registry::view::View;

const TITLE: &str = "Deleted repositories";

pub(super) async fn tab(
    node: &Node,
    request: &HttpRequest,
    overview: &TeamOverview,
    offers: &Offers,
    paging: &Paging,
) -> Result<Markup, HttpError> {
    let client = client(request)?;
    let now_ms = overview.now_ms;
    let rules = node.consensus.rules();
    let read = {
        let view = View::of(request)?;
        let rules = rules.clone();
        let paths = overview.team.paths.clone();
        // One more shows whether there is another page.
        let limit = paging.skipped + ROWS + 1;
        move || {
            view.deleted_repositories(None, limit, |name, deletion| {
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
    let rows = html! { @for (name, deletion, bytes) in paging.rows(&deleted) {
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
        (paging.pager(deleted.len(), "Sorted by name."))
    };
    Ok(ui::card(TITLE, &html! {}, &content))
}
