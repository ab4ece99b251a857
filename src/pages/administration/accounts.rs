//! The page about who can log in: users, robots and issuers.
//!
//! As in the API, only administrators learn the groups and the team of an account, and so only they can filter by them.

use std::collections::HashSet;
use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use flotilla_raft::{Actor, DocumentKind, DocumentName, Registry};
use flotilla_storage::StorageError;
use maud::{Markup, html};

use super::{Topic, badges, documents, parameter};
use crate::documents::access::Permission;
use crate::documents::account::{Robot, RobotToken, User};
use crate::documents::in_force::{InForce, Versioned};
use crate::documents::issuer::Issuer;
use crate::http::error::{HttpError, blocking_http};
use crate::http::request::client;
use crate::node::Node;
use crate::pages::addresses::{in_query, of_team, public_url};
use crate::pages::paging::Paging;
use crate::pages::search::terms::SearchTerms;
use crate::pages::ui::{self, Icon, Tone};
use crate::registry::view::View;
use crate::values::text::first_of;

/// How long before its end a token stands out.
const EXPIRES_SOON: Duration = Duration::from_secs(14 * 24 * 60 * 60);

/// The kinds of documents on this page. Each has a list.
const KINDS: [DocumentKind; 3] = [DocumentKind::User, DocumentKind::Robot, DocumentKind::Issuer];

/// The accounts and issuers that match a filter.
struct MatchingAccounts {
    users: Vec<Versioned<User>>,
    robots: Vec<Versioned<Robot>>,
    issuers: Vec<Versioned<Issuer>>,
    /// Those that this release cannot read, whether they match or not.
    unreadable: Vec<DocumentName>,
}

/// `GET /ui/accounts`, with the list of one `kind`, filtered by `search`.
pub(super) async fn show(node: web::Data<Node>, request: HttpRequest) -> Result<HttpResponse, HttpError> {
    let client = client(&request)?;
    let freshness = node.catch_up().await?;
    let registry = View::of(&request)?.everything()?;
    let is_admin = client.may(Permission::Admin, None);
    let search = parameter(&request, "search").unwrap_or_default();
    let wanted = SearchTerms::of(match Actor::parse(&search) {
        Actor::User(name) | Actor::Robot(name) | Actor::Group(name) => name,
        _ => &search,
    });
    let in_force = node.documents.clone();
    let found = blocking_http(move || MatchingAccounts::read(&in_force, &registry, &wanted, is_admin)).await?;

    let asked = parameter(&request, "kind").map(|text| DocumentKind::from_text(&text));
    let first_filled = KINDS.into_iter().find(|kind| found.count(*kind) > 0);
    let kind = asked.filter(|kind| KINDS.contains(kind)).or(first_filled).unwrap_or(DocumentKind::User);
    let address = address_of(kind, &search);
    let paging = Paging::of(&request);
    let now_ms = node.consensus.now_ms();
    let list = match kind {
        _ if found.count(kind) == 0 => nothing(kind, &search, &public_url(&request)),
        DocumentKind::Robot => {
            let page = paging.find(&found.robots, |robot| robot.content.name.clone());
            html! { (robots(page.rows(&found.robots), is_admin, now_ms)) (page.pager(&address, "robots")) }
        }
        DocumentKind::Issuer => {
            let page = paging.find(&found.issuers, |issuer| issuer.content.name.clone());
            html! { (issuers(page.rows(&found.issuers), now_ms)) (page.pager(&address, "issuers")) }
        }
        _ => {
            let page = paging.find(&found.users, |user| user.content.name.clone());
            html! { (users(page.rows(&found.users), is_admin, now_ms)) (page.pager(&address, "users")) }
        }
    };
    // Until somebody has chosen a list, the filter looks in all.
    let chosen = if asked.is_some() { Some(kind) } else { None };
    let content = html! {
        @if !node.guard.access().is_required() {
            (ui::note(Tone::Info, "Logins are turned off, so everybody may do everything without an account."))
        }
        @if !found.unreadable.is_empty() { (unreadable(&found.unreadable)) }
        div.toolbar { (filter(&search, chosen, is_admin)) (kinds(&found, kind, &search)) }
        (list)
        @if !is_admin { small { "Only administrators see the groups and teams of accounts." } }
    };
    Ok(Topic::Accounts.show(&client, freshness, &content))
}

