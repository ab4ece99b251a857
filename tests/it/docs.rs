//! The documentation: links and printed paths lead somewhere, pages describe the current release, and guides are short.
//!
//! `docs/site/build` checks the links once more in the web site.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::fixture::ROOT;

fn documents() -> Result<Vec<PathBuf>> {
    let root = Path::new(ROOT);
    let manual = ["", "docs", "docs/adr", "docs/install", "docs/reference"];
    let code = ["benches", "chaos-tests", "deploy", "gate", "simulation", "src", "tests"];
    let folders = manual.into_iter().chain(code).map(|folder| root.join(folder));
    let mut found = Vec::new();
    for folder in folders {
        for entry in fs::read_dir(&folder).with_context(|| folder.display().to_string())? {
            let path = entry?.path();
            found.extend(path.extension().is_some_and(|extension| extension == "md").then_some(path));
        }
    }
    Ok(found)
}

/// What stands in the round brackets behind square ones.
fn links(text: &str) -> Vec<&str> {
    text.split("](").skip(1).filter_map(|rest| rest.split_once(')')).map(|(link, _)| link).collect()
}

/// As the usual renderers make them of headings.
fn anchors(text: &str) -> Vec<String> {
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    let slug = |heading: &str| {
        let heading = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        heading.chars().filter(|letter| letter.is_alphanumeric() || "-_".contains(*letter)).collect()
    };
    headings.map(slug).collect()
}

#[test]
fn every_link_leads_somewhere() -> Result<()> {
    let mut broken = Vec::new();
    let documents = documents()?;
    ensure!(documents.len() > 20, "{documents:?}");
    for document in documents {
        let text = fs::read_to_string(&document)?;
        for link in links(&text).into_iter().filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = match file {
                "" => document.clone(),
                file => document.parent().context("a folder")?.join(file),
            };
            let is_there = match (target.exists(), anchor) {
                (is_there, "") => is_there,
                (false, _) => false,
                (true, anchor) => anchors(&fs::read_to_string(&target)?).iter().any(|known| known == anchor),
            };
            if !is_there {
                broken.push(format!("{}: {link}", document.display()));
            }
        }
    }
    ensure!(broken.is_empty(), "{broken:#?}");
    Ok(())
}

/// The paths of pages that a text names, such as `docs/api.md`.
fn named_pages(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/-_.".contains(letter));
    let paths = words.map(|word| word.trim_matches(['.', '/']));
    paths.filter(|path| path.starts_with("docs/") && Path::new(path).extension().is_some_and(|ending| ending == "md"))
}

#[test]
fn every_page_that_the_program_or_the_chart_names_exists() -> Result<()> {
    let root = Path::new(ROOT);
    let mut named = Vec::new();
    let mut waiting = Vec::from(["src", "raft/src", "storage/src", "client/src", "deploy"].map(|name| root.join(name)));
    while let Some(path) = waiting.pop() {
        if path.is_dir() {
            for entry in fs::read_dir(&path)? {
                waiting.push(entry?.path());
            }
        } else {
            let bytes = fs::read(&path)?;
            named.extend(named_pages(&String::from_utf8_lossy(&bytes)).map(|page| (path.clone(), page.to_owned())));
        }
    }
    ensure!(named.iter().any(|(file, _)| file.ends_with("NOTES.txt")), "the chart's notes name no page: {named:?}");
    named.retain(|(_, page)| !root.join(page).is_file());
    ensure!(named.is_empty(), "these pages do not exist: {named:#?}");
    Ok(())
}

#[test]
fn every_source_file_that_the_manual_names_exists() -> Result<()> {
    let root = Path::new(ROOT);
    let mut count = 0;
    for document in documents()? {
        let text = fs::read_to_string(&document)?;
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/-_.".contains(letter));
        for path in words.map(|word| word.trim_end_matches('.')) {
            if ["src/", "raft/src/", "storage/src/", "tests/it/"].iter().any(|folder| path.starts_with(folder)) {
                ensure!(root.join(path).exists(), "{} names {path}", document.display());
                count += 1;
            }
        }
    }
    ensure!(count > 100, "only {count} paths were found");
    Ok(())
}

