//! Generates docs/commands.md from the help texts.

use chaos_tests::generated::{self, link, prose, table};
use clap::{Arg, Command, CommandFactory as _};

use super::help::GROUPS;
use super::options::{CONNECTION, is_connection};
use crate::process::config::Config;

const PAGE: &str = "docs/commands.md";

#[test]
fn the_manual_describes_every_command_and_option() -> anyhow::Result<()> {
    let program = super::Cli::command();
    let mut index = Vec::new();
    let mut sections = String::new();
    for (heading, names) in GROUPS {
        sections += &format!("## {heading}\n\n");
        for name in names {
            sections += &described(&format!("flotilla {name}"), program.find_subcommand(name).expect("a command"));
        }
        let links = names.iter().map(|name| link(&format!("`{name}`"), &format!("flotilla {name}")));
        index.push([heading.to_owned(), Vec::from_iter(links).join(", ")]);
    }
    let client = program.find_subcommand("get").expect("a command");
    generated::part(PAGE, "index", &table(["Task", "Commands"], index))?;
    generated::part(PAGE, "connection", &options(client.get_arguments().filter(|option| is_connection(option))))?;
    generated::part(PAGE, "commands", &sections)
}

/// The sections of a command and of its subcommands.
fn described(name: &str, command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).expect("a description").to_string();
    let bare_example = format!("Example: `{name}`");
    let paragraphs = about.split("\n\n").filter(|text| text.trim() != bare_example);
    let mut text = format!("### {name}\n\n") + String::from_iter(paragraphs.map(paragraph)).as_str();
    let inner = Vec::from_iter(command.get_subcommands().filter(|inner| !inner.is_hide_set()));
    let usage = command.clone().bin_name(name).render_usage().to_string();
    let usage = Vec::from_iter(usage.trim_start_matches("Usage:").lines().map(str::trim)).join("\n");
    let repeats_heading = usage.trim_end_matches(" [OPTIONS]") == name;
    if !repeats_heading && (inner.is_empty() || command.get_arguments().next().is_some()) {
        text += &format!("```text\n{usage}\n```\n\n");
    }
    let keys = Config::keys();
    let has_settings = keys.iter().all(|key| command.get_arguments().any(|option| option.get_id() == key.as_str()));
    let is_setting = |option: &Arg| has_settings && keys.iter().any(|key| option.get_id() == key.as_str());
    let is_own = |option: &&Arg| !is_connection(option) && !is_setting(option) && !is_plain_flag(option);
    text += &options(command.get_arguments().filter(is_own));
    if has_settings {
        text += "Also takes an option for each setting in the [configuration of a node](configuration.md).\n\n";
    }
    let flags = command.get_arguments().filter(|option| is_plain_flag(option));
    let mut shared = Vec::from_iter(flags.filter_map(Arg::get_long).map(|long| format!("`--{long}`")));
    if command.get_arguments().any(is_connection) {
        shared.push(format!("the {}", link("connection options", CONNECTION)));
    }
    match shared.split_last() {
        None => {}
        Some((only, [])) => text += &format!("Takes {only}.\n\n"),
        Some((last, others)) => text += &format!("Takes {} and {last}.\n\n", others.join(", ")),
    }
    text + String::from_iter(inner.iter().map(|inner| described(&format!("{name} {}", inner.get_name()), inner)))
        .as_str()
}

/// Whether it is `--json` or `--yes`, and its help says nothing that is particular to the command.
fn is_plain_flag(option: &Arg) -> bool {
    !option.is_hide_set() && ["Print JSON.", "Do not ask for confirmation."].contains(&meaning(option).as_str())
}

/// A paragraph of a help text: a command, or prose.
fn paragraph(text: &str) -> String {
    if text.starts_with(' ') || text.starts_with("flotilla ") {
        return format!("```sh\n{}\n```\n\n", Vec::from_iter(text.lines().map(str::trim)).join("\n"));
    }
    format!("{}\n\n", sentence(text))
}

/// clap removes the period at the end of a short text.
fn sentence(help: &str) -> String {
    let is_complete = help.ends_with(['.', ':']) || help.starts_with("Example");
    prose(help) + if is_complete { "" } else { "." }
}

fn options<'a>(options: impl Iterator<Item = &'a Arg>) -> String {
    let rows = options.filter(|option| !option.is_hide_set()).map(|option| [spelled(option), meaning(option)]);
    table(["Option", "Meaning"], rows)
}

/// Its names, with the placeholder for its value.
fn spelled(option: &Arg) -> String {
    let value = option.get_value_names().map_or_else(|| option.get_id().as_str().to_uppercase(), |all| all.join(" "));
    let Some(long) = option.get_long() else { return format!("`{value}`") };
    let short = option.get_short().map(|letter| format!("`-{letter}`, ")).unwrap_or_default();
    let value = if option.get_action().takes_values() { format!(" {value}") } else { String::new() };
    format!("{short}`--{long}{value}`")
}

fn meaning(option: &Arg) -> String {
    let help = option.get_long_help().or(option.get_help()).map(ToString::to_string);
    let mut parts = Vec::from_iter(help.map(|help| sentence(&help.replace("\n\n", " "))));
    if option.get_action().takes_values() {
        let values = option.get_possible_values();
        if values.iter().any(|value| value.get_help().is_some()) {
            let help = |value: &clap::builder::PossibleValue| value.get_help().map(ToString::to_string);
            let lines = values.iter().filter_map(|value| Some((value.get_name(), sentence(&help(value)?))));
            parts.extend(lines.map(|(name, help)| format!("<br>`{name}`: {help}")));
        } else if !values.is_empty() {
            parts.push(format!("One of `{}`.", Vec::from_iter(values.iter().map(|it| it.get_name())).join("`, `")));
        }
        let default = Vec::from_iter(option.get_default_values().iter().map(|it| it.to_string_lossy())).join(",");
        if !default.is_empty() {
            parts.push(format!("Default: `{default}`."));
        }
    }
    parts.extend(option.get_env().map(|variable| format!("Variable: `{}`.", variable.to_string_lossy())));
    parts.join(" ").trim_start_matches("<br>").to_owned()
}