impl MatchingAccounts {
    /// Does blocking I/O.
    fn read(
        in_force: &InForce,
        registry: &Registry,
        wanted: &SearchTerms,
        is_admin: bool,
    ) -> Result<Self, StorageError> {
        let matches = |name: &str, groups: &[String], team: Option<&str>| {
            let mut texts = vec![name];
            if is_admin {
                texts.extend(groups.iter().map(String::as_str).chain(team));
            }
            wanted.is_in(texts)
        };
        let mut unreadable = in_force.names(registry)?;
        let mut users = in_force.users(registry)?;
        let mut robots = in_force.robots(registry)?;
        let mut issuers = in_force.issuers(registry)?;
        let mut readable: HashSet<String> = HashSet::new();
        readable.extend(users.iter().map(|user| format!("user/{}", user.content.name)));
        readable.extend(robots.iter().map(|robot| format!("robot/{}", robot.content.name)));
        readable.extend(issuers.iter().map(|issuer| format!("issuer/{}", issuer.content.name)));
        unreadable.retain(|name| KINDS.contains(&name.kind()) && !readable.contains(name.as_str()));

        users.retain(|user| matches(&user.content.name, &user.content.groups, None));
        robots.retain(|robot| matches(&robot.content.name, &robot.content.groups, robot.content.team.as_deref()));
        issuers.retain(|issuer| wanted.is_in([issuer.content.name.as_str()]));
        users.sort_by_cached_key(|user| user.content.name.clone());
        robots.sort_by_cached_key(|robot| robot.content.name.clone());
        issuers.sort_by_cached_key(|issuer| issuer.content.name.clone());
        Ok(Self { users, robots, issuers, unreadable })
    }

    fn count(&self, kind: DocumentKind) -> usize {
        match kind {
            DocumentKind::Robot => self.robots.len(),
            DocumentKind::Issuer => self.issuers.len(),
            _ => self.users.len(),
        }
    }
}

fn address_of(kind: DocumentKind, search: &str) -> String {
    format!("/ui/accounts?kind={kind}&search={}", in_query(search))
}

fn filter(search: &str, kind: Option<DocumentKind>, is_admin: bool) -> Markup {
    let label = if is_admin { "Filter by name, group or team" } else { "Filter by name" };
    html! { form.filters method="get" role="search" aria-label="Accounts" {
        input type="search" name="search" value=(search) placeholder=(label) aria-label=(label) autocapitalize="none";
        @if let Some(kind) = kind { input type="hidden" name="kind" value=(kind); }
        button { "Filter" }
    } }
}

fn kinds(found: &MatchingAccounts, current: DocumentKind, search: &str) -> Markup {
    html! { nav.row aria-label="Kinds of accounts" {
        @for kind in KINDS {
            a.button.choice href=(address_of(kind, search)) aria-current=[(kind == current).then_some("page")] {
                (ui::capitalized(kind.as_str())) "s"
                span.count { (ui::number(found.count(kind) as u64)) }
            }
        }
    } }
}

fn unreadable(names: &[DocumentName]) -> Markup {
    let names = first_of(names, 10);
    ui::note(Tone::Warning, format!("This release cannot read {names}. The tab Cluster says why."))
}

