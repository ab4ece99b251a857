//! The tab about the retention rules and the quotas of a team.

use actix_web::{HttpRequest, web};
use flotilla_raft::{DocumentKind, DocumentName};
use maud::{Markup, html};

use super::overview::{TeamOverview, no_such_team};
use super::storage::meter;
use crate::api::documents::editing;
use crate::api::space::QuotaUse;
use crate::documents::retention::form::FormRule;
use crate::http::error::{HttpError, blocking_http};
use crate::node::Node;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::addresses::public_url;
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::View;

/// A rule in the list.
struct RuleRow {
    patterns: Vec<String>,
    words: String,
    /// Its [`FormRule::id`], if the client can change it.
    id: Option<String>,
}

pub(super) async fn tab(
    node: &web::Data<Node>,
    request: &HttpRequest,
    overview: &TeamOverview,
    offers: &Offers,
    paging: &Paging,
    address: &str,
) -> Result<Markup, HttpError> {
    let view = View::of(request)?;
    let name = overview.team.name.clone();
    let rules =
        blocking_http(move || Ok::<_, HttpError>(view.team(&name)?.ok_or_else(no_such_team)?.retention()?)).await?;

    let team = &overview.team.name;
    let add = PageAction::AddRetention { team: team.clone() };
    let own = if offers.allows(&add) { own_rules(node, request, team).await } else { None };
    let listed = match rules {
        None => ui::note(Tone::Warning, "This release cannot read a retention document, so no rule deletes anything."),
        Some(rules) if rules.is_empty() => {
            let advice = html! { p { "A rule deletes old builds, and keeps what you still need." } };
            ui::empty(Icon::Clock, "This team has no retention rules of its own", &advice)
        }
        Some(rules) => table(&rows(rules, &own.unwrap_or_default()), team, offers, paging, address),
    };
    let content = html! {
        (listed)
        p.muted {
            "A tag that a rule selects is deleted, unless some rule keeps it. " strong { "A rule also deletes images without a tag." }
            " Rules that administrators "
            "have written for wider paths apply as well, and are not listed here."
        }
        p { "The form of a rule shows what would be deleted, and so does this command:" }
        (ui::flotilla_command(&public_url(request), "retention plan"))
    };
    Ok(html! {
        @if let Some(from) = &overview.retention_from { (from.note("The retention rules of the team")) }
        div.with-aside {
            (ui::card("Retention rules", &offers.button(&add), &content))
            (quotas(&overview.storage.quotas))
        }
    })
}

/// The rules in the team's own document; `None` if there is none that the client can read.
async fn own_rules(node: &web::Data<Node>, request: &HttpRequest, team: &str) -> Option<Vec<FormRule>> {
    let name = DocumentName::new(DocumentKind::Retention, team).ok()?;
    let (_, text) = editing::read(node, request, &name, u64::MAX).await.ok()??;
    blocking_http(move || Ok::<_, HttpError>(FormRule::all_in(&text).ok())).await.ok()?
}

/// Joins the rules in force that the form shows as one. Those of administrators come first in `in_force`.
fn rows(mut in_force: Vec<(String, String)>, own: &[FormRule]) -> Vec<RuleRow> {
    let mut rows = Vec::new();
    for rule in own {
        let mut row = RuleRow { patterns: Vec::new(), words: String::new(), id: Some(rule.id()) };
        for pattern in &rule.patterns {
            if let Some(position) =
                in_force.iter().rposition(|(other, words)| other == pattern && words.starts_with(&rule.words))
            {
                row.words = in_force.remove(position).1;
                row.patterns.push(pattern.clone());
            }
        }
        if !row.patterns.is_empty() {
            rows.push(row);
        }
    }
    rows.extend(in_force.into_iter().map(|(pattern, words)| RuleRow { patterns: vec![pattern], words, id: None }));
    rows
}

fn table(rules: &[RuleRow], team: &str, offers: &Offers, paging: &Paging, address: &str) -> Markup {
    // The rules are in the order of their document.
    let page = paging.find_in_fixed(rules);
    let head = html! { th { "Repositories" } th { "Rule" } (ui::buttons_heading()) };
    let rows = html! {
        @for RuleRow { patterns, words, id } in page.rows(rules) {
            tr {
                td.name { @for pattern in patterns { div { code { bdi { (pattern) } } } } }
                td.wrap { bdi { (words) } }
                td.buttons { @if let Some(id) = id {
                    (offers.button(&PageAction::EditRetention { team: team.to_owned(), rule: id.clone() }))
                    " "
                    (offers.button(&PageAction::RemoveRetention { team: team.to_owned(), rule: id.clone() }))
                } }
            }
        }
    };
    html! {
        (ui::flowing_table("List of retention rules", &head, &rows))
        (page.pager(address, "rules"))
    }
}

fn quotas(quotas: &[QuotaUse]) -> Markup {
    let content = html! {
        @for quota in quotas {
            div {
                p { code { (quota.name()) } }
                (meter(quota))
                small { (quota.to_string()) }
            }
        }
        @if quotas.is_empty() { p { "This team has no quota of its own." } }
        p { small { "Administrators set quotas. Beyond one, pushes are refused." } }
    };
    ui::card("Quotas", &html! {}, &content)
}
