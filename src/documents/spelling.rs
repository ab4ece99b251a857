//! Looks at how the values of a document are spelled, which their parsed forms no longer show.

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

/// The first value of a valid document that is probably a mistake, with its place.
pub(super) fn flaw(text: &str) -> Option<String> {
    flaw_in("", "", &syntax::yaml(text).ok()?)
}

fn flaw_in(place: &str, field: &str, value: &Value) -> Option<String> {
    match value {
        // People choose the names in there.
        Value::Object(_) if field == "claims" => None,
        Value::Object(fields) => fields
            .iter()
            .find_map(|(field, value)| flaw_in(format!("{place}.{field}").trim_start_matches('.'), field, value)),
        Value::Array(entries) => {
            (0..).zip(entries).find_map(|(number, entry)| flaw_in(&format!("{place}[{number}]"), field, entry))
        }
        Value::Null => flaw_of_empty(place),
        Value::Bool(_) => None,
        Value::String(text) => flaw_of_text(place, field, text),
        Value::Number(number) => flaw_of_text(place, field, &number.to_string()),
    }
}

fn flaw_of_empty(place: &str) -> Option<String> {
    let steps = Vec::from_iter(place.split('.').filter_map(|step| step.split('[').next()));
    if MAY_BE_EMPTY.contains(&steps.join(".").as_str()) {
        return None;
    }
    Some(format!("{place}: has no value, so it has no effect: give it one, or remove it"))
}

fn flaw_of_text(place: &str, field: &str, text: &str) -> Option<String> {
    let checked = match field {
        "history" | "garbage_grace" | "after" | "fresh_for" | "min_age" | "keep_for" | "keep_pulled" | "max_age" => {
            duration::check(text)
        }
        "limit" => size::check(text),
        _ => return None,
    };
    checked.err().map(|reason| format!("{place}: {text:?}: {reason}"))
}

#[cfg(test)]
mod tests {
    use crate::documents::parse_all;

    #[test]
    fn a_long_comment_is_valid() {
        let comment = "  # a remark\n".repeat(2000);
        parse_all(&format!("kind: access\nrules:\n{comment}  - {{who: [anonymous], may: pull, repositories: [a]}}\n"))
            .unwrap();
    }
}
