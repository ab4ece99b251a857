//! One node of a `flotilla dev` cluster: its addresses and files, and its process while it is running.

use std::ffi::OsString;
use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::watch;

use crate::process::platform;
use crate::terminal::output::complain;

/// How long a node may take to stop. It finishes requests in progress first.
const STOP_WITHIN: Duration = Duration::from_secs(25);

const PEER_PORTS_ABOVE: u16 = 1000;
const LOG_TAIL_LINES: usize = 15;
const LOG_TAIL_BYTES: u64 = 16 * 1024;

/// Who may use the nodes, and what they begin with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DevMode {
    /// Open to everybody, with examples and an audit log.
    Demo,
    /// Open to everybody, and empty.
    Empty,
    /// Clients must log in.
    WithLogins,
}

/// One node, running or not.
pub(super) struct LocalNode {
    pub(super) name: String,
    pub(super) url: String,
    pub(super) client: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) data_dir: PathBuf,
    pub(super) log: PathBuf,
    process: watch::Sender<Process>,
    expected_to_end: AtomicBool,
    paused: AtomicBool,
}

#[derive(Clone, Debug)]
enum Process {
    Running(Pid),
    /// Contains the exit status, or the reason why there is none.
    Ended(String),
}

impl LocalNode {
    pub(super) fn new(dir: &Path, first_port: u16, index: u16) -> Self {
        let name = format!("n{}", index + 1);
        let client = SocketAddr::from((Ipv4Addr::LOCALHOST, first_port + index));
        Self {
            url: format!("http://{client}"),
            client,
            peer: SocketAddr::from((Ipv4Addr::LOCALHOST, client.port() + PEER_PORTS_ABOVE)),
            data_dir: dir.join(&name),
            log: dir.join(format!("{name}.log")),
            process: watch::Sender::new(Process::Ended("not started".to_owned())),
            expected_to_end: AtomicBool::new(false),
            paused: AtomicBool::new(false),
            name,
        }
    }

    pub(super) fn require_free_ports(&self, advice: &str) -> anyhow::Result<()> {
        for address in [self.client, self.peer] {
            ensure!(is_free(address), "{} cannot start because port {} is in use: {advice}", self.name, address.port());
        }
        Ok(())
    }

    /// The complete configuration of the node, so that it can be started again with the same command line.
    fn flags(&self, peers: &[String], secret_file: &Path, mode: DevMode) -> Vec<OsString> {
        let mut flags: Vec<OsString> = vec![
            format!("--name={}", self.name).into(),
            format!("--listen={}", self.client).into(),
            format!("--peer-listen={}", self.peer).into(),
            format!("--advertise-url={}", self.url).into(),
            format!("--peer-advertise={}", self.peer).into(),
            format!("--peers={}", peers.join(",")).into(),
            format!("--initial-cluster-size={}", peers.len()).into(),
            format!("--auth={}", if mode == DevMode::WithLogins { "required" } else { "off" }).into(),
        ];
        if mode == DevMode::Demo {
            flags.push("--audit-without-auth=true".into());
        }
        flags.extend(["--data-dir".into(), self.data_dir.clone().into_os_string()]);
        flags.extend(["--secret-file".into(), secret_file.as_os_str().to_owned()]);
        flags
    }

    /// Starts the process. Standard output and standard error are written to its log.
    pub(super) fn spawn(
        self: &Arc<Self>,
        binary: &Path,
        peers: &[String],
        secret_file: &Path,
        mode: DevMode,
    ) -> anyhow::Result<()> {
        let log = File::options().append(true).create(true).open(&self.log).context("cannot open its log")?;
        let mut command = tokio::process::Command::new(binary);
        command
            .arg("serve")
            .args(self.flags(peers, secret_file, mode))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Ctrl-C in a terminal must only reach the supervisor, which stops the nodes in order.
            .process_group(0);
        platform::end_with_this_thread(&mut command);
        let mut child = command.spawn()?;
        let pid = child.id().and_then(|pid| Pid::from_raw(i32::try_from(pid).ok()?));
        self.expected_to_end.store(false, Ordering::Relaxed);
        self.paused.store(false, Ordering::Relaxed);
        self.process.send_replace(Process::Running(pid.context("cannot get its process id")?));
        let node = Arc::clone(self);
        tokio::spawn(async move {
            // Only this task reaps the process. As there is only one thread, its pid is forgotten before any other task
            // runs, so a signal cannot reach another process that got the same pid.
            let end = child.wait().await;
            let end = end.map_or_else(|error| error.to_string(), |status| status.to_string());
            node.process.send_replace(Process::Ended(end));
        });
        Ok(())
    }

