//! Fills a new cluster with examples, so that its web pages have something to show.

use std::time::Duration;

use anyhow::Context as _;
use futures::future::try_join_all;
use registry_client::Client;

use super::catalog::{ExampleRepository, FRONTEND, REPOSITORIES};
use super::images::ExampleImage;
use super::signing::ExampleKey;
use super::{chart, history, reports, teams};

/// How long the examples may delay the start.
const EXAMPLES_TIMEOUT: Duration = Duration::from_secs(30);

/// Adds the examples through the node at this URL. They would overwrite changes, so the cluster must be new.
pub(in crate::cli::dev) async fn add_examples(url: &str) -> anyhow::Result<()> {
    let client = Client::new(vec![url.to_owned()]);
    tokio::time::timeout(EXAMPLES_TIMEOUT, add(&client, url)).await.context("the cluster is too slow")?
}

/// The pages that show the examples best, as lines of the start message.
pub(in crate::cli::dev) fn example_pages(url: &str) -> [String; 4] {
    [
        format!("a signed and scanned image  {url}/ui/repositories/{FRONTEND}?image=2.4.0"),
        format!("a Helm chart                {url}/ui/repositories/{}?image={}", chart::REPOSITORY, chart::VERSION),
        format!("a team                      {url}/ui/teams/{}", teams::SHOP),
        format!("all vulnerabilities         {url}/ui/vulnerabilities"),
    ]
}

async fn add(client: &Client, url: &str) -> anyhow::Result<()> {
    let key = ExampleKey::generate()?;
    // Changes that arrive together are written to disk together.
    let images = try_join_all(REPOSITORIES.iter().map(|repository| push(client, repository, &key)));
    tokio::try_join!(images, chart::push(client, url))?;
    teams::apply(client, key.signer_document()).await?;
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
