//! One process of a cluster: starting, stopping and inspecting it.

use std::fs::{self, OpenOptions};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{env, io};

use anyhow::{Context, ensure};

use crate::process::{self, Signal};
use crate::wait::until_ok;

/// How long a node may take to end after SIGTERM.
const ORDERLY_END: Duration = Duration::from_secs(20);
const LOG_TAIL_BYTES: usize = 4_000;

/// The library that changes the time of a process, as Debian installs it.
pub(super) fn fake_time() -> PathBuf {
    format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", env::consts::ARCH).into()
}

/// One `flotilla serve` process and what is needed to start it again.
#[derive(Debug)]
pub struct Node {
    /// The name by which the cluster knows it.
    pub name: String,
    /// Where clients reach it.
    pub url: String,
    /// Host and port where the other nodes reach it.
    pub peer_address: String,
    /// What it keeps on disk.
    pub data_dir: PathBuf,
    /// The group id of its process, if it has one of its own.
    pub group: Option<u32>,
    /// The file with the difference between its clock and that of this machine.
    pub(super) clock: Option<PathBuf>,
    pub(super) log: PathBuf,
    pub(super) program: Mutex<PathBuf>,
    pub(super) arguments: Vec<String>,
    pub(super) child: Mutex<Option<Child>>,
}

impl Node {
    /// Sets its clock, by the difference to that of this machine in seconds. It takes effect at once. Needs
    /// [`super::Options::clocks`].
    pub fn set_clock(&self, difference_s: i64) -> io::Result<()> {
        let clock = self.clock.as_ref().ok_or_else(|| io::Error::other("this cluster was started without `clocks`"))?;
        // The process may read the file at any moment.
        let next = clock.with_extension("next-clock");
        fs::write(&next, format!("{difference_s:+}"))?;
        fs::rename(next, clock)
    }

    /// Gives a command the clock of this node.
    pub fn share_clock(&self, command: &mut Command) {
        if let Some(clock) = &self.clock {
            // Only the time of day jumps, as on a real machine.
            command.env("LD_PRELOAD", fake_time()).env("FAKETIME_TIMESTAMP_FILE", clock);
            command.env("FAKETIME_NO_CACHE", "1").env("FAKETIME_DONT_FAKE_MONOTONIC", "1");
        }
    }

    /// Starts the process by the same command line as before; it must not be running.
    pub fn restart(&self) -> anyhow::Result<()> {
        ensure!(!self.alive(), "{} is running", self.name);
        let log = OpenOptions::new()
            .create(true)
            .append(true)
            .open(&self.log)
            .with_context(|| format!("{}", self.log.display()))?;
        let program = lock(&self.program).clone();
        let mut command = Command::new(&program);
        command
            .args(&self.arguments)
            // These are meant for the test, and a node would take them for unknown settings.
            .env_remove("FLOTILLA_SEED")
            .env_remove("FLOTILLA_IMAGE")
            // If the tests run in a pod, the node must not use the Kubernetes cluster around them.
            .env_remove("KUBERNETES_SERVICE_HOST")
            .stdin(Stdio::null())
            .stdout(log.try_clone().context("a second handle of the log")?)
            .stderr(log);
        if let Some(group) = self.group {
            command.gid(group);
        }
        if self.clock.as_ref().is_some_and(|clock| !clock.exists()) {
            self.set_clock(0)?;
        }
        self.share_clock(&mut command);
        let child =
            process::spawn(command).with_context(|| format!("{} {}", program.display(), self.arguments.join(" ")))?;
        *lock(&self.child) = Some(child);
        Ok(())
    }

    /// Loses its disk; it must not be running.
    pub fn wipe(&self) -> anyhow::Result<()> {
        ensure!(!self.alive(), "{} is running", self.name);
        // The folder itself may be where a disk is mounted.
        for entry in fs::read_dir(&self.data_dir)? {
            let path = entry?.path();
            let removed = if path.is_dir() { fs::remove_dir_all(&path) } else { fs::remove_file(&path) };
            removed.with_context(|| path.display().to_string())?;
        }
        Ok(())
    }

    /// Where a blob's file lies on its disk, or would lie.
    pub fn blob_file(&self, digest: &str) -> PathBuf {
        let (algorithm, hex) = digest.split_once(':').unwrap_or(("sha256", digest));
        self.data_dir.join("blobs").join(algorithm).join(hex.get(..2).unwrap_or_default()).join(hex)
    }