    /// The exit status, or `None` while it is running.
    pub(super) fn end(&self) -> Option<String> {
        match &*self.process.borrow() {
            Process::Running(_) => None,
            Process::Ended(end) => Some(end.clone()),
        }
    }

    /// Whether it was told to stop, so that its end need not be reported.
    pub(super) fn is_expected_to_end(&self) -> bool {
        self.expected_to_end.load(Ordering::Relaxed)
    }

    /// Its process id, if we are running it.
    pub(super) fn pid(&self) -> Option<i32> {
        match *self.process.borrow() {
            Process::Running(pid) => Some(pid.as_raw_nonzero().get()),
            Process::Ended(_) => None,
        }
    }

    /// Stops it, and kills it if that takes too long. Returns the exit status.
    pub(super) async fn stop(&self) -> anyhow::Result<String> {
        self.expect_end(Signal::TERM)?;
        // A paused process only handles SIGTERM after it is resumed.
        self.signal(Signal::CONT)?;
        match tokio::time::timeout(STOP_WITHIN, self.ended()).await {
            Ok(end) => Ok(end),
            Err(_) => {
                complain(format_args!("{} did not stop within {} s; killing it", self.name, STOP_WITHIN.as_secs()));
                self.kill().await
            }
        }
    }

    pub(super) async fn kill(&self) -> anyhow::Result<String> {
        self.expect_end(Signal::KILL)?;
        Ok(self.ended().await)
    }

    fn expect_end(&self, signal: Signal) -> anyhow::Result<()> {
        self.expected_to_end.store(true, Ordering::Relaxed);
        self.signal(signal)
    }

    /// Deletes the data of a stopped node.
    ///
    /// # Errors
    /// The node is running, started by us or by another process, or the directory cannot be removed.
    pub(super) async fn wipe(&self) -> anyhow::Result<()> {
        let removed = self.data_dir.with_extension("wiped");
        remove(&removed).await?;
        // There is only one thread and no `await` from here to the rename, so the node cannot be started in the
        // meantime.
        if let Some(pid) = self.pid() {
            bail!("{} is running (pid {pid}): stop it before you wipe it", self.name);
        }
        self.require_free_ports("another process seems to have started it (`ss -ltnp` shows the process)")?;
        std::fs::rename(&self.data_dir, &removed)
            .with_context(|| format!("cannot move {}", self.data_dir.display()))?;
        remove(&removed).await
    }

    /// Sends a signal to the process, if we are running it.
    pub(super) fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        let Process::Running(pid) = *self.process.borrow() else {
            bail!("{} is not running, or was not started by this `flotilla dev`", self.name);
        };
        kill_process(pid, signal)
            .with_context(|| format!("cannot signal {} (pid {})", self.name, pid.as_raw_nonzero()))?;
        if [Signal::STOP, Signal::CONT].contains(&signal) {
            self.paused.store(signal == Signal::STOP, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Whether it is running and not paused.
    pub(super) fn is_serving(&self) -> bool {
        self.pid().is_some() && !self.paused.load(Ordering::Relaxed)
    }

    /// Waits until it exits, and returns the exit status.
    pub(super) async fn ended(&self) -> String {
        let mut process = self.process.subscribe();
        match process.wait_for(|process| matches!(process, Process::Ended(_))).await.as_deref() {
            Ok(Process::Ended(end)) => end.clone(),
            Ok(Process::Running(_)) | Err(_) => "unknown".to_owned(),
        }
    }

    /// The path of its log and the last lines, indented.
    pub(super) fn log_tail(&self) -> String {
        let text = read_end(&self.log).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = text.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        format!("{}:\n  {}\n", self.log.display(), tail.join("\n  "))
    }
}

async fn remove(folder: &Path) -> anyhow::Result<()> {
    match tokio::fs::remove_dir_all(folder).await {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("cannot remove {}", folder.display()))
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Whether nothing listens on this address.
pub(super) fn is_free(address: SocketAddr) -> bool {
    TcpListener::bind(address).is_ok()
}

fn read_end(path: &Path) -> std::io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
