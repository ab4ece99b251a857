//! Documents that are declared in one place, such as a directory in Git, and disappear when they are removed there.
//!
//! A comment in each stored document names its source. So earlier releases and backups keep it, and a version that is applied from
//! elsewhere has none.

use std::collections::BTreeSet;

use flotilla_raft::{DocumentName, Registry};
use flotilla_storage::StorageError;

use super::account::{Robot, RobotToken, User, is_account};
use super::block::Block;
use super::revocations::{Revocations, fingerprint};
use super::{DOCUMENT_MAX, Document, InvalidDocument};

/// The longest name of a source, in bytes.
const NAME_MAX: usize = 500;

/// The beginning of the comment that names a source.
const MARK: &str = "# flotilla: the source of ";

/// A place where documents are declared.
#[derive(Debug, Clone)]
pub(crate) struct DocumentSource(String);

/// What to change so that the documents of a source are those that it declares.
#[derive(Default)]
pub(crate) struct SyncPlan {
    pub(crate) put: Vec<Document>,
    pub(crate) deleted: Vec<DocumentName>,
    pub(crate) warnings: Vec<SyncWarning>,
    /// The document that remembers the declared tokens and passwords, if some are new.
    pub(crate) revocations: Option<Document>,
}

/// Something unexpected about a declared document.
pub(crate) struct SyncWarning {
    pub(crate) document: DocumentName,
    pub(crate) reason: String,
    /// The text that is stored instead of the declared one.
    pub(crate) text: Option<String>,
}

/// Why there is no plan.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SyncError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("{0}")]
    Refused(String),
}

impl From<InvalidDocument> for SyncError {
    fn from(invalid: InvalidDocument) -> Self {
        Self::Refused(invalid.0)
    }
}

impl From<anyhow::Error> for SyncError {
    fn from(error: anyhow::Error) -> Self {
        Self::Refused(error.to_string())
    }
}

/// The text to store instead of a declared one, or `None` to leave the document as it is, and the reason.
type Override = (Option<String>, &'static str);

impl DocumentSource {
    /// # Errors
    /// The name would not fit into a comment.
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let is_valid = (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && crate::escape::line(name) == name;
        is_valid.then(|| Self(name.to_owned())).ok_or_else(|| format!("a source is one line of 1 to {NAME_MAX} bytes"))
    }

    /// Compares the declared documents with those in force. Blocks.
    ///
    /// # Errors
    /// A document cannot come from a source.
    pub(crate) fn plan(&self, registry: &Registry, declared: Vec<Document>) -> Result<SyncPlan, SyncError> {
        let mut plan = SyncPlan::default();
        let names = BTreeSet::from_iter(declared.iter().map(|document| &document.name));
        for name in registry.document_names()?.into_iter().filter(|name| !names.contains(name) && has_source(name)) {
            if source_of(registry, &name)?.as_ref() == Some(&self.0) {
                plan.deleted.push(name);
            }
        }
        let known = match text_in_force(registry, &"revocations".parse().expect("a valid name"))? {
            Some(text) if names.iter().copied().any(is_account) => Revocations::parse(&text)?,
            _ => Revocations::default(),
        };
        let credentials = Vec::from_iter(declared.iter().flat_map(|it| fingerprints(it.name.kind(), &it.text)));
        for mut document in declared {
            let name = document.name.clone();
            let mut warn = |reason, text| plan.warnings.push(SyncWarning { document: name.clone(), reason, text });
            if let Some((text, reason)) = overridden(registry, &document, &known)? {
                warn(reason.to_owned(), text.clone());
                let Some(text) = text else { continue };
                document = Document::parse(1, &text)?;
            }
            if let Some(other) = source_of(registry, &name)?.filter(|other| *other != self.0) {
                warn(format!("it came from the source {other} before: declare it in only one of them"), None);
            }
            if has_source(&name) {
                document.text = format!("{}{}{}\n", without_source(&document.text), comment(&name), self.0);
            }
            if document.text.len() > DOCUMENT_MAX {
                return Err(SyncError::Refused(format!("{name} has no room for the name of its source: shorten it")));
            }
            plan.put.push(document);
        }
        plan.revocations = known.text_declaring(&credentials)?.map(|text| Document::parse(1, &text)).transpose()?;
        Ok(plan)
    }
}

/// Whether a document can belong to a source, and be deleted with it.
fn has_source(name: &DocumentName) -> bool {
    !matches!(name.kind(), "block" | "revocations")
}

/// What precedes the source. It has the name of the document, so that a copy under another name belongs to no source.
fn comment(name: &DocumentName) -> String {
    format!("{MARK}{name} is ")
}

fn source_of(registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
    let (text, comment) = (text_in_force(registry, name)?.unwrap_or_default(), comment(name));
    Ok(text.lines().find_map(|line| line.strip_prefix(&comment)).map(str::to_owned))
}

fn text_in_force(registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
    Ok(registry.document_version(name, None)?.and_then(|(_, version)| version.text))
}

/// The text of a document without the comment that names its source.
pub(crate) fn without_source(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(MARK)).collect()
}

