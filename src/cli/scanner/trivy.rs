//! `flotilla scanner trivy`: runs Trivy for the scanner. This process has no key and no login, and never talks to a node.

mod database;
mod layout;
mod report;

use std::cell::RefCell;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, stream};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use uuid::Uuid;

use self::database::TrivyDatabase;
use self::layout::ScanInput;
use super::socket::{Frames, SocketPath, TrivyFindings, TrivyReply, TrivyRequest, TrivyState};
use crate::cli::api;
use crate::cli::output::{complain, complain_of, progress};
use crate::process::blocking::blocking;
use crate::process::signals;
use crate::trust::scanning::summary::ScanOutcome;
use crate::values::path;

/// The most connections at a time. A scanner needs three.
const CONNECTIONS_MAX: usize = 8;

/// How often the database is looked at, how long its download may take, and the pause after one.
const LOOK_EVERY: Duration = Duration::from_secs(60);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const DOWNLOAD_PAUSE: Duration = Duration::from_secs(60 * 60);

/// The variables that Trivy gets, after `TRIVY_`. Many others would leave findings out without a trace.
const VARIABLES: [&str; 9] = [
    "DB_REPOSITORY",
    "JAVA_DB_REPOSITORY",
    "SKIP_DB_UPDATE",
    "SKIP_JAVA_DB_UPDATE",
    "USERNAME",
    "PASSWORD",
    "INSECURE",
    "PARALLEL",
    "VEX",
];

/// Trivy's cache of layers is off, because it trusts the ids that an image states.
const SCAN_OPTIONS: [&str; 14] = [
    "--scanners=vuln",
    "--severity=UNKNOWN,LOW,MEDIUM,HIGH,CRITICAL",
    "--pkg-types=os,library",
    "--ignore-unfixed=false",
    "--list-all-pkgs",
    "--show-suppressed",
    "--cache-backend=memory",
    "--skip-db-update",
    "--offline-scan",
    "--exit-code=0",
    "--exit-on-eol=0",
    "--format=json",
    "--input=image",
    "--output=report.json",
];

/// Run Trivy for `flotilla scanner run`, and keep its database up to date.
///
/// Run this as another user or in another container, so that Trivy cannot read the scanner's key. Trivy gets some of its
/// variables, such as TRIVY_DB_REPOSITORY and TRIVY_VEX. With TRIVY_SKIP_DB_UPDATE=true, you provide the database.
///
/// Example: `flotilla scanner trivy --cache-dir /var/cache/flotilla-trivy`
#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ServeTrivy {
    #[command(flatten)]
    path: SocketPath,

    /// Trivy's directory, with its database in db/. It also holds the images while they are scanned
    #[arg(long, value_name = "DIR", default_value = "/var/cache/flotilla-trivy", value_parser = path::option())]
    cache_dir: PathBuf,

    /// The program
    #[arg(long, value_name = "FILE", default_value = "trivy", value_parser = path::option())]
    trivy: PathBuf,

    /// Only copy this program to a file, from which Trivy's container starts it
    #[arg(long, hide = true, value_name = "FILE", value_parser = path::option())]
    copy_to: Option<PathBuf>,

    /// Why the last download of the database has failed.
    #[arg(skip)]
    download_error: RefCell<Option<String>>,
}

impl ServeTrivy {
    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        if let Some(file) = &self.copy_to {
            return fs::copy(std::env::current_exe()?, file)
                .map(drop)
                .with_context(|| format!("cannot write {}", file.display()));
        }
        let stop = signals::stop_request()?;
        self.cache_dir = std::path::absolute(&self.cache_dir)?;
        if self.trivy.components().count() > 1 {
            self.trivy = std::path::absolute(&self.trivy)?;
        }
        for (name, _) in std::env::vars_os() {
            let name = name.to_string_lossy();
            if name.starts_with("TRIVY_") && is_withheld(&name) {
                complain(format_args!("warning: {name} is not passed to Trivy"));
            }
        }
        let started = self.command().arg("--version").status().await;
        started.with_context(|| {
            format!("cannot start {}: install Trivy, or name it with --trivy", self.trivy.display())
        })?;
        let socket = &self.path.socket;
        let listener =
            listen(socket).await.with_context(|| format!("cannot listen on {}: see --socket", socket.display()))?;
        let _ = fs::remove_dir_all(self.work_dir());
        fs::create_dir_all(self.work_dir())
            .with_context(|| format!("cannot write to {}: see --cache-dir", self.cache_dir.display()))?;
        progress(format_args!("Waiting for the scanner on {}.", socket.display()));

