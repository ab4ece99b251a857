//! The part of the account page that explains a login at an issuer: the claims that arrived, and the groups that they did not give.

use maud::{Markup, html};

use super::ui;
use crate::access::{ExplainedLogin, MissedCondition};
use crate::documents::claims::Mismatch;
use crate::values::escape;

/// The cards about the claims and the missed groups.
pub(super) fn explained(login: &ExplainedLogin) -> Markup {
    html! {
        (ui::card("Claims from your identity provider", &html! {}, &arrived(login)))
        @match &login.missed {
            Some(missed) if missed.is_empty() => {}
            Some(missed) => { (ui::card("Groups that you are not in", &html! {}, &missed_groups(missed))) }
            None => {
                (ui::note(
                    ui::Tone::Info,
                    "The settings for this provider have changed since then. Log out and in again to see which groups you are not in.",
                ))
            }
        }
    }
}

fn arrived(ExplainedLogin { claims, .. }: &ExplainedLogin) -> Markup {
    html! {
        p.muted { "These arrived when you logged in, and decide your name and groups. After a change, log out and in again." }
        dl {
            @for claim in &claims.listed {
                dt { code { (escape::line(&claim.name)) } }
                dd {
                    @for (number, value) in claim.values.iter().enumerate() {
                        @if number > 0 { ", " }
                        code { (escape::line(value)) }
                    }
                    @if claim.further > 0 { " " small { "(" (claim.further) " not shown)" } }
                    @else if claim.values.is_empty() { "Empty" }
                }
            }
        }
        @if claims.further > 0 { small { "Further claims that are not shown: " (claims.further) } }
    }
}

fn missed_groups(missed: &[MissedCondition]) -> Markup {
    html! { dl { @for condition in missed { dt { (condition.group) } dd { (reason(condition)) } } } }
}

fn reason(MissedCondition { claim, pattern, mismatch, .. }: &MissedCondition) -> Markup {
    html! {
        @if let Some(pattern) = pattern { "It needs " code { (claim) ": " (pattern) } ". " }
        @match mismatch {
            Mismatch::Missing => {
                "The claim " code { (claim) } " did not arrive. If it should, an administrator can make the provider add it to ID tokens."
            }
            Mismatch::Unverified => { "The provider does not say that your e-mail address is verified." }
            Mismatch::Spelling => {
                "You have this with a different path or capitalization. If it means the same, an administrator can write it as it arrives."
            }
            Mismatch::OtherValue => { "No value of your claim " code { (claim) } " matches." }
        }
    }
}
