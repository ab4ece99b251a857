//! The verbs that every kind of document has. `signer delete ci` and `delete signers ci` both become `delete signer/ci`.

use std::ffi::OsString;

use clap::Command;
use flotilla_raft::{DocumentKind, DocumentName, InvalidName};

/// What can be done with each kind. All but `list` are commands of the same name.
pub(super) const VERBS: [&str; 6] = ["list", "get", "edit", "history", "rollback", "delete"];

/// The kind that a word names, in the singular or the plural.
pub(super) fn named(text: &str) -> Option<DocumentKind> {
    DocumentKind::KNOWN.into_iter().find(|kind| text == kind.as_str() || text == plural(*kind))
}

/// The name of a kind in the plural. One that ends with an s has no other form.
pub(super) fn plural(kind: DocumentKind) -> String {
    let name = kind.as_str();
    match name.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if name.ends_with('s') => name.to_owned(),
        None => format!("{name}s"),
    }
}

/// `KIND` or `KIND/NAME` with the kind in the singular.
pub(super) fn singular(text: &str) -> String {
    let (first, rest) = text.split_at(text.find('/').unwrap_or(text.len()));
    named(first).map_or_else(|| text.to_owned(), |kind| format!("{kind}{rest}"))
}

/// The kind that was probably meant, if the kind in `KIND` or `KIND/NAME` has a typo.
pub(super) fn similar(text: &str) -> Option<DocumentKind> {
    let typed = text.split('/').next().unwrap_or_default();
    if named(typed).is_some() {
        return None;
    }
    let is_close = |name: &str| strsim::osa_distance(typed, name) == 1;
    DocumentKind::KNOWN.into_iter().find(|kind| is_close(kind.as_str()) || is_close(&plural(*kind)))
}

/// Parses a kind in an option.
pub(super) fn kind(text: &str) -> Result<DocumentKind, String> {
    named(text).ok_or_else(|| format!("the kinds are {}", DocumentKind::KNOWN.map(DocumentKind::as_str).join(", ")))
}

/// Parses the name of a document in an option.
pub(super) fn document(text: &str) -> Result<DocumentName, String> {
    match named(text) {
        Some(kind) if !kind.has_default() => {
            Err(format!("add the name, as in {kind}/NAME; `flotilla {kind} list` prints the names"))
        }
        _ => singular(text).parse().map_err(|error: InvalidName| match similar(text) {
            Some(kind) => format!("did you mean {kind}/NAME?"),
            None => error.to_string(),
        }),
    }
}

/// What the documents of a kind are called in a sentence.
pub(super) fn noun(kind: DocumentKind) -> String {
    match kind {
        DocumentKind::Access | DocumentKind::Retention => format!("{kind} rules"),
        DocumentKind::Cluster => "other Kubernetes clusters".to_owned(),
        DocumentKind::Follow => "sites to follow".to_owned(),
        _ => plural(kind),
    }
}

/// The command that creates a document of this kind, if it has hashes or digests that nobody writes by hand.
pub(super) fn own_creation(kind: DocumentKind) -> Option<&'static str> {
    match kind {
        DocumentKind::User => Some("flotilla user add NAME"),
        DocumentKind::Robot => Some("flotilla robot add NAME"),
        DocumentKind::Block => Some("flotilla block IMAGE --reason TEXT"),
        DocumentKind::Scanner => Some("flotilla scanner init"),
        DocumentKind::Revocations => Some("flotilla user revoke NAME"),
        _ => None,
    }
}

/// The commands that create a document of this kind, for a message.
pub(super) fn creation(kind: DocumentKind) -> String {
    match own_creation(kind) {
        Some(command) => format!("`{command}`"),
        None if kind.has_default() => format!("`flotilla apply -f FILE` or `flotilla edit {kind}`"),
        None => format!("`flotilla apply -f FILE` or `flotilla edit {kind}/NAME`"),
    }
}

/// Says that there is no document of this kind, and how to add one.
pub(super) fn absence(kind: DocumentKind) -> String {
    match kind {
        DocumentKind::Settings => format!("the default settings are active: change them with {}", creation(kind)),
        DocumentKind::Access | DocumentKind::Retention => {
            format!("there are no {}: add some with {}", noun(kind), creation(kind))
        }
        _ => format!("there are no {}: add one with {}", noun(kind), creation(kind)),
    }
}

/// Whether a word is a kind or a verb, after which the command may not be complete.
pub(super) fn is_kind_or_verb(text: &str) -> bool {
    named(text).is_some() || VERBS.contains(&usual(text))
}

/// A kind as a group of its own commands and all verbs. It is only for help and completion, because
/// [`translate`] replaces the verbs before the words are parsed.
pub(super) fn group(program: &Command, kind: DocumentKind) -> Command {
    let mut group = Command::new(kind.as_str()).about(format!("List, print and change {}", noun(kind)));
    group = group.subcommand_required(true);
    if let Some(own) = program.find_subcommand(kind.as_str()) {
        group = group.about(own.get_about().cloned().unwrap_or_default());
        group = group.subcommands(own.get_subcommands().filter(|inner| !inner.is_hide_set()).cloned());
    }
    for verb in VERBS {
        if group.find_subcommand(verb).is_some() {
            continue;
        }
        let command = program.find_subcommand(verb).cloned();
        group = group.subcommand(command.unwrap_or_else(|| list_command(program, kind)));
    }
    group
}

