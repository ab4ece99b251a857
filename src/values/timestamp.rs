//! Formats times for people and JSON.

use std::cell::RefCell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use actix_web::http::header::HttpDate;
use flotilla_raft::clock::AHEAD_MAX_MS;

/// The time since the Unix epoch, by the clock of this machine.
pub(crate) fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The pause that a header `Retry-After` asks for, in seconds or with a date; zero if the date has passed.
pub(crate) fn retry_after(header: &str) -> Option<Duration> {
    if let Ok(seconds) = header.parse() {
        return Some(Duration::from_secs(seconds));
    }
    Some(SystemTime::from(header.parse::<HttpDate>().ok()?).duration_since(SystemTime::now()).unwrap_or_default())
}

/// The time of [`now`] in milliseconds.
pub(crate) fn now_ms() -> u64 {
    now().as_millis() as u64
}

thread_local! {
    /// The last second that was formatted, since the Unix epoch, and its text. A busy node ends many requests in each.
    static LAST_SECOND: RefCell<(u64, String)> = const { RefCell::new((u64::MAX, String::new())) };
}

/// Formats a time in milliseconds since the Unix epoch as in RFC 3339.
pub(crate) fn rfc3339(time_ms: u64) -> String {
    LAST_SECOND.with_borrow_mut(|(last, text)| {
        let second = time_ms / 1000;
        if *last != second {
            let formatted = humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(second)).to_string();
            *last = second;
            *text = formatted.replace('Z', ".");
        }
        let mut formatted = String::with_capacity(text.len() + 4);
        formatted.push_str(text);
        // Adding 1000 and dropping the first digit pads the milliseconds with zeros.
        formatted.push_str(&itoa::Buffer::new().format(1000 + time_ms % 1000)[1..]);
        formatted.push('Z');
        formatted
    })
}

/// Formats a second since the Unix epoch as in RFC 3339, which ends with the year 9999.
pub(crate) fn to_second(second: u64) -> String {
    const LAST: u64 = 253_402_300_799;
    humantime::format_rfc3339_seconds(UNIX_EPOCH + Duration::from_secs(second.min(LAST))).to_string()
}

/// Formats a duration as in the configuration: `90d`, `1h 30m`, `500ms`.
pub(crate) fn duration(duration: Duration) -> String {
    let mut left_ms = duration.as_millis();
    let mut parts = Vec::new();
    for (unit_ms, unit) in [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")] {
        if left_ms >= unit_ms {
            parts.push(format!("{}{unit}", left_ms / unit_ms));
            left_ms %= unit_ms;
        }
    }
    if parts.is_empty() { "0s".to_owned() } else { parts.join(" ") }
}

/// Returns `the last day` or `the last 30 days`.
pub(crate) fn last_days(days: u64) -> String {
    if days == 1 { "the last day".to_owned() } else { format!("the last {days} days") }
}

/// A time that is rounded down to days: `less than a day`, `1 day` or `2 days`.
pub(crate) fn whole_days(days: u64) -> String {
    match days {
        0 => "less than a day".to_owned(),
        1 => "1 day".to_owned(),
        _ => format!("{days} days"),
    }
}

/// The largest unit of a duration, as in `3h ago`.
pub(crate) fn passed(time: Duration) -> String {
    format!("{} ago", duration(Duration::from_secs(time.as_secs())).split(' ').next().unwrap_or_default())
}

/// Reads a time in RFC 3339 format, as a duration since the Unix epoch.
pub(crate) fn parse(time: &str) -> Option<Duration> {
    humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()
}

/// How long ago a time in RFC 3339 format was, by the clock of this machine.
pub(crate) fn ago(time: &str) -> String {
    parse(time).map_or_else(|| time.to_owned(), |time| passed(now().saturating_sub(time)))
}

/// `expires at …` or `expired at …`, for a time since the Unix epoch.
pub(crate) fn expiry(ends: Duration) -> String {
    let verb = if ends > now() { "expires" } else { "expired" };
    format!("{verb} at {}", humantime::format_rfc3339_seconds(UNIX_EPOCH + ends))
}

/// Whether an image can have been made at this time. There were none before 2013, and reproducible builds write 1970, 1980
/// or 2000.
pub(crate) fn is_plausible(time: &SystemTime) -> bool {
    const EARLIEST: Duration = Duration::from_secs(1_356_998_400);
    (UNIX_EPOCH + EARLIEST..SystemTime::now() + Duration::from_millis(AHEAD_MAX_MS)).contains(time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_has_milliseconds() {
        for (time_ms, wanted) in [(0, "1970-01-01T00:00:00.000Z"), (1_766_457_440_007, "2025-12-23T02:37:20.007Z")] {
            assert_eq!(rfc3339(time_ms), wanted);
            assert_eq!(rfc3339(time_ms + 90), wanted.replace(".00", ".09"));
        }
    }

    #[test]
    fn a_duration_has_no_months() {
        for (text, wanted) in [("90d", "90d"), ("90m", "1h 30m"), ("1s500ms", "1s 500ms"), ("0s", "0s")] {
            let parsed = humantime::parse_duration(text).unwrap();
            assert_eq!(duration(parsed), wanted);
            assert_eq!(humantime::parse_duration(wanted).unwrap(), parsed);
        }
    }
}
