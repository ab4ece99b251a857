//! What operators apply: settings, policies, blocks, signers, access and retention rules, accounts, issuers, hooks and others, written
//! in YAML or JSON. There is one file for each kind, which parses and checks it. [`in_force`] is where all parts of a node read them.
//!
//! Each document begins with its `kind`. Kinds of which there can be several also have a `name`. All kinds share one command in the
//! log, one API and one set of CLI commands. The comments of the fields are also their descriptions in the JSON Schema and in
//! docs/document-reference.md.
//!
//! A document **never** acts by itself: it takes effect in the folder of its feature, or in `flotilla_raft::rules`.

pub(crate) mod access;
pub(crate) mod access_review;
pub(crate) mod account;
pub(crate) mod account_changes;
mod alias;
pub(crate) mod authorities;
pub(crate) mod block;
pub(crate) mod claims;
pub(crate) mod cluster;
pub(crate) mod content;
pub(crate) mod delegation;
pub(crate) mod demand;
pub(crate) mod exception;
pub(crate) mod files;
pub(crate) mod follow;
pub(crate) mod footprint;
pub(crate) mod former_sources;
pub(crate) mod former_tag;
pub(crate) mod hook;
pub(crate) mod identity;
pub(crate) mod image_pattern;
pub(crate) mod image_reference;
pub(crate) mod images;
pub(crate) mod in_force;
pub(crate) mod initial_policies;
pub(crate) mod issuer;
mod lookalikes;
pub(crate) mod members;
pub(crate) mod merge;
#[cfg(test)]
mod mistake_tests;
pub(crate) mod named_files;
pub(crate) mod naming;
pub(crate) mod outcome;
pub(crate) mod ownership;
pub(crate) mod parts;
mod pattern_warnings;
pub(crate) mod pipelines;
pub(crate) mod plan;
pub(crate) mod policy;
mod postponing;
pub(crate) mod proposal;
mod protection;
pub(crate) mod readable;
pub(crate) mod references;
pub(crate) mod registry_names;
pub(crate) mod removals;
pub(crate) mod restoring;
pub(crate) mod retention;
pub(crate) mod retention_copy;
pub(crate) mod revocations;
pub(crate) mod rights;
pub(crate) mod scan_limit;
pub(crate) mod scan_settings;
pub(crate) mod scanner;
#[cfg(test)]
pub(crate) mod schema;
pub(crate) mod screening;
mod secret_history;
pub(crate) mod settings;
pub(crate) mod signer;
pub(crate) mod source;
mod spelling;
mod split;
#[cfg(test)]
mod stand_ins;
mod strangers;
pub(crate) mod team_review;
pub(crate) mod teams;
mod unknown_authority;
pub(crate) mod upstreams;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use flotilla_raft::{DocumentKind, DocumentName, Refusal, level};
use flotilla_storage::StorageError;
use serde::Deserialize;

use crate::documents::scanner::ScannerKeys;
use crate::values::public_key::PublicKey;
use access::AccessRules;
use account::{Robot, User};
use block::Block;
use cluster::ExpectedCluster;
use content::DocumentContent;
use follow::Follow;
use hook::Hook;
use issuer::Issuer;
use policy::Policy;
use references::{Defined, References};
use retention::RetentionRules;
use revocations::Revocations;
use settings::Settings;
use signer::Signer;
use split::is_content;
pub(crate) use split::{join, split};

use crate::values::syntax;
use crate::values::text::BOM;

/// The maximum size of a document, in bytes.
const DOCUMENT_MAX: usize = 256 << 10;

/// The maximum size of all documents in one change, in bytes. They are stored in one log entry.
pub(crate) const CHANGE_MAX: usize = 1 << 20;

/// The longest duration in a document.
const TIME_MAX: Duration = Duration::from_secs(3660 * 24 * 60 * 60);

/// The field that all kinds have.
#[derive(Deserialize)]
struct Head {
    kind: DocumentKind,
}