/// `KIND list`, which has the options of `history --kind`.
fn list_command(program: &Command, kind: DocumentKind) -> Command {
    let options = program.find_subcommand("history").into_iter().flat_map(Command::get_arguments);
    let options = options.filter(|option| !option.is_positional() && option.get_long() != Some("kind"));
    Command::new("list").about(format!("List the {}", noun(kind))).args(options.cloned())
}

/// Lets the words begin with the kind in the singular: `hooks`, `hooks list` and `list hooks` become `hook list`.
pub(super) fn begin_with_kind(words: &mut Vec<OsString>) {
    if word(words, 0) == "list"
        && let Some(kind) = named(word(words, 1))
    {
        words[0] = kind.as_str().into();
        words[1] = "list".into();
    }
    let Some(kind) = named(word(words, 0)).filter(|kind| kind.as_str() != word(words, 0)) else { return };
    if !is_name(word(words, 1)) {
        words.insert(1, "list".into());
    }
    // `blocks IMAGE` is more likely a question than an order to block it.
    if kind != DocumentKind::Block || VERBS.contains(&usual(word(words, 1))) {
        words[0] = kind.as_str().into();
    }
}

/// Turns `KIND VERB NAME` and `VERB KIND NAME` into the command for all kinds. A kind's own command of that name comes first.
/// `is_help` says that the words follow `flotilla help`.
///
/// # Errors
/// What to type instead.
pub(super) fn translate(program: &Command, words: &mut Vec<OsString>, is_help: bool) -> Result<(), String> {
    if let Some(kind) = named(word(words, 0)).filter(|kind| kind.as_str() == word(words, 0)) {
        put_verb_first(program, kind, words, is_help)?;
    }
    let verb = word(words, 0);
    let Some(kind) = named(word(words, 1)) else { return Ok(()) };
    if verb == "list" || !VERBS.contains(&verb) {
        return Ok(());
    }
    let name = word(words, 2);
    if !is_name(name) {
        if verb == "history" && !kind.has_default() {
            words.insert(1, "--kind".into());
        }
        return Ok(());
    }
    // Otherwise it would be taken for a tag, and the error would say how to delete that.
    if name.contains(':') {
        let lift = if kind == DocumentKind::Block { ", and `flotilla unblock IMAGE` lifts a block" } else { "" };
        return Err(format!("the name of a document has no colon: `flotilla {kind} list` prints the names{lift}"));
    }
    let prefix = format!("{kind}/");
    let document = format!("{prefix}{}", name.strip_prefix(&prefix).unwrap_or(name));
    words.splice(1..3, [OsString::from(document)]);
    Ok(())
}

fn put_verb_first(
    program: &Command,
    kind: DocumentKind,
    words: &mut Vec<OsString>,
    is_help: bool,
) -> Result<(), String> {
    let typed = word(words, 1).to_owned();
    let verb = usual(&typed);
    let group = program.find_subcommand(kind.as_str());
    let own = |name: &str| group.and_then(|group| group.find_subcommand(name));
    if own(&typed).is_some() {
        return Ok(());
    }
    if own(verb).is_some() {
        words[1] = verb.into();
        return Ok(());
    }
    if ["add", "create", "new"].contains(&verb) {
        return Err(format!("there is no command `{kind} {verb}`: add {} with {}", noun(kind), creation(kind)));
    }
    if !VERBS.contains(&verb) {
        let asks_for_help = ["--help", "-h", "help"].contains(&verb) || (is_help && verb.is_empty());
        return match group {
            Some(_) => Ok(()),
            None if asks_for_help => Ok(()),
            None => Err(format!("`flotilla {kind}` needs one of these verbs: {}", VERBS.join(", "))),
        };
    }

    let command = if verb == "list" { "history" } else { verb };
    if is_help {
        *words = vec![command.into()];
    } else if words.iter().any(|word| word == "--help" || word == "-h") {
        *words = vec![command.into(), "--help".into()];
    } else if verb == "list" {
        words.splice(..2, [command, "--kind", kind.as_str()].map(OsString::from));
    } else if verb == "delete" && !is_name(word(words, 2)) {
        // With an empty variable, `access delete $TEAM` would otherwise delete the rules of everybody else.
        return Err(format!(
            "`{kind} {typed}` needs a name: use `flotilla delete {kind}/NAME`; `flotilla {kind} list` prints the names"
        ));
    } else {
        words.splice(..2, [command, kind.as_str()].map(OsString::from));
    }
    Ok(())
}

/// The word at a position; empty if there is none, or if it is not text.
pub(super) fn word(words: &[OsString], position: usize) -> &str {
    words.get(position).and_then(|word| word.to_str()).unwrap_or_default()
}

/// Our spelling of a verb.
fn usual(verb: &str) -> &str {
    match verb {
        "ls" => "list",
        "rm" | "remove" => "delete",
        other => other,
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && !text.starts_with('-')
}
