//! The working copy that is tested: its files, its version and its commits.

use std::fs::{self, File, TryLockError};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

/// The list of steps.
pub const STEPS: &str = "gate/steps.toml";

/// The folder of the records.
pub const RECORDS: &str = "gate/records";

/// The page of the manual that shows the newest record.
pub const MANUAL_PAGE: &str = "docs/compatibility.md";

/// What may be edited while the gate runs, as pathspecs of git. The build of the fuzzers updates their lock file by itself.
const NOT_CODE: [&str; 4] = [":!gate/records", ":!docs", ":!*.md", ":!fuzz/Cargo.lock"];

/// A clone of the repository.
#[derive(Debug)]
pub struct Checkout {
    root: PathBuf,
}

/// Keeps a second gate from writing the same record, until it is dropped or the process ends.
#[derive(Debug)]
pub struct GateLock {
    _file: File,
}

impl Checkout {
    /// The clone in this folder.
    pub fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    /// The clone that contains the current folder.
    pub fn current() -> Result<Self> {
        Ok(Self::at(Self::at(".").git(&["rev-parse", "--show-toplevel"])?))
    }

    /// Its top folder.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Reads a TOML file, by its path from the top folder.
    pub fn read_toml<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        let text = fs::read_to_string(self.root.join(path)).with_context(|| format!("cannot read {path}"))?;
        toml::from_str(&text).with_context(|| format!("{path} is invalid"))
    }

    /// Replaces a file. After a crash, it has either the old text or the new one.
    pub fn write(&self, path: &str, text: &str) -> Result<()> {
        let target = self.root.join(path);
        // In this folder, a file that a crash leaves behind does not count as a change to the code.
        let staged = self.root.join(RECORDS).join(".staged");
        let replace = || {
            fs::create_dir_all(self.root.join(RECORDS))?;
            let mut file = File::create(&staged)?;
            file.write_all(text.as_bytes())?;
            file.sync_all()?;
            fs::rename(&staged, target)
        };
        replace().with_context(|| format!("cannot write {path}"))
    }

    /// The folder for logs and for the programs that steps need. It is created if it is missing.
    pub fn work_folder(&self) -> Result<PathBuf> {
        let target = std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into());
        let folder = self.root.join(target).join("gate");
        fs::create_dir_all(folder.join("logs")).with_context(|| format!("cannot create {}", folder.display()))?;
        Ok(folder)
    }

    /// Fails if another gate runs in this clone.
    pub fn lock(&self) -> Result<GateLock> {
        let file = File::create(self.work_folder()?.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(GateLock { _file: file }),
            Err(TryLockError::WouldBlock) => bail!("another gate runs in this clone: wait for it, or stop it"),
            Err(TryLockError::Error(error)) => Err(error).context("cannot lock the gate"),
        }
    }

    /// The version in `Cargo.toml`.
    pub fn version(&self) -> Result<String> {
        let manifest: toml::Value = self.read_toml("Cargo.toml")?;
        let version =
            manifest.get("workspace").and_then(|workspace| workspace.get("package")?.get("version")?.as_str());
        Ok(version.context("Cargo.toml has no version in [workspace.package]")?.to_owned())
    }

    /// The current commit. Fails if code differs from it, because a result must say what it was obtained with.
    pub fn clean_commit(&self) -> Result<String> {
        let mut arguments = vec!["status", "--porcelain", "--untracked-files=normal", "--"];
        arguments.extend(NOT_CODE);
        let changes = self.git(&arguments)?;
        ensure!(changes.is_empty(), "the gate only tests committed code. Commit or stash these changes:\n{changes}");
        self.git(&["rev-parse", "--short=12", "HEAD"])
    }

    /// A hash of the product's sources at a commit: of the paths that its list of steps names under `sources`.
    pub fn sources(&self, commit: &str) -> Result<String> {
        #[derive(Deserialize)]
        struct Listed {
            sources: Vec<String>,
        }

        let listed: Listed = toml::from_str(&self.git(&["show", &format!("{commit}:{STEPS}")])?).context(STEPS)?;
        let mut arguments = vec!["ls-tree", "-r", "-z", commit, "--"];
        arguments.extend(listed.sources.iter().map(String::as_str));
        let files = self.git(&arguments)?;
        ensure!(!files.is_empty(), "`sources` in {STEPS} names no file");
        Ok(format!("sha256:{}", hex::encode(Sha256::digest(files))))
    }

    /// Whether code has been committed since a commit. It has if that commit is unknown here.
    pub fn has_changed_since(&self, commit: &str) -> bool {
        let mut arguments = vec!["diff", "--quiet", commit, "HEAD", "--"];
        arguments.extend(NOT_CODE);
        self.git(&arguments).is_err()
    }

    /// Whether a file is as the last commit has it.
    pub fn is_committed(&self, path: &str) -> Result<bool> {
        Ok(self.git(&["status", "--porcelain", "--untracked-files=all", "--", path])?.is_empty())
    }

    fn git(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new("git").current_dir(&self.root).args(arguments).output().context("cannot run git")?;
        let complaint = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "git {}: {}", arguments.join(" "), complaint.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim_end().to_owned())
    }
}
