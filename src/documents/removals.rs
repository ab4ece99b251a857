//! What a new version of a document takes away. Documents are replaced whole, so this is whatever its author left out.

use flotilla_raft::DocumentKind;
use serde_json::{Map, Value};

use super::block::Block;
use super::policy::{ImagePolicy, PolicyStrictness};
use super::protection::Protection;
use super::settings::Settings;
use super::{parse_stored, yaml};
use crate::values::tree;

/// How much of an entry is shown, in characters.
const SHOWN_MAX: usize = 200;

/// What is shown in place of a secret.
const MASK: &str = "***";

/// A field, or an entry of a list, that the new version lacks or has changed.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Removal {
    pub(crate) what: String,
    /// Whether it protects images, disks or clusters, or gives somebody access.
    pub(crate) is_protective: bool,
}

/// What the text `old` of a document has, and the text `new` lacks.
pub(crate) fn between(kind: DocumentKind, old: &str, new: &str) -> Vec<Removal> {
    let secrets = possible_secrets(old);
    let protection = protection(kind, old, new);
    let (Ok(old), Ok(new)) = (fields(kind, old), fields(kind, new)) else {
        if old == new {
            return Vec::new();
        }
        let what = "the whole text, which cannot be compared".to_owned();
        return vec![Removal { what, is_protective: true }];
    };
    let mut removals = Vec::new();
    for (field, was) in &old {
        let is_protective = protection.covers(field);
        let now = new.get(field).unwrap_or(&Value::Null);
        let lost: Vec<_> = match was {
            Value::Array(_) if field == "namespaces" && has_entry(now, &"**".into()) => Vec::new(),
            Value::Array(entries) => entries.iter().filter(|entry| !has_entry(now, entry)).collect(),
            _ if !includes(now, was) && (is_protective || now.is_null() || was.is_object()) => vec![was],
            _ => Vec::new(),
        };
        for lost in lost {
            let shown = masked(lost.to_string(), &secrets, MASK);
            removals.push(Removal { what: format!("{field}: {shown:.SHOWN_MAX$}"), is_protective });
        }
    }
    removals
}

/// Two versions of a document without the names that may be secrets, so that their differences can be printed.
pub(crate) fn without_secrets(old: &str, new: &str) -> (String, String) {
    let old_secrets = possible_secrets(old);
    let mut new_secrets = possible_secrets(new);
    new_secrets.retain(|secret| !old_secrets.contains(secret));
    // With a mask of its own, a change from one such name to another still shows.
    let new = masked(new.to_owned(), &new_secrets, &format!("{MASK} (new)"));
    (masked(old.to_owned(), &old_secrets, MASK), masked(new, &old_secrets, MASK))
}

fn masked(text: String, secrets: &[String], mask: &str) -> String {
    secrets.iter().fold(text, |text, secret| text.replace(secret.as_str(), mask))
}

/// The names of files that may be secrets. Correcting such a name must not print it into the log of a pipeline.
fn possible_secrets(text: &str) -> Vec<String> {
    let files = parse_stored(text).into_iter().flatten().flat_map(|document| document.references.files);
    files.filter_map(|file| file.hidden_part().map(str::to_owned)).collect()
}

fn protection(kind: DocumentKind, old: &str, new: &str) -> Protection {
    match kind {
        DocumentKind::Settings => Settings::protection(),
        DocumentKind::Block => Block::protection(),
        DocumentKind::Policy => match (yaml::<ImagePolicy>(old), yaml::<PolicyStrictness>(new)) {
            (Ok(old), Ok(new)) => old.protection(&new),
            _ => Protection::All,
        },
        DocumentKind::Retention | DocumentKind::Access | DocumentKind::Scanner | DocumentKind::Unknown => {
            Protection::All
        }
        DocumentKind::User
        | DocumentKind::Robot
        | DocumentKind::Issuer
        | DocumentKind::Signer
        | DocumentKind::Revocations
        | DocumentKind::Hook
        | DocumentKind::Cluster
        | DocumentKind::Follow => Protection::Nothing,
    }
}

