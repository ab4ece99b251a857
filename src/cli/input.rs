//! What several commands read: the configuration, files, and the values of options.

use std::io::Read as _;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;

use super::output::complain;
use crate::config::{Flags, Loaded};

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
    let text = match file.as_os_str() == "-" {
        true => {
            let mut text = String::new();
            std::io::stdin().read_to_string(&mut text).map(|_| text)
        }
        false => std::fs::read_to_string(file),
    };
    text.with_context(|| format!("cannot read {}", file.display()))
}

/// Parses a duration.
pub(super) fn duration(text: &str) -> Result<Duration, &'static str> {
    humantime::parse_duration(text).map_err(|_| "expected a duration with a unit, such as 1h")
}

/// Parses a revision.
pub(super) fn revision(text: &str) -> Result<u64, &'static str> {
    text.parse().map_err(|_| "expected a revision, such as 12")
}
