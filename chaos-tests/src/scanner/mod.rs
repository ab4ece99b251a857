//! Flotilla's scanner with the real Trivy, and images for it.

pub mod database;

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;
use std::time::SystemTime;

use anyhow::{Result, ensure};
use bytes::Bytes;
use tempfile::TempDir;

use self::database::Advisory;
use crate::cluster::{Cluster, binary};
use crate::fixture::{SOON, flotilla};
use crate::image::Image;
use crate::process::Process;
use crate::tools;
use crate::wait::until_ok;

/// A critical vulnerability of the package `openssl`.
pub const OPENSSL: Advisory<'_> = ["CVE-2099-0001", "CRITICAL", "openssl", "2.0-r0"];

/// A critical vulnerability of the package `zlib`. Tests publish it later.
pub const ZLIB: Advisory<'_> = ["CVE-2099-0002", "CRITICAL", "zlib", "2.0-r0"];

/// The policy of the manual. Its last line is that of the requirement.
pub const POLICY: &str = "kind: policy
name: scanned
mode: enforce
default: approve
rules:
- images: ['**']
  verb: {require: {scanned: {deny: critical, fixable: true}}}
";

/// The files of an Alpine release with version 1.0-r0 of these packages.
pub fn alpine_files(release: &str, packages: &[&str]) -> [(&'static str, String); 2] {
    let installed = packages.iter().map(|name| format!("P:{name}\nV:1.0-r0\nA:x86_64\no:{name}\n\n"));
    [("etc/alpine-release", format!("{release}\n")), ("lib/apk/db/installed", installed.collect())]
}

/// An uncompressed layer with these files.
pub fn layer_of(files: &[(&str, impl AsRef<[u8]>)]) -> Result<Bytes> {
    let mut layer = tar::Builder::new(Vec::new());
    for (path, content) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(content.as_ref().len() as u64);
        layer.append_data(&mut header, path, content.as_ref())?;
    }
    Ok(layer.into_inner()?.into())
}

/// An image with these files.
pub fn image_of(files: &[(&str, String)]) -> Result<Image> {
    Ok(Image::of_layers(vec![layer_of(files)?]))
}

/// An image of the release that the [`database`] knows. That is made up, so it never reaches its end of life.
pub fn alpine(packages: &[&str]) -> Result<Image> {
    image_of(&alpine_files("3.99.1", packages))
}

/// The files of a scanner, and its process for Trivy.
pub struct Scanner {
    trivy: Process,
    folder: TempDir,
}

impl Scanner {
    /// Starts `flotilla scanner trivy` with a database. It has a login in its environment, which Trivy must not get.
    pub fn new(advisories: &[Advisory<'_>], variables: &[(&str, &str)]) -> Result<Self> {
        let [trivy] = tools::find(["trivy"])?;
        let folder = tempfile::tempdir()?;
        database::write(folder.path(), advisories, SystemTime::now())?;
        let mut command = Command::new(binary()?);
        command.args(["scanner", "trivy", "--socket=socket", "--cache-dir=."]).current_dir(folder.path());
        command.arg(concat!("--trivy=", env!("CARGO_MANIFEST_DIR"), "/src/scanner/watched-trivy"));
        command.env("REAL_TRIVY", trivy).env("SCANNER_FOLDER", folder.path()).env("FLOTILLA_USER", "root:secret");
        command.env("TRIVY_SKIP_DB_UPDATE", "true").envs(variables.iter().copied());
        command.stderr(File::create(folder.path().join("trivy.log"))?);
        Ok(Self { trivy: Process::start(command)?, folder })
    }

    /// The id of the process that runs Trivy.
    pub fn trivy_id(&self) -> u32 {
        self.trivy.id()
    }

    /// The path of one of its files: `key`, `socket`, `log`, or `starts` and `held` of the script `watched-trivy`.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The content of such a file; empty if it does not exist.
    pub fn read(&self, name: &str) -> String {
        fs::read_to_string(self.path(name)).unwrap_or_default()
    }

    /// Replaces its database with a new one.
    pub fn publish(&self, advisories: &[Advisory<'_>]) -> Result<()> {
        database::write(self.folder.path(), advisories, SystemTime::now())
    }

    /// Runs `flotilla scanner init`.
    pub async fn init(&self, cluster: &Cluster) -> Result<()> {
        let key = format!("--key-file={}", self.path("key").display());
        let secret = format!("--secret-file={}", cluster.secret_file().display());
        let (done, said) = flotilla(&["scanner", "init", &key, &secret, "--url", &cluster.node(0).url]).await?;
        ensure!(done, "{said}");
        Ok(())
    }

    /// Starts `flotilla scanner run` with further options, and a new log.
    pub fn launch(&self, cluster: &Cluster, options: &[&str]) -> Result<Process> {
        let mut command = Command::new(binary()?);
        command.args(["scanner", "run", "--socket=socket", "--key-file=key", "--url", &cluster.urls().join(",")]);
        command.args(options).current_dir(self.folder.path()).stderr(File::create(self.path("log"))?);
        Ok(Process::start(command)?)
    }

    /// Registers the key, starts the scanner, and waits until it is ready.
    pub async fn start(&self, cluster: &Cluster) -> Result<Process> {
        self.init(cluster).await?;
        let process = self.launch(cluster, &["--trust-trivy"])?;
        self.logs("The scanner is ready").await?;
        Ok(process)
    }

    /// Waits for these words in its log.
    pub async fn logs(&self, words: &str) -> Result<()> {
        until_ok(3 * SOON, &format!("the scanner logs {words}"), async || {
            let log = self.read("log");
            ensure!(log.contains(words), "{log}{}", self.read("trivy.log"));
            Ok(())
        })
        .await
    }
}
