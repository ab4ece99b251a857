//! Runs a drill, from the first check to the report.

use std::ffi::OsString;
use std::os::fd::AsFd as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use reqwest::{Method, StatusCode};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, timeout};

use super::cluster::Observer;
use super::failover::Mode;
use super::figures::{OperationKind, Phase};
use super::load::{Load, Rehearsal};
use super::objectives::{Measured, Objective};
use super::read_back::{delete_all, read_back};
use super::report::{ReadBack, Report};
use crate::client::api::{Node, accepted};
use crate::terminal::output::complain;

/// How long to wait for the answer whether the user may run a drill.
const PERMITTED_WITHIN: Duration = Duration::from_secs(3);
/// How long to wait for a healthy cluster at the beginning.
const HEALTHY_WITHIN: Duration = Duration::from_secs(60);
/// How long the load must run without errors before measuring starts.
const CALM: Duration = Duration::from_secs(3);
const CALM_WITHIN: Duration = Duration::from_secs(60);
/// The time limit of the command.
const COMMAND_WITHIN: Duration = Duration::from_secs(600);
/// How long the cluster may take to recover. A new node must keep up for ten seconds before it gets a vote.
const RECOVERED_WITHIN: Duration = Duration::from_secs(300);
/// How long the cluster must stay healthy to count as recovered. Nodes need a second to notice that another one is
/// down.
const RECOVERED_FOR: Duration = Duration::from_secs(3);
/// How often the drill says why the cluster has not recovered yet.
const EXPLAINED_EVERY: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// The options of a drill.
#[derive(Debug)]
pub(crate) struct Order {
    pub(crate) mode: Mode,
    pub(crate) command: Vec<OsString>,
    /// How long to run the load before the command, and again after the cluster has recovered.
    pub(crate) duration: Duration,
    pub(crate) objectives: Vec<Objective>,
}

/// Runs a drill. Its images are deleted afterwards, even if it failed or was interrupted.
pub(crate) async fn run(named: &Node, order: &Order) -> anyhow::Result<Report> {
    let observer = Observer::new(named, order.mode).await?;
    let rehearsal = Arc::new(Rehearsal::begin(observer.registry.clone()));
    check_permission(named, &rehearsal).await?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut told_to_stop = async || {
        tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {} }
    };
    let done = tokio::select! {
        () = told_to_stop() => Err(anyhow::anyhow!("interrupted")),
        done = rehearse(order, &observer, &rehearsal) => done,
    };
    let left_behind = tokio::select! {
        () = told_to_stop() => return Err(anyhow::anyhow!("interrupted; images may be left in drill/{}", rehearsal.run)),
        left_behind = delete_all(&rehearsal) => left_behind,
    };
    if left_behind > 0 {
        complain(format_args!("cannot delete {left_behind} repositories in drill/{}", rehearsal.run));
    }
    done
}

/// Checks that the user may push and delete. Otherwise, the drill would wait for a load that never succeeds.
async fn check_permission(named: &Node, rehearsal: &Rehearsal) -> anyhow::Result<()> {
    // It does not exist, so nothing is deleted. The permission to delete includes all others that the load needs.
    let path = format!("/api/v1/repositories/{}", rehearsal.repository("none"));
    match named.open(Method::DELETE, &path, |request| request.timeout(PERMITTED_WITHIN)).await {
        Ok(answer) if [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN].contains(&answer.status()) => {
            let needed = "a drill needs the permissions `audit`, and `manage` for the repositories drill/**";
            accepted(answer).await.map(drop).context(needed)
        }
        // Refusals are immediate. Everything else may take until the cluster is healthy.
        Ok(_) | Err(_) => Ok(()),
    }
}

async fn rehearse(order: &Order, observer: &Observer, rehearsal: &Arc<Rehearsal>) -> anyhow::Result<Report> {
    let started_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
    rehearsal.note(format_args!("waiting up to {} s for a healthy cluster", HEALTHY_WITHIN.as_secs()));
    let voters = observer.until_healthy(1, HEALTHY_WITHIN).await.context("the cluster is not healthy")?;
    let names: Vec<&str> = observer.registry.nodes.iter().map(|node| node.name.as_str()).collect();
    rehearsal.note(format_args!("the cluster is healthy; starting the load on {}", names.join(", ")));
    let mut load = Load::start(rehearsal);
    let problems = tokio::select! {
        error = load.broken() => Err(error),
        problems = under_load(order, observer, voters, rehearsal) => problems,
    }?;
    // No operation starts any more, so waiting for the last ones is not a gap.
    rehearsal.figures.lock().close(rehearsal.now());
    load.end().await?;
    rehearsal.close();
    rehearsal.note("the load has ended; reading back every acknowledged push");
    let read = read_back(rehearsal).await;
    rehearsal.note(format_args!("read {} pushes back; {} lost", read.pushes, read.lost));
    Ok(report(order, rehearsal, started_at, problems, read))
}