/// A new text for a document, with the comment that names the source of the former one.
pub(crate) fn keeping_source(text: &str, former: &str) -> String {
    let comment = former.lines().find(|line| line.starts_with(MARK));
    comment.map_or_else(|| text.to_owned(), |comment| format!("{}{comment}\n", without_source(text)))
}

/// A warning if a document of a backup has a token or a password that its account here has lost. Blocks.
///
/// # Errors
/// The data is damaged.
pub(crate) fn revived(registry: &Registry, document: &Document) -> Result<Option<String>, StorageError> {
    let name = &document.name;
    let Some((revision, version)) = registry.document_version(name, None)?.filter(|_| is_account(name)) else {
        return Ok(None);
    };
    let valid = fingerprints(name.kind(), version.text.as_deref().unwrap_or_default());
    let is_revived = fingerprints(name.kind(), &document.text).iter().any(|one| !valid.contains(one));
    Ok(is_revived.then(|| match version.text {
        Some(_) => format!("its token or password in the backup has replaced a newer one; `flotilla rollback {name} --to {revision}` undoes that"),
        None => format!("it had been deleted, and can log in again; `flotilla delete {name}` undoes that"),
    }))
}

/// Whether a text is the explicit form of "no documents". An empty one is more likely a mistake.
pub(crate) fn is_empty_list(text: &str) -> bool {
    super::yaml::<serde_json::Value>(text).is_ok_and(|value| value.as_array().is_some_and(Vec::is_empty))
}

/// What was done in an emergency must outlast a source that does not know about it yet.
fn overridden(registry: &Registry, document: &Document, known: &Revocations) -> Result<Option<Override>, SyncError> {
    let Document { name, text, .. } = document;
    match (name.kind(), text_in_force(registry, name)?) {
        ("revocations", _) => {
            Err(SyncError::Refused("remove the document revocations: `flotilla user revoke` keeps it".into()))
        }
        ("block", Some(current)) => of_block(&Block::parse(text)?, &Block::parse(&current)?),
        ("robot", current) => of_robot(text, current.as_deref(), &revoked(registry, document, known)?),
        ("user", current) if !revoked(registry, document, known)?.is_empty() => {
            let current = current.map(|current| User::parse(&current)).transpose()?;
            let text = current.map(|current| User::with_password(text, current.password)).transpose()?;
            Ok(Some((text, "a former password is not restored")))
        }
        _ => Ok(None),
    }
}

