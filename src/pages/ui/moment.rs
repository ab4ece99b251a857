//! Points in time as dates, where "3 hours ago" will not do.

use std::time::Duration;

use maud::{Markup, Render, html};

use crate::values::timestamp::{parse, rfc3339, to_second};

/// A time since the Unix epoch, to the minute.
pub(in crate::pages) fn moment(time: Duration) -> Markup {
    html! { time datetime=(to_second(time.as_secs())) { (to_minute(time)) } }
}

/// A message whose times in RFC 3339 format are written as [`moment`] writes them.
pub(in crate::pages) fn with_readable_times(message: &str) -> String {
    let readable = |word: &str| {
        let bare = word.trim_matches(['(', ')', ',', '.', ':', ';']);
        parse(bare).map_or_else(|| word.to_owned(), |time| word.replace(bare, &to_minute(time)))
    };
    Vec::from_iter(message.split(' ').map(readable)).join(" ")
}

/// A time since the Unix epoch as in `2027-01-31 12:00 UTC`, for a sentence.
pub(in crate::pages) fn to_minute(time: Duration) -> String {
    format!("{:.16} UTC", with_seconds(time))
}

/// A time since the Unix epoch as in `2027-01-31 12:00:00`, in UTC.
pub(in crate::pages) fn with_seconds(time: Duration) -> String {
    format!("{:.19}", to_second(time.as_secs()).replace('T', " "))
}

/// Words such as `3 hours ago`, with the exact time as a tooltip.
pub(in crate::pages) fn with_exact_time(time_ms: u64, words: impl Render) -> Markup {
    let exact = with_seconds(Duration::from_millis(time_ms));
    html! { time datetime=(rfc3339(time_ms)) title={ (exact) " UTC" } { (words) } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_times_of_a_message_change() {
        let message = "east:1 is silent since 2026-03-04T05:06:07.890Z, so wait";
        assert_eq!(with_readable_times(message), "east:1 is silent since 2026-03-04 05:06 UTC, so wait");
    }
}