fn nothing(kind: DocumentKind, search: &str, url: &str) -> Markup {
    if !search.is_empty() {
        return ui::empty(Icon::Search, format!("No {kind} matches this filter"), &html! {});
    }
    let (icon, advice, command) = match kind {
        DocumentKind::Robot => (Icon::Robot, "Programs log in as robots, with a token.", "robot add NAME"),
        DocumentKind::Issuer => {
            (Icon::Key, "An issuer lets people and jobs log in with OpenID Connect.", "apply --file FILE")
        }
        _ => (Icon::User, "Users log in with a password.", "user add NAME"),
    };
    ui::empty(icon, format!("There are no {kind}s yet"), &html! { p { (advice) } (ui::flotilla_command(url, command)) })
}

fn users(shown: &[Versioned<User>], is_admin: bool, now_ms: u64) -> Markup {
    let head = html! { th { "User" } @if is_admin { th { "Groups" } } th { "Changed" } };
    let rows = html! {
        @for user in shown {
            tr {
                td.name { (Icon::User) " " strong { (user.content.name) } }
                @if is_admin { td.wrap { @if !user.content.groups.is_empty() { (badges(&user.content.groups)) } } }
                td data-label="Changed" { (ui::ago(now_ms, user.since_ms)) }
            }
        }
    };
    ui::flowing_table("Users", &head, &rows)
}

fn robots(shown: &[Versioned<Robot>], is_admin: bool, now_ms: u64) -> Markup {
    let head = html! { th { "Robot" } @if is_admin { th { "Team or groups" } } th { "Tokens" } th { "Changed" } };
    let rows = html! {
        @for robot in shown {
            tr {
                td.name { (Icon::Robot) " " strong { (robot.content.name) } }
                @if is_admin { td.wrap { (membership(&robot.content)) } }
                td data-label="Tokens" { (tokens(&robot.content, Duration::from_millis(now_ms))) }
                td data-label="Changed" { (ui::ago(now_ms, robot.since_ms)) }
            }
        }
    };
    ui::flowing_table("Robots", &head, &rows)
}

fn membership(robot: &Robot) -> Markup {
    html! {
        @if let Some(team) = &robot.team { a href=(of_team(team)) { (Icon::Team) " " (team) } }
        @if !robot.groups.is_empty() { (badges(&robot.groups)) }
    }
}

/// The tokens that are valid, the newest first, or else the one that has expired last.
fn tokens(robot: &Robot, now: Duration) -> Markup {
    let is_valid = |token: &&RobotToken| token.expires_at().is_none_or(|end| end > now);
    let mut shown = Vec::from_iter(robot.tokens.iter().rev().filter(is_valid));
    if shown.is_empty() {
        shown.extend(robot.tokens.iter().max_by_key(|token| token.expires_at()));
    }
    html! {
        @if shown.is_empty() { (ui::badge(Tone::Warning, None, "No token")) }
        @for token in shown { div { (expiry(token, now)) } }
    }
}

fn expiry(token: &RobotToken, now: Duration) -> Markup {
    match token.expires_at() {
        None => html! { "Never expires" },
        Some(end) if end <= now => ui::badge(Tone::Bad, None, html! { "Expired " (ui::moment(end)) }),
        Some(end) if end <= now + EXPIRES_SOON => {
            ui::badge(Tone::Warning, None, html! { "Expires " (ui::moment(end)) })
        }
        Some(end) => html! { "Expires " (ui::moment(end)) },
    }
}

fn issuers(shown: &[Versioned<Issuer>], now_ms: u64) -> Markup {
    let head = html! { th { "Issuer" } th { "Used for" } th { "Audience" } th { "Changed" } };
    let rows = html! {
        @for issuer in shown {
            tr {
                td.name {
                    (documents::link(DocumentKind::Issuer, &issuer.content.name))
                    small { (issuer.content.url) }
                }
                td { @if issuer.content.login.is_some() { "Single sign-on" } @else { "Tokens of programs" } }
                td.wrap data-label="Audience" { (issuer.content.audience) }
                td data-label="Changed" { (ui::ago(now_ms, issuer.since_ms)) }
            }
        }
    };
    ui::flowing_table("Issuers", &head, &rows)
}
