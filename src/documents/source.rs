//! Documents that are declared in one place, such as a directory in Git, and disappear when they are removed there.
//!
//! A comment in each stored document names its source. So earlier releases and backups keep it, and a version that is applied from
//! elsewhere has none.

use std::collections::BTreeSet;

use flotilla_raft::{DocumentName, Registry};
use flotilla_storage::StorageError;

use super::account::{Robot, User};
use super::block::Block;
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
    /// The documents that are not applied as they are declared, with the reason.
    pub(crate) warnings: Vec<(DocumentName, String)>,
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

/// The text to store instead of a declared one, or `None` to leave the document as it is, and the reason.
type Override = (Option<String>, &'static str);

impl DocumentSource {
    /// # Errors
    /// The name would not fit into a comment.
    pub(crate) fn new(name: &str) -> Result<Self, String> {
        let is_valid = (1..=NAME_MAX).contains(&name.len()) && name.trim() == name && crate::escape::line(name) == name;
        is_valid.then(|| Self(name.to_owned())).ok_or_else(|| format!("a source is one line of 1 to {NAME_MAX} bytes"))
    }

    /// With the name of the document, so that a copy under another name does not belong to the source.
    fn comment(&self, name: &DocumentName) -> String {
        format!("{MARK}{name} is {}", self.0)
    }

    /// Compares the declared documents with those in force. Blocks.
    ///
    /// # Errors
    /// A document cannot come from a source.
    pub(crate) fn plan(&self, registry: &Registry, declared: Vec<Document>) -> Result<SyncPlan, SyncError> {
        let mut plan = SyncPlan::default();
        let names = BTreeSet::from_iter(declared.iter().map(|document| &document.name));
        for name in registry.document_names()? {
            let is_own = |text: &str| text.lines().any(|line| line == self.comment(&name));
            let may_go = !names.contains(&name) && !matches!(name.kind(), "block" | "revocations");
            if may_go
                && registry.document_version(&name, None)?.and_then(|(_, it)| it.text).is_some_and(|it| is_own(&it))
            {
                plan.deleted.push(name);
            }
        }
        for mut document in declared {
            let name = document.name.clone();
            if let Some((text, reason)) = overridden(registry, &document)? {
                plan.warnings.push((name.clone(), reason.to_owned()));
                let Some(text) = text else { continue };
                document = Document::parse(1, &text)?;
            }
            document.text = format!("{}{}\n", without_source(&document.text), self.comment(&name));
            if document.text.len() > DOCUMENT_MAX {
                return Err(SyncError::Refused(format!("{name} has no room for the name of its source: shorten it")));
            }
            plan.put.push(document);
        }
        Ok(plan)
    }
}

/// The text of a document without the comment that names its source.
pub(crate) fn without_source(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(MARK)).collect()
}

/// Whether a text is the explicit form of "no documents". An empty one is more likely a mistake.
pub(crate) fn is_empty_list(text: &str) -> bool {
    super::yaml::<serde_json::Value>(text).is_ok_and(|value| value.as_array().is_some_and(Vec::is_empty))
}

/// What was done in an emergency must outlast a source that does not know about it yet.
fn overridden(registry: &Registry, document: &Document) -> Result<Option<Override>, SyncError> {
    let versions = || {
        let (mut texts, mut before) = (Vec::new(), None);
        while let Some((revision, version)) = registry.document_version(&document.name, before)? {
            before = Some(revision);
            texts.push(version.text);
        }
        Ok::<_, StorageError>(texts)
    };
    match document.name.kind() {
        "revocations" => {
            Err(SyncError::Refused("remove the document revocations: `flotilla user revoke` keeps it".into()))
        }
        "block" => match registry.document_version(&document.name, None)?.and_then(|(_, version)| version.text) {
            Some(text) => of_block(&Block::parse(&document.text)?, &Block::parse(&text)?),
            None => Ok(None),
        },
        "robot" => of_robot(&document.text, &versions()?),
        "user" => of_user(&document.text, &versions()?),
        _ => Ok(None),
    }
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

/// `versions` begin with the newest, and are `None` for a deletion.
fn of_robot(text: &str, versions: &[Option<String>]) -> Result<Option<Override>, SyncError> {
    let tokens =
        |text: &Option<String>| text.as_ref().and_then(|text| Robot::parse(text).ok()).map(|robot| robot.tokens);
    let current = versions.first().and_then(tokens);
    let former = BTreeSet::from_iter(versions.iter().filter_map(tokens).flatten().map(|token| token.hash()));
    let mut robot = Robot::parse(text)?;
    let count = robot.tokens.len();
    robot.tokens.retain(|token| {
        !former.contains(&token.hash()) || current.iter().flatten().any(|valid| valid.hash() == token.hash())
    });
    if robot.tokens.len() == count {
        return Ok(None);
    }
    let reason = "a revoked token is not restored: declare a new one with `flotilla robot add --print`";
    if robot.tokens.is_empty() {
        let Some(current) = current else { return Ok(Some((None, reason))) };
        robot.tokens = current;
    }
    let text = serde_saphyr::to_string(&robot).map_err(|error| SyncError::Refused(error.to_string()))?;
    Ok(Some((Some(text), reason)))
}

fn of_user(text: &str, versions: &[Option<String>]) -> Result<Option<Override>, SyncError> {
    let password =
        |text: &Option<String>| text.as_ref().and_then(|text| User::parse(text).ok()).map(|user| user.password);
    let (declared, current) = (User::parse(text)?.password, versions.first().and_then(password));
    if current.as_ref() == Some(&declared) || !versions.iter().filter_map(password).any(|former| former == declared) {
        return Ok(None);
    }
    let text = current.map(|current| User::with_password(text, current)).transpose();
    let text = text.map_err(|error| SyncError::Refused(error.to_string()))?;
    Ok(Some((text, "a former password is not restored")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn robot(tokens: &str) -> Option<String> {
        let tokens =
            Vec::from_iter(tokens.chars().map(|digit| format!("{{sha256: '{}'}}", digit.to_string().repeat(64))));
        Some(format!("{{kind: robot, name: ci, tokens: [{}]}}", tokens.join(", ")))
    }

    #[test]
    fn a_token_that_was_removed_never_returns() {
        for (declared, versions, wanted) in [
            ("a", vec![], Some("a")),
            ("b", vec![robot("a")], Some("b")),
            ("a", vec![robot("ab"), robot("a")], Some("a")),
            ("a", vec![robot("bc"), robot("ab"), robot("a")], Some("bc")),
            ("A", vec![robot("b"), robot("a")], Some("b")),
            ("ad", vec![robot("b"), robot("a")], Some("d")),
            ("a", vec![None, robot("a")], None),
            ("b", vec![None, robot("a")], Some("b")),
        ] {
            let text = robot(declared).unwrap();
            let stored = of_robot(&text, &versions).unwrap().map_or(Some(text), |(text, _)| text);
            let digits =
                |text: String| String::from_iter(Robot::parse(&text).unwrap().tokens.iter().map(|it| &it.sha256[..1]));
            assert_eq!(stored.map(digits).as_deref(), wanted, "{declared} {versions:?}");
        }
    }

    #[test]
    fn only_an_explicit_list_means_no_documents() {
        assert!(is_empty_list("[]\n") && is_empty_list("# none\n[ ]"));
        assert!(["", "\n", "# []", "null", "{}", "[a]"].iter().all(|text| !is_empty_list(text)));
    }
}
