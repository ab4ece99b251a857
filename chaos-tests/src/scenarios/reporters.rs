//! Measures what the reports of many Kubernetes clusters cost: log entries, time and memory.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};

use super::{MIB, median};
use crate::client::{Client, Way};
use crate::cluster::{Cluster, Options};
use crate::fixture::{flotilla, on_own_cluster, report_running};
use crate::image::{Image, OCI_MANIFEST};

const TAGS_PER_REPOSITORY: usize = 50;
const NAMESPACES: usize = 40;
const AT_ONCE: usize = 4;
const ATTEMPTS: usize = 3;

const RULES: &str = "kind: settings
registry_names: [reg.example]
---
kind: retention
rules: [{repositories: 'team/**', keep_newest: 1}]
";

/// Lets each of these clusters report this many images, which are all stored.
///
/// # Errors
/// An unchanged report writes to the log, or an answer is wrong.
pub async fn reporters(clusters: usize, images: usize) -> Result<()> {
    ensure!(clusters > 0 && images > 1, "the scenario needs a cluster and two images");
    on_own_cluster(Options::default(), async |cluster| measure(cluster, clusters, images).await).await
}

async fn measure(cluster: &Cluster, clusters: usize, images: usize) -> Result<()> {
    let client = cluster.client().with_timeout(Duration::from_secs(120));
    let changed = images.div_ceil(100);
    let entries = push(&client, images + changed).await?;
    for number in 0..clusters {
        client.apply(&format!("kind: cluster\nname: prod-{number}\nreport_every: 15m\n")).await?;
    }
    print_memory(cluster, "before the reports")?;
    let round = async |round: &'static str, entries: &[Value], difference| {
        let before = log_index(cluster).await?;
        let began = Instant::now();
        let reports = stream::iter(0..clusters).map(|number| report(&client, number, entries, difference));
        let times: Vec<_> = reports.buffer_unordered(AT_ONCE).try_collect().await.context(round)?;
        let took = began.elapsed();
        let written = log_index(cluster).await? - before;
        println!("{round}: {written} log entries in {took:.2?}; the median report takes {:.2?}", median(&times));
        anyhow::Ok(written)
    };
    round("first reports", &entries[..images], [images, 0]).await?;
    // The leader's own upkeep writes an entry now and then, but not in every round.
    for attempt in 1..=ATTEMPTS {
        let written = round("unchanged reports", &entries[..images], [0, 0]).await?;
        if written == 0 {
            break;
        }
        ensure!(attempt < ATTEMPTS, "unchanged reports write to the log");
    }
    round("reports with 1 % changed", &entries[changed..], [changed, changed]).await?;
    print_memory(cluster, "after the reports")?;
    client.apply(RULES).await?;
    time_queries(&client, changed).await?;
    print_memory(cluster, "after the queries")
}

fn repository(image: usize) -> String {
    format!("team/app-{}", image / TAGS_PER_REPOSITORY)
}

/// Pushes the images, and returns the entry of each in a report.
async fn push(client: &Client, images: usize) -> Result<Vec<Value>> {
    let base = Image::of(json!({"os": "linux", "architecture": "amd64"}).to_string().into(), vec!["layer".into()]);
    for first in (0..images).step_by(TAGS_PER_REPOSITORY) {
        client.push(&repository(first), "unused", &base, Way::Post).await?;
    }
    let pushes = stream::iter(0..images).map(async |number| {
        let repository = repository(number);
        let tag = format!("v{number}");
        let Image { manifest, digest, .. } = base.variant(&tag);
        client.put_manifest(&repository, &tag, OCI_MANIFEST, manifest).await?.expect(&[201])?;
        let namespace = format!("shop-{}", number % NAMESPACES);
        Ok(json!({"image": format!("reg.example/{repository}:{tag}"), "namespace": namespace, "digest": digest}))
    });
    pushes.buffered(16).try_collect().await
}

/// Reports for one cluster, and checks what has changed. Returns how long that took.
async fn report(client: &Client, number: usize, entries: &[Value], [added, removed]: [usize; 2]) -> Result<Duration> {
    let began = Instant::now();
    let answer = report_running(client, &format!("prod-{number}"), entries).await?;
    ensure!(answer["added"] == added && answer["removed"] == removed, "{added} are new and {removed} gone: {answer}");
    Ok(began.elapsed())
}

/// Runs each query twice. All clusters use the image with the number `running`.
async fn time_queries(client: &Client, running: usize) -> Result<()> {
    let image = format!("reg.example/{}:v{running}", repository(running));
    for (command, wanted) in [
        (&["retention", "plan"][..], "unused"),
        (&["running"], "would start"),
        (&["running", "--cluster", "prod-0"], "would start"),
        (&["block", &image, "--reason", "hostile", "--dry-run"], "prod-0"),
    ] {
        time_twice(&command.join(" "), wanted, async || {
            let (is_done, said) = flotilla(&[command, &["--url", &client.urls()[0]]].concat()).await?;
            // With many clusters, `running` leaves some out, and its exit status says so.
            ensure!(is_done || said.contains("the list is full"), "{said:.2000}");
            Ok(said)
        })
        .await?;
    }
    let page = format!("/ui/repositories/{}", repository(running));
    for (path, wanted) in [(&page, "team/app-"), (&format!("{page}?image=v{running}"), "prod-0")] {
        time_twice(path, wanted, async || Ok(client.only(0).get(path).await?.expect(&[200])?.text())).await?;
    }
    Ok(())
}

async fn time_twice(name: &str, wanted: &str, query: impl AsyncFn() -> Result<String>) -> Result<()> {
    let mut times = [Duration::ZERO; 2];
    for time in &mut times {
        let began = Instant::now();
        let text = query().await.with_context(|| name.to_owned())?;
        *time = began.elapsed();
        ensure!(text.contains(wanted), "{name} lacks {wanted:?}: {text:.2000}");
    }
    println!("{name}: first {:.2?}, then {:.2?}", times[0], times[1]);
    Ok(())
}

async fn log_index(cluster: &Cluster) -> Result<u64> {
    let listing = cluster.client().get("/api/v1/images?manifests=false&repository=none").await?.expect(&[200])?;
    let applied = cluster.metric(cluster.leader().await?, "flotilla_raft_applied_index").await?;
    // The metric may lag behind the last acknowledged write, which a read never does.
    Ok(listing.json()["revision"].as_u64().context("a revision")?.max(applied as u64))
}

fn print_memory(cluster: &Cluster, when: &str) -> Result<()> {
    let peaks = cluster.nodes().iter().map(|node| Ok(format!("{} {} MiB", node.name, node.peak_rss_bytes()? / MIB)));
    println!("peak RSS {when}: {}", peaks.collect::<Result<Vec<_>>>()?.join(", "));
    Ok(())
}
