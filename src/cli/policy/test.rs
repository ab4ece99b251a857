//! `flotilla policy test`: runs written test cases without a node.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail, ensure};
use serde_json::{Value, json};

use crate::admission::cases::{Case, RESPONSE};
use crate::cli::options::Format;
use crate::terminal::output::{say, say_lines};

/// Run test cases: directories with policy.yaml, state.txt, request.json and the expected response.json. Needs no node.
///
/// Example: `flotilla policy test cases`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Test {
    /// A test case, or a directory with test cases
    #[arg(value_name = "DIR")]
    folder: PathBuf,

    /// Write response.json where it is missing or differs. Review what changed before you rely on it
    #[arg(long)]
    update: bool,

    #[command(flatten)]
    format: Format,
}

impl Test {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let folders = case_folders(&self.folder)?;
        let mut failed = 0;
        let mut cases = Vec::new();
        for (name, folder) in &folders {
            match played(folder, self.update) {
                Ok(result) => {
                    say(format_args!("{result:8}{name}"));
                    cases.push(json!({ "name": name, "result": result }));
                }
                Err(error) => {
                    say_lines(format_args!("FAILED  {name}: {error:#}"));
                    cases.push(json!({ "name": name, "result": "failed", "reason": format!("{error:#}") }));
                    failed += 1;
                }
            }
        }
        say(format_args!("test cases: {}, failed: {failed}", folders.len()));
        self.format.report(&json!({ "cases": cases, "failed": failed }))?;
        Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}

/// The directories of the test cases, sorted by name.
fn case_folders(folder: &Path) -> anyhow::Result<Vec<(String, PathBuf)>> {
    let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    if folder.join("request.json").exists() {
        return Ok(vec![(name(folder), folder.to_owned())]);
    }
    let entries = folder.read_dir().with_context(|| format!("cannot read {}", folder.display()))?;
    let paths: std::io::Result<Vec<_>> = entries.map(|entry| entry.map(|entry| entry.path())).collect();
    // A case whose request is missing must fail.
    let is_case = |path: &PathBuf| ["request.json", "response.json"].iter().any(|file| path.join(file).exists());
    let mut folders: Vec<_> = paths?.into_iter().filter(is_case).map(|path| (name(&path), path)).collect();
    folders.sort();
    ensure!(
        !folders.is_empty(),
        "{} contains no test case: a test case is a directory with a file request.json",
        folder.display()
    );
    Ok(folders)
}

/// Runs a test case. Returns the word for its result.
fn played(folder: &Path, update: bool) -> anyhow::Result<&'static str> {
    let case = Case::load(folder)?;
    let answer = case.play()?;
    match &case.expected {
        Some(expected) if *expected == answer => Ok("ok"),
        _ if update => {
            std::fs::write(folder.join(RESPONSE), format!("{answer:#}\n")).context(RESPONSE)?;
            Ok("written")
        }
        Some(expected) => bail!("the response differs{}", differences("", Some(expected), Some(&answer))),
        None => bail!("{RESPONSE} with the expected response is missing; --update writes it"),
    }
}

/// Three lines for each value below `path` that differs.
fn differences(path: &str, expected: Option<&Value>, got: Option<&Value>) -> String {
    match (expected, got) {
        _ if expected == got => String::new(),
        (Some(Value::Object(expected)), Some(Value::Object(got))) => {
            let keys: BTreeSet<_> = expected.keys().chain(got.keys()).collect();
            keys.into_iter().map(|key| differences(&format!("{path}.{key}"), expected.get(key), got.get(key))).collect()
        }
        (Some(Value::Array(expected)), Some(Value::Array(got))) => {
            let positions = 0..expected.len().max(got.len());
            positions.map(|at| differences(&format!("{path}[{at}]"), expected.get(at), got.get(at))).collect()
        }
        _ => {
            let [expected, got] = [expected, got].map(|value| value.map_or("nothing".to_owned(), Value::to_string));
            format!("\n  {path}\n    expected: {expected}\n    got:      {got}")
        }
    }
}