    /// Starts this program next time.
    pub fn set_program(&self, program: &Path) {
        program.clone_into(&mut lock(&self.program));
    }

    /// Starts with this value of a flag next time.
    pub fn set_argument(&mut self, flag: &str, value: &str) {
        match self.arguments.iter().position(|argument| argument == flag) {
            Some(at) => value.clone_into(&mut self.arguments[at + 1]),
            None => self.arguments.extend([flag.to_owned(), value.to_owned()]),
        }
    }

    /// All that the process wrote.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// `kill -9`, and waits until the process is gone.
    pub fn kill(&self) {
        if let Some(child) = lock(&self.child).as_mut() {
            // A stopped process dies of SIGKILL as well; an error means that it is dead already.
            let _ = process::send(child, Signal::Kill);
            let _ = child.wait();
        }
    }

    /// Sends SIGTERM, and does not wait.
    pub fn terminate(&self) -> anyhow::Result<()> {
        self.signal(Signal::Terminate)
    }

    /// SIGTERM, and waits; an error unless it exits with status 0 in time.
    pub async fn stop(&self) -> anyhow::Result<()> {
        self.terminate()?;
        let status = until_ok(ORDERLY_END, "an end after SIGTERM", async || {
            self.exit_status().with_context(|| format!("{} still runs", self.name))
        })
        .await?;
        ensure!(status.success(), "{} ends after SIGTERM with {status}: {}", self.name, self.log_tail());
        Ok(())
    }

    /// SIGSTOP: neither answers nor closes its connections.
    pub fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::Stop)
    }

    /// SIGCONT.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::Continue)
    }

    /// Whether the process runs (or is paused).
    pub fn alive(&self) -> bool {
        match lock(&self.child).as_mut().map(Child::try_wait) {
            Some(Ok(ended)) => ended.is_none(),
            Some(Err(_)) | None => false,
        }
    }

    /// The most memory that the running process has ever held, since its start.
    pub fn peak_rss_bytes(&self) -> anyhow::Result<u64> {
        let pid = self.pid().with_context(|| format!("{} does not run", self.name))?;
        process::peak_rss_bytes(pid)
    }

    /// The end of what the process wrote.
    pub fn log_tail(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        let start = bytes.len().saturating_sub(LOG_TAIL_BYTES);
        String::from_utf8_lossy(&bytes[start..]).into_owned()
    }

    /// Bytes on disk below the data directory, without those below any folder of the given name.
    pub fn disk_bytes(&self, without: &str) -> io::Result<u64> {
        bytes_below(&self.data_dir, without)
    }

    /// The process id, while it runs.
    pub fn pid(&self) -> Option<u32> {
        let mut child = lock(&self.child);
        let child = child.as_mut()?;
        matches!(child.try_wait(), Ok(None)).then(|| child.id())
    }

    pub(super) fn exit_status(&self) -> Option<ExitStatus> {
        lock(&self.child).as_mut()?.try_wait().ok()?
    }

    pub(crate) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let mut child = lock(&self.child);
        let child = child.as_mut().with_context(|| format!("{} was never started", self.name))?;
        process::send(child, signal).with_context(|| format!("{signal:?} to {}", self.name))
    }
}

fn bytes_below(folder: &Path, without: &str) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        // A file may go between the listing and the look at it: nodes run meanwhile.
        let Ok(kind) = entry.metadata() else { continue };
        if kind.is_file() {
            sum += kind.len();
        } else if kind.is_dir() && entry.file_name() != without {
            sum += bytes_below(&entry.path(), without).unwrap_or(0);
        }
    }
    Ok(sum)
}

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_paused_process_is_alive_and_a_killed_one_is_not() {
        let folder = tempfile::tempdir().expect("a folder");
        let node = Node {
            name: "sleeper".to_owned(),
            url: String::new(),
            peer_address: String::new(),
            data_dir: folder.path().to_owned(),
            group: None,
            clock: None,
            log: folder.path().join("log"),
            program: Mutex::new(PathBuf::from("sleep")),
            arguments: vec!["60".to_owned()],
            child: Mutex::new(None),
        };
        node.restart().expect("sleep starts");
        node.pause().expect("it can be paused");
        assert!(node.alive());
        assert!(node.restart().is_err(), "it still runs");
        node.resume().expect("it can go on");
        assert!(node.peak_rss_bytes().expect("its memory is known") > 0);
        assert!(node.stop().await.is_err(), "sleep dies of SIGTERM, not in order");
        node.restart().expect("it starts again");
        node.kill();
        assert!(!node.alive());
    }
}