#[test]
fn commands_name_the_current_release() -> Result<()> {
    let root = Path::new(ROOT);
    let deployed = ["chart/Chart.yaml", "chart/ci/everything.yaml", "chart/values.yaml", "compose/compose.yaml"];
    let files = documents()?.into_iter().chain(deployed.map(|file| root.join("deploy").join(file)));
    let mut others = Vec::new();
    for file in files.filter(|file| !file.ends_with("CHANGELOG.md")) {
        let text = fs::read_to_string(&file)?;
        for before in ["flotilla-", "flotilla:", "newTag: ", " tag: ", "ersion: ", "describes version "] {
            for rest in text.split(before).skip(1) {
                let version = rest.split(|letter: char| !letter.is_ascii_digit() && letter != '.').next();
                let version = version.unwrap_or_default().trim_end_matches('.');
                if version.split('.').count() == 3 && version != env!("CARGO_PKG_VERSION") {
                    others.push(format!("{}: {before}{version}", file.display()));
                }
            }
        }
    }
    ensure!(others.is_empty(), "{others:#?}");
    Ok(())
}

fn count_words(page: &Path) -> Result<usize> {
    Ok(fs::read_to_string(page).with_context(|| page.display().to_string())?.split_whitespace().count())
}

#[test]
fn the_guides_stay_short() -> Result<()> {
    let root = Path::new(ROOT);
    let summary = fs::read_to_string(root.join("docs/SUMMARY.md"))?;
    let (guides, _) = summary.split_once("\n# Reference\n").context("SUMMARY.md has no section Reference")?;
    let mut words = 0;
    for guide in links(guides) {
        words += count_words(&root.join("docs").join(guide))?;
    }
    ensure!(words <= 35_000, "the guides have {words} words; move details to docs/reference");
    let words = count_words(&root.join("DEVELOPING.md"))?;
    ensure!(words < 2_000, "DEVELOPING.md has {words} words; move details beside the code");
    Ok(())
}

/// Whether a line has a version from 0.2 to 0.16 that is neither another product's nor a quantity.
fn names_an_earlier_release(line: &str) -> bool {
    let words = line.split(|letter: char| !letter.is_ascii_alphanumeric() && !".%".contains(letter));
    let words: Vec<&str> = words.map(|word| word.trim_end_matches('.')).filter(|word| !word.is_empty()).collect();
    words.iter().enumerate().any(|(index, word)| {
        let minor = word.trim_start_matches('v').strip_prefix("0.").and_then(|rest| rest.split('.').next());
        let is_earlier =
            minor.is_some_and(|minor| !minor.starts_with('0') && matches!(minor.parse::<u8>(), Ok(2..=16)));
        let is_foreign = index > 0 && ["HTTP", "oras", "provenance", "trow"].contains(&words[index - 1]);
        let is_quantity = words.get(index + 1).is_some_and(|unit| ["%", "s", "ms", "MiB", "GiB"].contains(unit));
        is_earlier && !is_foreign && !is_quantity
    })
}

#[test]
fn user_pages_name_no_earlier_release() -> Result<()> {
    let docs = Path::new(ROOT).join("docs");
    let internals = ["adr", "ARCHITECTURE.md", "INVARIANTS.md", "SUMMARY.md"];
    let about_releases = ["compatibility.md", "performance.md", "upgrading.md"];
    let mut found = Vec::new();
    for page in documents()? {
        let is_exempt = internals.iter().chain(&about_releases).any(|name| page.starts_with(docs.join(name)));
        if page.starts_with(&docs) && !is_exempt {
            let text = fs::read_to_string(&page)?;
            let lines = text.lines().filter(|line| names_an_earlier_release(line));
            found.extend(lines.map(|line| format!("{}: {line}", page.display())));
        }
    }
    ensure!(found.is_empty(), "move these to docs/upgrading.md: {found:#?}");
    Ok(())
}
