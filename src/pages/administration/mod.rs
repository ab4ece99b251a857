//! The pages for operators, as one section with a row of tabs. They need the permission `audit`, and change nothing.

mod accounts;
mod chart;
mod checks;
mod cluster;
mod documents;
mod hooks;
mod kubernetes;
mod rules;
mod running;
mod sites;

use std::time::Duration;

use actix_web::{HttpRequest, HttpResponse, web};
use maud::{Markup, html};

use super::layout::{Live, Page, Section};
use super::ui::{self, Heading, Tab};
use crate::access::Client;
use crate::http::freshness::Freshness;
use crate::http::request::query;
use crate::values::timestamp::duration;

/// Registers the routes, below `/ui`.
pub(super) fn configure(routes: &mut web::ServiceConfig) {
    routes
        .route("/cluster", web::get().to(cluster::show))
        .route("/running", web::get().to(running::show))
        .route("/accounts", web::get().to(accounts::show))
        .route("/hooks", web::get().to(hooks::show))
        .route("/clusters", web::get().to(kubernetes::show))
        .route("/sites", web::get().to(sites::show))
        .route("/rules", web::get().to(rules::show));
}

/// A page of this section.
#[derive(Clone, Copy)]
enum Topic {
    Cluster,
    Running,
    Accounts,
    Hooks,
    Kubernetes,
    Sites,
    Rules,
}

impl Topic {
    const ALL: [Self; 7] =
        [Self::Cluster, Self::Running, Self::Accounts, Self::Hooks, Self::Kubernetes, Self::Sites, Self::Rules];

    fn tab(self) -> Tab {
        match self {
            Self::Cluster => Tab::new("Cluster", "/ui/cluster"),
            Self::Running => Tab::new("Running", "/ui/running"),
            Self::Accounts => Tab::new("Accounts", "/ui/accounts"),
            Self::Hooks => Tab::new("Hooks", "/ui/hooks"),
            Self::Kubernetes => Tab::new("Kubernetes clusters", "/ui/clusters"),
            Self::Sites => Tab::new("Sites", "/ui/sites"),
            Self::Rules => Tab::new("Rules", "/ui/rules"),
        }
    }

    /// The response with this content below the tabs.
    fn show(self, client: &Client, freshness: Freshness, content: &Markup) -> HttpResponse {
        let live = match self {
            Self::Cluster | Self::Hooks | Self::Kubernetes | Self::Sites => Live::Always,
            Self::Running | Self::Accounts | Self::Rules => Live::No,
        };
        let name = self.tab().name;
        let content = html! {
            (Heading::new("Administration"))
            (ui::tabs("Administration", &Self::ALL.map(Self::tab), name))
            (content)
        };
        Page { freshness, live, ..Page::new(name, Section::Administration, client) }.show(&content)
    }
}

/// A parameter without the spaces around it; `None` if it is empty, as forms send it.
fn parameter(request: &HttpRequest, name: &str) -> Option<String> {
    query(request, name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

/// A message as a sentence.
fn sentence(message: &str) -> String {
    with_full_stop(&ui::capitalized(message))
}

/// As [`sentence`], for a message that may begin with a name.
fn with_full_stop(message: &str) -> String {
    format!("{}.", ui::with_readable_times(message.trim_end_matches('.')))
}

/// A text of our own, whose commands are in backticks. Never use it for a text that quotes others.
fn with_code(text: &str) -> Markup {
    html! {
        @for (number, part) in text.split('`').enumerate() {
            @if number % 2 == 1 { code { (part) } } @else { (part) }
        }
    }
}

/// How far something is behind, in its two largest units.
fn lag(seconds: u64) -> String {
    if seconds == 0 {
        return "None".to_owned();
    }
    Vec::from_iter(duration(Duration::from_secs(seconds)).split(' ').take(2)).join(" ")
}

/// Names or patterns, each as a badge.
fn badges(names: &[String]) -> Markup {
    html! { div.row { @for name in names { (ui::badge(ui::Tone::Neutral, None, name)) } } }
}
