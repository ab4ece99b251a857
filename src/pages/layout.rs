//! What every page has around its content: the search, the account, the sections and the footer.

use actix_web::HttpResponse;
use actix_web::http::StatusCode;
use flotilla_raft::named_enum;
use flotilla_storage::format::RELEASE;
use maud::{DOCTYPE, Markup, html};

use super::addresses::{ACCOUNT, in_query};
use super::assets::{LOGO, SCRIPT, STYLE};
use super::ui::{self, Icon, Tab, Tone};
use crate::access::Client;
use crate::documents::access::Permission;
use crate::http::freshness::Freshness;
use crate::node::Node;
use crate::values::escape;

/// The type of a page.
pub(super) const HTML: &str = "text/html; charset=utf-8";

/// How often a page is updated that is always live, in seconds.
const REFRESH_OFTEN_SECONDS: u64 = 15;

/// How often a page about images is updated although none has changed, for the times on it, in seconds.
const REFRESH_RARELY_SECONDS: u64 = 60;

/// When a page is updated while it is open.
#[derive(Clone, Copy)]
pub(super) enum Live<'a> {
    No,
    /// When an image of the matching repositories changes after a revision.
    Images {
        pattern: &'a str,
        since: u64,
    },
    /// Every few seconds.
    Always,
}

impl<'a> Live<'a> {
    /// When an image of the matching repositories changes from now on. Call this before the images are read.
    pub(super) fn images(node: &Node, pattern: &'a str) -> Self {
        Self::Images { pattern, since: node.consensus.applied_index() }
    }
}

named_enum! {
    /// The part of the site that a page belongs to.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum Section {
        Repositories = "Repositories",
        Vulnerabilities = "Vulnerabilities",
        Teams = "Teams",
        Audit = "Audit log",
        Administration = "Administration",
        /// None of the others, as for a login or an error.
        Other = "",
    }
}

/// A page without its content.
#[derive(Clone, Copy)]
pub(super) struct Page<'a> {
    pub(super) title: &'a str,
    pub(super) section: Section,
    /// `None` if the page is the same for everybody, and offers no navigation.
    pub(super) client: Option<&'a Client>,
    pub(super) freshness: Freshness,
    pub(super) live: Live<'a>,
    /// The text in the search field.
    pub(super) search: &'a str,
}

impl<'a> Page<'a> {
    /// A page that is not updated, and does not depend on a quorum.
    pub(super) fn new(title: &'a str, section: Section, client: &'a Client) -> Self {
        Self { section, client: Some(client), ..Self::bare(title) }
    }

    /// A page without navigation.
    pub(super) fn bare(title: &'a str) -> Self {
        Self { title, section: Section::Other, client: None, freshness: Freshness::Current, live: Live::No, search: "" }
    }

    /// The response with this content. Each of its elements is a block of its own.
    pub(super) fn show(&self, content: &Markup) -> HttpResponse {
        self.show_with(StatusCode::OK, content)
    }

    /// As [`Self::show`], with another status.
    pub(super) fn show_with(&self, status: StatusCode, content: &Markup) -> HttpResponse {
        HttpResponse::build(status).content_type(HTML).body(self.text(content))
    }

    /// The whole page as HTML.
    pub(super) fn text(&self, content: &Markup) -> String {
        // Anonymous clients may not watch.
        let may_watch = self.client.is_some_and(|client| !client.is_anonymous() || client.may(Permission::Admin, None));
        let (watch, since) = match self.live {
            Live::Images { pattern, since } if may_watch => (Some(pattern), Some(since)),
            _ => (None, None),
        };
        let refresh = match self.live {
            Live::Always => Some(REFRESH_OFTEN_SECONDS),
            Live::Images { .. } => Some(REFRESH_RARELY_SECONDS),
            Live::No => None,
        };
        let page = html! {
            (DOCTYPE)
            html lang="en" {
                head {
                    meta charset="utf-8";
                    meta name="viewport" content="width=device-width, initial-scale=1";
                    meta name="color-scheme" content="light dark";
                    title { (self.title) " · Flotilla" }
                    link rel="icon" href=(LOGO.path) type="image/svg+xml";
                    link rel="stylesheet" href=(STYLE.path);
                    script src=(SCRIPT.path) defer {}
                }
                body data-watch=[watch] data-since=[since] data-refresh=[refresh] {
                    (self.header())
                    main #content .frame tabindex="-1" {
                        @if self.freshness == Freshness::Stale {
                            (ui::note(Tone::Warning, "There is no quorum, so this page may be out of date."))
                        }
                        (content)
                    }
                    footer { div.frame {
                        span { "Flotilla" @if self.client.is_some_and(|client| !client.is_anonymous()) { " " (RELEASE) } }
                        span { "Times are in UTC." }
                    } }
                }
            }
        };
        escape::lines(&page.into_string()).into_owned()
    }

    fn header(&self) -> Markup {
        let may_pull = self.client.is_some_and(|client| client.may(Permission::Pull, None));
        let sections = self.client.map(sections).unwrap_or_default();
        html! { header {
            a.skip href="#content" { "Skip to the content" }
            div.bar { div.frame {
                a.brand href=(start_page(self.client)) { img src=(LOGO.path) alt="" width="28" height="28"; "Flotilla" }
                @if may_pull {
                    form.finder method="get" action="/ui/search" role="search" aria-label="Everything" {
                        (Icon::Search)
                        input type="search" name="q" value=(self.search) placeholder="Search names, tags, digests, CVEs, packages"
                            aria-label="Search the registry" aria-keyshortcuts="/" autocapitalize="none";
                        kbd aria-hidden="true" { "/" }
                    }
                }
                @if let Some(client) = self.client { (account_link(client)) }
            } }
            @if !sections.is_empty() { div.sections { div.frame { (ui::tabs("Sections", &sections, self.section.name())) } } }
        } }
    }
}

/// The list of repositories, or the first page that a client may see instead.
pub(super) fn start_page(client: Option<&Client>) -> String {
    match client {
        Some(client) if client.has_session() => {
            sections(client).into_iter().next().map_or_else(|| ACCOUNT.to_owned(), |first| first.address)
        }
        _ => "/".to_owned(),
    }
}

/// The sections that a client may see.
fn sections(client: &Client) -> Vec<Tab> {
    let may_pull = client.may(Permission::Pull, None);
    let may_audit = client.may(Permission::Audit, None);
    let is_owner = !client.teams().is_empty();
    let all = [
        (may_pull, Section::Repositories, "/", Icon::Image),
        (may_pull, Section::Vulnerabilities, "/ui/vulnerabilities", Icon::Bug),
        (may_audit || is_owner, Section::Teams, "/ui/teams", Icon::Team),
        (may_audit || is_owner, Section::Audit, "/ui/audit", Icon::Log),
        (may_audit, Section::Administration, "/ui/cluster", Icon::Settings),
    ];
    let shown = all.into_iter().filter(|(is_shown, ..)| *is_shown);
    shown.map(|(_, section, address, icon)| Tab { icon: Some(icon), ..Tab::new(section.name(), address) }).collect()
}

fn account_link(client: &Client) -> Markup {
    let name = client.name();
    html! {
        @if client.has_session() {
            a.user href=(ACCOUNT) title="Your tokens and permissions" { (ui::account(name)) }
        } @else if !client.is_anonymous() && !name.is_empty() {
            a.user href={ "/login?not=" (in_query(name)) } title="Log in as somebody else" { (ui::account(name)) }
        } @else if !client.may(Permission::Admin, None) {
            a.user href="/login" { (Icon::User) "Log in" }
        }
    }
}
