//! Reads documents from files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Read as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};

use super::source::is_empty_list;
use super::{CHANGE_MAX, DOCUMENT_MAX, Document, Head, advice_for_two, is_content, parse_stored, split, yaml};
use crate::values::text;

/// The most subdirectories that are searched for documents.
const SUBDIRECTORIES_MAX: usize = 10_000;

/// The most warnings about the files of a directory.
const WARNINGS_MAX: usize = 20;

/// How a file begins that git-crypt has encrypted.
const GIT_CRYPT: [u8; 10] = *b"\0GITCRYPT\0";

/// Reads the documents in a file, or in the files of a directory that end with `.yaml`, `.yml` or `.json`, in any
/// case. Hidden files belong to other programs, unless they contain valid documents. Flaws name their file.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<Document>> {
    let mut documents = Vec::new();
    let mut places = BTreeMap::new();
    for file in list(path)? {
        let place = file.display().to_string();
        let parse = |text: String| {
            if is_empty_list(&text) { Ok(Vec::new()) } else { parse_stored(&text).context(place.clone()) }
        };
        let found = match text::read(&file).and_then(parse) {
            Err(_) if file != path && is_hidden(&file) => continue,
            Err(_) if is_git_crypt(&file) => bail!("{place} is encrypted: run `git-crypt unlock` first"),
            found => found?,
        };
        for mut document in found {
            if let Some(other) = places.insert(document.name.clone(), place.clone()) {
                let name = &document.name;
                bail!("there are two documents named {name}, in {other} and {place}: {}", advice_for_two(name));
            }
            document.flaw = document.flaw.map(|flaw| format!("{place}: {flaw}"));
            documents.push(document);
        }
    }
    super::compare_references(&mut documents);
    if documents.is_empty() {
        let rule = if path.is_dir() { " (only .yaml, .yml and .json files directly in it are read)" } else { "" };
        bail!(
            "{} contains no document{rule}: check the path, and that the checkout or the step that writes it has succeeded",
            path.display()
        );
    }
    let bytes: usize = documents.iter().map(|document| document.text.len()).sum();
    ensure!(
        bytes <= CHANGE_MAX,
        "{} contains more than {CHANGE_MAX} bytes: apply the documents in several parts",
        path.display()
    );
    Ok(documents)
}

/// Warnings about the files of a directory that add no document, although they seem meant to.
pub(crate) fn warnings(path: &Path) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    if !is_directory(path)? {
        return Ok(warnings);
    }
    let listed = list(path)?;
    for file in entries(path)? {
        let is_small = file.metadata().is_ok_and(|found| found.is_file() && found.len() <= DOCUMENT_MAX as u64);
        if is_hidden(&file) || !is_small {
            continue;
        }
        let Ok(text) = text::read(&file) else { continue };
        let place = file.display().to_string();
        // Such as a.yaml.orig or a.yaml.j2 beside a.yaml.
        let is_variant = || listed.iter().any(|other| place.starts_with(&other.display().to_string()));
        if listed.contains(&file) {
            if text.trim().is_empty() {
                warnings.push(format!("{place} is empty: check the step that writes it, or remove it"));
            }
        } else if begins_with_kind(&text) && !is_variant() {
            warnings.push(format!("{place} is not read: to apply it, give it the extension .yaml, .yml or .json"));
        }
    }
    warnings.truncate(WARNINGS_MAX);
    Ok(warnings)
}

fn begins_with_kind(text: &str) -> bool {
    let first = text.lines().find(|line| is_content(line) && !line.starts_with("---"));
    first.is_some_and(|line| yaml::<Head>(line).is_ok())
}

fn is_git_crypt(file: &Path) -> bool {
    let mut beginning = [0; GIT_CRYPT.len()];
    // A pipe can only be read once.
    file.is_file()
        && File::open(file).and_then(|mut file| file.read_exact(&mut beginning)).is_ok()
        && beginning == GIT_CRYPT
}

/// Whether a file is `[]`, or a directory has only such files.
pub(crate) fn declares_none(path: &Path) -> anyhow::Result<bool> {
    let files = list(path)?;
    // A pipe can only be read once.
    Ok(!files.is_empty()
        && files.iter().all(|file| file.is_file() && text::read(file).is_ok_and(|text| is_empty_list(&text))))
}

/// Checks that [`read`] leaves out nothing that may be a document. `--prune` would delete such a document.
///
/// # Errors
/// A subdirectory has YAML or JSON, a hidden file has an invalid document, or something cannot be read.
pub(crate) fn check_nothing_is_left_out(path: &Path) -> anyhow::Result<()> {
    if !is_directory(path)? {
        return Ok(());
    }
    for file in list(path)?.iter().filter(|file| is_hidden(file)) {
        check_hidden(file)?;
    }
    let mut waiting = subdirectories(path)?;
    // Links can lead in a circle.
    let mut seen = BTreeSet::new();
    while let Some(folder) = waiting.pop() {
        if !seen.insert(folder.canonicalize().with_context(|| cannot_read(&folder))?) {
            continue;
        }
        ensure!(
            seen.len() <= SUBDIRECTORIES_MAX,
            "{} has more than {SUBDIRECTORIES_MAX} subdirectories: give the documents a directory of their own",
            path.display()
        );
        if let Some(file) = list(&folder)?.first() {
            bail!("subdirectories are not read: move {} up, or out of {}", file.display(), path.display());
        }
        waiting.extend(subdirectories(&folder)?);
    }
    Ok(())
}

