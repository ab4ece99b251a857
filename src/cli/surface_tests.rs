//! Lists everything that users can write: commands with their options, settings, and the fields of documents. All that a
//! release offered must still be accepted (`tests/surface`).

use std::collections::BTreeSet;

use chaos_tests::offered::still_offered;
use clap::{Arg, Args as _, Command, CommandFactory as _};
use serde_json::{Value, json};

use crate::documents::{parse_all, schema};
use crate::process::config::Config;

/// What no document has as a field.
const NO_FIELD: &str = "?";

#[test]
fn commands_and_options_that_a_release_offered_still_work() -> anyhow::Result<()> {
    let mut lines = BTreeSet::new();
    add_command("flotilla", &super::Cli::command(), &mut lines);
    still_offered("commands.txt", lines)
}

#[test]
fn settings_that_a_release_offered_still_work() -> anyhow::Result<()> {
    let command = Config::augment_args(Command::new("settings"));
    let lines = command.get_arguments().flat_map(|argument| {
        let key = argument.get_id().to_string();
        described(&key, argument)
    });
    still_offered("settings.txt", lines)
}

#[test]
fn fields_of_documents_that_a_release_offered_still_work() -> anyhow::Result<()> {
    still_offered("documents.txt", fields())
}

#[test]
fn the_schema_has_the_fields_and_choices_that_the_parser_accepts() {
    let mut lines = BTreeSet::new();
    for (kind, schema) in schema::kinds() {
        add_described(&format!("{kind} "), &schema, &mut lines);
    }
    assert_eq!(Vec::from_iter(lines.symmetric_difference(&fields())), [""; 0]);
}

/// The fields of all kinds of documents, and their values if they are few.
fn fields() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for kind in expected(&json!({ "kind": NO_FIELD })) {
        add_fields(&kind, &mut Vec::new(), &mut lines);
    }
    lines
}

/// As [`add_fields`], by what the schema says. `prefix` ends with a separator.
fn add_described(prefix: &str, schema: &Value, lines: &mut BTreeSet<String>) {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    lines.extend(list("enum").filter_map(Value::as_str).map(|choice| format!("{prefix}{choice}")));
    list("oneOf").for_each(|choice| add_described(prefix, choice, lines));
    for (name, field) in schema["properties"].as_object().into_iter().flatten().filter(|(name, _)| *name != "kind") {
        lines.insert(format!("{prefix}{name}"));
        add_described(&format!("{prefix}{name}."), field, lines);
        add_described(&format!("{prefix}{name}[]."), &field["items"], lines);
    }
}

/// Options that many commands have: what stands for them in the list, and their ids.
fn shared() -> [(&'static str, Vec<String>); 2] {
    let node = ["urls", "user", "secret_file", "node_ca"].map(str::to_owned);
    [
        ("an option for each setting, such as --raft-keep for raft.keep", Config::keys()),
        ("--url, --user, --secret-file and --node-ca", node.to_vec()),
    ]
}

fn add_command(name: &str, command: &Command, lines: &mut BTreeSet<String>) {
    lines.insert(name.to_owned());
    let has = |id: &String| command.get_arguments().any(|argument| argument.get_id() == id.as_str());
    let shared: Vec<_> = shared().into_iter().filter(|(_, ids)| ids.iter().all(has)).collect();
    lines.extend(shared.iter().map(|(text, _)| format!("{name}: {text}")));
    for argument in command.get_arguments() {
        let names = names(command, argument);
        if let Some(variable) = argument.get_env() {
            lines.insert(format!("${} for {}", variable.to_string_lossy(), names[0]));
        }
        if shared.iter().any(|(_, ids)| ids.iter().any(|id| argument.get_id() == id.as_str())) {
            continue;
        }
        for (number, option) in names.iter().enumerate() {
            let mut described = described(&format!("{name}: {option}"), argument);
            // Once, however many names it has.
            if number == 0 && argument.is_required_set() {
                described[0] += " (required)";
            }
            lines.extend(described);
        }
    }
    for inner in command.get_subcommands() {
        for alias in std::iter::once(inner.get_name()).chain(inner.get_all_aliases()) {
            add_command(&format!("{name} {alias}"), inner, lines);
        }
    }
}

/// All names of an option, or the position of an argument.
fn names(command: &Command, argument: &Arg) -> Vec<String> {
    if let Some(position) = command.get_positionals().position(|other| other.get_id() == argument.get_id()) {
        return vec![format!("argument {}", position + 1)];
    }
    let aliases = argument.get_all_aliases().unwrap_or_default();
    let letters = argument.get_short().into_iter().chain(argument.get_all_short_aliases().unwrap_or_default());
    let words = argument.get_long().into_iter().chain(aliases).map(|word| format!("--{word}"));
    words.chain(letters.map(|letter| format!("-{letter}"))).collect()
}

/// A line for an option with its default, and one for each of its values if they are few.
fn described(name: &str, argument: &Arg) -> Vec<String> {
    if !argument.get_action().takes_values() {
        return vec![name.to_owned()];
    }
    let value: String = argument.get_value_names().into_iter().flatten().map(|value| format!(" <{value}>")).collect();
    let defaults: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    let default = defaults.join(",");
    let default = if default.is_empty() { default } else { format!(" = {default}") };
    let values = argument.get_possible_values();
    let values = values.iter().map(|value| format!("{name} {}", value.get_name()));
    std::iter::once(format!("{name}{value}{default}")).chain(values).collect()
}

/// Adds the fields below a path, by what the refusal of an unknown one says.
fn add_fields(kind: &str, path: &mut Vec<String>, lines: &mut BTreeSet<String>) {
    let with = |leaf: Value| {
        let nested = path.iter().rev().fold(leaf, |inner, step| match step.strip_suffix("[]") {
            Some(name) => json!({ name: [inner] }),
            None => json!({ step: inner }),
        });
        let mut document = json!({ "kind": kind });
        for (name, value) in nested.as_object().into_iter().flatten() {
            document[name] = value.clone();
        }
        expected(&document)
    };
    for name in with(json!({ NO_FIELD: 0 })) {
        if path.is_empty() && name == "kind" {
            continue;
        }
        path.push(name);
        lines.insert(format!("{kind} {}", path.join(".")));
        add_fields(kind, path, lines);
        if let Some(last) = path.last_mut() {
            last.push_str("[]");
        }
        add_fields(kind, path, lines);
        path.pop();
    }
}

/// What a document could have had in the place of [`NO_FIELD`].
fn expected(document: &Value) -> Vec<String> {
    let refusal = parse_all(&document.to_string()).expect_err("it has an unknown field").to_string();
    let Some((_, list)) = refusal.split_once(&format!("`{NO_FIELD}`, expected ")) else { return Vec::new() };
    let list = list.split(" at line").next().unwrap_or_default().trim_start_matches("one of ");
    list.split([',', ' '])
        .map(|name| name.trim_matches('`'))
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}
