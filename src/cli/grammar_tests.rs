//! Walks all commands and all kinds of documents, so that a new one cannot bring a grammar of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Arg, ArgMatches, Command, CommandFactory as _};
use flotilla_raft::{DocumentKind, DocumentName};

use super::kinds::{VERBS, plural};
use super::shared_options::FORMAT_OPTIONS;
use super::{Cli, habits};

/// Commands that need no `--dry-run`, with the reason. All others must have it.
const WITHOUT_DRY_RUN: [(&str, &str); 5] = [
    (
        "It changes nothing",
        "whoami, registry list, check-config, secret new, ca, status, cluster status, node list, scrub status, get, history, \
         repository list, repository space, tag list, tag history, search, inspect, watch, hook list, retention plan, gc plan, gc explain, user list, \
         robot list, access can, audit, export list, export verify, follow status, follow check, follow wait, \
         policy list, policy explain, policy webhooks, reporter list, scanner status, scanner wait, credential-provider",
    ),
    (
        "It changes the one thing that it names",
        "login, logout, registry use, dev node, edit, cluster resize, cluster upgrade, cluster confirm-move, cluster recover, \
         node drain, node decommission, node replace, node remove, node rebuild, hook skip, \
         unblock, user add, user password, user groups, user revoke, robot add, robot token, robot groups, \
         follow hand-over, follow take-over, cluster abandon-restore, cluster mark-gap, retention confirm, scanner init, scanner retire-key",
    ),
    ("Another command is its dry run, or the same one without an option", "fsck, running, policy test, export"),
    ("It only tests something, or writes files of its own", "drill, scrub run, hook test, completions, node-setup"),
    ("It runs until it is stopped", "serve, dev, reporter run, scanner run, scanner trivy"),
];

/// Options that keep a second meaning, because a release has offered it and no other name is better.
const SECOND_MEANINGS: [(&str, &str); 3] =
    [("dev", "--auth"), ("node-setup", "--remove"), ("tag rollback", "--if-match")];

/// Commands that nobody types.
const WITHOUT_EXAMPLE: [&str; 1] = ["credential-provider"];

static PROGRAM: LazyLock<Command> = LazyLock::new(Cli::command);

/// All commands that can be run and that a help shows, by their words.
fn commands() -> BTreeMap<String, &'static Command> {
    fn add(prefix: &str, parent: &'static Command, found: &mut BTreeMap<String, &'static Command>) {
        for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = format!("{prefix}{}", command.get_name());
            add(&format!("{name} "), command, found);
            if !command.is_subcommand_required_set() {
                found.insert(name, command);
            }
        }
    }
    let mut found = BTreeMap::new();
    add("", &PROGRAM, &mut found);
    found
}

fn option<'a>(command: &'a Command, name: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|option| option.get_long() == Some(name))
}

/// The words that the program makes of those after its name.
fn meant(words: &[&str]) -> Result<Vec<OsString>, String> {
    habits::translated(&PROGRAM, ["flotilla"].iter().chain(words).map(OsString::from).collect())
}

/// The command that these words run, and its arguments.
fn parsed(words: &[&str]) -> Result<(String, ArgMatches), String> {
    let mut arguments = PROGRAM.clone().try_get_matches_from(meant(words)?).map_err(|error| error.to_string())?;
    let mut names = Vec::new();
    while let Some((name, inner)) = arguments.remove_subcommand() {
        names.push(name);
        arguments = inner;
    }
    Ok((names.join(" "), arguments))
}

fn assert_none(mistakes: &[String], advice: &str) {
    assert!(mistakes.is_empty(), "{advice}:\n{}", mistakes.join("\n"));
}

#[test]
fn every_kind_has_every_verb_in_either_order_and_number() {
    for kind in DocumentKind::KNOWN {
        for noun in [kind.to_string(), plural(kind)] {
            for verb in VERBS {
                check_verb(kind, verb, [noun.as_str(), verb]);
                check_verb(kind, verb, [verb, noun.as_str()]);
            }
        }
    }
}

