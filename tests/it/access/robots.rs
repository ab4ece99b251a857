//! The API that creates robots and their tokens.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method};
use serde_json::{Value, json};

use super::on_protected_node;
use crate::fixture::add;

const RULES: &str = "kind: access
delegations:
- {name: team, path: team, owners: ['user:owner']}
- {name: other, path: other, owners: ['user:nobody']}";

async fn post(client: &Client, path: &str, body: Value, status: u16) -> Result<Value> {
    let reply = client.send(Method::POST, &format!("/api/v1/robots/{path}"), &[], body.to_string().into()).await?;
    Ok(reply.expect(&[status])?.json())
}

#[test]
fn owners_get_tokens_for_their_own_robots_and_no_token_is_stored_or_logged() -> Result<()> {
    on_protected_node(async |cluster, root| {
        root.apply(RULES).await?;
        let owner = &cluster.client().logged_in("owner", &add(cluster, &["user", "add", "owner"]).await?);
        post(root, "other.ci", json!({"team": "other"}), 200).await?;
        post(owner, "other.ci/tokens", json!({}), 404).await?;
        post(owner, "other.ci", json!({"team": "team"}), 403).await?;
        post(owner, "global", json!({"groups": ["admins"]}), 403).await?;
        for invalid in [json!({"team": "team", "expires": "11y"}), json!({"tokens": []}), json!([])] {
            post(owner, "team.ci", invalid, 400).await?;
        }

        let first = post(owner, "team.ci", json!({"team": "team", "expires": "90d"}), 200).await?;
        post(owner, "team.ci", json!({"team": "team"}), 409).await?;
        let second = post(owner, "team.ci/tokens", json!({}), 200).await?;
        ensure!(second["kept_tokens"] == 1 && second["expires"].as_str() >= first["expires"].as_str(), "{second}");
        let third = post(owner, "team.ci/tokens", json!({"revoke": true, "expires": "never"}), 200).await?;
        ensure!(third["kept_tokens"] == 0 && third["expires"].is_null(), "{third}");

        let document = root.get("/api/v1/documents/robot/team.ci").await?.expect(&[200])?.text();
        let records = root.get("/api/v1/audit").await?.expect(&[200])?.text();
        for (issued, status) in [(first, 401), (second, 401), (third, 200)] {
            let token = issued["token"].as_str().context("a token")?;
            cluster.client().logged_in("team.ci", token).get("/v2/").await?.expect(&[status])?;
            ensure!(![&document, &records, &cluster.node(0).log()].iter().any(|text| text.contains(token)));
        }
        Ok(())
    })
}
