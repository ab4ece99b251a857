//! The page of a team: its figures, and one of its tabs.

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::named_enum;
use maud::{Markup, html};

use super::overview::TeamOverview;
use super::{changes, deleted, members, retention, robots, unused};
use crate::documents::teams::Team;
use crate::http::error::HttpError;
use crate::http::request::{client, query};
use crate::node::Node;
use crate::pages::actions::Offers;
use crate::pages::addresses;
use crate::pages::layout::{Page, Section};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Heading, Tab};
use crate::values::timestamp::last_days;

named_enum! {
    /// A tab of the page of a team. Its name is the value of the parameter `tab`.
    #[derive(Clone, Copy, PartialEq, Eq)]
    enum TeamTab {
        Members = "members",
        Robots = "robots",
        Changes = "changes",
        Retention = "retention",
        Unused = "unused",
        Deleted = "deleted",
    }
}

impl TeamTab {
    fn label(self) -> &'static str {
        match self {
            Self::Members => "Members",
            Self::Robots => "Robots",
            Self::Changes => "Recent changes",
            Self::Retention => "Retention",
            Self::Unused => "Unused images",
            Self::Deleted => "Deleted repositories",
        }
    }

    fn address(self, team: &Team) -> String {
        format!("{}?tab={}", addresses::of_team(&team.name), self.name())
    }
}

/// `GET /ui/teams/{team}`
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let freshness = node.catch_up().await?;
    let client = client(&request)?;
    let name = request.match_info().get("team").unwrap_or_default();
    let overview = TeamOverview::read(&node, &request, name).await?;
    let team = &overview.team;

    let mut offered = TeamTab::ALL.to_vec();
    offered.retain(|tab| *tab != TeamTab::Robots || overview.robots.is_some());
    let asked = query(&request, "tab").unwrap_or_default();
    let current = offered.iter().copied().find(|tab| asked == tab.name()).unwrap_or(TeamTab::Members);
    let paging = Paging::of(&request);
    let address = current.address(team);
    let offers = Offers::of(&node, &request).await?;
    let body = match current {
        TeamTab::Members => members::tab(&overview, &offers, &paging, &address),
        TeamTab::Robots => robots::tab(&overview, &offers, &paging, &address),
        TeamTab::Changes => changes::tab(&node, &overview).await?,
        TeamTab::Retention => retention::tab(&node, &request, &overview, &offers, &paging, &address).await?,
        TeamTab::Unused => unused::tab(&node, &request, &overview, &offers, &paging, &address).await?,
        TeamTab::Deleted => deleted::tab(&node, &request, &overview, &offers, &paging, &address).await?,
    };

    let tabs = Vec::from_iter(offered.iter().map(|tab| Tab::new(tab.label(), tab.address(team))));
    let content = html! {
        (heading(team))
        div.figures-first { (figures(&overview)) }
        p { small {
            "See what takes the space in "
            @for (number, path) in team.paths.outermost().iter().enumerate() {
                @if number > 0 { ", " }
                a href=(addresses::of_storage(path)) { (path) "/" }
            }
            "."
        } }
        (ui::tabs("About this team", &tabs, current.label()))
        (body)
    };
    let title = format!("Team {}", team.name);
    Ok(Page { freshness, ..Page::new(&title, Section::Teams, &client) }.show(&content))
}

fn heading(team: &Team) -> Heading {
    let lead = html! {
        "This team looks after the repositories in "
        @for (number, path) in team.paths.iter().enumerate() {
            @if number > 0 { ", " }
            a href=(addresses::of_path(path)) { (path) "/" }
        }
        "."
    };
    let crumbs = vec![("Teams".to_owned(), "/ui/teams".to_owned())];
    Heading { crumbs, lead: Some(lead), ..Heading::new(team.name.clone()) }
}

fn figures(overview: &TeamOverview) -> Markup {
    let TeamOverview { team, storage, .. } = overview;
    let paths = ui::counted(team.paths.iter().count() as u64, "path", "paths");
    let owners = ui::counted(team.owners.iter().flatten().count() as u64, "owner", "owners");
    let members = match &overview.members {
        Some(members) => ui::number(members.len() as u64),
        None => "–".to_owned(),
    };
    html! { div.stats {
        (ui::stat("Storage", &storage.size, storage.fullest_quota()))
        (ui::stat("Repositories", ui::number(storage.repositories), format!("In {paths}")))
        (pulls(overview))
        (ui::stat("Members", members, format!("And {owners}")))
        (robots::figure(overview))
    } }
}

fn pulls(overview: &TeamOverview) -> Markup {
    let pulls = &overview.pulls;
    let count = ui::number(pulls.count);
    let days = last_days(pulls.days.max(1));
    if pulls.is_cut {
        return ui::stat(
            "Pulls",
            format!("At least {count}"),
            format!("In {days}; too many repositories to count all"),
        );
    }
    ui::stat("Pulls", count, format!("In {days}"))
}