/// Runs the phases of the drill. Returns problems with the command and the recovery.
async fn under_load(
    order: &Order,
    observer: &Observer,
    voters: usize,
    rehearsal: &Rehearsal,
) -> anyhow::Result<Vec<String>> {
    until_calm(rehearsal).await?;
    rehearsal.enter(Phase::Before);
    tokio::time::sleep(order.duration).await;
    rehearsal.enter(Phase::During);
    let command = order.command.join(&OsString::from(" ")).to_string_lossy().into_owned();
    rehearsal.note(format_args!("running: {command}"));
    let mut problems = Vec::new();
    match harm(&order.command).await {
        Ok(()) => rehearsal.note("the command has finished; waiting for the cluster to recover"),
        Err(error) => problems.push(format!("the command failed: {error:#}")),
    }
    match until_recovered(observer, voters, rehearsal).await {
        Ok(()) => rehearsal.note("the cluster is healthy again"),
        Err(error) => {
            problems.push(format!("the cluster did not recover within {} s: {error:#}", RECOVERED_WITHIN.as_secs()));
        }
    }
    problems.iter().for_each(|problem| rehearsal.note(problem));
    rehearsal.enter(Phase::After);
    tokio::time::sleep(order.duration).await;
    Ok(problems)
}

/// Runs the command. Its output is written to standard error, because standard output is for the report.
async fn harm(command: &[OsString]) -> anyhow::Result<()> {
    let (program, arguments) = command.split_first().context("no command is given")?;
    let mut command = Command::new(program);
    let output = std::io::stderr().as_fd().try_clone_to_owned()?;
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::from(output)).kill_on_drop(true);
    let ended = timeout(COMMAND_WITHIN, command.status()).await;
    let status = ended.with_context(|| format!("did not finish within {} s", COMMAND_WITHIN.as_secs()))?;
    let status = status.with_context(|| program.to_string_lossy().into_owned())?;
    ensure!(status.success(), "{status}");
    Ok(())
}

async fn until_recovered(observer: &Observer, voters: usize, rehearsal: &Rehearsal) -> anyhow::Result<()> {
    let deadline = Instant::now() + RECOVERED_WITHIN;
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        match observer.until_healthy(voters, left.min(EXPLAINED_EVERY)).await {
            Ok(_) => {}
            Err(error) if left <= EXPLAINED_EVERY => return Err(error),
            Err(error) => {
                rehearsal.note(format_args!("still waiting: {error:#}"));
                continue;
            }
        }
        let since = Instant::now();
        while observer.require_healthy(voters).await.is_ok() {
            if since.elapsed() >= RECOVERED_FOR {
                return Ok(());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

/// Waits until the load has run for a while without errors. Otherwise, the figures would include problems that the
/// command did not cause.
async fn until_calm(rehearsal: &Rehearsal) -> anyhow::Result<()> {
    let deadline = Instant::now() + CALM_WITHIN;
    loop {
        let trouble = {
            let figures = rehearsal.figures.lock();
            if figures.calm_for(rehearsal.now()) >= CALM {
                return Ok(());
            }
            let trouble = figures.last_trouble().unwrap_or("no push or pull has succeeded yet");
            ensure!(
                !figures.is_refused(),
                "the load is refused: {trouble}. Let this account push to drill/**, and leave that out of other rules"
            );
            trouble.to_owned()
        };
        ensure!(Instant::now() < deadline, "pushes or pulls fail even before the command was run: {trouble}");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

fn report(
    order: &Order,
    rehearsal: &Rehearsal,
    started_at: String,
    problems: Vec<String>,
    read_back: ReadBack,
) -> Report {
    let figures = rehearsal.figures.lock();
    let tag_reads = rehearsal.tag.lock().reads.clone();
    let (without_push, without_pull) = figures.gaps();
    let requests = rehearsal.requests.as_ref().map(|tally| tally.lock().shown());
    let measured = Measured {
        push_gap_ms: without_push.longest_ms,
        pull_gap_ms: without_pull.longest_ms,
        lost: read_back.lost,
        stale: tag_reads.stale,
        push_p99: figures.p99(|kind| kind == OperationKind::Push),
        pull_p99: figures.p99(OperationKind::is_pull),
        failed_pulls: figures.count(OperationKind::is_pull).1,
        failed_requests: requests.as_ref().map(|requests| requests.failed),
        failing_for_ms: requests.as_ref().map(|requests| requests.failing_for_ms),
    };
    let objectives: Vec<_> = order.objectives.iter().map(|objective| objective.judge(&measured)).collect();
    Report {
        passed: problems.is_empty() && objectives.iter().all(|objective| objective.met),
        command: order.command.iter().map(|part| part.to_string_lossy().into_owned()).collect(),
        run: rehearsal.run.clone(),
        started_at,
        objectives,
        problems,
        operations: figures.operations(),
        troubles: figures.troubles.clone(),
        without_push,
        without_pull,
        read_back,
        tag_reads,
        requests,
    }
}
