//! The queries of the Grafana dashboard, run by a real Prometheus that scrapes a cluster.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Way, plain_http};
use chaos_tests::cluster::Options;
use chaos_tests::image::Image;
use chaos_tests::process::Process;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use chaos_tests::{ports, tools};
use serde_json::{Value, json};

use crate::fixture::{SOON, on_cluster_with};

/// The queries, with the values that Grafana gives the variables at first.
fn queries() -> Result<Vec<String>> {
    let dashboard: Value = serde_json::from_str(include_str!("../../deploy/chart/dashboard.json"))?;
    let panels = dashboard["panels"].as_array().context("panels")?;
    let targets = panels.iter().filter_map(|panel| panel["targets"].as_array()).flatten();
    let filled =
        |query: &str| query.replace("$namespace", ".*").replace("$job", ".*").replace("$__rate_interval", "1m");
    targets.map(|target| target["expr"].as_str().map(filled).context("a query")).collect()
}

#[test]
#[ignore = "needs test tools"]
fn every_query_of_the_dashboard_finds_numbers() -> Result<()> {
    let [prometheus] = tools::find(["prometheus"])?;
    // A certificate without effect is a problem, so that this panel has something to show.
    let options = Options { webhooks: true, ..Options::with_args(["--tls-cert", "unused", "--tls-key", "unused"]) };
    on_cluster_with(options, async |cluster| {
        let targets: Vec<_> = cluster.urls().iter().map(|url| url.replace("http://", "")).collect();
        let job = json!({"job_name": "flotilla", "scrape_interval": "500ms", "static_configs": [{"targets": targets}]});
        fs::write(cluster.folder().join("prometheus.yml"), json!({"scrape_configs": [job]}).to_string())?;
        let address = format!("127.0.0.1:{}", ports::free(1)?[0]);
        let mut command = Command::new(prometheus);
        command.current_dir(cluster.folder()).stderr(Stdio::null());
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", "--web.listen-address", &address]);
        let _prometheus = Process::start(command)?;

        let client = cluster.client();
        let api_server = cluster.api_server()?;
        let http = plain_http(SOON);
        let queries = queries()?;
        ensure!(queries.len() > 15, "{queries:?}");
        until_ok(SOON, "all panels have numbers", async || {
            // Rates only exist for what has happened between two scrapes.
            client.push("app", "v1", &Image::random(&mut rand::rng(), &[50_000]), Way::Put).await?;
            client.manifest("app", "v1").await?.expect(&[200])?;
            api_server.call(Hook::Validate, &pod("shop", &["example.com/app:v1"])).await?;
            for query in &queries {
                let asked = http.get(format!("http://{address}/api/v1/query")).query(&[("query", query)]);
                let response: Value = asked.send().await?.json().await?;
                let series = response["data"]["result"].as_array().with_context(|| format!("{query}: {response}"))?;
                let is_number = |one: &Value| one["value"][1].as_str().is_some_and(|value| value != "NaN");
                ensure!(series.iter().any(is_number), "{query}: {response}");
            }
            Ok(())
        })
        .await
    })
}
