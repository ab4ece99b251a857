//! Options that most commands have: they may stand before the command, and `-o json` means `--json`.

use std::ffi::OsString;

use clap::Command;

use super::kinds::{self, word};

/// The options with which other tools choose a format. No command of ours has them.
pub(super) const FORMAT_OPTIONS: [&str; 3] = ["-o", "--output", "--format"];

/// Replaces `-o json` and its variants by `--json`, and `-o wide` by `--wide`.
///
/// # Errors
/// They ask for another format.
pub(super) fn spell_format(words: &mut Vec<OsString>) -> Result<(), String> {
    let mut position = 0;
    while position < end_of_options(words) {
        let typed = word(words, position);
        let (format, length) = match typed.split_once('=') {
            Some((option, format)) if FORMAT_OPTIONS.contains(&option) => (format, 1),
            _ if FORMAT_OPTIONS.contains(&typed) => (word(words, position + 1), 2),
            _ if ["-ojson", "-oyaml", "-owide"].contains(&typed) => (&typed[2..], 1),
            _ => {
                position += 1;
                continue;
            }
        };
        let meant = match format {
            "json" => Some(OsString::from("--json")),
            "wide" => Some(OsString::from("--wide")),
            "yaml" if words.iter().any(|word| word == "get") => None,
            _ => return Err("there is no such output format: commands print text, or JSON with --json".to_owned()),
        };
        words.splice(position..position + length, meant);
    }
    Ok(())
}

/// Takes out `--json`, `--wide` and the connection options where they stand before the command, or between its words.
pub(super) fn take_early(program: &Command, words: &mut Vec<OsString>) -> Vec<OsString> {
    let mut taken = Vec::new();
    let mut command = program;
    let mut position = 0;
    while command.is_subcommand_required_set() || follows_kind_or_verb(words, position) {
        let typed = word(words, position);
        let length = match typed.split_once('=') {
            Some((option, _)) if is_for_connection(program, option) => 1,
            _ if is_for_connection(program, typed) && position + 1 < words.len() => 2,
            _ if typed == "--json" || typed == "--wide" => 1,
            _ => {
                match command.find_subcommand(typed) {
                    Some(inner) => command = inner,
                    None if kinds::is_kind_or_verb(typed) => {}
                    None => break,
                }
                position += 1;
                continue;
            }
        };
        taken.extend(words.drain(position..position + length));
    }
    taken
}

/// Whether a position lies within a command such as `signer get ci`, whose words clap does not know.
fn follows_kind_or_verb(words: &[OsString], position: usize) -> bool {
    position <= 2 && (0..position).all(|earlier| kinds::is_kind_or_verb(word(words, earlier)))
}

/// Adds the options from [`take_early`] after those of the command.
pub(super) fn put_back(program: &Command, words: &mut Vec<OsString>, taken: Vec<OsString>) {
    // The mistake is then the missing command, not the option.
    let named = words.iter().try_fold(program, |command, word| command.find_subcommand(word));
    if named.is_some_and(Command::is_subcommand_required_set) {
        return;
    }
    let end = end_of_options(words);
    words.splice(end..end, taken);
    // These have the URL as their argument.
    if ["login", "logout"].contains(&word(words, 0)) {
        words.retain(|word| word != "--url");
        for typed in words {
            if let Some(url) = typed.to_str().and_then(|text| text.strip_prefix("--url=")) {
                *typed = OsString::from(url);
            }
        }
    }
}

/// What follows `--` belongs to another program.
fn end_of_options(words: &[OsString]) -> usize {
    words.iter().position(|word| word == "--").unwrap_or(words.len())
}

/// Whether this is a name of one of the connection options. They are all options of `whoami` that have a value.
fn is_for_connection(program: &Command, typed: &str) -> bool {
    let Some(name) = typed.strip_prefix("--") else { return false };
    let options = program.find_subcommand("whoami").into_iter().flat_map(Command::get_arguments);
    let mut options = options.filter(|option| option.get_action().takes_values());
    options
        .any(|option| option.get_long() == Some(name) || option.get_all_aliases().unwrap_or_default().contains(&name))
}
