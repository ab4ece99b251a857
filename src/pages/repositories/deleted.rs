//! The deleted repositories that can be restored.

use std::time::Duration;

use actix_web::HttpRequest;
use bytesize::ByteSize;
use flotilla_raft::RepositoryName;
use maud::{Markup, html};

use crate::documents::access::Permission;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::{self, ROWS};
use crate::pages::ui::{self, Icon};
use crate::registry::view::View;

/// The table of those that the client may know about, after the name in the parameter `deleted`.
pub(super) async fn tab(node: &Node, request: &HttpRequest) -> Result<Markup, HttpError> {
    let client = client(request)?;
    let view = View::of(request)?;
    let after = query(request, "deleted").and_then(|name| name.parse::<RepositoryName>().ok());
    let now_ms = node.consensus.now_ms();
    let rules = node.consensus.rules();
    let in_force = rules.clone();
    let mut found = blocking_http(move || {
        view.deleted_repositories(after.as_ref(), ROWS + 1, |name, deletion| {
            deletion.kept_until_ms(name, &in_force) > now_ms
        })
    })
    .await?;
    let has_next = found.len() > ROWS;
    found.truncate(ROWS);
    let Some((last, ..)) = found.last() else {
        let advice = html! { p { "Deleted repositories stay here for as long as they can be restored." } };
        return Ok(ui::empty(Icon::Undo, "No deleted repositories", &advice));
    };

    let offers = Offers::of(node, request).await?;
    let restore = |name: &RepositoryName| offers.button(&PageAction::RestoreRepository { repository: name.clone() });
    let buttons = Vec::from_iter(found.iter().map(|(name, ..)| restore(name)));
    let has_buttons = buttons.iter().any(|button| !button.0.is_empty());
    let head = html! {
        th { "Repository" }
        th { "Deleted" }
        th { "Kept until" }
        th.number { "Size" }
        @if has_buttons { (ui::buttons_heading()) }
    };
    let rows = html! { @for ((name, deletion, bytes), button) in found.iter().zip(&buttons) { tr {
        td.name {
            @if client.may(Permission::Pull, Some(name)) { a href=(addresses::of_repository(name)) { (name) } } @else { (name) }
        }
        td.wrap data-label="Deleted" { (ui::ago(now_ms, deletion.time_ms)) (ui::by(&client, &deletion.actor)) }
        td data-label="Kept until" { (ui::moment(Duration::from_millis(deletion.kept_until_ms(name, &rules)))) }
        td.number data-label="Size" { (ByteSize(*bytes)) }
        @if has_buttons { td.buttons { (button) } }
    } } };
    Ok(html! {
        (ui::flowing_table("Deleted repositories", &head, &rows))
        @if has_next { (ui::pager("There are more.", None, Some(format!("/?deleted={last}")))) }
    })
}
