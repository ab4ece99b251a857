//! `flotilla dev node …`: sends one line of JSON to the supervisor, which responds with another.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};

use super::action::{NodeAction, command};
use super::fleet::{Fleet, READY_WITHIN};
use super::home;
use super::process::LocalNode;
use crate::terminal::output::{complain, say, say_lines};
use crate::values::timestamp::duration;

const MAX_LINE_BYTES: u64 = 64 * 1024;
const ASK_WITHIN: Duration = Duration::from_secs(5);
const ANSWER_WITHIN: Duration = Duration::from_secs(120);

/// Can be used instead of a name, for the current leader.
const LEADER: &str = "leader";

#[derive(Debug, Serialize, Deserialize)]
struct ControlRequest {
    action: NodeAction,
    node: String,
    /// After this time in milliseconds, the action is undone.
    undo_after_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize)]
struct ControlResponse {
    ok: bool,
    message: String,
}

/// Sends a request to the supervisor of a directory and prints the response. With `undo_after`, this waits until the
/// node is running again.
pub(crate) async fn ask(
    dir: &Path,
    action: NodeAction,
    node: &str,
    undo_after: Option<Duration>,
) -> anyhow::Result<()> {
    let mut stream = BufReader::new(home::connect(dir).await?);
    let undo_after_ms = undo_after.and_then(|after| u64::try_from(after.as_millis()).ok());
    let request = ControlRequest { action, node: node.to_owned(), undo_after_ms };
    stream.write_all(line(&request)?.as_bytes()).await?;
    let limit = ANSWER_WITHIN + undo_after.unwrap_or_default();
    let answer = tokio::time::timeout(limit, read_line(&mut stream)).await;
    let answer = answer.context("`flotilla dev` does not answer: is it paused?")?;
    let answer: ControlResponse = serde_json::from_str(&answer?).context("`flotilla dev` exited before it answered")?;
    if !answer.ok {
        bail!("{}", answer.message);
    }
    say_lines(answer.message);
    Ok(())
}

/// Serves requests until the listener fails.
pub(super) async fn serve(listener: UnixListener, fleet: &Arc<Fleet>) -> anyhow::Result<()> {
    loop {
        let (stream, _) = listener.accept().await.context("cannot accept connections of `flotilla dev node`")?;
        let fleet = Arc::clone(fleet);
        // Each request has its own task, because a node may take long to stop. An action is undone even if the client
        // disconnects.
        tokio::spawn(async move {
            if let Err(error) = answer(stream, &fleet).await {
                complain(format_args!("cannot answer `flotilla dev node`: {error:#}"));
            }
        });
    }
}

/// Serves one request.
async fn answer(stream: UnixStream, fleet: &Fleet) -> anyhow::Result<()> {
    let mut stream = BufReader::new(stream);
    let asked = tokio::time::timeout(ASK_WITHIN, read_line(&mut stream)).await.context("no request received")??;
    if asked.is_empty() {
        // The client disconnected, or only checked whether the supervisor is running.
        return Ok(());
    }
    let done = match serde_json::from_str::<ControlRequest>(&asked) {
        Ok(request) => perform(fleet, &request).await,
        Err(error) => Err(anyhow::Error::new(error).context("cannot parse the request")),
    };
    let answer = match done {
        Ok(message) => ControlResponse { ok: true, message },
        Err(error) => ControlResponse { ok: false, message: format!("{error:#}") },
    };
    say_lines(&answer.message);
    Ok(stream.write_all(line(&answer)?.as_bytes()).await?)
}

async fn perform(fleet: &Fleet, request: &ControlRequest) -> anyhow::Result<String> {
    let leader = match request.node == LEADER {
        true => Some(fleet.status().await.and_then(|status| status.leader).context("there is no leader now")?.name),
        false => None,
    };
    let node = fleet.node(leader.as_ref().unwrap_or(&request.node))?;
    ensure!(leader.is_none() || node.pid().is_some(), "no new leader has been elected yet; try again");
    let said = act(fleet, node, request).await?;
    let Some(after_ms) = request.undo_after_ms else { return Ok(said) };
    say(&said);
    tokio::time::sleep(Duration::from_millis(after_ms)).await;
    match request.action {
        NodeAction::Pause => {
            node.signal(Signal::CONT)?;
            Ok(format!("{} was paused for {} and is running again", node.name, shown(after_ms)))
        }
        _ => fleet.start(node, READY_WITHIN).await,
    }
}

async fn act(fleet: &Fleet, node: &Arc<LocalNode>, request: &ControlRequest) -> anyhow::Result<String> {
    let again = |action| match request.undo_after_ms {
        Some(after_ms) => format!("It will be running again in {}.", shown(after_ms)),
        None => {
            let what = if matches!(action, NodeAction::Resume) { "Resume it" } else { "Start it again" };
            format!("{what}: {}", command(&fleet.home.dir, action, &node.name))
        }
    };
    match request.action {
        NodeAction::Stop | NodeAction::Kill => {
            let (done, end) = match request.action {
                NodeAction::Stop => ("stopped", node.stop().await?),
                _ => ("killed", node.kill().await?),
            };
            Ok(format!("{} {done} ({end}). {}{}", node.name, fleet.outlook(), again(NodeAction::Start)))
        }
        NodeAction::Pause => {
            node.signal(Signal::STOP)?;
            Ok(format!("{} paused. {}{}", node.name, fleet.outlook(), again(NodeAction::Resume)))
        }
        NodeAction::Resume => {
            node.signal(Signal::CONT)?;
            Ok(format!("{} is running again", node.name))
        }
        NodeAction::Start => fleet.start(node, READY_WITHIN).await,
        NodeAction::Wipe => {
            node.wipe().await?;
            Ok(format!("Deleted the data of {}. {}", node.name, again(NodeAction::Start)))
        }
    }
}

fn shown(ms: u64) -> String {
    duration(Duration::from_millis(ms))
}

fn line(message: &impl Serialize) -> anyhow::Result<String> {
    Ok(serde_json::to_string(message)? + "\n")
}

/// Reads a line. It is empty if the other side has disconnected.
async fn read_line(stream: &mut BufReader<UnixStream>) -> anyhow::Result<String> {
    let mut line = String::new();
    stream.take(MAX_LINE_BYTES).read_line(&mut line).await?;
    Ok(line)
}
