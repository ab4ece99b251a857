//! What a person sees while a command takes long.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::Image;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::fixture::{SOON, command, on_cluster_with, on_own_cluster, want};

/// A command in a pseudo-terminal. Its standard output goes to the file `output`.
struct Terminal {
    script: Child,
    shown: Vec<u8>,
}

impl Terminal {
    fn start(cluster: &Cluster, arguments: &str) -> Result<Self> {
        let mut script = Command::new("script");
        script.args(["-qec", &format!("\"$PROGRAM\" {arguments} >output"), "/dev/null"]).current_dir(cluster.folder());
        script.env("SHELL", "/bin/sh").env("TERM", "xterm").env("PROGRAM", binary()?.canonicalize()?);
        script.env("FLOTILLA_URL", &cluster.node(0).url).stdin(Stdio::piped()).stdout(Stdio::piped());
        Ok(Self { script: script.kill_on_drop(true).spawn()?, shown: Vec::new() })
    }

    async fn wait_for(&mut self, text: &str) -> Result<()> {
        let screen = self.script.stdout.as_mut().context("a pipe")?;
        while !String::from_utf8_lossy(&self.shown).contains(text) {
            let count = timeout(SOON, screen.read_buf(&mut self.shown)).await??;
            ensure!(count > 0, "no {text:?} in {:?}", String::from_utf8_lossy(&self.shown));
        }
        Ok(())
    }

    /// Waits for a success that leaves the terminal empty, and returns the output.
    async fn json(mut self, cluster: &Cluster) -> Result<Value> {
        timeout(SOON, self.script.stdout.as_mut().context("a pipe")?.read_to_end(&mut self.shown)).await??;
        let shown = String::from_utf8(self.shown)?;
        ensure!(self.script.wait().await?.success(), "{shown:?}");
        ensure!(shown.ends_with("\r\x1b[K") && !shown.contains('\n'), "{shown:?}");
        Ok(serde_json::from_slice(&std::fs::read(cluster.folder().join("output"))?)?)
    }
}

#[test]
#[ignore = "needs test tools"]
fn a_terminal_shows_any_wait_and_the_bytes_of_a_scrub() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::with_args(["--repair-rate", "1MiB"]) }, async |cluster| {
        let image = Image::random(&mut rand::rng(), &[1 << 20; 5]);
        cluster.client().push("app", "v1", &image, Way::Put).await?;

        cluster.node(0).pause()?;
        let mut list = Terminal::start(cluster, "tag list app --json")?;
        list.wait_for("Working (").await?;
        cluster.node(0).resume()?;
        ensure!(list.json(cluster).await?["tags"][0] == "v1");

        let mut scrub = Terminal::start(cluster, "scrub run --wait 2m --json")?;
        scrub.wait_for(" of 5.0 MiB").await?;
        let status = &scrub.json(cluster).await?["nodes"][0]["scrub"];
        ensure!(status["checked"] == 5 && status["ended"].is_string(), "{status}");
        Ok(())
    })
}

#[test]
fn only_a_client_that_asks_gets_reports_and_the_result_is_the_same() -> Result<()> {
    on_own_cluster(async |cluster| {
        // Without a quorum, a change waits for seconds.
        cluster.node(1).pause()?;
        cluster.node(2).pause()?;
        let client = cluster.client_of(cluster.node(0));
        let (plain, reported, (has_worked, said)) = tokio::try_join!(
            want(&client, Method::POST, "/api/v1/retention/run", &[], "", &[503]),
            want(&client, Method::POST, "/api/v1/retention/run", &[("flotilla-progress", "true")], "", &[200]),
            async { command(cluster, &["retention", "run"]).await },
        )?;
        ensure!(plain.header("flotilla-progress").is_none() && plain.codes() == ["UNAVAILABLE"]);
        let text = reported.text();
        ensure!(text.starts_with("{\"working\":") && text.contains("{\"response\":{\"status\":503,"), "{text}");
        ensure!(!has_worked && said.contains("(UNAVAILABLE)") && !said.contains("Working"), "{said}");
        cluster.node(1).resume()?;
        cluster.node(2).resume()
    })
}