/// A valid document.
#[derive(Debug, Clone)]
pub(crate) struct Document {
    pub(crate) name: DocumentName,
    /// The original text.
    pub(crate) text: String,
    /// The level of the state from which on all nodes understand it.
    pub(crate) level: u32,
    /// The first part that can have no effect or is probably a mistake, with a correction. New text must have none.
    pub(crate) flaw: Option<String>,
    /// The parts that are valid, but may do less than their author expects.
    pub(crate) warnings: Vec<String>,
    pub(crate) references: References,
    pub(crate) content: DocumentContent,
}

/// All other fields follow from the text.
impl PartialEq for Document {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

/// Why a document is invalid, with the place and a correction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct InvalidDocument(String);

/// A mistake at a place in a document, such as `rules[2].who`.
fn invalid(place: impl Display, reason: impl Display) -> InvalidDocument {
    InvalidDocument(format!("{place}: {reason}"))
}

/// Why a change of documents cannot be made.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Its author has to correct it.
    #[error(transparent)]
    Invalid(#[from] InvalidDocument),
    /// Apply would refuse it.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl ChangeError {
    fn invalid(reason: impl Display) -> Self {
        Self::Invalid(InvalidDocument(reason.to_string()))
    }
}

impl Document {
    /// Reads a document that begins at this line of a file. The first line is 1.
    fn parse(line: usize, text: &str) -> Result<Self, InvalidDocument> {
        if text.len() > DOCUMENT_MAX {
            return Err(InvalidDocument(format!("line {line}: the document has more than {DOCUMENT_MAX} bytes")));
        }
        // Errors should contain the line in the file. So if there is one, the document is read again with empty lines
        // before it.
        Self::read(line, text, text, true)
            .or_else(|_| Self::read(line, &("\n".repeat(line - 1) + text), text, true))
            .or_else(|refusal| match Self::read(line, text, text, false) {
                Ok(document) => Ok(Self { flaw: Some(lookalikes::explained(line, text, refusal).0), ..document }),
                Err(_) => Err(binary_data(line, text).unwrap_or_else(|| lookalikes::explained(line, text, refusal))),
            })
    }