/// The fingerprints of the declared tokens or passwords that an account once had, and no longer has.
fn revoked(registry: &Registry, declared: &Document, known: &Revocations) -> Result<Vec<String>, StorageError> {
    let Document { name, text, .. } = declared;
    let of = |text: Option<String>| fingerprints(name.kind(), &text.unwrap_or_default());
    let (mut found, valid) = (fingerprints(name.kind(), text), of(text_in_force(registry, name)?));
    found.retain(|fingerprint| !valid.contains(fingerprint));
    let (mut former, mut before) = (Vec::new(), None);
    while !found.is_empty()
        && let Some((revision, version)) = registry.document_version(name, before)?
    {
        before = Some(revision);
        former.extend(of(version.text));
    }
    found.retain(|fingerprint| known.was_declared(fingerprint) || former.contains(fingerprint));
    Ok(found)
}

/// Those of the tokens or the password in a document.
fn fingerprints(kind: &str, text: &str) -> Vec<String> {
    let found = match kind {
        "robot" => Robot::parse(text).map(|it| it.tokens.iter().map(|token| of_token(&it.name, token)).collect()),
        "user" => User::parse(text).map(|user| vec![fingerprint(&user.name, user.password.as_bytes())]),
        _ => Ok(Vec::new()),
    };
    found.unwrap_or_default()
}

fn of_token(robot: &str, token: &RobotToken) -> String {
    fingerprint(robot, &token.hash().unwrap_or_default())
}

fn of_block(declared: &Block, current: &Block) -> Result<Option<Override>, SyncError> {
    if declared.includes(current) {
        Ok(None)
    } else if current.includes(declared) {
        Ok(Some((None, "the block in force stops more, so it stays; `flotilla unblock` lifts it")))
    } else {
        let name = &declared.name;
        Err(SyncError::Refused(format!(
            "block/{name} lacks a part of the block in force: add what `flotilla get block/{name}` prints, or rename it"
        )))
    }
}

fn of_robot(text: &str, current: Option<&str>, revoked: &[String]) -> Result<Option<Override>, SyncError> {
    if revoked.is_empty() {
        return Ok(None);
    }
    let reason = "a revoked token is not restored: declare a new one with `flotilla robot add --print`";
    let mut robot = Robot::parse(text)?;
    robot.tokens.retain(|token| !revoked.contains(&of_token(&robot.name, token)));
    if robot.tokens.is_empty() {
        let Some(current) = current else { return Ok(Some((None, reason))) };
        robot.tokens = Robot::parse(current)?.tokens;
    }
    Ok(Some((Some(serde_saphyr::to_string(&robot).map_err(anyhow::Error::from)?), reason)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn robot(tokens: &str) -> String {
        let tokens =
            Vec::from_iter(tokens.chars().map(|digit| format!("{{sha256: '{}'}}", digit.to_string().repeat(64))));
        format!("{{kind: robot, name: ci, tokens: [{}]}}", tokens.join(", "))
    }

    #[test]
    fn a_robot_keeps_its_tokens_if_all_declared_ones_are_revoked() {
        for (declared, current, revoked, wanted) in [
            ("b", Some("a"), "", Some("b")),
            ("a", Some("bc"), "a", Some("bc")),
            ("A", Some("b"), "a", Some("b")),
            ("ad", Some("b"), "a", Some("d")),
            ("a", None, "a", None),
        ] {
            let (text, current, revoked) =
                (robot(declared), current.map(robot), fingerprints("robot", &robot(revoked)));
            let stored = of_robot(&text, current.as_deref(), &revoked).unwrap().map_or(Some(text), |(text, _)| text);
            let digits =
                |text: String| String::from_iter(Robot::parse(&text).unwrap().tokens.iter().map(|it| &it.sha256[..1]));
            assert_eq!(stored.map(digits).as_deref(), wanted, "{declared} {current:?}");
        }
    }

    #[test]
    fn only_an_explicit_list_means_no_documents() {
        assert!(is_empty_list("[]\n") && is_empty_list("# none\n[ ]"));
        assert!(["", "\n", "# []", "null", "{}", "[a]"].iter().all(|text| !is_empty_list(text)));
    }
}
