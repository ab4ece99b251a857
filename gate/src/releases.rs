//! Keeps a release without a complete record out of `releases.toml`, and its tag from being published.

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use crate::checkout::Checkout;
use crate::record::Record;
use crate::steps::Steps;

#[derive(Deserialize)]
struct Releases {
    release: Vec<Release>,
}

#[derive(Deserialize)]
struct Release {
    version: String,
    commit: String,
}

/// Whether `releases.toml` has this version.
pub fn is_released(checkout: &Checkout, version: &str) -> Result<bool> {
    Ok(releases(checkout)?.iter().any(|release| release.version == version))
}

/// Checks that each step in the record of each release has passed, or is waived with a reason. This only reads files.
pub fn check_records(checkout: &Checkout) -> Result<()> {
    for release in releases(checkout)? {
        complete_record(checkout, &release.version)?;
    }
    Ok(())
}

/// Checks that the commit of each release has the sources of its record. This needs the history of the repository.
pub fn check_sources(checkout: &Checkout) -> Result<()> {
    for release in releases(checkout)? {
        has_sources(checkout, &complete_record(checkout, &release.version)?, &release.commit)?;
    }
    Ok(())
}

/// Checks that the last commit may be tagged and published.
pub fn check_candidate(checkout: &Checkout) -> Result<()> {
    checkout.clean_commit()?;
    let record = complete_record(checkout, &checkout.version()?)?;
    has_sources(checkout, &record, "HEAD")?;
    let path = Record::path(&record.version);
    ensure!(checkout.is_committed(&path)?, "commit {path}: the tag goes on the commit that has the record");
    for step in Steps::read(checkout)?.all {
        let entry = record.steps.get(&step.name);
        let is_listed = entry.is_some_and(|entry| entry.core == step.core && entry.commands == step.commands_hash());
        ensure!(is_listed, "the step {} is not in the record as it is listed now: run `make gate`", step.name);
    }
    Ok(())
}

fn releases(checkout: &Checkout) -> Result<Vec<Release>> {
    Ok(checkout.read_toml::<Releases>("releases.toml")?.release)
}

fn complete_record(checkout: &Checkout, version: &str) -> Result<Record> {
    let record = Record::read(checkout, version)?;
    let record = record.with_context(|| format!("{} is missing: run `make gate`", Record::path(version)))?;
    let objections = record.objections();
    ensure!(objections.is_empty(), "{version} has not passed the gate: {}", objections.join("; "));
    Ok(record)
}

fn has_sources(checkout: &Checkout, record: &Record, commit: &str) -> Result<()> {
    ensure!(
        checkout.sources(commit)? == record.sources,
        "the sources of {commit} differ from those in the record of {}: run `make gate`, and commit the record",
        record.version
    );
    Ok(())
}
