//! Points in time as dates, where "3 hours ago" will not do.

use std::time::Duration;

use maud::{Markup, html};

use crate::values::timestamp::{parse, to_second};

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

fn to_minute(time: Duration) -> String {
    let exact = to_second(time.as_secs());
    format!("{} UTC", exact.get(..16).unwrap_or(&exact).replace('T', " "))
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
