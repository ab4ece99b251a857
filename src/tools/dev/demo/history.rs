//! What happens to the examples after they were pushed.

use futures::future::try_join_all;
use registry_client::{Client, Method};
use serde_json::json;

use super::catalog::{CART, ExampleRepository, LEGACY, REPOSITORIES, STAGING};

/// Promotes a release, and deletes a tag and a repository.
pub(super) async fn change(client: &Client) -> anyhow::Result<()> {
    let promotion = json!({"source": format!("{STAGING}:3.2.0"), "target": "example-payments/production/api:3.2.0"});
    let body = json!({"images": [promotion]}).to_string().into();
    let headers = [("content-type", "application/json")];
    client.send(Method::POST, "/api/v1/promotions", &headers, body).await?.expect(&[200])?;
    client.delete(&format!("/v2/{CART}/manifests/1.7.0")).await?.expect(&[202])?;
    client.delete(&format!("/api/v1/repositories/{LEGACY}")).await?.expect(&[200])?;
    Ok(())
}

/// Pulls the releases. This must come last, because a request that a push follows does not count as a pull.
pub(super) async fn pull(client: &Client) -> anyhow::Result<()> {
    try_join_all(REPOSITORIES.iter().map(|repository| pull_release(client, repository))).await?;
    Ok(())
}

async fn pull_release(client: &Client, repository: &ExampleRepository) -> anyhow::Result<()> {
    for _ in 0..repository.pulls {
        client.manifest(repository.name, "latest").await?.expect(&[200])?;
    }
    Ok(())
}
