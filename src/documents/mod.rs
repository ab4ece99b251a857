//! Documents: settings, policies, access and retention rules, accounts and issuers, written in YAML or JSON. Each
//! begins with its `kind`. Policies, accounts and issuers also have a `name`.
//!
//! All kinds share one command in the log, one API ([`crate::api`]) and one set of CLI commands. Settings take effect
//! in `flotilla_raft::rules` and [`crate::admission`], policies in [`crate::admission`], and the others in
//! [`crate::access`].

pub(crate) mod access;
pub(crate) mod account;
pub(crate) mod image_reference;
pub(crate) mod images;
pub(crate) mod initial_policies;
pub(crate) mod issuer;
pub(crate) mod patterns;
pub(crate) mod policy;
pub(crate) mod registry_host;
pub(crate) mod retention;
pub(crate) mod settings;
pub(crate) mod stored;
pub(crate) mod upstreams;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use flotilla_raft::rules::{GlobMatcher, RuleSet, SpaceRules, glob};
use flotilla_raft::{Command, DocumentChange, DocumentCondition, DocumentName};
use serde::Deserialize;
use serde_saphyr::UserMessageFormatter;

use access::AccessRules;
use account::{Robot, User};
use issuer::Issuer;
use policy::Policy;
use retention::RetentionRules;
use settings::Settings;
use upstreams::Upstream;

/// The maximum size of a document, in bytes.
const DOCUMENT_MAX: usize = 256 << 10;

/// The maximum size of all documents in one change, in bytes. They are stored in one log entry.
pub(crate) const CHANGE_MAX: usize = 1 << 20;

/// The kind of a document, which is also the first part of its full name.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Settings,
    Policy,
    Access,
    User,
    Robot,
    Issuer,
    Retention,
}

/// The field that all kinds have.
#[derive(Deserialize)]
struct Head {
    kind: Kind,
}

/// A valid document.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Document {
    pub(crate) name: DocumentName,
    /// The original text.
    pub(crate) text: String,
    /// The level of the state from which on all nodes understand it.
    pub(crate) level: u32,
    /// The rules for apply. Only settings have them.
    rules: Option<Box<RuleSet>>,
    /// The rules about space, for apply. Only the document about retention has them.
    space: Option<Box<SpaceRules>>,
}

/// Why a document is invalid, with the place and a correction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidDocument(String);

impl Document {
    /// Reads a document that begins at this line of a file. The first line is 1. If it `is_new`, patterns that can match
    /// nothing are refused.
    fn parse(line: usize, text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        if text.len() > DOCUMENT_MAX {
            return Err(InvalidDocument(format!("line {line}: the document has more than {DOCUMENT_MAX} bytes")));
        }
        // Errors should contain the line in the file. So if there is one, the document is read again with empty lines
        // before it.
        Self::read(line, text, text, is_new)
            .or_else(|_| Self::read(line, &("\n".repeat(line - 1) + text), text, is_new))
    }

    fn read(line: usize, padded: &str, text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        let Head { kind } = yaml(padded).map_err(|InvalidDocument(reason)| match reason.contains("`kind`") {
            true => InvalidDocument(format!(
                "line {line}: begin the document with its kind: settings, policy, access, user, robot, issuer or \
                 retention"
            )),
            false => InvalidDocument(reason),
        })?;
        let at =
            |kind: &str, invalid: &dyn Display| InvalidDocument(format!("{kind} document at line {line}: {invalid}"));
        let (mut space, mut level) = (None, 1);
        let (name, rules) = match kind {
            Kind::Settings => {
                let settings: Settings = yaml(padded)?;
                settings.check(is_new).map_err(|invalid| at("settings", &invalid))?;
                level = settings.upstreams.iter().map(Upstream::level).max().unwrap_or(level);
                ("settings".to_owned(), Some(Box::new(settings.rules())))
            }
            Kind::Policy => {
                let policy = Policy::read(padded, 0, is_new).map_err(|invalid| at("policy", &invalid))?;
                (format!("policy/{}", policy.name), None)
            }
            Kind::Access => {
                AccessRules::parse(padded).map_err(|invalid| at("access", &invalid))?;
                ("access".to_owned(), None)
            }
            Kind::Retention => {
                let retention = RetentionRules::read(padded, is_new).map_err(|invalid| at("retention", &invalid))?;
                space = Some(Box::new(retention.space));
                ("retention".to_owned(), None)
            }
            Kind::User => {
                let user = User::parse(padded).map_err(|invalid| at("user", &invalid))?;
                (format!("user/{}", user.name), None)
            }
            Kind::Robot => {
                let robot = Robot::parse(padded).map_err(|invalid| at("robot", &invalid))?;
                (format!("robot/{}", robot.name), None)
            }
            Kind::Issuer => {
                let issuer = Issuer::parse(padded).map_err(|invalid| at("issuer", &invalid))?;
                (format!("issuer/{}", issuer.name), None)
            }
        };
        let name = name.parse().map_err(|invalid| InvalidDocument(format!("line {line}: {invalid}")))?;
        Ok(Self { name, text: text.to_owned(), level, rules, space })
    }
}

