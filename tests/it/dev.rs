//! `flotilla dev`: three nodes on one machine by one command.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Way, path_of};
use chaos_tests::cluster::binary;
use chaos_tests::dev::{Dev, free_base};
use chaos_tests::fixture::stored;
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use serde_json::Value;

const SOON: Duration = Duration::from_secs(30);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_runs_three_nodes_says_where_they_are_and_keeps_their_data() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let port = free_base()?;
    let mut dev = Dev::start(folder.path(), port)?;
    let nodes = dev.nodes().await?;
    let urls: Vec<String> = nodes.iter().filter_map(|node| Some(node["url"].as_str()?.to_owned())).collect();
    let expected: Vec<String> = (port..port + 3).map(|port| format!("http://127.0.0.1:{port}")).collect();
    ensure!(urls == expected, "{urls:?}");
    for node in &nodes {
        ensure!(["name", "id", "peer_url", "data_dir"].iter().all(|key| node[*key].is_string()), "{node}");
        ensure!(node["pid"].as_u64().is_some_and(|pid| Path::new(&format!("/proc/{pid}")).exists()), "{node}");
    }

    let client = Client::new(urls.clone());
    ensure!(stored(&client).await?.is_empty(), "--no-demo has pushed something");
    ensure!(documents(&client).await?.is_empty(), "--no-demo has applied something");
    let pushed = client.push("dev/app", "v1", &Image::mixed(&mut rand::rng()), Way::Put).await?;
    for (node, url) in urls.iter().enumerate() {
        client.only(node).verify(&pushed).await.with_context(|| dev.log())?;
        healthy_by_the_word_of(url).await?;
    }
    dev.end().await?;
    for url in &urls {
        ensure!(client.get("/healthz").await.is_err(), "{url} still answers");
    }

    let mut again = Dev::start(folder.path(), port)?;
    again.nodes().await?;
    for node in 0..3 {
        client.only(node).verify(&pushed).await.with_context(|| again.log())?;
    }
    again.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_cluster_gets_examples_and_a_second_start_keeps_what_became_of_them() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let port = free_base()?;
    let mut dev = Dev::start_with_demo(folder.path(), port)?;
    let client = Client::new(dev.urls().await?);
    let message = until_ok(SOON, "the start message is complete", async || {
        let log = dev.log();
        ensure!(log.contains("Press Ctrl-C"), "{log}");
        Ok(log)
    })
    .await?;
    let links = Vec::from_iter(message.split_whitespace().filter(|word| word.contains("/ui/")));
    let installation = format!("helm install shop oci://127.0.0.1:{port}/");
    let expected = [
        "example-release",
        installation.as_str(),
        "example-shop.ci",
        "example-payments/invoices",
        "example-shop/frontend:2.4.0",
        "example-shop/",
    ];
    ensure!(links.len() == expected.len(), "{message}");
    for (link, text) in links.into_iter().zip(expected) {
        until_ok(SOON, &format!("{link} shows {text}"), async || {
            let page = client.get(path_of(link)).await?.expect(&[200])?.text();
            ensure!(page.contains(text), "{page}");
            Ok(())
        })
        .await?;
    }

    let found = client.get("/ui/search?q=example-zip").await?.expect(&[200])?.text();
    ensure!(found.contains("Images with this package") && found.contains("example-shop/frontend"), "{found}");

    client.delete("/api/v1/repositories/example-shop/frontend").await?.expect(&[200])?;
    client.delete("/api/v1/documents/signer/example-release").await?.expect(&[200])?;
    client.apply("kind: retention\nquotas: [{repositories: 'mine/**', limit: 1GiB}]").await?;
    let images_before = stored(&client).await?;
    let documents_before = documents(&client).await?;
    dev.end().await?;

    let mut again = Dev::start_with_demo(folder.path(), port)?;
    let client = Client::new(again.urls().await?);
    ensure!(stored(&client).await? == images_before, "{}", again.log());
    ensure!(documents(&client).await? == documents_before, "{}", again.log());
    again.end().await
}

/// The name and the revision of each document in force.
async fn documents(client: &Client) -> Result<Vec<Value>> {
    let list = client.get("/api/v1/documents").await?.expect(&[200])?.json();
    list["versions"].as_array().cloned().with_context(|| list.to_string())
}

async fn healthy_by_the_word_of(url: &str) -> Result<()> {
    let program = binary()?;
    until_ok(SOON, "cluster status is healthy", async || {
        let asked = Command::new(&program).args(["cluster", "status", "--json", "--url", url]).output()?;
        let text = String::from_utf8_lossy(&asked.stdout).into_owned();
        ensure!(asked.status.success(), "{}: {text}", asked.status);
        let document: Value = serde_json::from_str(&text).with_context(|| text.clone())?;
        ensure!(document["verdict"] == "healthy" && document["nodes"].as_array().map(Vec::len) == Some(3), "{text}");
        Ok(())
    })
    .await
}
