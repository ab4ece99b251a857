//! Programs that tests use: `make tools` installs them.

use std::env;
use std::path::PathBuf;

use anyhow::ensure;

/// The folder that `make tools` fills: it lies beside the folders of cargo's profiles. `None` before the first `make tools`.
#[must_use]
pub fn folder() -> Option<PathBuf> {
    let here = env::current_exe().ok()?;
    here.ancestors().map(|folder| folder.join("tools")).find(|tools| tools.is_dir())
}

/// Where the programs are; `None`, said aloud, where one is absent: the test that needs it is skipped then.
///
/// # Errors
/// One is absent in CI, where nothing is skipped.
pub fn find<const N: usize>(names: [&str; N]) -> anyhow::Result<Option<[PathBuf; N]>> {
    let folder = folder().unwrap_or_default();
    let programs = names.map(|name| folder.join(name));
    let Some(absent) = programs.iter().find(|program| !program.is_file()) else { return Ok(Some(programs)) };
    ensure!(env::var_os("CI").is_none(), "in CI nothing is skipped; absent: {} (`make tools`)", absent.display());
    println!("{} is absent, so what needs it is skipped; `make tools` installs it", absent.display());
    Ok(None)
}

/// The program of an earlier release: `$FORMER_RELEASE`, else that of 0.12.1.
///
/// # Errors
/// `make former` has not built it.
pub fn former() -> anyhow::Result<PathBuf> {
    if let Some(named) = env::var_os("FORMER_RELEASE") {
        return Ok(PathBuf::from(named));
    }
    let program = folder().unwrap_or_default().join("former/flotilla");
    ensure!(program.is_file(), "release 0.12.1 is absent: run `make former`");
    Ok(program)
}

/// The program of release 0.11.0, the oldest one whose options and documents must keep working.
///
/// # Errors
/// `make chaos` has not built it.
pub fn oldest() -> anyhow::Result<PathBuf> {
    let program = folder().unwrap_or_default().join("oldest/flotilla");
    ensure!(program.is_file(), "release 0.11.0 is absent: run `tests/tools/build-release 0.11.0 oldest`");
    Ok(program)
}