    fn read(line: usize, padded: &str, text: &str, is_new: bool) -> Result<Self, InvalidDocument> {
        let Head { kind } =
            yaml(padded).map_err(|InvalidDocument(reason)| match reason.contains("missing field `kind`") {
                true => InvalidDocument(format!(
                    "line {line}: begin the document with its kind: settings, policy, access, user, robot, issuer, \
                 retention, block, signer, revocations, hook, cluster, follow or scanner. Keep the files of other programs apart \
                 from the documents"
                )),
                false => InvalidDocument(reason),
            })?;
        let at = |invalid: &dyn Display| InvalidDocument(format!("{kind} document at line {line}: {invalid}"));
        let mut level = level::FLOOR;
        let mut references = References::default();
        let mut flaw = None;
        let mut warnings = Vec::new();
        let (name, content) = match kind {
            DocumentKind::Settings => {
                let settings: Settings = yaml(padded)?;
                settings.check(is_new).map_err(|invalid| at(&invalid))?;
                level = settings.level();
                references.define("registry", &settings.registry_names);
                references.define("cache", settings.upstreams.iter().map(|upstream| &upstream.repositories));
                references.repositories = settings.patterns();
                references.files = named_files::of_upstreams(&settings.upstreams);
                (kind.to_string(), DocumentContent::Settings(Box::new(settings.rules())))
            }
            DocumentKind::Policy => {
                let policy = Policy::read(padded, 0, is_new).map_err(|invalid| at(&invalid))?;
                references.clients = policy.signers();
                level = policy.level();
                warnings = policy.warnings();
                (format!("{kind}/{}", policy.name), DocumentContent::Other)
            }
            DocumentKind::Block => {
                let block = Block::parse(padded).map_err(|invalid| at(&invalid))?;
                flaw = block.flaw();
                (format!("{kind}/{}", block.name), DocumentContent::Block(Arc::new(block)))
            }
            DocumentKind::Signer => {
                let signer = Signer::parse(padded).map_err(|invalid| at(&invalid))?;
                references.define("signer", [&signer.name]);
                references
                    .repositories
                    .extend(signer.repository.iter().map(|name| ("repository".into(), name.to_string())));
                flaw = signer.key().and_then(PublicKey::flaw).map(|flaw| format!("key: {flaw}"));
                flaw = flaw.or_else(|| signer.identity()?.flaw());
                (format!("{kind}/{}", signer.name), DocumentContent::Other)
            }
            DocumentKind::Access => {
                let rules = AccessRules::read(padded, is_new).map_err(|invalid| at(&invalid))?;
                references = rules.references();
                let name = rules.1.describe(kind, &mut references);
                (name, DocumentContent::Access(Arc::new(rules)))
            }
            DocumentKind::Retention => {
                let retention = RetentionRules::read(padded, is_new).map_err(|invalid| at(&invalid))?;
                references.repositories = retention.patterns();
                let name = retention.part.describe(kind, &mut references);
                (name, DocumentContent::Retention(Arc::new(retention)))
            }
            DocumentKind::User => {
                let user = User::parse(padded).map_err(|invalid| at(&invalid))?;
                flaw = user.flaw();
                references.define("user", [&user.name]);
                references.define("group", &user.groups);
                (format!("{kind}/{}", user.name), DocumentContent::User(Arc::new(user)))
            }
            DocumentKind::Robot => {
                let robot = Robot::parse(padded).map_err(|invalid| at(&invalid))?;
                references.define("robot", [&robot.name]);
                references.define("group", &robot.groups);
                (format!("{kind}/{}", robot.name), DocumentContent::Robot(Arc::new(robot)))
            }
            DocumentKind::Issuer => {
                let issuer = Issuer::parse(padded).map_err(|invalid| at(&invalid))?;
                let is_discovery = issuer.url.ends_with("/.well-known/openid-configuration");
                flaw = is_discovery.then(|| "url: leave out /.well-known/openid-configuration".to_owned());
                flaw = flaw.or_else(|| issuer.flaw.clone());
                warnings = issuer.warnings();
                references.define("issuer", [&issuer.name]);
                if issuer.login.is_some() {
                    references.define("login", [&issuer.name]);
                }
                references.define("group", issuer.group_names());
                if issuer.groups_claim.is_some() {
                    references.define("groups-claim", [&issuer.name]);
                }
                if issuer.names_by_email() {
                    references.define("email", [&issuer.name]);
                }
                references.files = named_files::of_issuer(&issuer);
                (format!("{kind}/{}", issuer.name), DocumentContent::Issuer(Arc::new(issuer)))
            }
            DocumentKind::Hook => {
                let hook = Hook::parse(padded).map_err(|invalid| at(&invalid))?;
                references.repositories = hook.patterns();
                references.files = named_files::of_hook(&hook);
                (format!("{kind}/{}", hook.name), DocumentContent::Hook(Arc::new(hook)))
            }
            DocumentKind::Cluster => {
                let cluster = ExpectedCluster::parse(padded).map_err(|invalid| at(&invalid))?;
                (format!("{kind}/{}", cluster.name), DocumentContent::Other)
            }
            DocumentKind::Follow => {
                let follow = Follow::parse(padded).map_err(|invalid| at(&invalid))?;
                references.files = named_files::of_follow(&follow);
                (format!("{kind}/{}", follow.name), DocumentContent::Follow(Arc::new(follow)))
            }
            DocumentKind::Revocations => {
                let revocations = Revocations::parse(padded).map_err(|invalid| at(&invalid))?;
                (kind.to_string(), DocumentContent::Revocations(Arc::new(revocations)))
            }
            DocumentKind::Scanner => {
                let keys = ScannerKeys::parse(padded).map_err(|invalid| at(&invalid))?;
                level = keys.level();
                (kind.to_string(), DocumentContent::Scanner(Arc::new(keys)))
            }
            DocumentKind::Unknown => return Err(at(&"this release does not know its kind")),
        };
        let name: DocumentName = name.parse().map_err(|invalid| InvalidDocument(format!("line {line}: {invalid}")))?;
        warnings.extend(pattern_warnings::of(kind, text));
        warnings.extend(lookalikes::warnings(text));
        let flaw = flaw.or_else(|| spelling::flaw(text)).map(|flaw| at(&flaw).0);
        Ok(Self { name, text: text.to_owned(), level, flaw, warnings, references, content })
    }

