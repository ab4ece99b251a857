//! The components that pages are made of. Their look is in `assets/components.css`.

mod advisory;
mod field;
mod icons;
mod moment;
mod text;
mod trust;

use flotilla_raft::named_enum;
use maud::{Markup, Render, html};

use crate::documents::teams::Team;
use crate::values::escape;

pub(super) use advisory::advisory;
pub(super) use field::TextField;
pub(super) use icons::Icon;
pub(super) use moment::{moment, to_minute, with_exact_time, with_readable_times, with_seconds};
pub(super) use text::{
    abridged, account, ago, ago_at, by, capitalized, counted, limited, long_text, more, number, short, short_reference,
    source_link, time_span, with_quotes,
};
pub(super) use trust::{findings, severity, signature, unverified};

named_enum! {
    /// What kind of news something is. The words must say it, too.
    /// Its name is its class in the style sheet.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(super) enum Tone {
        Neutral = "neutral",
        Info = "info",
        Good = "good",
        Warning = "warning",
        Bad = "bad",
    }
}

impl Tone {
    fn icon(self) -> Icon {
        match self {
            Self::Neutral | Self::Info => Icon::Info,
            Self::Good => Icon::Check,
            Self::Warning | Self::Bad => Icon::Warning,
        }
    }
}

/// The top of a page, with its only `h1`.
#[derive(Default)]
pub(super) struct Heading {
    /// The pages above this one, each with its name and its address.
    pub(super) crumbs: Vec<(String, String)>,
    pub(super) title: String,
    /// Badges beside the title.
    pub(super) badges: Option<Markup>,
    /// A sentence below the title.
    pub(super) lead: Option<Markup>,
    pub(super) buttons: Option<Markup>,
}

impl Heading {
    pub(super) fn new(title: impl Into<String>) -> Self {
        Self { title: title.into(), ..Self::default() }
    }
}

impl Render for Heading {
    fn render(&self) -> Markup {
        html! { div.heading {
            div {
                @if !self.crumbs.is_empty() {
                    nav.crumbs aria-label="Breadcrumbs" {
                        @for (name, address) in &self.crumbs { a href=(address) { (name) } " / " }
                    }
                }
                div.title { h1 { (self.title) } @if let Some(badges) = &self.badges { (badges) } }
                @if let Some(lead) = &self.lead { p { (lead) } }
            }
            @if let Some(buttons) = &self.buttons { div.row { (buttons) } }
        } }
    }
}

/// A link in a row of [`tabs`]. Each tab is a page of its own, so tabs need no script.
pub(super) struct Tab {
    pub(super) name: &'static str,
    pub(super) address: String,
    pub(super) icon: Option<Icon>,
    /// How many things the tab has.
    pub(super) count: Option<u64>,
}

impl Tab {
    pub(super) fn new(name: &'static str, address: impl Into<String>) -> Self {
        Self { name, address: address.into(), icon: None, count: None }
    }
}

/// A row of tabs, of which the one named `current` is shown. `label` tells it from other rows.
pub(super) fn tabs(label: &str, tabs: &[Tab], current: &str) -> Markup {
    html! { nav.tabs aria-label=(label) { @for Tab { name, address, icon, count } in tabs {
        a href=(address) aria-current=[(*name == current).then_some("page")] {
            @if let Some(icon) = icon { (icon) }
            (name)
            @if let Some(count) = count { span.count { (number(*count)) } }
        }
    } } }
}

/// A table with the cells of its `head` and its `rows`. It scrolls if it is too wide. No two tables of a page may have the
/// same `label`.
pub(super) fn table(label: &str, head: &Markup, rows: &Markup) -> Markup {
    html! { div.table role="region" aria-label=(label) tabindex="0" { table { thead { tr { (head) } } tbody { (rows) } } } }
}

/// As [`table`], but on a phone each row becomes a block. A cell with `data-label` then shows that before its value.
pub(super) fn flowing_table(label: &str, head: &Markup, rows: &Markup) -> Markup {
    html! { div.table.flowing role="region" aria-label=(label) tabindex="0" {
        table { thead { tr { (head) } } tbody { (rows) } }
    } }
}

/// The heading of a column of buttons.
pub(super) fn buttons_heading() -> Markup {
    html! { th { span.unseen { "Actions" } } }
}

/// A panel with a title, and beside that any `buttons`.
pub(super) fn card(title: &str, buttons: &Markup, content: &Markup) -> Markup {
    html! { section.card {
        div.top { h2 { (title) } div.row { (buttons) } }
        div.stack { (content) }
    } }
}

/// An icon on a tile, beside a name and perhaps a `small` description.
pub(super) fn named(icon: Icon, content: &Markup) -> Markup {
    html! { div.named { span.tile { (icon) } div { (content) } } }
}

/// A word or two about a state or a kind.
pub(super) fn badge(tone: Tone, icon: Option<Icon>, text: impl Render) -> Markup {
    html! { span.badge.(tone.name()) { @if let Some(icon) = icon { (icon) } span { (text) } } }
}

/// A tag that leads to its image.
pub(super) fn tag(name: impl Render, address: &str) -> Markup {
    html! { a.tag href=(address) { (name) } }
}

/// Something that the reader should know first. The content is one or more blocks, such as `p`.
pub(super) fn notice(tone: Tone, content: &Markup) -> Markup {
    html! { div.notice.(tone.name()) role=[(tone == Tone::Bad).then_some("alert")] { (tone.icon()) div { (content) } } }
}

/// A [`notice`] with one sentence.
pub(super) fn note(tone: Tone, sentence: impl Render) -> Markup {
    notice(tone, &html! { p { (sentence) } })
}

/// A figure with its label, and a remark that may be empty. Put several into a `div.stats`.
pub(super) fn stat(label: &str, value: impl Render, remark: impl Render) -> Markup {
    html! { div.stat { small { (label) } div.value { (value) } small { (remark) } } }
}

/// How much of a limit is used. The words beside it must give the figures.
pub(super) fn meter(label: &str, used: u64, limit: u64) -> Markup {
    html! {
        meter aria-label=(label) value=(used.min(limit)) max=(limit) low=(limit - limit / 5) high=(limit - limit / 20) optimum="0" {}
    }
}

/// What stands in the place of an empty list: what is missing, and `advice` in blocks such as `p`.
pub(super) fn empty(icon: Icon, title: impl Render, advice: &Markup) -> Markup {
    html! { div.empty { (icon) strong { (title) } (advice) } }
}

/// Text to paste into a terminal. It gets a button that copies it.
pub(super) fn command(text: impl Render) -> Markup {
    html! { pre.command { code { (text) } } }
}

/// What a list shows of how much, and the addresses of the pages before and after.
pub(super) fn pager(summary: impl Render, previous: Option<String>, next: Option<String>) -> Markup {
    html! { div.pager {
        span { (summary) }
        @if let Some(previous) = previous { a.button rel="prev" href=(previous) { "Previous page" } }
        @if let Some(next) = next { a.button rel="next" href=(next) { "Next page" } }
    } }
}

/// Tells a member of a team whom to ask.
pub(super) fn owners(team: &Team) -> Markup {
    html! { div.row {
        span { "Owners of the team " (team.name) ":" }
        @for owner in team.owners.iter().flatten() { (account(owner)) }
    } }
}

/// A command of `flotilla` for the registry at a URL.
pub(super) fn flotilla_command(url: &str, arguments: &str) -> Markup {
    command(format!("flotilla {arguments} --url {}", escape::argument(url)))
}
