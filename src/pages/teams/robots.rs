//! The tab about the robots of a team.

use flotilla_raft::Actor;
use maud::{Markup, html};

use super::overview::{ManagedElsewhere, TeamOverview};
use super::parts::{right, time_left};
use crate::pages::actions::{Offers, PageAction};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::{TeamRobot, TeamToken};

/// How long before its expiry a token is pointed out, in milliseconds.
const EXPIRES_SOON_MS: u64 = 14 * 24 * 60 * 60 * 1000;

/// The number of robots, for the top of the page; nothing if the client may not read them.
pub(super) fn figure(overview: &TeamOverview) -> Markup {
    let Some(robots) = &overview.robots else { return html! {} };
    let lasts = |token: &TeamToken| token.expiry_ms.is_none_or(|time_ms| time_ms > overview.now_ms + EXPIRES_SOON_MS);
    let remark = match robots.iter().filter(|(robot, _)| !robot.tokens.iter().any(lasts)).count() {
        0 if robots.is_empty() => html! { "For CI and other programs" },
        0 => html! { "Each has a valid token" },
        due => ui::badge(Tone::Warning, None, ui::counted(due as u64, "needs a new token", "need new tokens")),
    };
    ui::stat("Robots", ui::number(robots.len() as u64), remark)
}

pub(super) fn tab(overview: &TeamOverview, offers: &Offers, paging: &Paging, address: &str) -> Markup {
    let robots = overview.robots.as_deref().unwrap_or_default();
    let add = offers.button(&PageAction::AddRobot { team: overview.team.name.clone() });
    if robots.is_empty() {
        let advice = html! { p { "A robot lets CI or another program log in with a token of its own." } };
        return ui::card("Robots", &add, &ui::empty(Icon::Robot, "This team has no robots yet", &advice));
    }
    let head = html! {
        th { "Robot" }
        th { "Tokens" }
        th { "Access as a member" }
        (ui::buttons_heading())
    };
    let page = paging.find(robots, |(robot, _)| robot.name.clone());
    let rows = html! { @for (robot, from) in page.rows(robots) { (row(overview, offers, robot, from.as_ref())) } };
    let content = html! {
        (ui::flowing_table("List of robots", &head, &rows))
        (page.pager(address, "robots"))
    };
    ui::card("Robots", &add, &content)
}

fn row(overview: &TeamOverview, offers: &Offers, robot: &TeamRobot, from: Option<&ManagedElsewhere>) -> Markup {
    let team = &overview.team;
    let subject = Actor::Robot(&robot.name).to_string();
    let rules = overview.members.as_ref().and_then(|members| members.get(&subject));
    let renew = PageAction::RenewToken { team: team.name.clone(), robot: robot.name.clone() };
    let revoke = PageAction::RevokeToken { team: team.name.clone(), robot: robot.name.clone() };
    let delete = PageAction::DeleteRobot { team: team.name.clone(), robot: robot.name.clone() };
    html! { tr {
        td.name {
            (ui::account(&subject))
            @if let Some(from) = from { small { "It comes from " (from.place()) ". Change it there." } }
        }
        td {
            @if robot.tokens.is_empty() { (ui::badge(Tone::Bad, None, "No valid token")) }
            @for (number, token) in robot.tokens.iter().rev().enumerate() { div {
                div.row {
                    span { @if number > 0 { "Older: " } (expiry(overview.now_ms, token.expiry_ms)) }
                    @if number > 0 { (offers.button(&revoke)) }
                }
                small { "Created " (ui::ago(overview.now_ms, token.created_ms)) @if token.may_be_older { " or earlier" } }
            } }
        }
        td.wrap {
            @if rules.is_none() { span.muted { "Not a member yet" } }
            @for rule in rules.into_iter().flatten() { (right(rule, &team.paths)) }
        }
        td.buttons { (offers.button(&renew)) " " (offers.button(&delete)) }
    } }
}

fn expiry(now_ms: u64, expiry_ms: Option<u64>) -> Markup {
    let Some(expiry_ms) = expiry_ms else { return html! { "Never expires" } };
    if expiry_ms <= now_ms {
        return ui::badge(Tone::Bad, Some(Icon::Warning), html! { "Expired " (ui::ago(now_ms, expiry_ms)) });
    }
    let words = html! { "Expires " (time_left(now_ms, expiry_ms)) };
    if expiry_ms - now_ms <= EXPIRES_SOON_MS { ui::badge(Tone::Warning, Some(Icon::Clock), words) } else { words }
}
