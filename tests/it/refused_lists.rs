//! Retention and a reporter with an API server that misleads: it is starting, a role is outdated, or a pod's status names
//! another repository.

use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Result, ensure};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::until_ok;
use serde_json::json;

use crate::fixture::{SOON, block_on, is_deleted, push_small, succeeds, tags_of};
use crate::problems::Views;
use crate::stand_in::{Proxy, status};

/// An API server that has loaded its roles. A Deployment names the tag `deployed`, and a StatefulSet has named `earlier`.
pub(crate) fn started(request: &HttpRequest, may_list_revisions: bool) -> Option<HttpResponse> {
    let template = |tag: &str| {
        let containers = [json!({"name": "a", "image": format!("reg.example/app:{tag}")})];
        json!({"template": {"spec": {"containers": containers}}})
    };
    let body = match request.path().rsplit('/').next().unwrap_or_default() {
        "flotilla" => return status(404),
        "readyz" => return status(200),
        "selfsubjectaccessreviews" => json!({"metadata": {}, "spec": {}, "status": {"allowed": false}}),
        "kube-system" => json!({"metadata": {"uid": "one"}}),
        "deployments" => json!({"items": [{"spec": template("deployed")}]}),
        "controllerrevisions" if may_list_revisions => json!({"items": [{"data": {"spec": template("earlier")}}]}),
        "controllerrevisions" => return status(403),
        _ => json!({"items": []}),
    };
    Some(HttpResponse::Ok().json(body))
}

/// Runs a test on a node whose API server is a stand-in. The test also gets the path of the kubeconfig.
fn with_api_server(test: impl AsyncFnOnce(&Cluster, &Proxy, &str) -> Result<()>) -> Result<()> {
    block_on(async {
        let api_server = Proxy::start("")?;
        api_server.now(|_| status(403));
        let folder = tempfile::tempdir()?;
        let kubeconfig = folder.path().join("kubeconfig").display().to_string();
        let contexts = "current-context: a\ncontexts: [{name: a, context: {cluster: a}}]";
        let clusters = format!("clusters: [{{name: a, cluster: {{server: '{}'}}}}]", api_server.url);
        std::fs::write(&kubeconfig, format!("{contexts}\n{clusters}"))?;
        let cluster = Cluster::start(Options { nodes: 1, ..Options::with_args(["--kubeconfig", &kubeconfig]) }).await?;
        cluster.judged(test(&cluster, &api_server, &kubeconfig).await)
    })
}

#[test]
fn the_manifest_that_a_pod_runs_is_kept_although_its_status_names_another_repository() -> Result<()> {
    with_api_server(async |cluster, api_server, _| {
        let client = cluster.client();
        let (running, _) = push_small(cluster, "prod/app", "live").await?;
        let pod = json!({
            "metadata": {"name": "web", "namespace": "prod"},
            "spec": {"containers": [{"name": "a", "image": "reg.example/prod/app:live"}]},
            "status": {"containerStatuses": [{"name": "a", "imageID": format!("reg.example/staging/app@{}", running.digest)}]},
        });
        api_server.now(move |request| {
            if request.path().ends_with("/pods") {
                return Some(HttpResponse::Ok().json(json!({"items": [&pod]})));
            }
            started(request, true)
        });
        let (unused, _) = push_small(cluster, "prod/app", "live").await?;
        push_small(cluster, "prod/app", "live").await?;
        let rule = "collect_untagged: [{repositories: '**', after: 1s}]";
        client.apply(&format!("{{kind: settings, garbage_grace: 1s, history: 1s, {rule}}}")).await?;
        until_ok(SOON, "the unused manifest is collected", async || {
            client.post("/api/v1/gc/run").await?.expect(&[200])?;
            is_deleted(&client, "prod/app", &unused.digest).await
        })
        .await?;
        client.manifest("prod/app", &running.digest).await?.expect(&[200])?;
        Ok(())
    })
}

#[test]
fn a_starting_api_server_and_an_outdated_role_stop_retention() -> Result<()> {
    with_api_server(retain)
}

async fn retain(cluster: &Cluster, api_server: &Proxy, kubeconfig: &str) -> Result<()> {
    let client = cluster.client();
    for tag in ["unused", "deployed", "new"] {
        push_small(cluster, "app", tag).await?;
    }
    client.apply("{kind: retention, rules: [{repositories: app, keep_newest: 1}]}").await?;
    // This node has never been allowed to list anything.
    let said = client.post("/api/v1/retention/run").await?.expect(&[503])?.text();
    ensure!(said.contains("may only be starting"), "{said}");
    ensure!(tags_of(&client, "app").await? == ["deployed", "new", "unused"]);

    api_server.now(|request| started(request, false));
    let views = Views::of(cluster);
    until_ok(SOON, "the node knows what it lacks", async || {
        let said = client.post("/api/v1/retention/run").await?.expect(&[503])?.text();
        ensure!(said.contains("may not list controllerrevisions"), "{said}");
        Ok(())
    })
    .await?;
    views.show(cluster, "running_images_unknown", "may not list controllerrevisions").await?;
    ensure!(tags_of(&client, "app").await? == ["deployed", "new", "unused"]);
    client.apply("{kind: cluster, name: edge}").await?;
    let said =
        succeeds(cluster, &["reporter", "run", "--once", "--cluster", "edge", "--kubeconfig", kubeconfig]).await?;
    ensure!(said.contains("may not list controllerrevisions") && said.contains("Reported"), "{said}");
    client.delete("/api/v1/documents/cluster/edge").await?.expect(&[200])?;

    api_server.now(|request| started(request, true));
    for tag in ["earlier", "newest"] {
        push_small(cluster, "app", tag).await?;
    }
    succeeds(cluster, &["retention", "run"]).await?;
    ensure!(tags_of(&client, "app").await? == ["deployed", "earlier", "newest"]);
    views.lose(cluster, "running_images_unknown").await
}
