//! Small parts that several tabs of a team have.

use std::time::Duration;

use flotilla_raft::actor::ANONYMOUS;
use maud::{Markup, html};

use crate::documents::members::TeamMember;
use crate::documents::teams::Paths;
use crate::pages::ui::{self, Tone};

/// A client as an access rule names it.
pub(super) fn client_name(who: &str) -> Markup {
    html! { @if who == ANONYMOUS { "Everyone, without a login" } @else { (ui::account(who)) } }
}

/// What a rule allows, and where.
pub(super) fn right(member: &TeamMember, paths: &Paths) -> Markup {
    html! { div.row {
        (ui::badge(Tone::Neutral, None, ui::capitalized(&member.may.to_string())))
        @for pattern in &member.repositories {
            code { bdi { (pattern) } }
            @if !paths.covers(pattern) { (ui::badge(Tone::Warning, None, "Outside the team, so it has no effect")) }
        }
    } }
}

/// How long it is until a time, with the exact time as a tooltip.
pub(super) fn time_left(now_ms: u64, time_ms: u64) -> Markup {
    let left = ui::time_span(Duration::from_millis(time_ms.saturating_sub(now_ms)));
    ui::with_exact_time(time_ms, format!("in {left}"))
}