        let connections = stream::repeat(()).then(|()| listener.accept());
        let served = connections.for_each_concurrent(CONNECTIONS_MAX, |accepted| async {
            if let Err(error) = async { self.answer(Frames(accepted?.0)).await }.await {
                complain_of(&error.context("cannot answer the scanner"));
                tokio::time::sleep(api::PAUSE).await;
            }
        });
        stop.run_until_cancelled(async { tokio::join!(served, self.keep_database()) }).await;
        Ok(())
    }

    fn work_dir(&self) -> PathBuf {
        self.cache_dir.join("flotilla-work")
    }

    fn command(&self) -> Command {
        let mut command = Command::new(&self.trivy);
        for (name, _) in std::env::vars_os().filter(|(name, _)| is_withheld(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.stdin(Stdio::null()).stdout(Stdio::null()).kill_on_drop(true);
        command
    }

    /// Runs `trivy image` in an empty folder, so that it finds no configuration or ignore file. The inner error is Trivy's own.
    async fn run_trivy(&self, folder: &Path, cache_dir: &Path, options: &[&str]) -> anyhow::Result<Result<(), String>> {
        let mut command = self.command();
        command.args(["image", "--quiet", "--disable-telemetry", "--skip-version-check", "--timeout=24h"]);
        command.args(options).arg("--cache-dir").arg(cache_dir).current_dir(folder).env("TMPDIR", folder);
        let output = command.stderr(Stdio::piped()).spawn().context("cannot start Trivy")?.wait_with_output().await?;
        if output.status.success() {
            return Ok(Ok(()));
        }
        // The cause is at the end of a long chain.
        let log = String::from_utf8_lossy(&output.stderr);
        let log = Vec::from_iter(log.split_whitespace()).join(" ");
        let end = &log[log.floor_char_boundary(log.len().saturating_sub(240))..];
        Ok(Err(format!("Trivy ended with {}: {end}", output.status)))
    }

    async fn keep_database(&self) {
        if std::env::var("TRIVY_SKIP_DB_UPDATE").is_ok_and(|value| matches!(&*value.to_lowercase(), "true" | "1")) {
            return;
        }
        loop {
            let mut pause = LOOK_EVERY;
            if TrivyDatabase::read(&self.cache_dir).is_ok_and(|database| !database.is_due()) {
                self.download_error.take();
            } else if let Err(error) = self.download().await {
                let text = format!("cannot download Trivy's database: {error:#}");
                complain(&text);
                self.download_error.replace(Some(text));
            } else {
                progress("Downloaded Trivy's database.");
                self.download_error.take();
                pause = DOWNLOAD_PAUSE;
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Downloads the database beside the one in use, so that scans continue.
    async fn download(&self) -> anyhow::Result<()> {
        let folder = WorkFolder::create(&self.work_dir())?;
        let download = self.run_trivy(&folder.0, &folder.0, &["--download-db-only"]);
        tokio::time::timeout(DOWNLOAD_TIMEOUT, download).await??.map_err(anyhow::Error::msg)?;
        let downloaded = folder.0.clone();
        let cache_dir = self.cache_dir.clone();
        blocking(move || TrivyDatabase::install(&downloaded, &cache_dir)).await?
    }

    async fn answer(&self, mut frames: Frames) -> anyhow::Result<()> {
        let (media_type, database_ms) = match frames.receive_json().await? {
            TrivyRequest::State { key_file } => return frames.send_json(&self.state(&key_file)).await,
            TrivyRequest::Scan { media_type, database_ms } => (media_type, database_ms),
        };
        let folder = WorkFolder::create(&self.work_dir())?;
        let layers = ScanInput::create(&folder.0).await?.receive(&mut frames, &media_type).await?;
        let scanned = tokio::select! {
            scanned = self.scan(&folder.0, layers, database_ms) => scanned,
            _ = frames.receive() => bail!("it has given up on a scan"),
        };
        let (reply, report) = match scanned {
            Ok((found, report)) => (TrivyReply::Scanned(found), report),
            Err(error) => (TrivyReply::Unavailable(format!("{error:#}")), Vec::new()),
        };
        frames.send_json(&reply).await?;
        frames.send(&report).await
    }

    fn state(&self, key_file: &Path) -> TrivyState {
        let database = TrivyDatabase::read(&self.cache_dir);
        TrivyState {
            database_ms: database.as_ref().ok().map(|database| database.built_ms),
            trouble: self.download_error.borrow().clone().or(database.err().map(|error| format!("{error:#}"))),
            can_read_key: File::open(key_file).is_ok(),
        }
    }

    /// Fails if Trivy cannot scan anything, so that no image is blamed for that.
    async fn check_trivy(&self) -> anyhow::Result<()> {
        let folder = WorkFolder::create(&self.work_dir())?;
        ScanInput::create(&folder.0).await?.write_empty().await?;
        self.run_trivy(&folder.0, &self.cache_dir, &SCAN_OPTIONS).await?.map_err(anyhow::Error::msg)
    }

    async fn scan(
        &self,
        folder: &Path,
        layers: Vec<PathBuf>,
        database_ms: u64,
    ) -> anyhow::Result<(TrivyFindings, Vec<u8>)> {
        let ended = self.run_trivy(folder, &self.cache_dir, &SCAN_OPTIONS).await?;
        let database = TrivyDatabase::read(&self.cache_dir)?;
        ensure!(database.built_ms == database_ms, "the database has changed during the scan");
        let file = folder.join("report.json");
        let read = match ended {
            Ok(()) => {
                blocking(move || report::read(&file, &layers, &database)).await?.map_err(|error| format!("{error:#}"))
            }
            Err(reason) => {
                self.check_trivy().await?;
                Err(reason)
            }
        };
        Ok(read.unwrap_or_else(|reason| (TrivyFindings::none(ScanOutcome::Failed, reason), Vec::new())))
    }
}

fn is_withheld(variable: &str) -> bool {
    variable.starts_with("FLOTILLA_") || variable.strip_prefix("TRIVY_").is_some_and(|name| !VARIABLES.contains(&name))
}

async fn listen(socket: &Path) -> anyhow::Result<UnixListener> {
    ensure!(UnixStream::connect(socket).await.is_err(), "another process is listening");
    if fs::symlink_metadata(socket).is_ok_and(|found| found.file_type().is_socket()) {
        fs::remove_file(socket)?;
    }
    fs::create_dir_all(socket.parent().unwrap_or(socket))?;
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o660))?;
    Ok(listener)
}

/// A private folder that is deleted when it is dropped.
struct WorkFolder(PathBuf);

impl WorkFolder {
    fn create(parent: &Path) -> anyhow::Result<Self> {
        let folder = Self(parent.join(Uuid::new_v4().to_string()));
        fs::create_dir_all(&folder.0)?;
        fs::set_permissions(&folder.0, Permissions::from_mode(0o700))?;
        Ok(folder)
    }
}

impl Drop for WorkFolder {
    fn drop(&mut self) {
        let folder = std::mem::take(&mut self.0);
        // The next start deletes whatever is left.
        tokio::task::spawn_blocking(move || fs::remove_dir_all(folder));
    }
}
