//! The file in which `--watch` tells the readiness probe whether containerd pulls from the nodes.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};

/// The file contains the first, or the second and a reason.
const READY: &str = "ready";
pub(super) const NOT_READY: &str = "not ready: ";

/// The probe waits almost until the next one is due. So a pod is ready at once, without a probe every second.
const WAIT_FOR: Duration = Duration::from_secs(9);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Records the result of a pass: `None` if it succeeded.
pub(super) fn write(file: &Path, problem: Option<&str>) -> anyhow::Result<()> {
    let new = file.with_added_extension("new");
    let text = problem.map_or_else(|| READY.to_owned(), |problem| format!("{NOT_READY}{problem}"));
    let written = fs::write(&new, text).and_then(|()| fs::rename(&new, file));
    written.with_context(|| format!("cannot write {}", file.display()))
}

/// Waits for a pass that has succeeded.
///
/// # Errors
/// Why the last one has not.
pub(super) fn check(file: &Path) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        match fs::read_to_string(file) {
            Ok(text) if text == READY => return Ok(()),
            _ if began.elapsed() < WAIT_FOR => sleep(LOOK_EVERY),
            Ok(problem) if problem.starts_with(NOT_READY) => bail!("{problem}"),
            Ok(_) => bail!("{} was not written by `node-setup --watch`", file.display()),
            Err(error) => bail!("cannot read {}: {error}. Does `node-setup --watch` run?", file.display()),
        }
    }
}
