//! What several commands read: the configuration, files, and the values of options.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use super::output::complain;
use crate::config::{Flags, Loaded};
use crate::values;

/// Exit status for invalid arguments or configuration, as in clap.
pub(super) const EXIT_USAGE: u8 = 2;

/// Loads the configuration, or prints the error and returns the exit status.
pub(super) fn load(flags: &Flags) -> Result<Loaded, ExitCode> {
    Loaded::load(flags, std::env::vars_os()).map_err(|refused| {
        complain(format_args!("invalid configuration: {refused}"));
        ExitCode::from(EXIT_USAGE)
    })
}

/// Reads a text file, or standard input for `-`.
pub(super) fn read_document(file: &Path) -> anyhow::Result<String> {
    if file.as_os_str() == "-" { values::text::read_stdin() } else { values::text::read(file) }
}

/// Parses a duration in an option. Scripts may rely on what a document would refuse, so that is only a warning.
pub(super) fn duration(text: &str) -> Result<Duration, String> {
    let duration = values::duration::parse(text)?;
    values::duration::check(text).unwrap_or_else(|reason| complain(format_args!("warning: {text}: {reason}")));
    Ok(duration)
}

/// Parses a revision.
pub(super) fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a revision, such as 12")
}

/// A pattern for repositories that can match one.
pub(super) fn repositories(text: &str) -> Result<String, String> {
    crate::values::patterns::filter(text).map(|pattern| pattern.as_str().to_owned())
}
