//! How a container starts, the annotations of its image, and the manifest as it is written.

use std::time::Duration;

use maud::{Markup, html};
use serde_json::Value;

use super::{ImagePage, LINES_MAX};
use crate::pages::paging::Paging;
use crate::pages::ui::{self, Icon, Tone};

/// The usual settings, each with its name for people.
const SETTINGS: [(&str, &str); 10] = [
    ("Cmd", "Command"),
    ("Entrypoint", "Entry point"),
    ("Env", "Environment"),
    ("ExposedPorts", "Ports"),
    ("Healthcheck", "Health check"),
    ("Labels", "Labels"),
    ("StopSignal", "Stop signal"),
    ("User", "User"),
    ("Volumes", "Volumes"),
    ("WorkingDir", "Working directory"),
];

/// The largest manifest that is indented, in bytes.
const RAW_MAX: usize = 32 << 10;

/// A field of a configuration, or one of its several values.
pub(super) struct ConfigLine<'a> {
    pub(super) field: &'a str,
    /// Which value of the field this is, such as the name of a variable.
    pub(super) key: String,
    /// The value, after its key if it has one.
    pub(super) text: String,
}

/// Whether an image has settings or annotations.
pub(super) fn applies(page: &ImagePage<'_>) -> bool {
    let settings = page.shown().config["config"].as_object();
    settings.is_some_and(|settings| !settings.values().all(is_unset)) || annotations(page).next().is_some()
}

/// The tab with the settings and the annotations.
pub(super) fn tab(page: &ImagePage<'_>, address: &str) -> Markup {
    let paging = Paging::of(page.named.request).with_rows(LINES_MAX);
    let mut settings = lines(&page.shown().config["config"]);
    settings.sort_by(|one, other| (one.field, &one.key).cmp(&(other.field, &other.key)));
    let annotations = Vec::from_iter(annotations(page));
    html! {
        @if !settings.is_empty() { (settings_card(&paging, address, &settings)) }
        @if !annotations.is_empty() { (annotations_card(&paging, address, &annotations)) }
        @if page.shown().lacks_config() {
            (ui::note(Tone::Neutral, "The configuration is missing, too large or unreadable."))
        } @else if settings.is_empty() && annotations.is_empty() {
            (ui::empty(Icon::Settings, "No settings or annotations to show", &html! {}))
        }
    }
}

fn annotations<'a>(page: &'a ImagePage<'_>) -> impl Iterator<Item = (&'a str, &'a str)> {
    let below = page.only_platform.iter().flat_map(|image| image.manifest.annotations.iter());
    page.image.manifest.annotations.iter().chain(below)
}

fn settings_card(paging: &Paging, address: &str, settings: &[ConfigLine<'_>]) -> Markup {
    let listed = paging.of_list("Settings").find_in_fixed(settings);
    let content = html! {
        dl { @for group in listed.rows(settings).chunk_by(|one, other| one.field == other.field) {
            dt { (field_name(group[0].field)) }
            dd { @for line in group { p { code.verbatim { bdi { (line.text) } } } } }
        } }
        (listed.pager(address, "lines"))
    };
    listed.anchored(&ui::card("Container settings", &html! {}, &content))
}

fn annotations_card(paging: &Paging, address: &str, annotations: &[(&str, &str)]) -> Markup {
    let listed = paging.of_list("Annotations").find_in_fixed(annotations);
    let head = html! { th { "Name" } th { "Value" } };
    let rows = html! { @for (name, value) in listed.rows(annotations) { tr {
        td.wrap { code { bdi { (name) } } }
        td.wrap { bdi { (value) } }
    } } };
    let content = html! {
        (ui::flowing_table("Annotations", &head, &rows))
        (listed.pager(address, "annotations"))
    };
    listed.anchored(&ui::card("Annotations", &html! {}, &content))
}

/// The tab with the manifest.
pub(super) fn manifest_tab(document: &Value) -> Markup {
    if document.is_null() {
        return ui::empty(Icon::File, "The manifest cannot be shown", &html! {});
    }
    // Indented, a hostile document could become a hundred times as long, so it is measured before and after.
    let mut text = document.to_string();
    if text.len() <= RAW_MAX
        && let Ok(indented) = serde_json::to_string_pretty(document)
        && indented.len() <= RAW_MAX
    {
        text = indented;
    }
    html! { pre.file-text { code.verbatim { (text) } } }
}

/// The name of a field for people. A long one ends with an ellipsis, because a table may repeat it in every row.
pub(super) fn field_name(field: &str) -> Markup {
    let name = SETTINGS.iter().find(|(key, _)| *key == field).map_or(field, |(_, name)| name);
    ui::abridged(name)
}

/// Every field of an object that is set. Those that contain several values have a line for each.
pub(super) fn lines(object: &Value) -> Vec<ConfigLine<'_>> {
    let mut lines = Vec::new();
    for (field, value) in object.as_object().into_iter().flatten().filter(|(_, value)| !is_unset(value)) {
        let mut add = |key: &str, text: String| lines.push(ConfigLine { field, key: key.to_owned(), text });
        match value {
            Value::Array(variables) if field == "Env" => {
                for variable in variables.iter().map(as_text) {
                    add(variable.split('=').next().unwrap_or_default(), variable.clone());
                }
            }
            Value::Array(entries) if entries.iter().all(Value::is_object) => {
                for (number, entry) in (1_usize..).zip(entries) {
                    add(&format!("{number:09}"), format!("{number}. {entry}"));
                }
            }
            Value::Object(members) => {
                for (key, member) in members {
                    add(key, member_text(field, key, member));
                }
            }
            other => add("", as_text(other)),
        }
    }
    lines
}

fn is_unset(value: &Value) -> bool {
    value.is_null() || value == ""
}

fn member_text(field: &str, key: &str, value: &Value) -> String {
    let is_duration = field == "Healthcheck" && ["Interval", "Timeout", "StartPeriod", "StartInterval"].contains(&key);
    match value.as_u64() {
        Some(nanoseconds) if is_duration => {
            format!("{key}={}", humantime::format_duration(Duration::from_nanos(nanoseconds)))
        }
        // Ports and volumes are keys without a value.
        _ if value.as_object().is_some_and(serde_json::Map::is_empty) => key.to_owned(),
        _ => format!("{key}={}", as_text(value)),
    }
}

fn as_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_setting_with_several_values_has_a_line_for_each() {
        let settings = json!({
            "Env": ["A=1", "B=2"], "Cmd": ["sh", "-c"], "User": "", "Entrypoint": null, "Unheard": true,
            "Labels": {"version": "1"}, "ExposedPorts": {"80/tcp": {}}, "steps": [{"by": "make"}],
            "Healthcheck": {"Interval": 30_000_000_000_u64, "Retries": 3},
        });
        let expected = [
            "Env A=1",
            "Env B=2",
            r#"Cmd ["sh","-c"]"#,
            "Unheard true",
            "Labels version=1",
            "ExposedPorts 80/tcp",
            r#"steps 1. {"by":"make"}"#,
            "Healthcheck Interval=30s",
            "Healthcheck Retries=3",
        ];
        let found = Vec::from_iter(lines(&settings).iter().map(|line| format!("{} {}", line.field, line.text)));
        assert_eq!(found, expected);
    }
}
