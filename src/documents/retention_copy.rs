//! The copy of a team's retention document at a second site. A comment says for which repositories it counts, so that
//! backups keep this.

use flotilla_raft::Registry;
use flotilla_raft::second_site::FollowScope;
use flotilla_storage::StorageError;

use super::Document;
use super::delegation::is_retention;
use super::source::{text_in_force, without_source};

const MARK: &str = "# flotilla: copied from another site for ";

/// The repositories for which a copy counts; `None` if the document is this site's own.
pub(crate) fn scope_of(text: &str) -> Option<FollowScope> {
    let patterns = text.lines().find_map(|line| line.strip_prefix(MARK))?;
    Some(FollowScope(patterns.split(',').map(|pattern| pattern.trim().to_owned()).collect()))
}

/// A document without the comments that say where it comes from.
pub(crate) fn bare(text: &str) -> String {
    format!("{}\n", without_mark(&without_source(text)).trim_end())
}

/// The text of a copy that counts for some repositories.
pub(crate) fn marked(text: &str, scope: &FollowScope) -> String {
    format!("{}\n{MARK}{}\n", without_mark(text).trim_end(), scope.0.join(","))
}

/// Makes the retention documents that somebody applies this site's own, even if they began as copies.
pub(crate) fn adopt(documents: &mut [Document]) {
    for document in documents.iter_mut().filter(|document| is_retention(&document.name)) {
        document.text = without_mark(&document.text);
    }
}

/// Warns about a document that takes the place of a different copy. Does blocking I/O.
pub(crate) fn replacement_warning(registry: &Registry, document: &Document) -> Result<Option<String>, StorageError> {
    if !is_retention(&document.name) {
        return Ok(None);
    }
    let current = text_in_force(registry, &document.name)?.unwrap_or_default();
    if scope_of(&current).is_none() || bare(&current) == bare(&document.text) {
        return Ok(None);
    }
    let warning = "this replaces the copy from another site, whose own rules count while it leads: apply it there, too";
    Ok(Some(warning.to_owned()))
}

fn without_mark(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(MARK)).collect()
}
