//! What several commands read: the configuration, files, and the values of options.

use std::process::ExitCode;
use std::time::Duration;

use flotilla_storage::Digest;

use super::output::{complain, without_status_line};
use crate::documents::image_reference::without_scheme;
use crate::process::config::{Flags, Loaded};
use crate::values;
use crate::values::timestamp::{now, rfc3339};

/// Exit status for invalid arguments or configuration, as in clap.
pub(crate) const EXIT_USAGE: u8 = 2;

/// Exit status for a result that lacks something, although the command has done all that it could.
const EXIT_INCOMPLETE: u8 = 3;

/// Reads standard input to its end. Meanwhile, a person or the program before the pipe may use the terminal.
pub(crate) fn read_stdin() -> anyhow::Result<String> {
    without_status_line(values::text::read_stdin)
}

/// The exit status of a command that has printed a result.
pub(crate) fn success_if_complete(is_complete: bool) -> ExitCode {
    if is_complete { ExitCode::SUCCESS } else { ExitCode::from(EXIT_INCOMPLETE) }
}

/// Loads the configuration, or prints the error and returns the exit status.
pub(crate) fn load(flags: &Flags) -> Result<Loaded, ExitCode> {
    Loaded::load(flags, std::env::vars_os()).map_err(|refused| {
        complain(format_args!("invalid configuration: {refused}"));
        ExitCode::from(EXIT_USAGE)
    })
}

/// Parses a duration in an option. Scripts may rely on what a document would refuse, so that is only a warning.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = values::duration::parse(text)?;
    values::duration::check(text).unwrap_or_else(|reason| complain(format_args!("warning: {text}: {reason}")));
    Ok(duration)
}

/// Parses a date, a time, or how long ago it was. Returns it in RFC 3339 format.
pub(crate) fn time(text: &str) -> Result<String, &'static str> {
    let time = match duration(text) {
        Ok(ago) => now().saturating_sub(ago),
        Err(_) => values::duration::point_in_time(text, now())?,
    };
    Ok(rfc3339(time.as_millis() as u64))
}

/// Parses the end of a period like [`time()`], except that a date includes the whole day.
pub(crate) fn end(text: &str) -> Result<String, &'static str> {
    time(&values::duration::end_of_date(text))
}

/// Parses a digest, also at the end of the name of an image, as in the status of a pod.
pub(crate) fn digest(text: &str) -> Result<Digest, String> {
    let text = without_scheme(values::text::bare(text));
    text.rsplit_once('@').map_or(text, |(_, digest)| digest).parse::<Digest>().map_err(|error| error.to_string())
}

/// Parses a revision.
pub(crate) fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a revision, such as 12")
}

/// A pattern for repositories that can match one.
pub(crate) fn repositories(text: &str) -> Result<String, String> {
    crate::values::patterns::filter(text).map(|pattern| pattern.as_str().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_a_date_a_time_or_a_duration() {
        assert!(time("2026-12-17").unwrap().starts_with("2026-12-17T00:00:00"));
        assert!(time("2026-12-17T09:30:00+01:00").unwrap().starts_with("2026-12-17T08:30:00"));
        assert!(time("2h").unwrap() < time("1h").unwrap());
        assert!(time("yesterday").unwrap_err().contains("such as 2026-12-17"));
    }

    #[test]
    fn the_prefixes_of_other_tools_are_dropped() {
        let zeros = format!("sha256:{}", "0".repeat(64));
        for scheme in ["docker://", "docker-pullable://", "oci://"] {
            assert_eq!(digest(&format!("{scheme}reg.example/app@{zeros}")).unwrap().to_string(), zeros);
        }
    }
}
