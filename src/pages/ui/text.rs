//! Times, numbers and names as people read them.

use std::time::Duration;

use flotilla_raft::Actor;
use maud::{Markup, html};

use super::{Icon, with_exact_time};
use crate::access::Client;
use crate::values::timestamp;

/// How many characters of a label, a command or an annotation are shown.
const TEXT_MAX: usize = 300;

/// How long ago something happened, with the exact time as a tooltip.
pub(in crate::pages) fn ago(now_ms: u64, time_ms: u64) -> Markup {
    let passed = time_span(Duration::from_millis(now_ms.saturating_sub(time_ms)));
    with_exact_time(time_ms, format!("{passed} ago"))
}

/// A length of time in its largest unit, such as `4 hours`. Less than a minute is just `seconds`.
pub(in crate::pages) fn time_span(time: Duration) -> String {
    match time.as_secs() {
        0..60 => "seconds".to_owned(),
        seconds @ 60..3600 => counted(seconds / 60, "minute", "minutes"),
        seconds @ 3600..86_400 => counted(seconds / 3600, "hour", "hours"),
        seconds => counted(seconds / 86_400, "day", "days"),
    }
}

/// How long ago a time in RFC 3339 format was, with the exact time as a tooltip.
pub(in crate::pages) fn ago_at(now_ms: u64, time: &str) -> Markup {
    html! { @if let Some(time) = timestamp::parse(time) { (ago(now_ms, time.as_millis() as u64)) } @else { "–" } }
}

/// A number with commas between its thousands.
pub(in crate::pages) fn number(value: u64) -> String {
    match value {
        0..1000 => value.to_string(),
        _ => format!("{},{:03}", number(value / 1000), value % 1000),
    }
}

/// A number with the singular or the plural of a noun.
pub(in crate::pages) fn counted(count: u64, one: &str, several: &str) -> String {
    format!("{} {}", number(count), if count == 1 { one } else { several })
}

/// An account or a group as access rules write it, shown as an icon and its own name.
pub(in crate::pages) fn account(subject: &str) -> Markup {
    let (icon, kind, name) = match Actor::parse(subject) {
        Actor::User(name) => (Icon::User, "user", name),
        Actor::Group(name) => (Icon::Team, "group", name),
        Actor::Robot(name) => (Icon::Robot, "robot", name),
        Actor::ServiceAccount(name) => (Icon::Server, "ServiceAccount", name),
        _ => return html! { bdi { (subject) } },
    };
    html! { span title=(subject) { (icon) span.unseen { (kind) } "\u{a0}" bdi { (name) } } }
}

/// Who did something. Only clients that have logged in see this: names may be e-mail addresses.
pub(in crate::pages) fn by(client: &Client, actor: &str) -> Markup {
    html! { @if !actor.is_empty() && !client.is_anonymous() { " by " (account(actor)) } }
}

/// A link to the source code of an image. Strangers write these, so anything but a web address stays text.
pub(in crate::pages) fn source_link(source: &str) -> Markup {
    let url = reqwest::Url::parse(source).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
    html! { @match url {
        Some(url) => a href=(url) rel="nofollow noreferrer" { (url.as_str().trim_start_matches("https://")) },
        None => bdi { (source) },
    } }
}

/// At most [`TEXT_MAX`] characters of a text that a stranger wrote.
pub(in crate::pages) fn limited(text: &str) -> &str {
    text.char_indices().nth(TEXT_MAX).map_or(text, |(end, _)| &text[..end])
}

/// A text that a stranger wrote, within a line or a row. A long one ends with an ellipsis.
pub(in crate::pages) fn abridged(text: &str) -> Markup {
    html! { bdi { (limited(text)) @if limited(text) != text { "…" } } }
}

/// A text that a stranger wrote, as a block. Of a long one, only the beginning is shown until the reader opens it.
pub(in crate::pages) fn long_text(text: &str, show: fn(&str) -> Markup) -> Markup {
    if limited(text) == text {
        return show(text);
    }
    more(&html! { (show(limited(text))) "…" }, &show(text))
}

/// Shows the `beginning` of something, and the `whole` in its place on request.
pub(in crate::pages) fn more(beginning: &Markup, whole: &Markup) -> Markup {
    html! { details.inline.more { summary { span.beginning { (beginning) " " } span.switch { span.beginning { "Show all" } span.opened { "Show less" } } } (whole) } }
}

/// A tag, or the beginning of a digest.
pub(in crate::pages) fn short_reference(reference: &str) -> &str {
    reference.find(':').and_then(|colon| reference.get(..colon + 13)).unwrap_or(reference)
}

/// The beginning of a digest, with all of it as a tooltip.
pub(in crate::pages) fn short(digest: &str) -> Markup {
    html! { code.nowrap title=(digest) { (short_reference(digest)) } }
}

/// A message as the beginning of a sentence.
pub(in crate::pages) fn capitalized(text: &str) -> String {
    // Not names, such as `user:alice`.
    if text.split(' ').next().is_some_and(|word| word.contains([':', '/', '.'])) {
        return text.to_owned();
    }
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

/// A message with quotation marks for its backticks. It may quote strangers, so nothing in it is shown as a command.
pub(in crate::pages) fn with_quotes(message: &str) -> String {
    let mut quoted = String::new();
    let mut rest = message;
    while let Some((before, opened)) = rest.split_once('`')
        && let Some((inside, after)) = opened.split_once('`')
    {
        quoted.extend([before, "“", inside, "”"]);
        rest = after;
    }
    quoted.push_str(rest);
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_set_apart() {
        assert_eq!([0, 999, 1000, 12_045_006].map(number), ["0", "999", "1,000", "12,045,006"]);
    }

    #[test]
    fn a_length_of_time_has_its_largest_unit() {
        let spans = [59, 60, 3599, 3600, 86_399, 259_200].map(Duration::from_secs).map(time_span);
        assert_eq!(spans, ["seconds", "1 minute", "59 minutes", "1 hour", "23 hours", "3 days"]);
    }

    #[test]
    fn pairs_of_backticks_become_quotation_marks() {
        assert_eq!(with_quotes("correct `url` or `ca`, not `"), "correct “url” or “ca”, not `");
    }
}
