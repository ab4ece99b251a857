//! `flotilla scanner trivy`: runs Trivy for the scanner. This process has no key and no login, and never talks to a node.

mod database;
mod evidence;
mod layers;
mod layout;
mod report;
mod updates;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io::{Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, bail, ensure};
use futures::{StreamExt as _, future, stream};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Command;
use uuid::Uuid;

use self::database::{DatabaseKind, TrivyDatabase};
use self::evidence::ScanEvidence;
use self::layers::LayerFile;
use self::layout::ScanInput;
use self::report::TrivyReport;
use super::socket::{Frames, RELEASE, TrivyFindings, TrivyReply, TrivyRequest, TrivyState};
use crate::client::api;
use crate::process::blocking::blocking;
use crate::process::signals;
use crate::terminal::output::{complain, complain_of, progress};
use crate::trust::scanning::findings;
use crate::trust::scanning::summary::ScanOutcome;

/// The most connections at a time. A scanner needs three.
const CONNECTIONS_MAX: usize = 8;

/// The variables that Trivy gets, after `TRIVY_`. Many others would leave findings out without a trace.
const VARIABLES: [&str; 8] = [
    "DB_REPOSITORY",
    "JAVA_DB_REPOSITORY",
    "SKIP_DB_UPDATE",
    "SKIP_JAVA_DB_UPDATE",
    "USERNAME",
    "PASSWORD",
    "INSECURE",
    "PARALLEL",
];

/// The file with Trivy's log in the folder in which it runs, and how much of its end is searched for the cause of a failure.
const LOG: &str = "trivy.log";
const LOG_END_BYTES: u64 = 16 << 10;

/// Trivy's cache of layers is off, because it trusts the ids that an image states. Only its debug log tells of a damaged Java
/// index.
const SCAN_OPTIONS: [&str; 14] = [
    "--scanners=vuln",
    "--severity=UNKNOWN,LOW,MEDIUM,HIGH,CRITICAL",
    "--debug",
    "--ignore-unfixed=false",
    "--list-all-pkgs",
    "--cache-backend=memory",
    "--skip-db-update",
    "--skip-java-db-update",
    "--offline-scan",
    "--exit-code=0",
    "--exit-on-eol=0",
    "--format=json",
    "--input=image",
    "--output=report.json",
];

/// The process that runs Trivy. The help of `flotilla scanner trivy` explains its settings.
pub(crate) struct ServeTrivy {
    socket: PathBuf,
    cache_dir: PathBuf,
    trivy: PathBuf,
    /// Why the last download of a database has failed.
    download_errors: RefCell<BTreeMap<DatabaseKind, String>>,
}

/// Trivy has ended with an error.
#[derive(Debug, thiserror::Error)]
#[error("Trivy ended with {status}: {}", self.cause())]
struct TrivyFailure {
    status: ExitStatus,
    /// Its fatal error, or else the end of its log, as one line.
    log: String,
}

impl TrivyFailure {
    /// It begins a crash, and ends a long chain of errors.
    fn cause(&self) -> String {
        match self.log.split_once("panic: ") {
            Some((_, panic)) => format!("it has crashed, perhaps because its database is damaged: {panic:.120}"),
            None => format!(
                "{:.240}",
                self.log.rsplit(" - ").next().unwrap_or_default().rsplit("error: ").next().unwrap_or_default()
            ),
        }
    }

    /// Whether it has failed while it read the image, and not for a reason that Trivy names as its own.
    fn is_in_analysis(&self) -> bool {
        let has = |words: &str| self.log.contains(words);
        has("failed analysis")
            && !["panic: ", "Java DB", "context canceled"].into_iter().any(has)
            && evidence::machine_error(&self.log).is_none()
    }
}

impl ServeTrivy {
    /// A process that will listen on `socket`, and run the program `trivy`.
    pub(crate) fn new(socket: PathBuf, cache_dir: PathBuf, trivy: PathBuf) -> Self {
        Self { socket, cache_dir, trivy, download_errors: RefCell::default() }
    }

