//! Paths of files and directories.

use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};

use super::text::bare;

/// The path without spaces and quotes around it, unless there is data at the path with them. [`check`] refuses that, so
/// that no node starts empty beside its data. Does blocking I/O.
pub(crate) fn parse(text: &str) -> &str {
    let literal = Path::new(text);
    let has_data = || literal.is_file() || literal.read_dir().is_ok_and(|mut entries| entries.next().is_some());
    if bare(text) == text || bare(text).is_empty() || has_data() { text } else { bare(text) }
}

/// [`parse`], for an option.
pub(crate) fn option() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().map(|path| path.to_str().map(|text| PathBuf::from(parse(text))).unwrap_or(path))
}

/// Refuses a result of [`parse`] that is not the place that its author meant.
pub(crate) fn check(text: &str) -> Result<(), String> {
    match bare(text) {
        "" => Err("must not be empty".to_owned()),
        meant if meant.starts_with(['~', '$']) => {
            Err("only a shell expands ~ and $: write the full path, and move any data there".to_owned())
        }
        meant if meant != text => Err(format!(
            "the quotes or spaces are part of the path that has the data: stop the node, and move the data to {meant}"
        )),
        _ => Ok(()),
    }
}
