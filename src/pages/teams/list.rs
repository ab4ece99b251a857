//! The list of teams.

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::rules::Rules;
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::storage::TeamStorage;
use crate::documents::access::Permission;
use crate::documents::teams::Team;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::addresses::{self, in_query};
use crate::pages::layout::{Page, Section};
use crate::pages::paging::{ListPage, Paging};
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Heading, Icon};
use crate::registry::view::View;

/// How many paths and owners of a team a row names.
const NAMED_MAX: usize = 3;

/// What creates a team.
const EXAMPLE: &str = "kind: access
delegations:
  - {name: payments, path: payments, owners: [\"group:payments-leads\"]}";

/// A page of the teams that match a filter.
struct TeamList {
    rows: Vec<(Team, TeamStorage)>,
    page: ListPage,
    /// Whether the client sees any team, whatever the filter is.
    has_teams: bool,
}

/// `GET /ui/teams`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let client = client(&request)?;
    let search = query(&request, "search").unwrap_or_default().trim().to_owned();
    let address = format!("/ui/teams?search={}", in_query(&search));
    let paging = Paging::of(&request);
    let view = View::of(&request)?;
    let rules = node.consensus.rules();
    let wanted = SearchTerms::of(&search);
    let list = blocking_http(move || read(&view, &rules, &wanted, &paging)).await?;

    let lead = html! {
        @if client.may(Permission::Audit, None) {
            "A team looks after the repositories in its paths, and decides who may use them."
        } @else {
            "You are an owner of these teams."
        }
    };
    let heading = Heading { lead: Some(lead), ..Heading::new("Teams") };
    let content = html! {
        (heading)
        @if list.has_teams {
            (filter(&search))
            (table(&list, &address))
        } @else {
            (no_teams(client.may(Permission::Admin, None)))
        }
    };
    Ok(Page { freshness, ..Page::new("Teams", Section::Teams, &client) }.show(&content))
}

/// Does blocking I/O.
fn read(view: &View, rules: &Rules, wanted: &SearchTerms, paging: &Paging) -> Result<TeamList, StorageError> {
    let teams = view.teams()?;
    let matching = Vec::from_iter(teams.iter().filter(|team| is_match(team, wanted)));
    let page = paging.find(&matching, |team| team.name.clone());
    let mut rows = Vec::new();
    let shown = page.rows(&matching);
    for team in shown.iter().copied() {
        rows.push((team.clone(), TeamStorage::of(view, rules, team, shown.len())?));
    }
    Ok(TeamList { rows, page, has_teams: !teams.is_empty() })
}

fn is_match(team: &Team, wanted: &SearchTerms) -> bool {
    let owners = team.owners.iter().flatten().map(String::as_str);
    wanted.is_in(team.paths.iter().chain(owners).chain([team.name.as_str()]))
}

fn filter(search: &str) -> Markup {
    html! { form.filters method="get" action="/ui/teams" role="search" aria-label="Teams" {
        input type="search" name="search" value=(search) placeholder="Name, path or owner" aria-label="Filter the teams";
        button { "Filter" }
    } }
}

fn table(list: &TeamList, address: &str) -> Markup {
    if list.page.total() == 0 {
        return ui::empty(Icon::Search, "No team matches", &html! { p { a href="/ui/teams" { "Show all teams" } } });
    }
    let head = html! {
        th { "Team" }
        th { "Owners" }
        th.number { "Repositories" }
        th.number { "Storage" }
        th { "Quota" }
    };
    let rows = html! { @for (team, storage) in &list.rows {
        tr {
            td.name { (ui::named(Icon::Team, &name_and_paths(team))) }
            td.wrap data-label="Owners" { (owners(team)) }
            td.number data-label="Repositories" { (ui::number(storage.repositories)) }
            td.number data-label="Storage" { (storage.size) }
            td.wrap.quota { small { (storage.fullest_quota()) } }
        }
    } };
    html! {
        (ui::flowing_table("List of teams", &head, &rows))
        (list.page.footer(address, "team", "teams"))
    }
}

fn name_and_paths(team: &Team) -> Markup {
    let paths = Vec::from_iter(team.paths.iter().take(NAMED_MAX).map(|path| format!("{path}/")));
    html! {
        a href=(addresses::of_team(&team.name)) { (team.name) }
        small { (paths.join(", ")) (others(team.paths.iter().count())) }
    }
}

fn owners(team: &Team) -> Markup {
    let owners = Vec::from_iter(team.owners.iter().flatten());
    html! {
        @if owners.is_empty() { span.muted { "None" } }
        @for (number, owner) in owners.iter().take(NAMED_MAX).enumerate() {
            @if number > 0 { ", " }
            (ui::account(owner))
        }
        (others(owners.len()))
    }
}

/// The end of a list that has this many entries, and only names the first ones.
fn others(count: usize) -> String {
    if count > NAMED_MAX { format!(" and {} more", count - NAMED_MAX) } else { String::new() }
}

fn no_teams(is_administrator: bool) -> Markup {
    let advice = html! {
        @if is_administrator {
            p { "Give a team a path and name its owners. Run " code { "flotilla edit access" } " and add a delegation:" }
            (ui::command(EXAMPLE))
            p { "Its owners can then add members and robots themselves." }
        } @else {
            p { "An administrator can give a team a path and name its owners." }
        }
    };
    ui::empty(Icon::Team, "There are no teams yet", &advice)
}
