//! What releases have offered to users and scripts. `tests/surface` lists it, one thing a line, and a test compares each
//! list with what is offered now.
//!
//! In a line, `<…>` only names a value for the reader. A text before a colon is what the rest belongs to, and `(required)`
//! says that it does not work without.

use std::collections::BTreeMap;
use std::path::Path;
use std::{env, fs};

use anyhow::{Context as _, ensure};
use serde_json::Value;

const REQUIRED: &str = " (required)";

/// Lines by what they mean to a program.
type Lines = BTreeMap<String, String>;

/// Checks that all that a list names is still offered, and works without anything new. With `UPDATE_SURFACE=1`, then adds
/// what is new to the list. Lines are only removed by hand, so that no break goes unnoticed.
///
/// # Errors
/// Something is missing, or the list cannot be read or written.
pub fn still_offered(list: &str, now: impl IntoIterator<Item = String>) -> anyhow::Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/surface").join(list);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut recorded = by_meaning(text.lines());
    let now = by_meaning(now);
    ensure!(!now.is_empty(), "{list}: nothing is offered");
    let broken = broken(&recorded, &now);
    ensure!(
        broken.is_empty(),
        "a release offered this. If users gain by the break, give the upgrade step under \"Action required\" in \
         CHANGELOG.md, and delete the line from tests/surface/{list}:\n{}",
        broken.join("\n")
    );
    if env::var_os("UPDATE_SURFACE").is_some() {
        recorded.extend(now);
        fs::write(&path, recorded.into_values().map(|line| line + "\n").collect::<String>())?;
    }
    Ok(())
}

/// Describes each field of a JSON value by a line with its path and its type. All lines begin with `path`.
#[must_use]
pub fn json_fields(path: &str, value: &Value) -> Vec<String> {
    match value {
        Value::Null => vec![format!("{path} null")],
        Value::Bool(_) => vec![format!("{path} boolean")],
        Value::Number(_) => vec![format!("{path} number")],
        Value::String(_) => vec![format!("{path} string")],
        Value::Array(items) => {
            let inner = items.iter().flat_map(|item| json_fields(&format!("{path}[]"), item));
            inner.chain([format!("{path} array")]).collect()
        }
        Value::Object(fields) => {
            fields.iter().flat_map(|(name, field)| json_fields(&format!("{path}.{name}"), field)).collect()
        }
    }
}

fn by_meaning(lines: impl IntoIterator<Item = impl Into<String>>) -> Lines {
    lines.into_iter().map(Into::into).map(|line: String| (meaning(&line), line)).collect()
}

/// The line without the names of values, and whether it is required.
fn meaning(line: &str) -> String {
    let line = line.trim_end_matches(REQUIRED);
    line.split('<').map(|part| part.split_once('>').map_or(part, |(_, rest)| rest)).collect::<Vec<_>>().join("<>")
}

/// What does not work any more as it is recorded.
fn broken(recorded: &Lines, now: &Lines) -> Vec<String> {
    let gone = recorded.iter().filter(|(meaning, _)| !now.contains_key(*meaning)).map(|(_, line)| line.clone());
    let before = required(recorded);
    let after = required(now);
    let subjects = recorded.values().map(|line| subject(line)).collect::<std::collections::BTreeSet<_>>();
    // A required thing may have got another name, but there must not be more of them.
    let more = after.into_iter().filter(|(subject, count)| {
        subjects.contains(subject) && *count > before.get(subject).copied().unwrap_or_default()
    });
    gone.chain(more.map(|(subject, count)| format!("{subject}: works with less than {count} required things")))
        .collect()
}

fn subject(line: &str) -> &str {
    line.split_once(": ").map_or(line, |(subject, _)| subject)
}

fn required(lines: &Lines) -> BTreeMap<&str, usize> {
    let mut counts = BTreeMap::new();
    for line in lines.values().filter(|line| line.ends_with(REQUIRED)) {
        *counts.entry(subject(line)).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compared(now: &[&str]) -> Vec<String> {
        let recorded = ["run", "run: --file <FILE> (required)", "run: --wait <TIME> = 1h", "stop"];
        broken(&by_meaning(recorded), &by_meaning(now.iter().copied()))
    }

    #[test]
    fn new_things_and_other_names_of_values_break_nothing() {
        let now =
            ["run", "run: --file <PATH>", "run: --wait <DURATION> = 1h", "run: --new", "stop", "go: --x (required)"];
        assert_eq!(compared(&now), [""; 0]);
        let renamed = ["run", "run: --path <PATH> (required)", "run: --file <PATH>", "run: --wait <TIME> = 1h", "stop"];
        assert_eq!(compared(&renamed), [""; 0]);
    }

    #[test]
    fn what_is_gone_or_changed_or_newly_required_is_named() {
        assert_eq!(
            compared(&["run", "run: --file <FILE> (required)", "run: --wait <TIME> = 2h"]),
            ["run: --wait <TIME> = 1h", "stop"]
        );
        let more = ["run", "run: --file <F> (required)", "run: --wait <T> = 1h", "run: --new (required)", "stop"];
        assert_eq!(compared(&more), ["run: works with less than 2 required things"]);
    }
}
