//! Runs commands, and measures them together with the registries that they use.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::process::{self, Process};
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use super::link::{Links, Traffic};
use crate::process::Meter;

/// How long the commands of a job may take, unless there is another limit.
pub(super) const TIME_MAX: Duration = Duration::from_secs(15 * 60);

/// How often a command is looked at. Its memory can only be read while it runs.
const SAMPLE_EVERY: Duration = Duration::from_millis(5);

/// The file with the standard output of the last command.
pub(super) const OUTPUT: &str = "output";

/// What some commands have needed.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Timing {
    pub(super) time: Duration,
    /// Of the commands and the registries.
    pub(super) cpu: Duration,
    /// The most memory of a command.
    pub(super) peak_bytes: u64,
    /// What the commands have read from files.
    pub(super) read_bytes: u64,
    pub(super) traffic: Traffic,
    /// Whether they have reached their time limit.
    pub(super) was_stopped: bool,
}

/// Runs commands one after the other, for at most `limit`. They keep their files in `home`.
pub(super) async fn time(
    commands: Vec<Command>,
    home: &Path,
    server_pids: &[i32],
    links: &Links,
    limit: Duration,
) -> Result<Timing> {
    let servers = Meter::start(server_pids)?;
    let began = Instant::now();
    let mut timing = Timing::default();
    for command in commands {
        run(command, home, began + limit, &mut timing).await?;
        if timing.was_stopped {
            break;
        }
    }
    timing.time = began.elapsed();
    timing.cpu += Duration::from_secs_f64(servers.stop()?.unwrap_or_default().cpu_seconds);
    timing.traffic = links.traffic();
    Ok(timing)
}

/// Runs a command that must succeed within [`TIME_MAX`].
pub(super) async fn time_one(command: Command, home: &Path, server_pids: &[i32], links: &Links) -> Result<Timing> {
    let timing = time(vec![command], home, server_pids, links, TIME_MAX).await?;
    ensure!(!timing.was_stopped, "a command has not ended within {TIME_MAX:?}");
    Ok(timing)
}

async fn run(mut command: Command, home: &Path, deadline: Instant, timing: &mut Timing) -> Result<()> {
    let name = format!("{command:?}");
    let errors = home.join("errors");
    command
        .env_clear()
        .env("HOME", home)
        .env("DOCKER_CONFIG", home)
        .env("REGISTRY_AUTH_FILE", home.join("config.json"));
    // As root, skopeo would remember blobs from earlier runs in a folder of the machine.
    command.env("_CONTAINERS_ROOTLESS_UID", "1000").env("XDG_RUNTIME_DIR", home);
    command.current_dir(home).stdin(Stdio::null());
    command.stdout(File::create(home.join(OUTPUT))?).stderr(File::create(&errors)?);
    let mut child = Process::start(command).with_context(|| format!("cannot start {name}"))?;
    let pid = Pid::from_raw(child.id() as i32).context("a process without an id")?;
    let meter = Meter::start(&[child.id() as i32])?;
    let mut read_bytes = 0;
    loop {
        // Until it is reaped, /proc still has its CPU time.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let has_ended = waitid(WaitId::Pid(pid), options)?.is_some();
        let cost = meter.stop()?.unwrap_or_default();
        timing.peak_bytes = timing.peak_bytes.max(cost.peak_rss_bytes);
        read_bytes = process::reads(child.id()).map_or(read_bytes, |reads| reads.bytes);
        timing.was_stopped = !has_ended && Instant::now() > deadline;
        if has_ended || timing.was_stopped {
            timing.cpu += Duration::from_secs_f64(cost.cpu_seconds);
            timing.read_bytes += read_bytes;
            break;
        }
        tokio::time::sleep(SAMPLE_EVERY).await;
    }
    let has_failed = child.ended()?.is_some_and(|status| !status.success());
    ensure!(!has_failed, "{name} has failed: {}", fs::read_to_string(errors)?);
    Ok(())
}