/// Reads YAML or JSON.
///
/// # Errors
/// The text is invalid. The message contains the line.
pub(crate) fn yaml<T: for<'de> Deserialize<'de>>(text: &str) -> Result<T, InvalidDocument> {
    serde_saphyr::from_str(text).map_err(|error: serde_saphyr::Error| {
        let reason = error.without_snippet().render_with_formatter(&UserMessageFormatter);
        // YAML's own terms, which few people know.
        let reason = reason.replace("expected sequence start", "expected a list");
        InvalidDocument(reason.replace("expected mapping start", "expected fields with names"))
    })
}

/// Reads all documents in a text. They are separated by `---` lines.
///
/// # Errors
/// A document is invalid, or two have the same name.
pub(crate) fn parse_all(text: &str) -> Result<Vec<Document>, InvalidDocument> {
    parse_each(text, true)
}

/// As [`parse_all`], for documents that a cluster had stored before. Earlier releases accepted patterns that can match
/// nothing, and restoring such a document must not fail.
///
/// # Errors
/// As [`parse_all`].
pub(crate) fn parse_stored(text: &str) -> Result<Vec<Document>, InvalidDocument> {
    parse_each(text, false)
}

fn parse_each(text: &str, is_new: bool) -> Result<Vec<Document>, InvalidDocument> {
    let documents = split(text).into_iter().map(|(line, text)| Document::parse(line, &text, is_new));
    let documents = documents.collect::<Result<Vec<_>, _>>()?;
    named_once(&documents)?;
    Ok(documents)
}

fn named_once(documents: &[Document]) -> Result<(), InvalidDocument> {
    let mut names = BTreeSet::new();
    match documents.iter().find(|document| !names.insert(&document.name)) {
        Some(twice) => Err(InvalidDocument(format!("there are two documents named {}: remove one", twice.name))),
        None => Ok(()),
    }
}

/// Splits a text into documents, with the line at which each begins. Documents that contain only comments are skipped.
pub(crate) fn split(text: &str) -> Vec<(usize, String)> {
    let mut found = vec![(1, String::new())];
    for (number, line) in (1..).zip(text.lines()) {
        let separator = line.strip_prefix("---").map(str::trim);
        match found.last_mut() {
            Some((_, document)) if separator.is_none_or(|rest| !rest.is_empty() && !rest.starts_with('#')) => {
                document.push_str(line);
                document.push('\n');
            }
            _ => found.push((number + 1, String::new())),
        }
    }
    let is_content = |line: &str| !line.trim().is_empty() && !line.trim_start().starts_with('#');
    found.retain(|(_, document)| document.lines().any(is_content));
    found.into_iter().map(|(line, document)| (line, format!("{}\n", document.trim_end()))).collect()
}

/// Joins documents into a text that [`parse_all`] can read.
pub(crate) fn join(texts: impl IntoIterator<Item = String>) -> String {
    texts.into_iter().collect::<Vec<_>>().join("---\n")
}

/// Reads the documents in a file, or in all files of a directory that end with `.yaml`, `.yml` or `.json`.
///
/// # Errors
/// A file cannot be read, a document is invalid, two documents have the same name, there is no document, or all
/// together are too large.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<Document>> {
    read_with(path, parse_all)
}

