//! The tab about the retention rules and the quotas of a team.

use actix_web::HttpRequest;
use maud::{Markup, html};

use super::overview::{TeamOverview, no_such_team};
use super::parts::Paging;
use super::storage::meter;
use crate::api::repositories::QuotaUse;
use crate::http::error::{HttpError, blocking_http};
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::View;

pub(super) async fn tab(request: &HttpRequest, overview: &TeamOverview, paging: &Paging) -> Result<Markup, HttpError> {
    let view = View::of(request)?;
    let name = overview.team.name.clone();
    let rules =
        blocking_http(move || Ok::<_, HttpError>(view.team(&name)?.ok_or_else(no_such_team)?.retention()?)).await?;

    let listed = match &rules {
        None => ui::note(Tone::Warning, "This release cannot read a retention document, so no rule deletes anything."),
        Some(rules) if rules.is_empty() => {
            let advice = html! { p { "A rule deletes old builds, and keeps what you still need." } };
            ui::empty(Icon::Clock, "This team has no retention rules of its own", &advice)
        }
        Some(rules) => table(rules, paging),
    };
    let content = html! {
        (listed)
        p.muted {
            "In the repositories that a rule covers, a tag is deleted unless some rule keeps it. Rules that administrators "
            "have written for wider paths apply as well, and are not listed here."
        }
        p { "To see what would be deleted, run:" }
        (ui::command("flotilla retention plan"))
    };
    Ok(html! {
        @if let Some(from) = &overview.retention_from { (from.note("The retention rules of the team")) }
        div.with-aside {
            (ui::card("Retention rules", &html! {}, &content))
            (quotas(&overview.storage.quotas))
        }
    })
}

fn table(rules: &[(String, String)], paging: &Paging) -> Markup {
    let head = html! {
        th { "Repositories" }
        th { "Rule" }
    };
    let rows = html! { @for (pattern, words) in paging.rows(rules) {
        tr {
            td.name { code { bdi { (ui::limited(pattern)) } } }
            td.wrap { bdi { (words) } }
        }
    } };
    html! {
        (ui::flowing_table("List of retention rules", &head, &rows))
        (paging.pager(rules.len(), ui::counted(rules.len() as u64, "rule", "rules")))
    }
}

fn quotas(quotas: &[QuotaUse]) -> Markup {
    let content = html! {
        @for quota in quotas {
            div {
                p { code { (quota.repositories) } }
                (meter(quota))
                small { (quota.to_string()) }
            }
        }
        @if quotas.is_empty() { p { "This team has no quota of its own." } }
        p { small { "Administrators set quotas. Beyond one, pushes are refused." } }
    };
    ui::card("Quotas", &html! {}, &content)
}
