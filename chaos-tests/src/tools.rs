//! Programs that tests use: `make tools` installs them. A test whose program is missing fails.

use std::env;
use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use serde::Deserialize;

/// Debian keeps dockerd where the `PATH` of a plain user does not look.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/sbin:/sbin";

/// The folder that `make tools` fills: it lies beside the folders of cargo's profiles.
///
/// # Errors
/// There is none, or this test belongs to `make test`, which installs nothing.
pub fn folder() -> anyhow::Result<PathBuf> {
    // `tests/tools/run-test` sets this.
    ensure!(
        env::var_os("WITHOUT_TEST_TOOLS").is_none(),
        "`make test` has no outside programs: mark this test with #[ignore = \"needs test tools\"]"
    );
    let here = env::current_exe().context("where this program lies")?;
    let found = here.ancestors().map(|folder| folder.join("tools")).find(|tools| tools.is_dir());
    found.context("the test tools are missing: run `make tools`")
}

/// Where these programs of the [`folder`] are. An absolute path names a file elsewhere.
pub fn find<const N: usize>(names: [&str; N]) -> anyhow::Result<[PathBuf; N]> {
    let folder = folder()?;
    let programs = names.map(|name| folder.join(name));
    for program in &programs {
        ensure!(program.is_file(), "{} is missing: run `make tools`", program.display());
    }
    Ok(programs)
}

/// A value for `PATH` that includes all test tools.
pub fn search_path() -> anyhow::Result<String> {
    let inherited = env::var("PATH").unwrap_or_default();
    Ok(format!("{inherited}:{SYSTEM_PATH}:{}", folder()?.display()))
}

/// Checks that these programs are on the [`search_path`].
pub fn require(names: &[&str]) -> anyhow::Result<()> {
    let path = search_path()?;
    for name in names {
        let is_installed = env::split_paths(&path).any(|folder| folder.join(name).is_file());
        ensure!(is_installed, "{name} is missing: run `make tools`");
    }
    Ok(())
}

/// The folder with the program and the chart of the previous release.
pub fn previous_folder() -> anyhow::Result<PathBuf> {
    let version = previous_version()?;
    let folder = folder()?.join(&version);
    ensure!(folder.is_dir(), "release {version} is missing: run `tests/tools/build-release previous`");
    Ok(folder)
}

/// The program that upgrades start from: `$FORMER_RELEASE`, else that of the previous release.
pub fn previous_release() -> anyhow::Result<PathBuf> {
    match env::var_os("FORMER_RELEASE") {
        Some(named) => Ok(PathBuf::from(named)),
        None => Ok(previous_folder()?.join("flotilla")),
    }
}

/// The newest release in `releases.toml` before the version of these sources.
fn previous_version() -> anyhow::Result<String> {
    #[derive(Deserialize)]
    struct Releases {
        release: Vec<Release>,
    }

    #[derive(Deserialize)]
    struct Release {
        version: String,
    }

    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../releases.toml");
    let releases: Releases = toml::from_str(&fs::read_to_string(path).context(path)?).context(path)?;
    let versions = releases.release.into_iter().map(|release| release.version);
    versions.take_while(|version| version != env!("CARGO_PKG_VERSION")).last().context("there is no earlier release")
}
