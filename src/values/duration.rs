//! Durations, such as `7d` or `1h 30m`, and points in time.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::Error as _;
use serde::{Deserialize as _, Deserializer};

use super::text::bare;
use super::timestamp::is_plausible;

pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    let text = bare(text);
    humantime::parse_duration(text).or_else(|_| {
        let duration = humantime::parse_duration(&text.to_lowercase());
        let duration = duration.map_err(|_| "expected a duration with a unit, such as 60s, 12h or 7d")?;
        check(text).map(|()| duration)
    })
}

/// Refuses the unit `M`, which means months.
pub(crate) fn check(text: &str) -> Result<(), String> {
    match text.split(|letter: char| !letter.is_alphabetic()).any(|unit| unit == "M") {
        true => Err("M means months: write m for minutes, or the word months".to_owned()),
        false => Ok(()),
    }
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(deserializer)?;
    parse(&text).map_err(|reason| D::Error::custom(format_args!("{text:?}: {reason}")))
}

/// Reads a time in the format of RFC 3339, and returns how long after the Unix epoch it is. Without an offset, it is UTC.
pub(crate) fn since_epoch(text: &str) -> Result<Duration, &'static str> {
    let text = bare(text);
    let utc = humantime::parse_rfc3339_weak(text).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let with_offset = || text.parse::<jiff::Timestamp>().ok()?.as_duration().try_into().ok();
    utc.or_else(with_offset).ok_or("expected a time such as 2027-01-31T00:00:00Z")
}

/// Reads a time, or a date for its beginning in UTC. Returns how long after the Unix epoch it is.
pub(crate) fn date_or_time(text: &str) -> Result<Duration, &'static str> {
    let text = bare(text);
    // As people and plans write it: without seconds, or without a time.
    let written = text.trim_end_matches(" UTC").trim_end_matches('Z');
    let completed = [text.to_owned(), format!("{written}:00Z"), format!("{written}T00:00:00Z")];
    let time = completed.iter().find_map(|text| since_epoch(text).ok());
    time.ok_or("expected a date such as 2027-01-31, or a time such as 2027-01-31T08:00:00Z")
}

/// Reads a time, a date, or how long before `now` it was. Returns how long after the Unix epoch it is.
pub(crate) fn point_in_time(text: &str, now: Duration) -> Result<Duration, &'static str> {
    date_or_time(text)
        .ok()
        .or_else(|| Some(now.saturating_sub(parse(bare(text)).ok()?)))
        .ok_or("expected a date such as 2026-12-17, a time such as 2026-12-17T08:00:00Z, or a duration such as 1h")
}

/// Turns a date into its last millisecond, and leaves any other text alone.
pub(crate) fn end_of_date(text: &str) -> String {
    Some(format!("{}T23:59:59.999Z", bare(text)))
        .filter(|end| date_or_time(end).is_ok())
        .unwrap_or_else(|| text.to_owned())
}

/// Reads the date of an image; `None` unless it is [plausible](is_plausible).
pub(crate) fn plausible_date(text: &str) -> Option<SystemTime> {
    SystemTime::UNIX_EPOCH.checked_add(since_epoch(text).ok()?).filter(is_plausible)
}
