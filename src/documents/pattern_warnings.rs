//! Warns of patterns that look like regular expressions, in every kind of document.

use flotilla_raft::DocumentKind;
use serde_json::Value;

use crate::values::{regex_habits, syntax};

/// The most warnings about one document.
const WARNINGS_MAX: usize = 20;

/// The fields in which all texts are patterns.
const FIELDS: [&str; 8] =
    ["claims", "identity", "images", "keep_tags", "namespaces", "repositories", "tags", "unpinned"];

/// The warnings about the text of a valid document.
pub(super) fn of(kind: DocumentKind, text: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    // These have no patterns, and there can be thousands of them.
    if matches!(kind, DocumentKind::User | DocumentKind::Robot | DocumentKind::Block) {
        return warnings;
    }
    if let Ok(document) = syntax::yaml::<Value>(text) {
        visit("", &document, false, &mut warnings);
    }
    warnings.truncate(WARNINGS_MAX);
    warnings
}

fn visit(place: &str, value: &Value, is_pattern: bool, warnings: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            for (field, value) in fields {
                let is_pattern = is_pattern || FIELDS.contains(&field.as_str());
                visit(format!("{place}.{field}").trim_start_matches('.'), value, is_pattern, warnings);
            }
        }
        Value::Array(entries) => {
            for (number, entry) in entries.iter().enumerate() {
                visit(&format!("{place}[{number}]"), entry, is_pattern, warnings);
            }
        }
        Value::String(pattern) if is_pattern => {
            let Some(warning) = regex_habits::warning(pattern) else { return };
            let risk = if place.contains(".keep_tags[") {
                ". Correct it now: retention deletes the tags that no rule keeps"
            } else {
                ""
            };
            warnings.push(format!("{place}: {warning}{risk}"));
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use crate::documents::parse_all;

    #[test]
    fn a_regular_expression_is_a_warning_in_every_kind() {
        for (fields, place) in [
            ("kind: hook, name: a, url_file: a, tags: [latest, 'v.*']", "tags[1]"),
            ("kind: settings, immutable_tags: [{name: 'a.*', repositories: a, tags: 'v.*'}]", "immutable_tags[0].tags"),
            ("kind: retention, rules: [{repositories: a, keep_tags: ['v.*']}]", "rules[0].keep_tags[0]"),
            ("kind: access, rules: [{who: [anonymous], may: pull, repositories: ['v.*']}]", "rules[0].repositories[0]"),
            (
                "kind: policy, name: a, mode: warn, default: deny, rules: [{images: ['**:v.*'], verb: approve}]",
                "rules[0].images[0]",
            ),
            (
                "kind: issuer, name: a, url: 'https://a.example', audience: a, groups: [{name: a, claims: {ref: 'v.*'}}]",
                "groups[0].claims.ref",
            ),
        ] {
            let mut warnings = parse_all(&format!("{{{fields}}}")).unwrap().remove(0).warnings;
            warnings.retain(|warning| warning.contains("looks like a regular expression"));
            assert!(warnings.len() == 1 && warnings[0].starts_with(&format!("{place}: ")), "{fields}: {warnings:?}");
            assert_eq!(warnings[0].contains("retention deletes"), fields.contains("keep_tags"));
        }
    }
}