fn check_verb(kind: DocumentKind, verb: &str, beginning: [&str; 2]) {
    let rest: &[&str] = match verb {
        "list" => &[],
        "rollback" => &["first", "--to", "1"],
        _ => &["first"],
    };
    let words = [&beginning[..], rest].concat();
    let (command, arguments) = parsed(&words).unwrap_or_else(|error| panic!("{words:?}: {error}"));
    let document = DocumentName::new(kind, "first").unwrap();
    match (verb, command.as_str()) {
        ("list", "history") => assert_eq!(arguments.get_one::<DocumentKind>("kind"), Some(&kind), "{words:?}"),
        ("list", own) => assert!(own == format!("{kind} list") || own == format!("{kind} status"), "{words:?}: {own}"),
        ("get", "get") => assert_eq!(arguments.get_one::<String>("what"), Some(&document.to_string()), "{words:?}"),
        _ => {
            assert_eq!(command, verb, "{words:?}");
            assert_eq!(arguments.get_one::<DocumentName>("document"), Some(&document), "{words:?}");
        }
    }
}

#[test]
fn yes_can_always_be_written_as_y() {
    let mut mistakes = Vec::new();
    for (name, command) in commands() {
        if option(command, "yes").is_some_and(|yes| yes.get_short() != Some('y')) {
            mistakes.push(name);
        }
    }
    assert_none(&mistakes, "use `confirm::Consent`");
}

