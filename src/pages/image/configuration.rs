//! How a container starts, the annotations of its image, and the manifest as it is written.

use std::collections::BTreeSet;

use maud::{Markup, html};
use serde_json::Value;

use super::{ImagePage, LINES_MAX, first_of};
use crate::pages::ui::{self, Icon, Tone, limited};

/// The settings that are shown, each with its name for people.
const SETTINGS: [(&str, &str); 9] = [
    ("Cmd", "Command"),
    ("Entrypoint", "Entry point"),
    ("Env", "Environment"),
    ("ExposedPorts", "Ports"),
    ("Labels", "Labels"),
    ("StopSignal", "Stop signal"),
    ("User", "User"),
    ("Volumes", "Volumes"),
    ("WorkingDir", "Working directory"),
];

/// The largest manifest that is shown as it is written, in bytes.
const RAW_MAX: usize = 32 << 10;

/// Whether an image has settings or annotations.
pub(super) fn applies(page: &ImagePage<'_>) -> bool {
    let config = &page.shown().config["config"];
    SETTINGS.iter().any(|(key, _)| !config[key].is_null()) || annotations(page).next().is_some()
}

/// The tab with the settings and the annotations.
pub(super) fn tab(page: &ImagePage<'_>) -> Markup {
    let settings = Vec::from_iter(lines(&page.shown().config));
    let annotations = Vec::from_iter(annotations(page));
    html! {
        @if !settings.is_empty() { (settings_card(&settings)) }
        @if !annotations.is_empty() { (annotations_card(&annotations)) }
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

fn settings_card(settings: &[(&'static str, String)]) -> Markup {
    let shown = &settings[..settings.len().min(LINES_MAX)];
    let content = html! {
        dl { @for group in shown.chunk_by(|one, other| one.0 == other.0) {
            dt { (group[0].0) }
            dd { @for (_, value) in group { p { code { bdi { (limited(value)) } } } } }
        } }
        (first_of(shown.len(), settings.len()))
    };
    ui::card("Container settings", &html! {}, &content)
}

fn annotations_card(annotations: &[(&str, &str)]) -> Markup {
    let head = html! { th { "Name" } th { "Value" } };
    let rows = html! { @for (name, value) in annotations.iter().take(LINES_MAX) { tr {
        td.wrap { code { bdi { (limited(name)) } } }
        td.wrap { bdi { (limited(value)) } }
    } } };
    let content = html! {
        (ui::flowing_table("Annotations", &head, &rows))
        (first_of(LINES_MAX, annotations.len()))
    };
    ui::card("Annotations", &html! {}, &content)
}

/// The tab with the manifest.
pub(super) fn manifest_tab(document: &Value) -> Markup {
    if document.is_null() {
        return ui::empty(Icon::File, "The manifest cannot be shown", &html! {});
    }
    // Indented, a hostile document could become a hundred times as long, so it is measured before and after.
    if document.to_string().len() <= RAW_MAX
        && let Ok(text) = serde_json::to_string_pretty(document)
        && text.len() <= RAW_MAX
    {
        return html! { pre.file-text { code { (text) } } };
    }
    ui::empty(Icon::File, "The manifest is too long for this page", &html! {})
}

/// Each setting with its value. Those that contain several values have a line for each.
pub(super) fn lines(config: &Value) -> BTreeSet<(&'static str, String)> {
    let mut lines = BTreeSet::new();
    for (key, name) in SETTINGS {
        match &config["config"][key] {
            Value::Null => {}
            Value::String(text) if text.is_empty() => {}
            Value::String(text) => drop(lines.insert((name, text.clone()))),
            Value::Array(values) if key == "Env" => {
                lines.extend(values.iter().map(|value| (name, value.as_str().unwrap_or_default().to_owned())));
            }
            Value::Object(values) => {
                let line = |(key, value): (&String, &Value)| match value.as_str() {
                    Some(value) => (name, format!("{key}={value}")),
                    None => (name, key.clone()),
                };
                lines.extend(values.iter().map(line));
            }
            other => drop(lines.insert((name, other.to_string()))),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_setting_with_several_values_has_a_line_for_each() {
        let config = json!({"config": {
            "Env": ["A=1", "B=2"], "Cmd": ["sh", "-c"], "User": "", "WorkingDir": "/srv",
            "Labels": {"version": "1"}, "ExposedPorts": {"80/tcp": {}},
        }});
        let expected = [
            ("Command", "[\"sh\",\"-c\"]"),
            ("Environment", "A=1"),
            ("Environment", "B=2"),
            ("Labels", "version=1"),
            ("Ports", "80/tcp"),
            ("Working directory", "/srv"),
        ];
        assert_eq!(lines(&config), expected.map(|(name, value)| (name, value.to_owned())).into());
    }
}
