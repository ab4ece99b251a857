//! Turns the errors of the parsers for YAML, JSON and TOML into their causes.

use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_saphyr::{NonFiniteFloatPolicy, Options, UserMessageFormatter};

const STARS: &str = "put patterns that begin with * in quotes";
const FENCE: &str = "remove the Markdown fence (```)";
const NO_BREAK: &str = "replace the no-break space with an ordinary one";
const COMMENT: &str = "JSON has no comments, and those of YAML begin with #: remove the comment";
const SEPARATE: &str = "separate documents with a line ---";
const KUBERNETES: &str = "documents are not objects of Kubernetes: write `kind` in lower case, `name` and the other fields \
                          at the top, without `apiVersion`, `metadata` and `spec`";

/// How many characters of the name of an anchor are repeated.
const ANCHOR_CHARS: usize = 64;

/// How a message of the YAML parser begins, and what it means.
const YAML: [(&str, &str); 24] = [
    ("duplicate mapping key `kind`", "separate documents with a line ---: there is a second `kind`"),
    ("tabs disallowed", "indent with spaces: YAML allows no tab"),
    ("duplicate mapping key `rules`", "merge the two lists into one: there is a second `rules`"),
    ("unexpected character: ``", FENCE),
    ("reference to unknown value", STARS),
    ("while scanning an anchor or alias", STARS),
    ("externally tagged enum", "expected a single word, not a list"),
    ("expected string key for externally tagged", "expected a single word"),
    ("expected end of mapping after enum", "expected only one choice"),
    ("expected sequence start", "expected a list"),
    ("expected mapping start", "expected fields with names"),
    ("expected string scalar", "expected a single value (put it in quotes if it begins with { or [)"),
    ("invalid u", "expected a whole number"),
    ("invalid boolean", "expected true or false"),
    ("null is not allowed", "a value is missing"),
    ("mapping values are not allowed", "check the indentation, and put texts with \": \" in quotes: unexpected colon"),
    ("simple key expect", "expected NAME: VALUE, with a space after the colon"),
    ("while parsing a block mapping", "check the indentation and the quotes: expected the name of a field"),
    ("while parsing a block collection", "check the indentation: expected an entry that begins with -"),
    ("unknown field `metadata`", KUBERNETES),
    ("unknown field `spec`", KUBERNETES),
    ("only single YAML document", "put --- on a line of its own, before the document that begins"),
    (
        "did not find expected <document start>",
        "check the brackets and the indentation, or separate documents with a line ---: unexpected text",
    ),
    ("YAML document too large", "the document is nested too deeply, or too large once its anchors are expanded"),
];

/// Reads YAML or JSON. An error ends with its line and column.
pub(crate) fn yaml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    read_yaml(text, options())
}

/// As [`yaml`], for files of other programs that are written back. It refuses `12e4567`, which a value without a type would
/// lose.
pub(crate) fn strict_yaml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    read_yaml(text, serde_saphyr::options! { emit_comments: false })
}

pub(super) fn options() -> Options {
    serde_saphyr::options! {
        // Otherwise, the parser keeps comments while it looks ahead, and only has room for a few.
        emit_comments: false,
        // A commit such as 12e4567 looks like a number that is too large. Fields for text get it as it was written.
        non_finite_float_policy: NonFiniteFloatPolicy::AsString,
        // The limits for nodes and bytes count what anchors expand to, however often each is used.
        budget: serde_saphyr::budget! { enforce_alias_anchor_ratio: false },
    }
}

fn read_yaml<T: DeserializeOwned>(text: &str, options: Options) -> Result<T, String> {
    let (message, place) = match parse_yaml(text, options) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    if let Some(line) = text.lines().position(is_comment) {
        return Err(format!("{COMMENT} at line {}", line + 1));
    }
    if let Some(line) = text.lines().position(has_no_break_space) {
        return Err(format!("{NO_BREAK} at line {}", line + 1));
    }
    if let Some(line) = text.lines().position(|line| line.starts_with("-----BEGIN ")) {
        return Err(format!("indent every line of the key or certificate at line {}", line + 1));
    }
    if message.starts_with("unknown ")
        && let Some(line) = text.lines().position(has_api_version)
    {
        return Err(format!("{KUBERNETES} at line {}", line + 1));
    }
    if let Some(line) = text.lines().position(|line| line.starts_with("%YAML") || line.starts_with("%TAG")) {
        return Err(format!("remove the directive (%YAML or %TAG) at line {}", line + 1));
    }
    let cause = YAML.iter().find(|(said, _)| message.starts_with(said)).map_or(&*message, |(_, cause)| cause);
    let cause = cause.replace("unknown variant", "unknown value");
    let Some((line, column)) = place else { return Err(cause) };
    let precise = match &*message {
        "reference to unknown value" => unknown_anchor(text, line, column),
        "expected mapping start" if is_list(text) => Some(format!("{SEPARATE}: expected a document, not a list")),
        _ if message.starts_with("externally tagged") => choices::<T>(text, line, column),
        _ => None,
    };
    Err(format!("{} at line {line}, column {column}", precise.unwrap_or(cause)))
}

