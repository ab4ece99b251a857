//! Tests that change the network or mount something do so in namespaces of their own, which end with them.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::{process, tools};

/// Checks that this process may make namespaces.
pub fn require() -> anyhow::Result<()> {
    tools::require(&["unshare"])?;
    let is_root = fs::metadata("/proc/self").is_ok_and(|owner| owner.uid() == 0);
    let made = Command::new("unshare").args(["--net", "--mount", "--uts", "true"]).output().context("unshare")?;
    ensure!(is_root && made.status.success(), "this test needs root, for namespaces of its own");
    Ok(())
}

/// Runs a program in a network and a mount namespace of its own, and passes on what it prints.
pub async fn enclosed(program: &Path, arguments: &[String]) -> anyhow::Result<()> {
    let mut command = Command::new("unshare");
    // A new network namespace begins without loopback.
    command.args(["--net", "--mount", "sh", "-c", "ip link set lo up && exec \"$0\" \"$@\""]);
    command.arg(program).args(arguments).stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = process::spawn(command).context("unshare")?;
    let output = child.stdout.take().context("its output")?;
    let ended = tokio::task::spawn_blocking(move || {
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            println!("{line}");
        }
        child.wait()
    });
    let status = ended.await??;
    ensure!(status.success(), "{} {}: {status}", program.display(), arguments.join(" "));
    Ok(())
}

/// Runs a command. Returns what it prints.
pub(crate) fn run(command: &mut Command) -> anyhow::Result<String> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