    /// This document with the text that a merge has made of it. What was found in its author's text stays.
    pub(crate) fn rewritten(self, text: String) -> Result<Self, InvalidDocument> {
        if text == self.text {
            return Ok(self);
        }
        let Self { name, content, .. } = Self::parse(1, &text)?;
        Ok(Self { name, text, content, ..self })
    }

    /// Whether it is a robot that belongs to a team.
    pub(crate) fn is_team_robot(&self) -> bool {
        self.content.team().is_some()
    }

    /// Whether it is a policy that names this signer.
    pub(crate) fn needs_signer(&self, name: &str) -> bool {
        self.references.clients.iter().any(|(_, named)| named.strip_prefix("signer:") == Some(name))
    }

    /// Whether this is another text again, apart from empty lines and lines with comments.
    pub(crate) fn repeats(&self, other: &str) -> bool {
        let lines = |text| str::split(text, ['\r', '\n', BOM]).filter(|line| is_content(line));
        lines(&self.text).eq(lines(other))
    }
}

/// Reads YAML or JSON.
///
/// # Errors
/// The text is invalid. The message contains the line.
pub(crate) fn yaml<T: for<'de> Deserialize<'de>>(text: &str) -> Result<T, InvalidDocument> {
    syntax::yaml(text).map_err(InvalidDocument)
}

/// The error for a text with control characters. That of the parser would repeat one, which may be part of a key.
fn binary_data(first_line: usize, text: &str) -> Option<InvalidDocument> {
    let is_binary =
        |line: &str| line.contains(|letter: char| letter.is_ascii_control() && !letter.is_ascii_whitespace());
    let line = first_line + text.lines().position(is_binary)?;
    Some(InvalidDocument(format!("line {line} contains binary data: remove it, or convert it to text such as PEM")))
}

/// Reads all documents in a new text, and refuses flaws. They are separated by `---` lines.
pub(crate) fn parse_all(text: &str) -> Result<Vec<Document>, InvalidDocument> {
    let documents = parse_stored(text)?;
    match documents.iter().find_map(|document| document.flaw.clone()) {
        Some(flaw) => Err(InvalidDocument(flaw)),
        None => Ok(documents),
    }
}

/// As [`parse_all`], for a text that may have been in force before. The caller decides about [`Document::flaw`].
pub(crate) fn parse_stored(text: &str) -> Result<Vec<Document>, InvalidDocument> {
    let documents = split(text).into_iter().map(|(line, text)| Document::parse(line, &text));
    let mut documents = documents.collect::<Result<Vec<_>, _>>()?;
    named_once(&documents)?;
    compare_references(&mut documents);
    Ok(documents)
}

/// Checks documents from several places as one set.
pub(crate) fn combined(mut documents: Vec<Document>) -> Result<Vec<Document>, InvalidDocument> {
    named_once(&documents)?;
    compare_references(&mut documents);
    Ok(documents)
}

/// Adds the flaws that documents only show together.
fn compare_references(documents: &mut [Document]) {
    let defined = Defined::by(documents.iter().map(|document| &document.references));
    for document in documents.iter_mut().filter(|document| document.flaw.is_none()) {
        document.flaw = defined.flaw(&document.references).map(|flaw| format!("{}: {flaw}", document.name));
    }
}

fn named_once(documents: &[Document]) -> Result<(), InvalidDocument> {
    let mut names = BTreeSet::new();
    match documents.iter().find(|document| !names.insert(&document.name)) {
        Some(Document { name, .. }) => {
            Err(InvalidDocument(format!("there are two documents named {name}: {}", advice_for_two(name))))
        }
        None => Ok(()),
    }
}

/// What to do about two documents with this name. Removing one could drop the rules that keep somebody's images.
fn advice_for_two(name: &DocumentName) -> &'static str {
    match name.kind() {
        DocumentKind::Settings | DocumentKind::Revocations | DocumentKind::Scanner => "merge them into one",
        DocumentKind::Access | DocumentKind::Retention => {
            "merge them into one, or give one a `name` that the default document lists in `delegations`"
        }
        _ => "merge them into one, or rename one",
    }
}

