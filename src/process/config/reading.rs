//! Turns the text of a setting, as any source delivers it, into what its parser expects.

use crate::values::{duration, name, path, size, text, url};

/// The value of a setting, and why it probably does not do what its author meant. The placeholder in the help text says
/// which kind of value a setting has.
pub(super) fn read(setting: &clap::Arg, written: &str) -> (String, Result<(), String>) {
    let kind = setting.get_value_names().and_then(<[_]>::first).map_or("", |kind| kind.as_str());
    let bare = text::bare(written);
    let elements = match kind {
        "FILE" | "DIR" | "PATH" => vec![path::parse(written).to_owned()],
        "BOOL" => vec![boolean(bare)],
        "FILTER" => text::list(written).into_iter().map(log_directive).collect(),
        "NAME,…" => text::list(written).into_iter().map(str::to_ascii_lowercase).collect(),
        _ if setting.get_value_delimiter().is_some() => text::list(written).into_iter().map(str::to_owned).collect(),
        _ if !setting.get_possible_values().is_empty() => vec![bare.to_lowercase()],
        _ => vec![bare.to_owned()],
    };
    let check: fn(&str) -> Result<(), String> = match kind {
        "FILE" | "DIR" | "PATH" => path::check,
        "SIZE" => size::check,
        "DURATION" => duration::check,
        "NAME,…" => name::check_for_certificate,
        "ORIGIN,…" => url::check_origin,
        _ => |_| Ok(()),
    };
    let checked = elements.iter().try_for_each(|element| {
        check(element).map_err(|reason| format!("{:?}: {reason}", url::without_login(element)))
    });
    (elements.join(","), checked)
}

fn boolean(text: &str) -> String {
    match text.to_lowercase().as_str() {
        "yes" | "on" | "1" => "true".to_owned(),
        "no" | "off" | "0" => "false".to_owned(),
        other => other.to_owned(),
    }
}

/// `LEVEL` or `TARGET=LEVEL`.
fn log_directive(text: &str) -> String {
    let (target, level) = text.split_at(text.rfind('=').map_or(0, |at| at + 1));
    format!("{target}{}", level.trim().to_lowercase().replace("warning", "warn"))
}
