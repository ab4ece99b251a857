//! Looks at how the values of a document are spelled, which their parsed forms no longer show.

use flotilla_raft::level;
use serde_json::Value;

use crate::values::{duration, size, syntax};

/// The only fields that may be written without a value, as when all entries of a list are commented out. Any other would be read
/// as absent, so that a requirement or a limit would be gone although the document still shows it.
pub(super) const MAY_BE_EMPTY: [&str; 15] = [
    "aliases",
    "collect_untagged",
    "digests",
    "groups",
    "immutable_tags",
    "missing_content",
    "quotas",
    "registry_names",
    "replicas",
    "rules",
    "rules.name",
    "rules.verb.approve",
    "rules.verb.deny",
    "upstreams",
    "workloads",
];

/// What the spelling of a valid document shows.
#[derive(Default)]
pub(super) struct Spelling {
    /// The first value that is probably a mistake, with its place.
    pub(super) flaw: Option<String>,
    /// The level of the state that it needs; 0 for any.
    pub(super) level: u32,
}

impl Spelling {
    pub(super) fn of(text: &str) -> Self {
        let mut spelling = Self::default();
        spelling.visit("", "", &syntax::yaml(text).unwrap_or(Value::Bool(false)));
        if !syntax::is_strict_yaml(text) {
            spelling.level = if syntax::has_long_comment(text) { level::LONG_COMMENTS } else { level::LENIENT_YAML };
        }
        spelling
    }

    fn visit(&mut self, place: &str, field: &str, value: &Value) {
        match value {
            // People choose the names in there.
            Value::Object(_) if field == "claims" => {}
            Value::Object(fields) => {
                fields.iter().for_each(|(field, value)| {
                    self.visit(format!("{place}.{field}").trim_start_matches('.'), field, value)
                });
            }
            Value::Array(entries) => {
                (0..).zip(entries).for_each(|(number, entry)| self.visit(&format!("{place}[{number}]"), field, entry));
            }
            Value::Null => self.look_at_empty(place, field),
            Value::Bool(_) => {}
            Value::String(text) => self.look_at(place, field, text),
            Value::Number(number) => self.look_at(place, field, &number.to_string()),
        }
    }

    fn look_at_empty(&mut self, place: &str, field: &str) {
        let steps = Vec::from_iter(place.split('.').filter_map(|step| step.split('[').next()));
        if !MAY_BE_EMPTY.contains(&steps.join(".").as_str()) {
            self.flaw.get_or_insert_with(|| {
                format!("{place}: has no value, so it has no effect: give it one, or remove it")
            });
        }
        // A list without entries.
        if place == field {
            self.level = level::SPELLINGS;
        }
    }

    fn look_at(&mut self, place: &str, field: &str, text: &str) {
        // The second is what releases up to 0.12 read.
        let (checked, is_usual) = match field {
            "history" | "garbage_grace" | "after" | "fresh_for" | "min_age" | "keep_for" | "keep_pulled"
            | "max_age" => (duration::check(text), humantime::parse_duration(text).is_ok()),
            "limit" => (size::check(text), crate::values::text::bare(text) == text),
            "expires" => (Ok(()), humantime::parse_rfc3339_weak(text).is_ok()),
            "keep_tags" | "url" => (Ok(()), crate::values::text::bare(text) == text),
            _ => return,
        };
        if let Err(reason) = checked {
            self.flaw.get_or_insert_with(|| format!("{place}: {text:?}: {reason}"));
        }
        if !is_usual {
            self.level = level::SPELLINGS;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::documents::parse_stored;

    #[test]
    fn a_long_comment_is_valid_but_waits_for_all_nodes() {
        let level_with = |lines: usize| {
            let comment = "  # a remark\n".repeat(lines);
            let text =
                format!("kind: access\nrules:\n{comment}  - {{who: [anonymous], may: pull, repositories: [a]}}\n");
            parse_stored(&text).unwrap()[0].level
        };
        assert_eq!(level_with(32), level_with(0));
        assert_eq!([level_with(33), level_with(2000)], [level::LONG_COMMENTS; 2]);
    }
}