fn read_with(
    path: &Path,
    parse: impl Fn(&str) -> Result<Vec<Document>, InvalidDocument>,
) -> anyhow::Result<Vec<Document>> {
    let mut documents = Vec::new();
    for file in files(path)? {
        let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read {}", file.display()))?;
        documents.extend(parse(&text).with_context(|| file.display().to_string())?);
    }
    named_once(&documents).with_context(|| path.display().to_string())?;
    ensure!(!documents.is_empty(), "{} contains no document", path.display());
    let bytes: usize = documents.iter().map(|document| document.text.len()).sum();
    ensure!(
        bytes <= CHANGE_MAX,
        "{} contains more than {CHANGE_MAX} bytes: apply the files one by one",
        path.display()
    );
    Ok(documents)
}

fn files(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = || format!("cannot read {}", path.display());
    if !path.metadata().with_context(name)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries: std::io::Result<Vec<_>> = path.read_dir().and_then(Iterator::collect);
    let paths = entries.with_context(name)?.into_iter().map(|entry| entry.path());
    let is_document = |path: &PathBuf| {
        path.extension().is_some_and(|extension| ["yaml", "yml", "json"].iter().any(|known| extension == *known))
    };
    let mut files: Vec<_> = paths.filter(is_document).collect();
    files.sort();
    Ok(files)
}

/// Checks that each `**` in a pattern stands for whole path segments. Elsewhere, it would mean the same as `*`.
///
/// # Errors
/// A `**` is next to other characters. The message contains a correction.
pub(crate) fn check_stars(pattern: &str) -> Result<(), String> {
    let stands_alone = |(at, stars): (usize, &str)| {
        let (before, after) = (&pattern[..at], &pattern[at + stars.len()..]);
        (before.is_empty() || before.ends_with(['/', '{', ',']))
            && (after.is_empty() || after.starts_with(['/', '}', ',']))
    };
    match pattern.match_indices("**").all(stands_alone) {
        true => Ok(()),
        false => Err("** must be a whole path segment, as in evil/** or **/nginx; use * within a segment".into()),
    }
}

/// Compiles a pattern for names.
///
/// # Errors
/// It is invalid. The message contains the reason.
fn compile_pattern(pattern: &str) -> Result<GlobMatcher, String> {
    check_stars(pattern)?;
    glob(pattern).map_err(|error| error.to_string())
}

/// The command that applies documents: all of them or none.
pub(crate) fn put(documents: Vec<Document>, condition: Option<DocumentCondition>) -> Command {
    let rules = documents.iter().find_map(|document| document.rules.clone());
    let space = documents.iter().find_map(|document| document.space.clone());
    let changes = documents.into_iter().map(|Document { name, text, .. }| DocumentChange { name, text: Some(text) });
    change(changes.collect(), condition, rules, space)
}

fn change(
    changes: Vec<DocumentChange>,
    condition: Option<DocumentCondition>,
    rules: Option<Box<RuleSet>>,
    space: Option<Box<SpaceRules>>,
) -> Command {
    match space {
        Some(space) => Command::ChangeRetention { changes, condition, rules, space },
        None => Command::ChangeDocuments { changes, condition, rules },
    }
}