/// The fields as they were written, and the defaults that protect something.
fn fields(kind: DocumentKind, text: &str) -> Result<Map<String, Value>, String> {
    let mut fields = tree::fields(text)?;
    if kind == DocumentKind::Policy {
        for (field, default) in ImagePolicy::defaults() {
            fields.entry(field).or_insert(default);
        }
    }
    Ok(fields)
}

fn has_entry(list: &Value, entry: &Value) -> bool {
    list.as_array().is_some_and(|list| list.iter().any(|other| includes(other, entry)))
}

/// Whether a value says everything that another one said. It may say more.
fn includes(now: &Value, was: &Value) -> bool {
    match was {
        Value::Null => true,
        Value::Object(fields) => fields.iter().all(|(field, was)| includes(&now[field], was)),
        Value::Array(entries) => entries.iter().all(|entry| has_entry(now, entry)),
        _ => now == was,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_a_policy_only_removes_protection_if_it_is_enforced() {
        for (mode, wanted) in [("enforce", &["mode: \"enforce\""][..]), ("warn", &[]), ("audit", &[])] {
            let old = format!("kind: policy\nname: a\nmode: {mode}\ndefault: approve");
            let mut found = between(DocumentKind::Policy, &old, "kind: policy");
            found.retain(|removal| removal.is_protective);
            assert_eq!(Vec::from_iter(found.iter().map(|removal| removal.what.as_str())), wanted, "{mode}");
        }
    }

    #[test]
    fn what_is_left_out_or_weakened_is_found_and_what_is_added_is_not() {
        let policy = "kind: policy\nname: a\nmode: enforce\ndefault: deny\nrules: [{images: [x], verb: deny}]";
        let access = "kind: access\nrules: [{who: [a, b], may: admin}]";
        for (old, from, to, wanted) in [
            ("kind: settings\nhistory: 1d", "history: 1d", "", Some(("history", false))),
            ("kind: settings\nhistory: 1d", "1d", "2d", None),
            ("kind: settings\nimmutable_tags: [{tags: v*}]", "v*", "r*", Some(("immutable_tags", true))),
            ("kind: retention\nquotas: [{limit: 1GiB}]", "[{limit: 1GiB}]", "", Some(("quotas", true))),
            ("kind: retention\nrules: [{keep_tags: [12e4567]}]", "12e", "13e", Some(("rules", true))),
            ("kind: retention\nrules: [{keep_tags: [1.10]}]", "1.10", "1.1", Some(("rules", true))),
            ("kind: settings\nof_a_later_release: 1", "of_a_later_release: 1", "", Some(("of_a_later_release", true))),
            (&format!("{policy}\nlater: 1"), "later: 1", "", Some(("later", true))),
            (access, "a, b", "c, b, a", None),
            (access, "a, b", "a", Some(("rules", true))),
            (policy, "enforce", "warn", Some(("mode", true))),
            (policy, "default: deny", "default: approve", Some(("default", true))),
            (policy, "name: a", "name: a\nnamespaces: [prod]", Some(("namespaces", true))),
            (policy, "name: a", "name: a\npin: off", Some(("pin", true))),
            (policy, "name: a", "name: a\npin: templates", None),
            (policy, "name: a", "name: a\ntemplates: off", Some(("templates", true))),
            (policy, "name: a", "name: a\ntemplates: enforce", None),
            (&policy.replace("enforce", "warn"), "[x]", "[z]", Some(("rules", false))),
        ] {
            let kind = DocumentKind::from_text(old.split_whitespace().nth(1).unwrap());
            let found = between(kind, old, &old.replace(from, to));
            let found: Vec<_> =
                found.iter().map(|one| (one.what.split(':').next().unwrap(), one.is_protective)).collect();
            assert_eq!(found, Vec::from_iter(wanted), "{from} → {to}");
        }
    }
}