/// An error is the message with its line and column.
fn parse_yaml<T: DeserializeOwned>(text: &str, options: Options) -> Result<T, (String, Option<(usize, usize)>)> {
    serde_saphyr::from_str_with_options(text, options).map_err(|error: serde_saphyr::Error| {
        let said = error.without_snippet().render_with_formatter(&UserMessageFormatter);
        let located = said.rsplit_once(" at line ").and_then(|(message, place)| {
            let (line, column) = place.split_once(", column ")?;
            Some((message.to_owned(), Some((line.parse().ok()?, column.parse().ok()?))))
        });
        located.unwrap_or((said, None))
    })
}

/// The words that may stand where a list is. The parser only names them when it finds an unknown word there.
fn choices<T: DeserializeOwned>(text: &str, line: usize, column: usize) -> Option<String> {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    let wrong = lines.get_mut(line.checked_sub(1)?)?;
    let (begin, _) = wrong.char_indices().nth(column.checked_sub(1)?)?;
    wrong.replace_range(begin..=begin + wrong[begin..].find(']')?, "x");
    let (message, _) = parse_yaml::<T>(&lines.join("\n"), options()).err()?;
    Some(format!("{}, not a list", message.split_once("`x`, ")?.1))
}

/// The error for `*NAME` at this place, unless only a pattern can begin like that.
fn unknown_anchor(text: &str, line: usize, column: usize) -> Option<String> {
    let after_star = text.lines().nth(line.checked_sub(1)?)?.chars().skip(column);
    let name: String = after_star.take_while(|letter| !" \t,]}".contains(*letter)).take(ANCHOR_CHARS).collect();
    let is_name = name.starts_with(char::is_alphanumeric)
        && name.chars().all(|letter| letter.is_alphanumeric() || "_-".contains(letter));
    is_name.then(|| format!("no anchor &{name} is defined earlier in this document: correct the name, or {STARS}"))
}

fn is_list(text: &str) -> bool {
    parse_yaml::<Vec<IgnoredAny>>(text, options()).is_ok()
}

fn has_api_version(line: &str) -> bool {
    line.starts_with("apiVersion:") || line.contains("\"apiVersion\"")
}

/// Text from web pages and chats has them. They only do harm in the indentation, and before a value.
fn has_no_break_space(line: &str) -> bool {
    let line = line.split('#').next().unwrap_or_default().trim_start_matches([' ', '-']);
    line.starts_with('\u{a0}') || [":\u{a0}", "=\u{a0}", "\u{a0}="].iter().any(|around| line.contains(around))
}

/// Lines of base64 may begin with two slashes as well.
fn is_comment(line: &str) -> bool {
    ["// ", "/* "].iter().any(|mark| line.trim_start().starts_with(mark) || line.contains(&format!(", {mark}")))
}

/// Reads a list or a map that is empty if it has no value, as when all its entries are commented out.
pub(crate) fn or_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

/// Reads a list that is there. One whose entries were all commented out is empty, not missing, which could widen a rule.
pub(crate) fn present_or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<String>>, D::Error> {
    or_empty(from).map(Some)
}

/// Reads a field that may be missing, but not null.
pub(crate) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(from: D) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// Reads JSON. An error repeats no value, which could be a password.
pub(crate) fn json<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| match text.lines().position(is_comment) {
        Some(line) => format!("JSON has no comments: remove the one at line {}", line + 1),
        None if text.trim().is_empty() => "it is empty".to_owned(),
        None if error.is_eof() => format!("the JSON is cut off at line {}", error.line()),
        None if error.is_data() => format!("a field is repeated or has the wrong type at line {}", error.line()),
        None => format!("invalid JSON: {error}"),
    })
}

/// The cause of an error of the TOML parser in this line.
pub(crate) fn toml_cause(message: &str, line: &str) -> String {
    let value = line.split_once('=').map(|(_, value)| value.trim_start_matches([' ', '\t', '[']));
    match value.and_then(|value| value.chars().next()) {
        _ if has_no_break_space(line) => NO_BREAK.to_owned(),
        _ if line.starts_with("```") => FENCE.to_owned(),
        _ if message.contains("duplicate") => "this is set twice: remove one".to_owned(),
        Some('“' | '”' | '„' | '‘' | '’') => {
            "use straight quotes (\") instead of typographic ones".to_owned()
        }
        Some(first) if !"\"'{#".contains(first) => "texts need quotes, as in name = \"n1\"".to_owned(),
        None if value.is_none() && line.contains(": ") => "write NAME = VALUE: this file is TOML, not YAML".to_owned(),
        _ => message.to_owned(),
    }
}
