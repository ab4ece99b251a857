//! Every command has `--json`, unless it is listed here with a reason.

use clap::{Command, CommandFactory as _};

/// Commands that print no data.
const WITHOUT_JSON: [(&str, &[&str]); 4] = [
    (
        "It runs until it is stopped, and prints a log",
        &["serve", "dev", "node-setup", "reporter run", "scanner run", "scanner trivy"],
    ),
    ("It prints a format that another program defines", &["secret new", "ca", "completions", "credential-provider"]),
    (
        "It only confirms what it was told to do",
        &[
            "login",
            "logout",
            "registry use",
            "dev node",
            "node drain",
            "node replace",
            "cluster upgrade",
            "cluster abandon-restore",
            "cluster mark-gap",
            "retention confirm",
            "scanner init",
            "scanner retire-key",
        ],
    ),
    (
        "It guides a person through several steps",
        &["edit", "node decommission", "node rebuild", "cluster recover", "cluster resize"],
    ),
];

#[test]
fn every_command_that_prints_data_has_json() {
    let mut without = Vec::new();
    add_those_without("", &super::Cli::command(), &mut without);
    let mut listed = Vec::from_iter(WITHOUT_JSON.iter().flat_map(|(_, commands)| commands.iter().copied()));
    without.sort();
    listed.sort_unstable();
    assert_eq!(without, listed, "add `Query` or `Format` to the options of a new command");
}

fn add_those_without(prefix: &str, parent: &Command, without: &mut Vec<String>) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = format!("{prefix}{}", command.get_name());
        // By this id, the program knows that it has to keep all other text off standard output.
        let has_json =
            command.get_arguments().any(|option| option.get_id() == "json" && option.get_long() == Some("json"));
        if !has_json && !command.is_subcommand_required_set() {
            without.push(name.clone());
        }
        add_those_without(&format!("{name} "), command, without);
    }
}
