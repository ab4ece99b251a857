//! Warnings for a run that takes documents over from another source, or from none. What else came from there is not deleted, and
//! nobody would notice a robot that has left Git and still works.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use flotilla_raft::{DocumentName, Registry};
use flotilla_storage::StorageError;

use super::Document;
use super::source::{CHART_SOURCE, SyncWarning, has_source, original, source_in, text_in_force, without_source};
use crate::values::text::first_of;

/// The most documents that a warning names, and the most sources that get one.
const LEFT_MAX: usize = 20;

/// Compares the sources of the declared documents with those in force. `is_copy` says which are being copied from another site.
/// Does blocking I/O.
pub(crate) fn warnings(
    registry: &Registry,
    source: &str,
    declared: &[Document],
    is_copy: impl Fn(&DocumentName) -> bool,
) -> Result<Vec<SyncWarning>, StorageError> {
    let mut warnings = Vec::new();
    let mut formers = BTreeSet::new();
    let mut last_moved = None;
    let mut is_first_run = true;
    for Document { name, text, .. } in declared.iter().filter(|document| has_source(&document.name)) {
        let Some((revision, version)) = registry.document_version(name, None)? else { continue };
        let Some(current) = version.text else { continue };
        let mut warn = |reason| warnings.push(SyncWarning { document: name.clone(), reason });
        let former = source_in(name, &current);
        match former.as_deref() {
            Some(other) if original(other) == source => {
                is_first_run = false;
                continue;
            }
            Some(other) if is_path(other) && is_path(source) => {
                if !formers.contains(&former) {
                    warn(format!(
                        "it came from the source {other} before. Without --source, the source is the path of the files, \
                         which has changed: give each pipeline a fixed --source of its own, such as the name of its repository"
                    ));
                }
            }
            Some(other) => warn(format!("it came from the source {other} before: declare it in only one of them")),
            // Changes by hand to the chart's documents are a problem in the status.
            None if source == CHART_SOURCE || is_copy(name) => continue,
            None if without_source(&current) == without_source(text) => {}
            None => warn(format!(
                "this replaces a version from outside the source, such as a change by hand: `flotilla get {name} \
                 --revision {revision}` prints it. Declare what should stay"
            )),
        }
        formers.insert(former);
        last_moved = Some(name);
    }
    // After the first run, what has no source was made by hand.
    if !is_first_run {
        formers.remove(&None);
    }
    if let Some(document) = last_moved {
        for (former, names) in left_behind(registry, source, declared, &formers)?.into_iter().take(LEFT_MAX) {
            warnings.push(SyncWarning { document: document.clone(), reason: not_deleted(former.as_deref(), &names) });
        }
    }
    Ok(warnings)
}

/// The documents of the former sources that are not declared, by their source. Does blocking I/O.
fn left_behind(
    registry: &Registry,
    source: &str,
    declared: &[Document],
    formers: &BTreeSet<Option<String>>,
) -> Result<BTreeMap<Option<String>, Vec<DocumentName>>, StorageError> {
    let declared = BTreeSet::from_iter(declared.iter().map(|document| &document.name));
    let mut left = BTreeMap::<Option<String>, Vec<DocumentName>>::new();
    for name in registry.document_names()?.into_iter().filter(|name| has_source(name) && !declared.contains(name)) {
        let Some(text) = text_in_force(registry, &name)? else { continue };
        let owner = source_in(&name, &text);
        let is_left = match owner.as_deref() {
            // The run deletes the documents of its own source, and those of another site are changed there.
            Some(owner) if owner == source || original(owner) != owner => false,
            Some(owner) => formers.iter().flatten().any(|former| is_same_place(former, owner)),
            None => formers.contains(&None),
        };
        if is_left {
            left.entry(owner).or_default().push(name);
        }
    }
    Ok(left)
}

fn not_deleted(former: Option<&str>, names: &[DocumentName]) -> String {
    let origin = match former {
        Some(former) => format!("came from the source {former}"),
        None => "was applied without --prune".to_owned(),
    };
    let example = names.first().map_or("KIND/NAME", DocumentName::as_str);
    format!(
        "this run does NOT delete what else {origin}: {}. If you have removed one of these from Git, and no other \
         pipeline declares it, delete it by hand, as in `flotilla delete {example}`",
        first_of(names, LEFT_MAX)
    )
}

/// Whether a source is a default one.
fn is_path(source: &str) -> bool {
    source.starts_with('/')
}

/// Whether two sources are equal, or may be one directory in two checkouts. What an earlier build has left is then named again.
fn is_same_place(one: &str, other: &str) -> bool {
    one == other || (is_path(one) && is_path(other) && Path::new(one).file_name() == Path::new(other).file_name())
}
