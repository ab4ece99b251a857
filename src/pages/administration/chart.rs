//! A bar chart of the last hour. Horizontal positions are percentages, so that it fits any width while its text keeps its size.

use maud::{Markup, html};

use crate::http::last_hour::MINUTES;
use crate::pages::ui;
use crate::values::timestamp::rfc3339;

/// The height of the highest possible bar, in pixels.
const HEIGHT: u64 = 120;

/// How many minutes lie between two labels of the time axis.
const LABEL_MINUTES: usize = 15;

/// A card with a bar for each minute. `counts` begins with the oldest.
pub(super) fn last_hour(title: &str, counts: &[u64], now_ms: u64) -> Markup {
    let total = ui::number(counts.iter().sum());
    let most = counts.iter().max().copied().unwrap_or_default();
    let top = top_of_axis(most);
    let description = format!("{title}: {total} in all, and at most {} in one minute", ui::number(most));
    let content = html! {
        small { "Per minute" }
        svg.hour height=(HEIGHT + 24) role="img" aria-label=(description) {
            (count_axis(top))
            (bars(counts, top, now_ms))
            (time_axis(now_ms))
        }
    };
    ui::card(title, &html! { strong { (total) } }, &content)
}

/// A round number that is not below the highest count, and has a whole half.
fn top_of_axis(most: u64) -> u64 {
    let step = 2 * 10_u64.pow(most.max(1).ilog10());
    most.max(1).div_ceil(step) * step
}

fn count_axis(top: u64) -> Markup {
    html! {
        @for count in [0, top / 2, top] {
            @let y = HEIGHT - count * HEIGHT / top;
            line x1="0" x2="100%" y1=(y) y2=(y) {}
            text x="-8" y=(y + 4) text-anchor="end" { (ui::number(count)) }
        }
    }
}

fn time_axis(now_ms: u64) -> Markup {
    html! {
        @for minute in (0..=MINUTES).step_by(LABEL_MINUTES) {
            text x=(position(minute)) y=(HEIGHT + 20) text-anchor="middle" { (clock(minute, now_ms)) }
        }
    }
}

fn bars(counts: &[u64], top: u64, now_ms: u64) -> Markup {
    let used = counts.iter().copied().enumerate().filter(|(_, count)| *count > 0);
    html! {
        @for (minute, count) in used {
            @let height = (count * HEIGHT).div_ceil(top);
            rect x=(position(minute)) y=(HEIGHT - height) width="1.3%" height=(height) rx="1" {
                title { (ui::number(count)) " at about " (clock(minute + 1, now_ms)) }
            }
        }
    }
}

/// Where a minute of the hour begins.
fn position(minute: usize) -> String {
    format!("{:.2}%", minute as f64 * 100.0 / MINUTES as f64)
}

/// When a minute of the hour began, as in `14:05`.
fn clock(minute: usize, now_ms: u64) -> String {
    let before_ms = MINUTES.saturating_sub(minute) as u64 * 60_000;
    rfc3339(now_ms.saturating_sub(before_ms)).get(11..16).unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_axis_ends_at_a_round_number_above_all_bars() {
        assert_eq!([0, 1, 3, 9, 10, 21, 950, 1001].map(top_of_axis), [2, 2, 4, 10, 20, 40, 1000, 2000]);
    }
}
