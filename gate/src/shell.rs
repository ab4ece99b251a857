//! Runs the commands of a step or a need, with their output in a log.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result};

/// The exit status of `timeout` if the time is up.
const TIMED_OUT: i32 = 124;

/// The exit status of a shell that has not found a program.
const NOT_FOUND: i32 = 127;

/// How much of a log is printed after a failure.
const TAIL_LINES: usize = 20;

/// Shell commands, and how to run them.
pub(crate) struct Script<'a> {
    pub(crate) commands: String,
    pub(crate) folder: &'a Path,
    pub(crate) variables: Vec<(&'static str, String)>,
    pub(crate) limit: Duration,
    pub(crate) log: PathBuf,
}

/// How a script has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    Success,
    Failure,
    TimedOut,
    ProgramMissing,
}

impl Script<'_> {
    /// Runs it to its end.
    pub(crate) fn run(&self) -> Result<Exit> {
        let log = File::create(&self.log).with_context(|| format!("cannot create {}", self.log.display()))?;
        // `timeout` passes a signal on to the process group of the script. It gets one when the gate dies, even by SIGKILL, so
        // the step does not keep running beside the next gate.
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "TERM", "timeout", "--kill-after=20", &self.limit.as_secs().to_string()]);
        command.args(["bash", "-euo", "pipefail", "-c", &self.commands]);
        command.current_dir(self.folder).envs(self.variables.iter().cloned());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let status = command.status().context("cannot run setpriv, which is part of util-linux")?;
        Ok(match status.code() {
            Some(0) => Exit::Success,
            Some(TIMED_OUT) => Exit::TimedOut,
            Some(NOT_FOUND) => Exit::ProgramMissing,
            _ => Exit::Failure,
        })
    }

    /// Prints the end of the log, and where the rest is.
    pub(crate) fn print_log(&self) {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&bytes);
        let earlier = text.lines().count().saturating_sub(TAIL_LINES);
        for line in text.lines().skip(earlier) {
            println!("    {line:.300}");
        }
        println!("    The whole log is {}", self.log.display());
    }
}
