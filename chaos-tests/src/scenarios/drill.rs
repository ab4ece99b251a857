//! `flotilla drill` says of a crash what an independent client saw of it.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::{StreamExt, stream};
use serde_json::Value;
use tokio::process::Command;

use super::median;
use crate::client::{Client, Pushed, plain_http};
use crate::cluster::binary;
use crate::dev::{Dev, free_base};
use crate::history::{Action, History, Operation, Outcome, longest_gap};
use crate::wait::{until, until_ok};
use crate::workload::Pushes;

const WORKERS: usize = 6;
/// The promise: both say the same of the longest time without an acknowledged push, within this part of it.
const TOLERANCE: f64 = 0.1;
/// What neither can see more closely: each notices the two ends of the gap only by its own pushes, the last before it and
/// the first after it, and each of these may come one interval late; a third one is for the machine.
const UNSEEN_PUSHES: u32 = 3;
const DRILL_WITHIN: Duration = Duration::from_secs(300);
const PULLED_WITHIN: Duration = Duration::from_secs(20);
const AT_ONCE: usize = 8;

/// The faults, as commands of the shell. `$0` is the program, and `$1` the folder of the cluster.
const KILL_LEADER: &str = r#""$0" dev node kill leader --for 5s --data-dir "$1""#;
const KILL_MAJORITY: &str =
    r#""$0" dev node kill n1 --for 3s --data-dir "$1" & "$0" dev node kill n2 --for 3s --data-dir "$1" && wait $!"#;

/// Kills the leader in that many drills and a majority in one, beside a client that measures by itself. Then runs a drill with
/// an objective that nothing can meet.
pub async fn drill(times: u32, seed: u64) -> anyhow::Result<()> {
    let folder = tempfile::tempdir().context("a folder for the cluster")?;
    let result = rounds(folder.path(), times, seed).await;
    result.with_context(|| format!("data and logs are kept in {}", folder.keep().display()))
}

async fn rounds(folder: &Path, times: u32, seed: u64) -> anyhow::Result<()> {
    let mut dev = Dev::start(folder, free_base()?)?;
    let urls = dev.urls().await?;
    let mut faults = vec![(KILL_LEADER, "push-gap=5s"); times as usize];
    // The leader is replaced so soon that only this gap is long enough to compare.
    faults.push((KILL_MAJORITY, "push-gap=20s"));
    for (round, (fault, objective)) in (1..).zip(faults) {
        let report = folder.join(format!("report-{round}"));
        let (report, pushes) = beside(&dev, &urls, &report, fault, objective, seed ^ u64::from(round)).await?;
        compare(round, &report, &pushes)?;
        nothing_lost(&urls, &pushes).await?;
    }
    let status = run(&dev, &urls, folder, KILL_LEADER, &["--duration", "1s", "--objective", "push-gap=1ms"]).await?;
    ensure!(status == Some(1), "an objective that nothing can meet ends with {status:?}, not 1");
    println!("an objective that nothing can meet ends with 1");
    dev.end().await
}

/// A drill that must pass, and what the client beside it did.
async fn beside(
    dev: &Dev,
    urls: &[String],
    report: &Path,
    fault: &str,
    objective: &str,
    seed: u64,
) -> anyhow::Result<(Value, Vec<Operation>)> {
    let history = Arc::new(History::default());
    let http = plain_http(Duration::from_secs(10));
    // Each worker stays with one node. One that took turns would fail each push while a node starts and is not ready.
    let clients = urls.iter().cycle().take(WORKERS).map(|url| Client::over(http.clone(), vec![url.clone()]));
    let pushes = Pushes::by(clients, &history, seed, &format!("beside-{seed:x}"), Pushes::PACE);
    let drill = async {
        let status = run(dev, urls, report, fault, &["--objective", objective, "--objective", "lost=0"]).await?;
        ensure!(status == Some(0), "the drill did not pass: {}", said(report));
        Ok(())
    };
    // The drill measures nothing while it reads back and cleans up.
    let client = async {
        let has_ended = async || said(report).contains("the load has ended").then_some(());
        until(DRILL_WITHIN, "the load of the drill ends", has_ended).await?;
        pushes.end().await
    };
    let ((), failures) = tokio::try_join!(drill, client)?;
    println!("failed pushes of the client: {failures:?}");
    let text = std::fs::read_to_string(report.join("report")).context("the report")?;
    Ok((serde_json::from_str(&text).context("the report")?, history.snapshot()))
}