#[test]
fn whatever_asks_for_confirmation_reads_the_option_yes() {
    let mut asking = 0;
    let mut mistakes = Vec::new();
    let mut waiting = vec![PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/src/cli"))];
    while let Some(path) = waiting.pop() {
        if path.is_dir() {
            waiting.extend(fs::read_dir(&path).unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let code = fs::read_to_string(&path).unwrap();
        // `login` asks for a name, and the other two define the functions.
        let is_exempt = ["login.rs", "confirm.rs", "output.rs"].iter().any(|file| path.ends_with(file));
        if !is_exempt
            && (code.contains("confirm::require") || code.contains("confirm::offer(") || code.contains("prompt("))
        {
            asking += 1;
            if !code.contains(".yes") {
                mistakes.push(path.display().to_string());
            }
        }
    }
    assert!(asking > 5, "only {asking} files ask");
    assert_none(&mistakes, "add `confirm::Consent` to the options, and skip the question with it");
}

#[test]
fn a_command_that_changes_several_things_has_a_dry_run() {
    let mut without = BTreeSet::new();
    for (name, command) in commands() {
        if option(command, "dry-run").is_none() {
            without.insert(name);
        }
    }
    let listed = WITHOUT_DRY_RUN.iter().flat_map(|(_, names)| names.split(", "));
    let listed = BTreeSet::from_iter(listed.map(str::to_owned));
    let mistakes = Vec::from_iter(without.symmetric_difference(&listed).cloned());
    assert_none(&mistakes, "a command either has --dry-run, or is listed in WITHOUT_DRY_RUN");
}

/// What an option takes, such as `DURATION`; empty for a switch.
fn value_of(option: &Arg) -> String {
    if !option.get_action().takes_values() {
        return String::new();
    }
    option.get_value_names().unwrap_or_default().join(" ")
}

#[test]
fn an_option_means_the_same_in_every_command() {
    // For each name, its meanings with a command that has them. The meaning of a letter is its long name.
    let mut meanings = BTreeMap::<String, BTreeMap<String, String>>::new();
    let mut former_names = Vec::new();
    for (name, command) in commands() {
        for option in command.get_arguments().filter(|option| !option.is_hide_set()) {
            let Some(long) = option.get_long().map(|long| format!("--{long}")) else { continue };
            if let Some(letter) = option.get_short() {
                meanings.entry(format!("-{letter}")).or_default().insert(long.clone(), name.clone());
            }
            for alias in option.get_all_aliases().unwrap_or_default() {
                former_names.push((format!("--{alias}"), value_of(option), long.clone()));
            }
            if !SECOND_MEANINGS.contains(&(name.as_str(), long.as_str())) {
                meanings.entry(long).or_default().insert(value_of(option), name.clone());
            }
        }
    }

    let mut mistakes = Vec::new();
    for (option, meanings) in &meanings {
        if meanings.len() > 1 || FORMAT_OPTIONS.contains(&option.as_str()) {
            mistakes.push(format!("{option}: {meanings:?}"));
        }
    }
    for (former, value, current) in former_names {
        if let Some(command) = meanings.get(&former).and_then(|meanings| meanings.get(&value)) {
            mistakes.push(format!("{command} {former}: other commands call it {current}"));
        }
    }
    assert_none(&mistakes, "one name has one meaning, and one meaning has one name");
}

#[test]
fn connection_options_and_json_work_before_every_command() {
    let shared = [
        ("url", "--url=https://n1.example"),
        ("user", "--user alice"),
        ("secret-file", "--secret-file cluster.secret"),
        ("node-ca", "--node-ca ca.crt"),
        ("json", "-o json"),
    ];
    let meant_by = |line: String| meant(&Vec::from_iter(line.split(' '))).unwrap();
    for (name, command) in commands() {
        for (long, typed) in shared {
            if option(command, long).is_some() {
                assert_eq!(meant_by(format!("{typed} {name}")), meant_by(format!("{name} {typed}")));
            }
        }
    }
    let (command, arguments) = parsed(&["--url", "https://n1.example", "-o", "json", "tag", "list", "app"]).unwrap();
    assert_eq!(command, "tag list");
    assert_eq!(Vec::from_iter(arguments.get_raw("urls").unwrap()), ["https://n1.example"]);
    assert!(arguments.get_flag("json"));
}

#[test]
fn every_command_has_an_example_that_runs_it() {
    let mut mistakes = Vec::new();
    for (name, command) in commands() {
        let help = command.get_long_about().map(ToString::to_string).unwrap_or_default();
        let mut has_example = WITHOUT_EXAMPLE.contains(&name.as_str());
        for words in examples(&help).into_iter().flat_map(calls) {
            match parsed(&Vec::from_iter(words.iter().map(String::as_str))) {
                // `status` and `cluster status` may share their text.
                Ok((run, _)) => has_example |= run == name || format!("cluster {run}") == name,
                Err(error) => mistakes.push(format!("{name}: {words:?}: {error}")),
            }
        }
        if !has_example {
            mistakes.push(format!("{name}: no example runs it"));
        }
    }
    assert_none(&mistakes, "end the comment of a command with a paragraph \"Example: `flotilla …`\"");
}

/// The shell lines in a help text: the code in a paragraph that begins with "Example", and paragraphs that are a command.
fn examples(help: &str) -> Vec<&str> {
    let mut found = Vec::new();
    for paragraph in help.split("\n\n") {
        if paragraph.starts_with("Example") {
            found.extend(paragraph.split('`').skip(1).step_by(2));
        } else if paragraph.starts_with("flotilla ") {
            found.push(paragraph);
        }
    }
    found
}

/// The arguments of each call of the program in a shell line.
fn calls(line: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    for words in shell_commands(line) {
        // In `kubectl exec`, the namespace has the same name.
        let position = |program: &str| words.iter().position(|word| word == program);
        if let Some(start) = position("/flotilla").or_else(|| position("flotilla")) {
            found.push(words[start + 1..].to_vec());
        }
    }
    found
}

/// Splits a line at the operators of the shell, and each part into words.
fn shell_commands(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word = String::new();
    let mut quote = None;
    for letter in line.chars().chain([';']) {
        let is_operator = "|;&()<>".contains(letter);
        match quote {
            Some(open) if letter == open => quote = None,
            None if letter == '\'' || letter == '"' => quote = Some(letter),
            None if is_operator || letter.is_whitespace() => {
                if !word.is_empty() {
                    words.push(std::mem::take(&mut word));
                }
                if is_operator {
                    commands.push(std::mem::take(&mut words));
                }
            }
            _ => word.push(letter),
        }
    }
    commands
}

#[test]
fn calls_are_found_in_pipes_and_in_other_commands() {
    assert_eq!(calls("(umask 077; flotilla secret new > cluster.secret)"), [["secret", "new"]]);
    assert_eq!(calls("kubectl exec -n flotilla flotilla-0 -- /flotilla status"), [["status"]]);
    assert_eq!(calls("flotilla audit --repository 'a b|c' | head"), [["audit", "--repository", "a b|c"]]);
    assert_eq!(examples("Do it with `apply`.\n\nExample: `flotilla ca`"), ["flotilla ca"]);
}
