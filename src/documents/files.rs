//! Reads documents from files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::source::is_empty_list;
use super::{CHANGE_MAX, Document, parse_stored};
use crate::values::text;

/// Reads the documents in a file, or in the files of a directory that end with `.yaml`, `.yml` or `.json`, in any
/// case. Hidden files belong to other programs, unless they contain valid documents. Flaws name their file.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<Document>> {
    let (mut documents, mut places) = (Vec::new(), BTreeMap::new());
    for file in list(path)? {
        let place = file.display().to_string();
        let is_hidden = file != path && file.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        let parse = |text: String| {
            if is_empty_list(&text) { Ok(Vec::new()) } else { parse_stored(&text).context(place.clone()) }
        };
        let found = match text::read(&file).and_then(parse) {
            Err(_) if is_hidden => continue,
            found => found?,
        };
        for mut document in found {
            if let Some(other) = places.insert(document.name.clone(), place.clone()) {
                bail!("there are two documents named {}, in {other} and {place}: remove one", document.name);
            }
            document.flaw = document.flaw.map(|flaw| format!("{place}: {flaw}"));
            documents.push(document);
        }
    }
    super::compare_references(&mut documents);
    ensure!(!documents.is_empty(), "{} contains no document", path.display());
    let bytes: usize = documents.iter().map(|document| document.text.len()).sum();
    ensure!(
        bytes <= CHANGE_MAX,
        "{} contains more than {CHANGE_MAX} bytes: apply the documents in several parts",
        path.display()
    );
    Ok(documents)
}

/// Whether a file is `[]`, or a directory has only such files.
pub(crate) fn declares_none(path: &Path) -> anyhow::Result<bool> {
    let files = list(path)?;
    // A pipe can only be read once.
    Ok(!files.is_empty()
        && files.iter().all(|file| file.is_file() && text::read(file).is_ok_and(|text| is_empty_list(&text))))
}

/// A subdirectory, at any depth, that has documents. Links and hidden directories, such as those of a ConfigMap, do not count.
pub(crate) fn ignored_below(path: &Path) -> anyhow::Result<Option<PathBuf>> {
    let has_documents = |file: &PathBuf| {
        text::read(file).is_ok_and(|text| parse_stored(&text).is_ok_and(|documents| !documents.is_empty()))
    };
    for entry in path.read_dir().into_iter().flatten().flatten() {
        if entry.file_type()?.is_dir() && !entry.file_name().as_encoded_bytes().starts_with(b".") {
            let folder = entry.path();
            let found = if list(&folder)?.iter().any(has_documents) { Some(folder) } else { ignored_below(&folder)? };
            if found.is_some() {
                return Ok(found);
            }
        }
    }
    Ok(None)
}

fn list(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let name = || format!("cannot read {}", path.display());
    if !path.metadata().with_context(name)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries: std::io::Result<Vec<_>> = path.read_dir().and_then(Iterator::collect);
    let paths = entries.with_context(name)?.into_iter().map(|entry| entry.path());
    let is_document = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known)))
    };
    let mut files: Vec<_> = paths.filter(is_document).collect();
    files.sort();
    Ok(files)
}