/// Runs a drill of this fault; its exit status.
async fn run(dev: &Dev, urls: &[String], report: &Path, fault: &str, more: &[&str]) -> anyhow::Result<Option<i32>> {
    std::fs::create_dir_all(report)?;
    let log = std::fs::File::create(report.join("log"))?;
    let program = binary()?;
    let mut command = Command::new(&program);
    command
        .args(["drill", "--json", "--url", &urls.join(",")])
        .args(more)
        .args(["--", "sh", "-c", fault])
        .arg(&program)
        .arg(dev.data_dir())
        .stdin(Stdio::null())
        .stdout(std::fs::File::create(report.join("report"))?)
        .stderr(log)
        .kill_on_drop(true);
    let status = tokio::time::timeout(DRILL_WITHIN, command.status()).await;
    Ok(status.with_context(|| format!("no end within {DRILL_WITHIN:?}: {}", said(report)))??.code())
}

fn said(report: &Path) -> String {
    std::fs::read_to_string(report.join("log")).unwrap_or_default()
}

fn compare(round: u32, report: &Value, pushes: &[Operation]) -> anyhow::Result<()> {
    let told = report["without_push"]["longest_ms"].as_f64().context("without_push")?;
    let ends = ends_of_acknowledged(pushes);
    let (first, last) = ends.first().zip(ends.last()).context("the client beside it pushed nothing")?;
    let seen = longest_gap(pushes, *first, *last);
    let intervals: Vec<Duration> = ends.windows(2).map(|pair| pair[1] - pair[0]).collect();
    let unseen = median(&intervals) * UNSEEN_PUSHES;
    let seen_ms = seen.as_secs_f64() * 1_000.0;
    let allowed = (seen_ms * TOLERANCE).max(unseen.as_secs_f64() * 1_000.0);
    println!(
        "{round}: the drill tells of {told:.0} ms without a push, the client saw {seen_ms:.0} ms; {allowed:.0} ms may lie between"
    );
    if (told - seen_ms).abs() > allowed {
        let around = around_the_gap(pushes, &ends).join("\n");
        bail!("they do not agree. The drill's gap: {}. The client's pushes:\n{around}", report["without_push"]);
    }
    Ok(())
}

/// Describes the pushes that were under way in the longest time between two of these `ends`.
fn around_the_gap(pushes: &[Operation], ends: &[Duration]) -> Vec<String> {
    let Some(&[from, until]) = ends.windows(2).max_by_key(|pair| pair[1] - pair[0]) else {
        return Vec::new();
    };
    pushes
        .iter()
        .filter(|push| push.end >= from && push.start <= until)
        .map(|push| {
            format!("{}:{} from {:.3?} to {:.3?}: {:?}", push.repository, push.tag, push.start, push.end, push.outcome)
        })
        .collect()
}

fn ends_of_acknowledged(pushes: &[Operation]) -> Vec<Duration> {
    let mut ends: Vec<Duration> = acknowledged(pushes).map(|push| push.end).collect();
    ends.sort_unstable();
    ends
}

fn acknowledged(pushes: &[Operation]) -> impl Iterator<Item = &Operation> {
    pushes.iter().filter(|push| push.action == Action::Put && push.outcome == Outcome::Ok)
}

/// The drill says that nothing was lost: so must the client that pushed beside it.
async fn nothing_lost(urls: &[String], pushes: &[Operation]) -> anyhow::Result<()> {
    let clients: Vec<Client> = urls.iter().map(|url| Client::new(vec![url.clone()])).collect();
    let pushed: Vec<Pushed> = acknowledged(pushes)
        .map(|push| Pushed {
            repository: push.repository.clone(),
            tag: push.tag.clone(),
            digest: push.digest.clone().unwrap_or_default(),
        })
        .collect();
    let pulls = clients.iter().flat_map(|client| pushed.iter().map(move |pushed| (client, pushed)));
    let pulled: Vec<anyhow::Result<()>> = stream::iter(pulls)
        .map(|(client, pushed)| {
            until_ok(PULLED_WITHIN, "an acknowledged push", async || Ok(client.verify(pushed).await?))
        })
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    pulled.into_iter().collect::<anyhow::Result<()>>()?;
    println!("{} pushes of the client intact on every node", pushed.len());
    Ok(())
}
