//! Does what Argo CD does for the `Application` in the manual: renders the chart without a cluster, applies it on the server,
//! prunes, and puts back what differs.

use std::fs;

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::installation::{CHART, Installation, is_healthy};
use super::load::Load;
use super::recipes::{objects_in, recipe};
use super::robots::Robot;
use super::shrinking::only_three_vote;
use crate::scenarios::say;

/// How Argo CD applies and compares with `ServerSideApply=true`.
const ON_THE_SERVER: [&str; 5] = ["--server-side", "--force-conflicts", "--field-manager=argocd-controller", "-f", "-"];

struct Application<'a> {
    on: &'a Installation,
    values: Value,
    /// What the last sync has applied.
    objects: Vec<Value>,
}

impl Application<'_> {
    async fn sync(&mut self) -> anyhow::Result<()> {
        let file = self.on.cluster.path("values.json");
        fs::write(&file, self.values.to_string())?;
        let file = format!("--values={}", file.display());
        let objects =
            objects_in(&self.on.helm_output(&["template", "flotilla", &CHART, &file, "--skip-tests"]).await?)?;
        let is_hook = |object: &Value| !object["metadata"]["annotations"]["helm.sh/hook"].is_null();
        ensure!(!objects.iter().any(is_hook), "with a hook, a sync waits until every object is healthy");
        let is_same = |one: &Value, other: &Value| {
            one["kind"] == other["kind"] && one["metadata"]["name"] == other["metadata"]["name"]
        };
        let mut pruned = std::mem::replace(&mut self.objects, objects);
        pruned.retain(|old| !self.objects.iter().any(|new| is_same(old, new)));
        self.on.kubectl_with(&[&["apply"], &ON_THE_SERVER[..]].concat(), &list(&self.objects)).await?;
        if !pruned.is_empty() {
            self.on.kubectl_with(&["delete", "-f", "-"], &list(&pruned)).await?;
        }
        Ok(())
    }

    /// Checks that applying everything again would change nothing, so that self-healing has nothing to put back.
    async fn is_in_sync(&self) -> anyhow::Result<()> {
        let objects = list(&self.objects);
        let live: Value = serde_json::from_str(&self.on.kubectl_with(&["get", "-o=json", "-f", "-"], &objects).await?)?;
        let dry_run = [&["apply", "--dry-run=server", "-o=json"], &ON_THE_SERVER[..]].concat();
        let wanted: Value = serde_json::from_str(&self.on.kubectl_with(&dry_run, &objects).await?)?;
        let items = |list: &Value| list["items"].as_array().cloned().context("no list");
        for (live, wanted) in items(&live)?.iter().zip(&items(&wanted)?) {
            for part in ["spec", "data", "rules", "webhooks"] {
                ensure!(live[part] == wanted[part], "{} {} differs", live["kind"], live["metadata"]["name"]);
            }
        }
        Ok(())
    }
}

fn list(objects: &[Value]) -> String {
    json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string()
}

pub(super) async fn argo(on: &Installation) -> anyhow::Result<()> {
    let spec = &recipe("Application", "flotilla")?["spec"];
    let policy = json!({"automated": {"prune": true, "selfHeal": true}, "syncOptions": ["ServerSideApply=true"]});
    ensure!(spec["syncPolicy"] == policy, "this test imitates another policy");
    let values = spec["source"]["helm"]["values"].as_str().context("the recipe must give its values as text")?;
    let values = objects_in(values)?.pop().context("the recipe has no values")?;
    let mut application = Application { on, values, objects: Vec::new() };
    let robot = Robot::new("ci").await?;
    application.values["replicas"] = json!(5);
    application.values["admission"] = json!({"enabled": true});
    application.values["documents"] = json!([robot.document]);
    on.create_secret().await?;
    application.sync().await?;
    say("install", on.rolled_out()).await?;
    let login = on.first_administrator().await?;
    is_healthy(&login.client, 5).await?;
    robot.is_accepted(&login).await?;
    super::webhooks::enforce(on, &login).await?;
    application.is_in_sync().await?;

    let load = Load::start(on, &login).await?;
    load.during("merge a pull request from five nodes to three", async {
        application.values["replicas"] = json!(3);
        application.sync().await?;
        only_three_vote(on, &login).await?;
        application.is_in_sync().await?;
        on.flotilla(&["status", "--wait=2m"]).await.map(drop)
    })
    .await?;
    load.during("delete a robot while a node is evicted", async {
        let machine = on.machine_of("flotilla-1").await?;
        on.kubectl(&["cordon", &machine.name]).await?;
        on.kubectl(&["delete", "pod", "flotilla-1"]).await?;
        application.values["documents"] = json!([]);
        application.sync().await?;
        robot.is_refused(&login).await?;
        load.pushes_continue().await?;
        on.kubectl(&["uncordon", &machine.name]).await?;
        on.rolled_out().await
    })
    .await?;
    load.end().await?.is_on_every_pod(on, &login).await
}
