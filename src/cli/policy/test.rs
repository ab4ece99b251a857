//! `flotilla policy test`: runs written test cases without a node.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, ensure};

use crate::admission::cases::Case;
use crate::cli::output::say;

/// Run test cases: directories with policy.yaml, state.txt, request.json and the expected response.json. Needs no node.
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct Test {
    /// A test case, or a directory with test cases
    #[arg(value_name = "DIR")]
    folder: PathBuf,
}

impl Test {
    pub(super) fn run(self) -> anyhow::Result<ExitCode> {
        let folders = case_folders(&self.folder)?;
        let mut failed = 0;
        for (name, folder) in &folders {
            match played(folder) {
                Ok(()) => say(format_args!("ok      {name}")),
                Err(error) => {
                    say(format_args!("FAILED  {name}: {error:#}"));
                    failed += 1;
                }
            }
        }
        say(format_args!("test cases: {}, failed: {failed}", folders.len()));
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
    let mut folders: Vec<_> = paths?.into_iter().filter(|path| path.is_dir()).map(|path| (name(&path), path)).collect();
    folders.sort();
    ensure!(
        !folders.is_empty(),
        "{} contains no test case: a test case is a directory with a file request.json",
        folder.display()
    );
    Ok(folders)
}

fn played(folder: &Path) -> anyhow::Result<()> {
    let case = Case::load(folder)?;
    let expected = case.expected.as_ref().context("response.json with the expected response is missing")?;
    let answer = case.play()?;
    ensure!(*expected == answer, "got {answer}, expected {expected}");
    Ok(())
}