/// Refuses a hidden file that is skipped although it may be meant for this registry.
fn check_hidden(file: &Path) -> anyhow::Result<()> {
    let text = match text::read(file) {
        Ok(text) => text,
        // The lock files of editors are links to nothing, and macOS keeps binary data in hidden files.
        Err(error) if error.is::<text::NotUtf8>() => return Ok(()),
        Err(error) if error.downcast_ref().is_some_and(|it: &std::io::Error| it.kind() == ErrorKind::NotFound) => {
            return Ok(());
        }
        Err(error) => return Err(error),
    };
    let has_our_kind = |text: &str| yaml::<Head>(text).is_ok();
    // A single line can still be read if the syntax of the rest is wrong.
    if text.lines().filter(|line| line.starts_with("kind:")).any(has_our_kind)
        || split(&text).iter().any(|(_, document)| has_our_kind(document))
    {
        parse_stored(&text).with_context(|| file.display().to_string())?;
    }
    Ok(())
}

/// The directories in a directory, including linked ones. Hidden ones, such as `.github` and those of a ConfigMap, do not count.
fn subdirectories(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in entries(folder)? {
        if !is_hidden(&entry) && is_directory(&entry)? {
            found.push(entry);
        }
    }
    Ok(found)
}

/// The file itself, or the YAML and JSON files in a directory.
fn list(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !is_directory(path)? {
        return Ok(vec![path.to_owned()]);
    }
    let is_document = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known)))
    };
    Ok(entries(path)?.into_iter().filter(is_document).collect())
}

/// Everything in a directory, sorted by name.
fn entries(folder: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let entries: std::io::Result<Vec<_>> = folder.read_dir().and_then(Iterator::collect);
    let mut paths = Vec::from_iter(entries.with_context(|| cannot_read(folder))?.iter().map(|entry| entry.path()));
    paths.sort();
    Ok(paths)
}

/// Whether a path is a directory, or a link to one.
fn is_directory(path: &Path) -> anyhow::Result<bool> {
    Ok(path.metadata().with_context(|| cannot_read(path))?.is_dir())
}

fn is_hidden(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn cannot_read(path: &Path) -> String {
    format!("cannot read {}", path.display())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    const VALID: &str = "kind: cluster\nname: edge\n";

    /// Checks the directory `top` among these files and links. Returns the error, or an empty text.
    fn refusal(files: &[(&str, &str)], links: &[(&str, &str)]) -> String {
        let folder = tempfile::tempdir().unwrap();
        for (name, text) in [("top/a.yaml", VALID)].iter().chain(files) {
            let file = folder.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        for (name, target) in links {
            symlink(target, folder.path().join(name)).unwrap();
        }
        let checked = check_nothing_is_left_out(&folder.path().join("top"));
        checked.err().map(|error| format!("{error:#}")).unwrap_or_default()
    }

    #[test]
    fn pruning_stops_at_whatever_may_be_a_document_and_is_not_read() {
        for (name, text) in [
            ("top/teams/shop/b.yaml", VALID),
            ("top/teams/b.YML", "knid: cluster"),
            ("top/teams/b.json", "{"),
            ("top/.b.yaml", "kind: cluster\nname: [edge"),
            ("top/.b.json", r#"{"kind": "cluster", "nmae": "edge"}"#),
        ] {
            assert!(refusal(&[(name, text)], &[]).contains(name), "{name}");
        }
        assert!(refusal(&[("shared/b.yaml", VALID)], &[("top/teams", "../shared")]).contains("top/teams/b.yaml"));
        assert!(refusal(&[], &[("top/teams", "../absent")]).contains("cannot read"));
    }

    #[test]
    fn files_that_seem_meant_to_have_documents_are_named() {
        let folder = tempfile::tempdir().unwrap();
        let put = |name: &str, text: &str| fs::write(folder.path().join(name), text).unwrap();
        for name in ["a.yaml", "a.yaml.orig", "b.yaml.j2"] {
            put(name, VALID);
        }
        put("c.yaml", "\n");
        put("README.md", &format!("An example:\n{VALID}"));
        let found = warnings(folder.path()).unwrap();
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].contains("b.yaml.j2 is not read") && found[1].contains("c.yaml is empty"), "{found:?}");
        put("c.yaml", "\0GITCRYPT\0abc");
        assert!(read(folder.path()).unwrap_err().to_string().contains("git-crypt unlock"));
    }

    #[test]
    fn pruning_ignores_the_files_of_other_programs() {
        let files = [
            ("top/notes/README.md", "text"),
            ("top/.github/workflows/apply.yaml", "on: push"),
            ("top/.drone.yml", "kind: pipeline"),
            ("top/._a.yaml", "\0\u{5}"),
            ("top/.valid.yaml", VALID),
            ("top/..2027_01_31/b.yaml", VALID),
        ];
        let links = [
            ("top/..data", "..2027_01_31"),
            ("top/b.yaml", "..data/b.yaml"),
            ("top/.#a.yaml", "editor"),
            ("top/notes/again", "."),
        ];
        assert_eq!(refusal(&files, &links), "");
    }
}
