//! Two releases follow each other from their values alone, and switch over and back.

use anyhow::ensure;
use serde_json::{Value, json};

use super::SOON;
use super::installation::{Installation, Login};
use super::load::Load;
use super::robots::Robot;
use crate::scenarios::say;
use crate::wait::with_retries;

/// Installs or upgrades a site. Both get the same accounts from Git.
async fn release(on: &Installation, name: &str, robot: &Robot, source: Option<&Login>) -> anyhow::Result<()> {
    let rules = json!([
        {"who": ["robot:sites"], "may": "follow", "repositories": ["**"]},
        {"who": ["robot:sites"], "may": "follow-accounts"},
    ]);
    let mut documents = vec![robot.document.clone(), json!({"kind": "access", "rules": rules})];
    documents.extend(source.map(follow));
    let values = json!({
        "fullnameOverride": name, "nodeSetup": {"enabled": false}, "secretFiles": {"follow": "follow"}, "documents": documents,
    });
    on.release(name, &values, &["--wait"]).await
}

fn follow(source: &Login) -> Value {
    json!({
        "kind": "follow", "name": source.release, "urls": [format!("https://{}.flotilla.svc:5000", source.release)],
        "ca": source.authority, "credentials_file": "sites", "accounts": true,
    })
}

async fn has_state(on: &Installation, site: &str, wanted: &str) -> anyhow::Result<()> {
    with_retries(SOON, &format!("{site} is {wanted}"), async || {
        let said = on.flotilla_in(&format!("{site}-0"), &["follow", "status", "--json"]).await?;
        let status: Value = serde_json::from_str(&said)?;
        ensure!(status["follows"][0]["state"] == wanted, "{status}");
        Ok(())
    })
    .await
}

/// Hands over while clients push to the site that leads. The other one then has all that was acknowledged.
async fn switch(on: &Installation, from: &Login, to: &Login) -> anyhow::Result<()> {
    let load = Load::start_named(on, from, from.release).await?;
    on.flotilla_in(&format!("{}-0", from.release), &["follow", "hand-over"]).await?;
    has_state(on, to.release, "leading").await?;
    has_state(on, from.release, "following").await?;
    load.end().await?.is_on_every_pod(on, to).await
}

pub(super) async fn second_site(on: &Installation) -> anyhow::Result<()> {
    let robot = Robot::new("sites").await?;
    on.kubectl(&["create", "namespace", "flotilla"]).await?;
    on.kubectl(&["create", "secret", "generic", "follow", &format!("--from-literal=sites=sites:{}", robot.token)])
        .await?;
    say("install the main site", release(on, "flotilla", &robot, None)).await?;
    let main = on.first_administrator().await?;
    say("install the standby", release(on, "standby", &robot, Some(&main))).await?;
    // The administrator is a copy.
    let standby = on.log_in_at("standby", main.password.clone()).await?;
    release(on, "flotilla", &robot, Some(&standby)).await?;
    has_state(on, "flotilla", "leading").await?;
    has_state(on, "standby", "following").await?;
    say("switch over", switch(on, &main, &standby)).await?;
    say("switch back", switch(on, &standby, &main)).await?;
    for site in [&main, &standby] {
        on.flotilla_in(&format!("{}-0", site.release), &["apply", "--config-map", "--if-changed"]).await?;
        site.has_no_problem("document_differs").await?;
    }
    Ok(())
}
