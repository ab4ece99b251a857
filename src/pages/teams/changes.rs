//! The tab about what has recently changed in a team.

use maud::{Markup, html};

use super::overview::TeamOverview;
use crate::api::audit::{AuditQuery, search_within};
use crate::documents::teams::Teams;
use crate::http::error::HttpError;
use crate::node::Node;
use crate::pages::addresses::ROWS;
use crate::pages::audit::{changes_table, completeness};
use crate::pages::ui::{self, Icon};

/// How many days are searched.
const DAYS: u64 = 7;

pub(super) async fn tab(node: &Node, overview: &TeamOverview) -> Result<Markup, HttpError> {
    if node.audit.is_none() {
        let advice = html! { p { "This registry does not ask clients to log in, so it keeps no audit log." } };
        return Ok(ui::empty(Icon::Log, "Changes are not recorded", &advice));
    }
    let since = Some(format!("{DAYS}d"));
    let asked = AuditQuery { since, only_changes: true, limit: Some(ROWS), ..AuditQuery::default() };
    let found = search_within(node, Some(&Teams::from(overview.team.clone())), &asked).await?;

    let content = html! {
        (completeness(&found))
        @if found.records.is_empty() {
            (ui::empty(Icon::Log, "No changes were found", &html! { p { "Pushes, deletions and new members appear here." } }))
        } @else {
            (changes_table(&found.records, overview.now_ms))
        }
        @if found.is_cut { p.muted { "This list was cut short. The audit log has the earlier changes." } }
    };
    let more = html! { a.button href="/ui/audit" { "Search the audit log" } };
    Ok(ui::card(&format!("Changes in the last {DAYS} days"), &more, &content))
}
