//! Fills a new cluster with examples, so that its web pages have something to show.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use registry_client::Client;

use super::catalog::{ExampleRepository, FRONTEND, REPOSITORIES};
use super::images::ExampleImage;
use super::signing::ExampleKey;
use super::{chart, history, reports, running, teams};

/// How long the examples may delay the start.
const EXAMPLES_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds the examples through the first of these nodes. They would overwrite changes, so the cluster must be new.
pub(in crate::tools::dev) async fn add_examples(urls: &[String]) -> anyhow::Result<()> {
    let client = Client::new(urls[..1].to_vec());
    tokio::time::timeout(EXAMPLES_TIMEOUT, add(&client, urls)).await.context("the cluster is too slow")?
}

/// The pages that show the examples best, as lines of the start message.
pub(in crate::tools::dev) fn example_pages(url: &str) -> [String; 6] {
    [
        format!("a signed and scanned image  {url}/ui/repositories/{FRONTEND}?image=2.4.0"),
        format!("a Helm chart                {url}/ui/repositories/{}?image={}", chart::REPOSITORY, chart::VERSION),
        format!("a team                      {url}/ui/teams/{}", teams::SHOP),
        format!("all vulnerabilities         {url}/ui/vulnerabilities"),
        format!("what runs in a cluster      {url}/ui/running"),
        format!("the audit log               {url}/ui/audit"),
    ]
}

async fn add(client: &Client, urls: &[String]) -> anyhow::Result<()> {
    let key = ExampleKey::generate()?;
    // Changes that arrive together are written to disk together.
    let images = try_join_all(REPOSITORIES.iter().map(|repository| push(client, repository, &key)));
    tokio::try_join!(images, chart::push(client, &urls[0]))?;
    let mut documents = vec![key.signer_document()];
    documents.extend(running::documents(urls));
    teams::apply(client, documents).await?;
    history::change(client).await?;
    history::pull(client).await
}

/// Pushes the versions in order, so that `latest` moves, and then what is attached to the release.
async fn push(client: &Client, repository: &ExampleRepository, key: &ExampleKey) -> anyhow::Result<()> {
    let (newest, earlier) = repository.versions.split_last().context("an example has no version")?;
    for version in earlier {
        ExampleImage { repository, version }.push(client).await?;
    }
    let release = ExampleImage { repository, version: newest };
    let manifest = release.push(client).await?;
    let attachments = reports::attachments(&release, &manifest, key)?;
    try_join_all(attachments.iter().map(|attachment| attachment.push(client, repository.name, &[]))).await?;
    Ok(())
}
