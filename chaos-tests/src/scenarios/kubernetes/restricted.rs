//! The chart with as few permissions as a security team may allow.

use anyhow::ensure;
use serde_json::{Value, json};

use super::installation::{HOSTS_FILE, Installation, Login};
use super::load::Load;
use super::{SOON, webhooks};
use crate::client::Way;
use crate::image::Image;
use crate::scenarios::say;
use crate::wait::with_retries;

const ENFORCE: &str = "pod-security.kubernetes.io/enforce";

pub(super) async fn restricted(on: &Installation) -> anyhow::Result<()> {
    on.create_secret().await?;
    on.kubectl(&["label", "namespace", "flotilla", &format!("{ENFORCE}=restricted")]).await?;
    let retention = json!({"kind": "retention", "rules": [{"repositories": "ci/**", "keep_newest": 1}]});
    let mut values = json!({
        "secret": {"existing": "flotilla-secret"}, "serviceAccount": {"name": "registry"}, "documents": [retention],
        "rbac": {"create": false, "reviewAccess": false}, "nodeSetup": {"enabled": false},
    });
    say("install without any role", on.release("flotilla", &values, &["--wait"])).await?;
    let login = on.first_administrator().await?;
    on.helm(&["test", "flotilla"]).await?;
    say("retention deletes nothing", retention_is_paused(&login)).await?;
    login.has_no_problem("task_failing").await?;

    on.kubectl(&["create", "namespace", "machines"]).await?;
    on.kubectl(&["label", "namespace", "machines", &format!("{ENFORCE}=privileged")]).await?;
    values["rbac"] = json!({"listWorkloads": false, "reviewAccess": false, "resize": false});
    values["retention"] = json!({"deleteUnlisted": true});
    values["nodeSetup"] = json!({"namespace": "machines"});
    values["admission"] = json!({"enabled": true, "caBundle": login.authority, "callers": ["10.0.0.0/8"]});
    let load = Load::start(on, &login).await?;
    load.during("upgrade to narrow roles", on.release("flotilla", &values, &["--wait"])).await?;
    load.end().await?.is_on_every_pod(on, &login).await?;
    on.runs_pushed_image(&login, "v1", &[&on.cluster.all[0]]).await?;
    webhooks::enforce(on, &login).await?;
    let refused = on.flotilla(&["cluster", "resize", "1"]).await;
    ensure!(refused.is_err_and(|error| error.to_string().contains("rbac.resize")), "`cluster resize` is not refused");
    login.client.post("/api/v1/retention/run").await?.expect(&[200])?;
    ensure!(tags(&login).await? == json!(["new"]), "retention is still paused");
    for problem in ["running_images_unknown", "running_images_unprotected", "task_failing"] {
        login.has_no_problem(problem).await?;
    }

    values["service"] = json!({"port": 443});
    say("change the port of the Service", on.release("flotilla", &values, &["--wait"])).await?;
    on.helm(&["test", "flotilla"]).await?;
    on.run_pod("default", &on.cluster.all[1], "public/app:v1").await?.map_err(anyhow::Error::msg)?;
    on.helm(&["uninstall", "flotilla"]).await?;
    with_retries(SOON, "the machines are cleaned up", async || {
        for machine in &on.cluster.all {
            ensure!(!machine.file(HOSTS_FILE)?.exists(), "{} is still configured", machine.name);
        }
        Ok(())
    })
    .await
}

async fn tags(login: &Login) -> anyhow::Result<Value> {
    Ok(login.client.get("/v2/ci/app/tags/list").await?.expect(&[200])?.json()["tags"].clone())
}

async fn retention_is_paused(login: &Login) -> anyhow::Result<()> {
    for tag in ["old", "new"] {
        login.client.push("ci/app", tag, &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    }
    login.has_problem("running_images_unknown", "retention.reporter").await?;
    login.client.post("/api/v1/retention/run").await?.expect(&[503])?;
    ensure!(tags(login).await? == json!(["new", "old"]), "retention has deleted a tag");
    Ok(())
}