    /// Serves until the process is told to stop.
    pub(crate) async fn run(mut self) -> anyhow::Result<()> {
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
        let socket = &self.socket;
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
        let kept = future::join_all(DatabaseKind::ALL.map(|kind| self.keep(kind)));
        stop.run_until_cancelled(future::join(served, kept)).await;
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

    /// Runs `trivy image` in a new folder, so that it finds no configuration or ignore file. That is also its cache.
    async fn run_trivy(&self, folder: &Path, options: &[&str]) -> anyhow::Result<Result<(), TrivyFailure>> {
        let mut log = File::options().read(true).write(true).create(true).truncate(true).open(folder.join(LOG))?;
        let mut command = self.command();
        command.args(["image", "--disable-telemetry", "--skip-version-check", "--timeout=24h"]);
        command.args(options).arg("--cache-dir").arg(folder).current_dir(folder).env("TMPDIR", folder);
        // The log is evidence, and on a full disk Trivy would drop lines of it silently.
        let mut trivy = command.stderr(Stdio::piped()).spawn().context("cannot start Trivy")?;
        let mut lines = trivy.stderr.take().expect("stderr is piped");
        let mut copy = tokio::fs::File::from_std(log.try_clone()?);
        tokio::io::copy(&mut lines, &mut copy).await.context("cannot write Trivy's log")?;
        let status = trivy.wait().await?;
        if status.success() {
            return Ok(Ok(()));
        }
        let mut end = Vec::new();
        log.seek(SeekFrom::Start(log.metadata()?.len().saturating_sub(LOG_END_BYTES)))?;
        log.read_to_end(&mut end)?;
        let end = String::from_utf8_lossy(&end);
        let log = Vec::from_iter(end.rsplit("Fatal error").next().unwrap_or_default().split_whitespace()).join(" ");
        Ok(Err(TrivyFailure { status, log }))
    }

    /// Gives the Trivy in a folder the databases that are usable. It fails if it needs another one.
    fn link_databases(&self, folder: &Path, oldest_ms: u64) -> anyhow::Result<()> {
        for kind in DatabaseKind::ALL {
            if TrivyDatabase::read(&self.cache_dir, kind).is_ok_and(|database| database.built_ms >= oldest_ms) {
                symlink(self.cache_dir.join(kind.folder()), folder.join(kind.folder()))?;
            }
        }
        Ok(())
    }

    /// Scans the image in a folder.
    async fn run_scan(&self, folder: &Path) -> anyhow::Result<Result<(), TrivyFailure>> {
        let scan = async |types: &str| self.run_trivy(folder, &[SCAN_OPTIONS.as_slice(), &[types]].concat()).await;
        match scan("--pkg-types=os,library").await? {
            // Trivy gives up on a release of Red Hat that its database lacks, but the libraries must still be judged.
            Err(failure) if failure.log.contains("unable to find CPE indices") => scan("--pkg-types=library").await,
            ended => Ok(ended),
        }
    }

    async fn answer(&self, mut frames: Frames) -> anyhow::Result<()> {
        let (media_type, database_ms, oldest_ms) = match frames.receive_json().await? {
            TrivyRequest::State { key_file } => return frames.send_json(&self.state(&key_file)).await,
            TrivyRequest::Scan { media_type, database_ms, oldest_ms } => (media_type, database_ms, oldest_ms),
        };
        let scanned = match self.receive_image(&mut frames, &media_type, oldest_ms).await {
            Ok((folder, layers)) => tokio::select! {
                scanned = self.scan(&folder.0, layers, database_ms) => scanned,
                _ = frames.receive() => bail!("it has given up on a scan"),
            },
            // Without a reply, the scanner would sign that the image has ended this process.
            Err(error) => {
                let error = error.context("cannot store an image for Trivy");
                complain_of(&error);
                Err(error)
            }
        };
        let (reply, report) = match scanned {
            Ok((found, report)) => (TrivyReply::Scanned(found), report),
            Err(error) => (TrivyReply::Unavailable(format!("{error:#}")), Vec::new()),
        };
        frames.send_json(&reply).await?;
        frames.send(&report).await
    }

    /// Prepares a folder for a scan of the image that the scanner sends.
    async fn receive_image(
        &self,
        frames: &mut Frames,
        media_type: &str,
        oldest_ms: u64,
    ) -> anyhow::Result<(WorkFolder, Vec<LayerFile>)> {
        let folder = WorkFolder::create(&self.work_dir())?;
        self.link_databases(&folder.0, oldest_ms)?;
        let layers = ScanInput::create(&folder.0).await?.receive(frames, media_type).await?;
        Ok((folder, layers))
    }

    fn state(&self, key_file: &Path) -> TrivyState {
        let mut troubles = Vec::new();
        let [database_ms, java_index_ms] = DatabaseKind::ALL.map(|kind| {
            let database = TrivyDatabase::read(&self.cache_dir, kind);
            let lack = database.as_ref().err().map(|error| {
                let effect = if kind == DatabaseKind::Java { "images with JAR files are not scanned: " } else { "" };
                let remedy = if updates::is_provided(kind) { ". Downloads are off, so copy it there" } else { "" };
                format!("{effect}{error:#}{remedy}")
            });
            troubles.extend(self.download_errors.borrow().get(&kind).cloned().or(lack));
            database.ok().map(|database| database.built_ms)
        });
        let trouble = (!troubles.is_empty()).then(|| troubles.join("; "));
        TrivyState {
            release: RELEASE.to_owned(),
            database_ms,
            java_index_ms,
            trouble,
            can_read_key: File::open(key_file).is_ok(),
        }
    }

    /// The result of a scan that Trivy has not finished.
    ///
    /// # Errors
    /// Trivy's trouble has nothing to do with the image.
    async fn blame(&self, failure: TrivyFailure) -> anyhow::Result<TrivyFindings> {
        if failure.status.code().is_none() {
            return Ok(TrivyFindings::unfinished(format!(
                "Trivy ended with {}, perhaps for lack of memory",
                failure.status
            )));
        }
        ensure!(
            !failure.log.contains("on the first run"),
            "it has JAR files, and the Java index is missing or outdated"
        );
        ensure!(failure.is_in_analysis(), failure);
        // Trivy may be unable to read any image.
        let folder = WorkFolder::create(&self.work_dir())?;
        self.link_databases(&folder.0, 0)?;
        ScanInput::create(&folder.0).await?.write_empty().await?;
        self.run_scan(&folder.0).await??;
        Ok(TrivyFindings::none(ScanOutcome::Failed, failure))
    }

    /// The findings, and the compressed report.
    async fn scan(
        &self,
        folder: &Path,
        layers: Vec<LayerFile>,
        database_ms: u64,
    ) -> anyhow::Result<(TrivyFindings, Vec<u8>)> {
        let ended = self.run_scan(folder).await?;
        let database = TrivyDatabase::read(&self.cache_dir, DatabaseKind::Advisories)?;
        ensure!(database.built_ms == database_ms, "the database has changed during the scan");
        if let Err(failure) = ended {
            return Ok((self.blame(failure).await?, Vec::new()));
        }
        let folder = folder.to_owned();
        blocking(move || {
            let report = TrivyReport::read(&folder.join("report.json"))?;
            let evidence =
                ScanEvidence { report: &report, log: &folder.join(LOG), layers: &layers, database: &database };
            let (outcome, reason) = evidence.outcome()?;
            let (compressed, report_bytes) = report.compressed()?;
            let findings = findings::fitted(report.into_findings());
            Ok((TrivyFindings { findings, report_bytes, ..TrivyFindings::none(outcome, reason) }, compressed))
        })
        .await?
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
