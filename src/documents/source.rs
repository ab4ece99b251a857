//! Documents that are declared in one place, such as a directory in Git, and disappear when they are removed there.
//!
//! A comment in each stored document names its source. So backups keep it, and a version that is applied from
//! elsewhere has none.

use std::collections::BTreeSet;

use flotilla_raft::{DocumentKind, DocumentName, Registry, Sharing};
use flotilla_storage::StorageError;

use super::account::secrets_in;
use super::block::Block;
use super::{ChangeError, DOCUMENT_MAX, Document};

/// The longest name of a source, in bytes.
const NAME_MAX: usize = 500;

/// The beginning of the comments about a source.
pub(super) const SOURCE_COMMENT: &str = "# flotilla: the source of ";

/// What follows the name of a source in a copy. A source of this site with the same name may have other documents.
const ELSEWHERE: &str = " at another site";

/// The source of the chart's documents. The nodes and the chart's job share it, so each can prune what the other has applied.
pub(crate) const CHART_SOURCE: &str = "helm";

/// A place where documents are declared.
#[derive(Debug, Clone)]
pub(crate) struct DocumentSource(String);

/// What to change so that the documents of a source are those that it declares.
#[derive(Default)]
pub(crate) struct SyncPlan {
    pub(crate) put: Vec<Document>,
    pub(crate) deleted: Vec<DocumentName>,
    pub(crate) warnings: Vec<SyncWarning>,
    /// The accounts in `put` that are only a new name for one in `deleted`.
    pub(super) renamed: BTreeSet<DocumentName>,
}

/// Something unexpected about a declared document.
pub(crate) struct SyncWarning {
    pub(crate) document: DocumentName,
    pub(crate) reason: String,
}

impl DocumentSource {
    /// The source with this name. The login of a URL is left out.
    pub(crate) fn new(given: &str) -> Result<Self, String> {
        let name = name_without_login(given);
        if name.is_empty() {
            return Err(
                "the name of the source is empty: if it comes from a variable, check that this is set".to_owned()
            );
        }
        let text = name.as_str();
        let is_valid =
            (1..=NAME_MAX).contains(&text.len()) && text.trim() == text && crate::values::escape::line(text) == text;
        if is_valid { Ok(Self(name)) } else { Err(format!("a source is one line of 1 to {NAME_MAX} bytes")) }
    }

    pub(crate) fn name(&self) -> &str {
        &self.0
    }

    /// Compares the declared documents with those in force. `is_copy` says which are being copied from another site. Does blocking I/O.
    pub(crate) fn plan(
        &self,
        registry: &Registry,
        declared: Vec<Document>,
        is_copy: impl Fn(&DocumentName) -> bool,
    ) -> Result<SyncPlan, ChangeError> {
        let mut plan = SyncPlan::default();
        let names = BTreeSet::from_iter(declared.iter().map(|document| &document.name));
        for name in registry.document_names()?.into_iter().filter(|name| !names.contains(name) && has_source(name)) {
            match source_of(registry, &name)? {
                Some(source) if source == self.0 => plan.deleted.push(name),
                Some(source) if source.strip_suffix(ELSEWHERE) == Some(&self.0) && !is_copy(&name) => {
                    let reason = format!("it stays, because it came from {source}: declare it here, or delete it");
                    plan.warnings.push(SyncWarning { document: name, reason });
                }
                _ => {}
            }
        }
        for mut document in declared {
            let name = document.name.clone();
            if let Some(reason) = reason_to_skip(registry, &document)? {
                plan.warnings.push(SyncWarning { document: name, reason: reason.to_owned() });
                continue;
            }
            if has_source(&name) {
                document.text = format!("{}{}{}\n", without_source(&document.text), comment(&name), self.0);
            }
            if document.text.len() > DOCUMENT_MAX {
                return Err(ChangeError::invalid(format!("{name} has no room for the name of its source: shorten it")));
            }
            plan.put.push(document);
        }
        plan.renamed = renamed(registry, &plan)?;
        Ok(plan)
    }
}

/// The name of a source without the login of its URL, which may be the token of a job. An `@` in the path is part of the name.
pub(crate) fn name_without_login(name: &str) -> String {
    let Some((scheme, address)) = name.split_once("://") else { return name.to_owned() };
    let (authority, rest) = address.split_at(address.find(['/', ' ']).unwrap_or(address.len()));
    match authority.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}://{host}{rest}"),
        None => name.to_owned(),
    }
}

/// The declared accounts that take a password or token over from one that is deleted. Does blocking I/O.
fn renamed(registry: &Registry, plan: &SyncPlan) -> Result<BTreeSet<DocumentName>, StorageError> {
    let mut freed = BTreeSet::new();
    for name in &plan.deleted {
        let secrets = secrets_in(name, &text_in_force(registry, name)?.unwrap_or_default());
        freed.extend(secrets.into_iter().flatten().map(|secret| secret.plain));
    }
    let takes_over = |document: &&Document| {
        document.content.secrets().into_iter().flatten().any(|secret| freed.contains(&secret.plain))
    };
    Ok(plan.put.iter().filter(takes_over).map(|document| document.name.clone()).collect())
}

