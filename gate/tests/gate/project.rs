//! The steps and records of this repository.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use gate::checkout::{Checkout, MANUAL_PAGE};
use gate::steps::Steps;
use gate::{manual, releases};

const MINUTE: Duration = Duration::from_secs(60);

/// The reasons of the ignored tests that `make ci` runs.
const IN_CI: [&str; 2] = ["needs test tools", "needs the history"];

fn checkout() -> Checkout {
    Checkout::at(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
}

fn read(path: &str) -> Result<String> {
    fs::read_to_string(checkout().root().join(path)).context(path.to_owned())
}

/// Whether a command of a step has these words in a row.
fn is_run(steps: &Steps, words: &str) -> bool {
    let mut commands = steps.all.iter().flat_map(|step| step.run.lines());
    commands.any(|command| format!(" {command} ").contains(&format!(" {words} ")))
}

/// The variants of `enum Scenario` in a file, as the command line spells them.
fn scenarios(path: &str) -> Result<Vec<String>> {
    let text = read(path)?;
    let (_, rest) = text.split_once("enum Scenario {\n").context("the scenarios")?;
    let mut names = Vec::new();
    for line in rest.lines().take_while(|line| *line != "}") {
        let variant = line.strip_prefix("    ").unwrap_or_default();
        let mut name = String::new();
        for letter in variant.chars().take_while(char::is_ascii_alphanumeric) {
            if letter.is_ascii_uppercase() && !name.is_empty() {
                name.push('-');
            }
            name.push(letter.to_ascii_lowercase());
        }
        if !name.is_empty() {
            names.push(name);
        }
    }
    ensure!(names.len() > 10, "{path}: {names:?}");
    Ok(names)
}

fn rust_files(folder: &Path, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let path = entry.path();
        // Cargo marks its target directories with this file.
        let is_source = !entry.file_name().to_string_lossy().starts_with('.') && !path.join("CACHEDIR.TAG").exists();
        if entry.file_type()?.is_dir() && is_source && entry.file_name() != "target" {
            rust_files(&path, found)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(())
}

#[test]
fn every_scenario_is_in_a_step() -> Result<()> {
    let steps = Steps::read(&checkout())?;
    let mut commands = scenarios("chaos-tests/src/main.rs")?;
    let in_kubernetes = scenarios("chaos-tests/src/scenarios/kubernetes/mod.rs")?;
    commands.extend(in_kubernetes.iter().map(|name| format!("kubernetes {name}")));
    // Its controllers take too long to build.
    commands.retain(|command| command != "kubernetes flux");
    // `make release` runs the scenario that needs the program for arm64.
    let in_release = read("deploy/try-release")?;
    ensure!(is_run(&steps, "make release"));
    commands.retain(|command| !is_run(&steps, &format!("chaos {command}")));
    commands.retain(|command| !in_release.contains(&format!("\" {command} ")));
    ensure!(commands.is_empty(), "add these scenarios to gate/steps.toml: {commands:?}");
    Ok(())
}

#[test]
fn every_fuzz_target_is_in_a_step() -> Result<()> {
    let steps = Steps::read(&checkout())?;
    for file in fs::read_dir(checkout().root().join("fuzz/fuzz_targets"))? {
        let target = file?.file_name().to_string_lossy().replace(".rs", "");
        ensure!(is_run(&steps, &format!("fuzz {target}")), "add the fuzz target {target} to gate/steps.toml");
    }
    Ok(())
}

#[test]
fn every_ignored_test_is_in_a_step_or_in_ci() -> Result<()> {
    let steps = Steps::read(&checkout())?;
    for reason in IN_CI {
        let command = format!("tests/tools/run-ignored '{reason}')");
        ensure!(read("Makefile")?.contains(&command), "`make ci` does not run the tests with the reason {reason}");
    }
    let mut files = Vec::new();
    rust_files(checkout().root(), &mut files)?;
    let mut reasons = BTreeSet::new();
    for file in files {
        for line in fs::read_to_string(&file)?.lines().map(str::trim) {
            let is_conditional = line.starts_with("#[cfg_attr") && line.contains(", ignore");
            if !line.starts_with("#[ignore") && !is_conditional {
                continue;
            }
            let reason = line.split('"').nth(1).unwrap_or_default();
            // A further argument would only run some of the tests.
            let whole = format!("tests/tools/run-ignored '{reason}'");
            let is_in_step = steps.all.iter().any(|step| step.run.lines().any(|line| line.ends_with(&whole)));
            ensure!(
                IN_CI.contains(&reason) || is_in_step,
                "{}: nothing runs tests with {line}. DEVELOPING.md lists the reasons",
                file.display()
            );
            reasons.insert(reason.to_owned());
        }
    }
    ensure!(
        IN_CI.iter().all(|reason| reasons.contains(*reason)) && reasons.contains("needs SIGSTORE_CONFORMANCE"),
        "{reasons:?}"
    );
    Ok(())
}

#[test]
fn the_gate_fits_into_seven_hours_and_its_core_into_half_an_hour() -> Result<()> {
    let steps = Steps::read(&checkout())?;
    ensure!(steps.limit <= 35 * MINUTE);
    for step in &steps.all {
        ensure!(step.takes < steps.limit, "split the step {}", step.name);
    }
    let all: Duration = steps.all.iter().map(|step| step.takes).sum();
    let core: Duration = steps.all.iter().filter(|step| step.core).map(|step| step.takes).sum();
    ensure!(all <= 420 * MINUTE, "the steps take {} minutes", all.as_secs() / 60);
    ensure!(core <= 30 * MINUTE, "the core steps take {} minutes", core.as_secs() / 60);
    Ok(())
}

#[test]
fn the_hash_of_the_sources_covers_every_crate_of_the_product() -> Result<()> {
    let sources = Steps::read(&checkout())?.sources;
    for source in &sources {
        ensure!(checkout().root().join(source).exists(), "{source} does not exist");
    }
    let manifest: toml::Value = checkout().read_toml("Cargo.toml")?;
    for name in manifest["dependencies"].as_table().context("dependencies")?.keys() {
        if let Some(path) = manifest["workspace"]["dependencies"][name.as_str()].get("path") {
            ensure!(sources.iter().any(|source| Some(source.as_str()) == path.as_str()), "add {path} to `sources`");
        }
    }
    Ok(())
}

#[test]
fn every_release_has_passed_the_gate() -> Result<()> {
    releases::check_records(&checkout())
}

#[test]
#[ignore = "needs test tools"]
fn every_release_has_the_sources_of_its_record() -> Result<()> {
    releases::check_sources(&checkout())
}

#[test]
fn the_manual_says_what_the_newest_record_says() -> Result<()> {
    if std::env::var_os("UPDATE_DOCS").is_some() {
        manual::update(&checkout())?;
    }
    ensure!(read(MANUAL_PAGE)? == manual::expected_page(&checkout())?, "run this test with UPDATE_DOCS=1");
    Ok(())
}