fn check_time(place: impl Display, time: Duration) -> Result<(), InvalidDocument> {
    match (Duration::from_secs(1)..=TIME_MAX).contains(&time) {
        true => Ok(()),
        false => Err(InvalidDocument(format!("{place}: must be between 1s and 10 years"))),
    }
}

/// The patterns for repositories in a list of rules, each after its place.
fn numbered<T>(list: &str, rules: &[T], pattern: fn(&T) -> &String) -> Vec<(String, String)> {
    (0..).zip(rules).map(|(number, rule)| (format!("{list}[{number}].repositories"), pattern(rule).clone())).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::files::read;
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
        assert_eq!(found[0].text, format!("# ours\n{SETTINGS}"));
        assert_eq!(found[1].text, format!("# why\n{POLICY}"));
        let rules = |documents: Vec<Document>| match &documents[0].content {
            DocumentContent::Settings(rules) => rules.clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(rules(found.clone()).history_ms, 60_000);
        assert_eq!(parse_all(&join(found.iter().map(|document| document.text.clone()))).unwrap(), found);
        let json = r#"{"kind":"settings","history":"1m"}"#;
        assert_eq!(rules(parse_all(json).unwrap()), rules(found));
    }

    #[test]
    fn what_is_not_valid_is_refused_with_its_document_its_line_and_what_to_do() {
        for (text, said) in [
            (format!("{SETTINGS}---\nname: prod\n"), "line 4: begin the document with its kind: "),
            (
                format!("{SETTINGS}---\nkind: polcy\n"),
                "`polcy`, expected one of settings, policy, access, user, robot, issuer, retention, block, signer, revocations, hook, cluster, follow, scanner at line 4",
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
        put(".gitlab-ci.yml", "stages: [test]");
        let found = read(folder.path()).expect("two documents");
        assert_eq!(found.len(), 2);
        assert_eq!(read(&folder.path().join("b.yaml")).expect("two documents"), found);
        put("a.yaml", SETTINGS);
        let refused = format!("{:#}", read(folder.path()).expect_err("two of one name"));
        assert!(
            ["two documents named settings/default", "a.yaml", "b.yaml"].iter().all(|part| refused.contains(part)),
            "{refused}"
        );
        put("a.yaml", "kind: settings\nrule: []\n");
        let refused = format!("{:#}", read(folder.path()).expect_err("an unknown field"));
        assert!(refused.contains("a.yaml") && refused.contains("rule"), "{refused}");
        assert!(read(&folder.path().join("absent")).is_err());
    }

    #[test]
    fn the_documents_of_the_documentation_are_valid() {
        let mut kinds = BTreeSet::new();
        for page in
            ["docs", "docs/install", "docs/reference"].into_iter().flat_map(|folder| std::fs::read_dir(folder).unwrap())
        {
            let page = page.unwrap().path();
            // Folders and pictures have no text.
            let text = std::fs::read_to_string(&page).unwrap_or_default();
            let blocks = text.split("```yaml\n").skip(1).filter_map(|rest| rest.split("```").next());
            // The kinds of Kubernetes begin with a capital.
            let is_ours = |line: &str| line.strip_prefix("kind: ").is_some_and(|it| it.starts_with(char::is_lowercase));
            for block in blocks.filter(|block| block.lines().any(is_ours)) {
                let documents = parse_all(block).unwrap_or_else(|error| panic!("{}: {error}", page.display()));
                kinds.extend(documents.iter().map(|document| document.name.kind_text().to_owned()));
            }
        }
        assert_eq!(kinds.len(), schema::kinds().len(), "each kind needs an example");
        assert_eq!(read(Path::new("deploy/admission/policies")).expect("a policy").len(), 1);
    }
}