/// Whether a document can belong to a source, and be deleted with it.
pub(crate) fn has_source(name: &DocumentName) -> bool {
    name.sharing() != Sharing::GrowOnly
}

/// What precedes the source. It has the name of the document, so that a copy under another name belongs to no source.
fn comment(name: &DocumentName) -> String {
    format!("{SOURCE_COMMENT}{name} is ")
}

fn source_of(registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
    Ok(source_in(name, &text_in_force(registry, name)?.unwrap_or_default()))
}

/// The name that a source has at its own site.
pub(super) fn original(source: &str) -> &str {
    source.strip_suffix(ELSEWHERE).unwrap_or(source)
}

/// The source of a document, at whichever site that is.
pub(crate) fn original_source_in(name: &DocumentName, text: &str) -> Option<String> {
    source_in(name, text).map(|source| original(&source).to_owned())
}

/// The text of a document for another site. A run from Git there only prunes it once it has declared it.
pub(crate) fn for_another_site(name: &DocumentName, text: String) -> String {
    let Some(source) = original_source_in(name, &text) else { return text };
    let bare = without_source(&text);
    let marked = format!("{bare}{}{source}{ELSEWHERE}\n", comment(name));
    if marked.len() <= DOCUMENT_MAX { marked } else { bare }
}

/// The source that the text of a document names. Earlier releases have stored it with its login.
pub(crate) fn source_in(name: &DocumentName, text: &str) -> Option<String> {
    let comment = comment(name);
    text.lines().find_map(|line| line.strip_prefix(&comment)).map(name_without_login)
}

/// The current text of a document; `None` if it does not exist.
pub(super) fn text_in_force(registry: &Registry, name: &DocumentName) -> Result<Option<String>, StorageError> {
    Ok(registry.document_version(name, None)?.and_then(|(_, version)| version.text))
}

/// The text of a document without the comments about its source.
pub(crate) fn without_source(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(SOURCE_COMMENT)).collect()
}

/// A new text for a document, with the comments about the source of the former one.
pub(crate) fn keeping_source(text: &str, former: &str) -> String {
    let comments = Vec::from_iter(former.lines().filter(|line| line.starts_with(SOURCE_COMMENT)));
    if comments.is_empty() {
        return text.to_owned();
    }
    format!("{}{}\n", without_source(text), comments.join("\n"))
}

/// Whether a text is the explicit form of "no documents". An empty one is more likely a mistake.
pub(crate) fn is_empty_list(text: &str) -> bool {
    super::yaml::<serde_json::Value>(text).is_ok_and(|value| value.as_array().is_some_and(Vec::is_empty))
}

/// What was done in an emergency must outlast a source that does not know about it yet.
fn reason_to_skip(registry: &Registry, document: &Document) -> Result<Option<&'static str>, ChangeError> {
    let Document { name, content, .. } = document;
    let current = text_in_force(registry, name)?;
    if let (Some(declared), Some(current)) = (content.block(), &current) {
        return of_block(declared, &Block::parse(current)?);
    }
    match (name.kind(), current) {
        (DocumentKind::Revocations, _) => {
            Err(ChangeError::invalid("remove the document revocations: `flotilla user revoke` keeps it"))
        }
        (DocumentKind::Scanner, Some(current)) if !document.repeats(&current) => {
            Ok(Some("the scanner's keys stay as they are; remove this document from the source"))
        }
        _ => Ok(None),
    }
}

fn of_block(declared: &Block, current: &Block) -> Result<Option<&'static str>, ChangeError> {
    if declared.includes(current) {
        Ok(None)
    } else if current.includes(declared) {
        Ok(Some("the active block stops more, so it stays; `flotilla unblock` lifts it"))
    } else {
        let name = &declared.name;
        Err(ChangeError::invalid(format!(
            "block/{name} lacks a part of the active block: add what `flotilla get block/{name}` prints, or rename it"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_only_loses_the_login_of_its_url() {
        for given in ["https://git.example/a@main", "https://job:hunter2@git.example/a@main"] {
            assert_eq!(DocumentSource::new(given).unwrap().name(), "https://git.example/a@main");
        }
        for name in ["acme/a@main", "git@git.example:acme/a", "https://git.example for team@acme"] {
            assert_eq!(name_without_login(name), name);
        }
    }

    #[test]
    fn only_an_explicit_list_means_no_documents() {
        assert!(is_empty_list("[]\n") && is_empty_list("# none\n[ ]"));
        assert!(["", "\n", "# []", "null", "{}", "[a]"].iter().all(|text| !is_empty_list(text)));
    }
}