/// The command that deletes a document.
pub(crate) fn delete(name: DocumentName, condition: Option<DocumentCondition>) -> Command {
    let rules = (name.kind() == "settings").then(Box::default);
    let space = (name.kind() == "retention").then(Box::default);
    change(vec![DocumentChange { name, text: None }], condition, rules, space)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: &str = "kind: settings\nhistory: 1m\n";
    const POLICY: &str = "kind: policy\nname: prod\nmode: warn\ndefault: deny\n";

    fn refusal(text: &str) -> String {
        parse_all(text).map_or_else(|error| error.to_string(), |_| "taken".into())
    }

    #[test]
    fn a_text_describes_a_registry_and_is_printed_back_as_it_was_written() {
        let found = parse_all(&format!("# ours\n---\n{SETTINGS}\n\n--- # the policy\r\n# why\n{POLICY}")).unwrap();
        let names: Vec<_> = found.iter().map(|document| document.name.to_string()).collect();
        assert_eq!(names, ["settings/default", "policy/prod"]);
        assert_eq!(found[1].text, format!("# why\n{POLICY}"));
        assert_eq!(found[0].rules.as_ref().unwrap().history_ms, 60_000);
        assert_eq!(parse_all(&join(found.iter().map(|document| document.text.clone()))).unwrap(), found);
        let json = r#"{"kind":"settings","history":"1m"}"#;
        assert_eq!(parse_all(json).unwrap()[0].rules, found[0].rules);
    }

    #[test]
    fn what_is_not_valid_is_refused_with_its_document_its_line_and_what_to_do() {
        for (text, said) in [
            (format!("{SETTINGS}---\nname: prod\n"), "line 4: begin the document with its kind: "),
            (
                format!("{SETTINGS}---\nkind: polcy\n"),
                "`polcy`, expected one of settings, policy, access, user, robot, issuer, retention at line 4",
            ),
            (format!("{SETTINGS}---\n{POLICY}rule: []\n"), "unknown field `rule`"),
            (format!("{SETTINGS}---\n{POLICY}rule: []\n"), "at line 8"),
            (format!("{SETTINGS}---\n{SETTINGS}"), "two documents named settings/default"),
            (
                format!("{POLICY}---\n{SETTINGS}replicas: [{{repositories: a, replicas: 9}}]"),
                "settings document at line 6: replicas[0]",
            ),
            (format!("{SETTINGS}aliases: [['docker.io/**', 'm/**']]"), "expected fields with names at line 3"),
            (format!("{SETTINGS}name: x\n"), "unknown field `name`"),
            (format!("{SETTINGS}---\nkind: policy\nmode: warn\ndefault: deny\n"), "missing field `name`"),
            (POLICY.replace("prod", "Prod_"), "the name of a document"),
            (format!("{SETTINGS}# {}", "x".repeat(DOCUMENT_MAX)), "more than"),
            ("[".into(), "line 1"),
        ] {
            let refusal = refusal(&text);
            assert!(refusal.contains(said), "{text:.80}: {refusal}");
        }
    }

    #[test]
    fn files_are_read_in_the_order_of_their_names_and_refused_with_them() {
        let folder = tempfile::tempdir().expect("a folder");
        let put = |name: &str, text: &str| std::fs::write(folder.path().join(name), text).expect("a file");
        assert!(read(folder.path()).expect_err("no file").to_string().contains("contains no document"));
        put("b.yaml", &format!("{POLICY}---\n{SETTINGS}"));
        put("notes.txt", "none");
        let found = read(folder.path()).expect("two documents");
        assert_eq!(found.len(), 2);
        assert_eq!(read(&folder.path().join("b.yaml")).expect("two documents"), found);
        put("a.yaml", SETTINGS);
        let refused = format!("{:#}", read(folder.path()).expect_err("two of one name"));
        assert!(refused.contains("two documents named settings/default"), "{refused}");
        put("a.yaml", "kind: settings\nrule: []\n");
        let refused = format!("{:#}", read(folder.path()).expect_err("an unknown field"));
        assert!(refused.contains("a.yaml") && refused.contains("rule"), "{refused}");
        assert!(read(&folder.path().join("absent")).is_err());
    }

    #[test]
    fn the_documents_of_the_documentation_are_valid() {
        for (file, names) in [
            ("docs/admission.md", &["production", "ours-alone", "no-surprises", "would-be-stricter", "default"][..]),
            ("docs/api.md", &["default", "default"]),
        ] {
            let text = std::fs::read_to_string(file).expect("a file");
            let blocks = text.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
            let found: Vec<_> = blocks.flat_map(|block| parse_all(block).expect("documents")).collect();
            assert_eq!(found.iter().map(|document| document.name.name()).collect::<Vec<_>>(), names, "{file}");
        }
        assert_eq!(read(Path::new("deploy/admission/policies")).expect("a policy").len(), 1);
    }

    #[test]
    fn two_stars_stand_for_whole_parts_of_a_name() {
        for pattern in ["**", "a/**", "**/b", "a/**/b", "{a/**,b}", "a*b", "{**/a,**}"] {
            assert_eq!(check_stars(pattern), Ok(()), "{pattern}");
        }
        for pattern in ["a**", "**b", "a**/b", "a/**b", "***", "a/****"] {
            assert!(check_stars(pattern).is_err(), "{pattern}");
        }
    }
}
