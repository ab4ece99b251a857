//! The tab about the members and the owners of a team.

use std::collections::BTreeMap;

use maud::{Markup, html};

use super::overview::TeamOverview;
use super::parts::{client_name, right};
use crate::documents::members::TeamMember;
use crate::documents::teams::Team;
use crate::pages::actions::{Offers, PageAction};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};

pub(super) fn tab(overview: &TeamOverview, offers: &Offers, paging: &Paging, address: &str) -> Markup {
    let team = &overview.team;
    let add = offers.button(&PageAction::AddMember { team: team.name.clone() });
    let content = match &overview.members {
        None => ui::note(Tone::Warning, "This release cannot read the rules of the team, so they allow nothing."),
        Some(members) if members.is_empty() => {
            let advice =
                html! { p { "Members are the people, groups and robots that may pull, push or manage here." } };
            ui::empty(Icon::Team, "This team has no members yet", &advice)
        }
        Some(members) => table(team, members, offers, paging, address),
    };
    html! {
        @if let Some(from) = &overview.members_from { (from.note("The members")) }
        div.with-aside {
            div.stack {
                (ui::card("Members", &add, &content))
                p { small { "Administrators can give others access to these repositories as well." } }
            }
            (owners(team))
        }
    }
}

fn table(
    team: &Team,
    members: &BTreeMap<String, Vec<TeamMember>>,
    offers: &Offers,
    paging: &Paging,
    address: &str,
) -> Markup {
    let head = html! {
        th { "Member" }
        th { "Access" }
        (ui::buttons_heading())
    };
    let edit =
        |rule: &TeamMember| offers.button(&PageAction::ChangeMember { team: team.name.clone(), member: rule.clone() });
    let all = Vec::from_iter(members);
    let page = paging.find(&all, |(who, _)| String::clone(who));
    let rows = html! { @for (who, rules) in page.rows(&all).iter().copied() {
        tr {
            td.name { (client_name(who)) }
            td.wrap { @for rule in rules {
                div.row { (right(rule, &team.paths)) @if rules.len() > 1 { (edit(rule)) } }
            } }
            td.buttons {
                @if let [only] = rules.as_slice() { (edit(only)) " " }
                (offers.button(&PageAction::RemoveMember { team: team.name.clone(), who: who.clone() }))
            }
        }
    } };
    html! {
        (ui::flowing_table("List of members", &head, &rows))
        (page.pager(address, "members"))
    }
}

fn owners(team: &Team) -> Markup {
    let owners = Vec::from_iter(team.owners.iter().flatten());
    let content = html! {
        @for owner in &owners { p { (ui::account(owner)) } }
        @if owners.is_empty() {
            p.muted { "This team has no owners, so only administrators can change its members and robots." }
        } @else {
            p { small {
                "Administrators name the owners, who manage the repositories, members and robots of the team."
                @if team.may_publish { " Owners may also make repositories public." }
            } }
        }
    };
    ui::card("Owners", &html! {}, &content)
}
