//! The admission webhooks, as the API server calls them through their Service.

use anyhow::ensure;
use serde_json::{Value, json};

use super::SOON;
use super::installation::{Installation, Login, REGISTRY};
use crate::client::{Client, Method, Reply, Way};
use crate::image::Image;
use crate::wait::with_retries;

const POLICY: &str = "
kind: policy
name: test
mode: enforce
default: approve
rules: [{name: pushed, images: ['flotilla.flotilla.svc:5000/**'], verb: {require: {exists: true}}}]
";

/// The kind of the configuration that denies pods.
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";

/// How often it is deleted.
const DELETIONS: u32 = 100;

/// If two calls race, the same one hardly wins this often.
const DENIALS_IN_A_ROW: u32 = 20;

const JSON: [(&str, &str); 1] = [("content-type", "application/json")];

/// Forbids images that were not pushed, and waits until the API server trusts the webhooks.
pub(super) async fn enforce(on: &Installation, login: &Login) -> anyhow::Result<()> {
    login.client.apply(POLICY).await?;
    login.client.push("good", "latest", &Image::random(&mut rand::rng(), &[1_000]), Way::Put).await?;
    are_trusted(on).await
}

/// Only a denial proves it: if a webhook fails, the pod is admitted.
pub(super) async fn are_trusted(on: &Installation) -> anyhow::Result<()> {
    let api = on.cluster.kubernetes.client();
    with_retries(SOON, "the webhooks are trusted", async || {
        let configuration = on.get(&format!("{CONFIGURATIONS}/flotilla")).await?;
        let mut webhooks = configuration["webhooks"].as_array().into_iter().flatten();
        ensure!(webhooks.all(|webhook| webhook["clientConfig"]["caBundle"].is_string()), "no caBundle");
        ensure!(!admits(&api, "bad").await?, "a forbidden pod is admitted");
        let created = create_pod(&api, "good").await?.expect(&[201])?.text();
        ensure!(created.contains("@sha256:"), "the tag is not pinned: {created}");
        Ok(())
    })
    .await
}

/// Whether the API server would create a pod with this image. Only Flotilla may be the reason why not.
pub(super) async fn admits(api: &Client, image: &str) -> anyhow::Result<bool> {
    let reply = create_pod(api, image).await?;
    if reply.text().contains("judge.flotilla.dev") {
        return Ok(false);
    }
    reply.expect(&[201])?;
    Ok(true)
}

async fn create_pod(api: &Client, image: &str) -> anyhow::Result<Reply> {
    let containers = json!([{"name": "app", "image": format!("{REGISTRY}/{image}")}]);
    let pod =
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "probe"}, "spec": {"containers": containers}});
    Ok(api.send(Method::POST, "/api/v1/namespaces/default/pods?dryRun=All", &JSON, pod.to_string().into()).await?)
}

/// A forbidden pod is denied although the first of the two calls fails.
pub(super) async fn survive_a_lost_call(on: &Installation) -> anyhow::Result<()> {
    let api = on.cluster.kubernetes.client();
    let set_path = async |path: &str| {
        let patch = json!([{"op": "replace", "path": "/webhooks/0/clientConfig/service/path", "value": path}]);
        on.kubectl(&["patch", "validatingwebhookconfiguration", "flotilla", "--type=json", "-p", &patch.to_string()])
            .await
    };
    set_path("/nowhere").await?;
    // Until the API server has the new configuration, either call may be the first to deny.
    with_retries(SOON, "only the second call denies", async || {
        for _ in 0..DENIALS_IN_A_ROW {
            let said = create_pod(&api, "bad").await?.text();
            ensure!(said.contains("second.judge.flotilla.dev"), "{said}");
        }
        Ok(())
    })
    .await?;
    ensure!(admits(&api, "good").await?, "a good pod is denied");
    set_path("/admission/validate").await.map(drop)
}

/// The nodes restore their certificate in the configuration, but do not undo its deletion.
pub(super) async fn are_kept_but_not_recreated(on: &Installation) -> anyhow::Result<()> {
    let cleared = json!([{"op": "remove", "path": "/webhooks/0/clientConfig/caBundle"}]).to_string();
    on.kubectl(&["patch", "validatingwebhookconfiguration", "flotilla", "--type=json", "-p", &cleared]).await?;
    are_trusted(on).await?;

    let api = on.cluster.kubernetes.client();
    let path = format!("{CONFIGURATIONS}/flotilla");
    let mut configuration = on.get(&path).await?;
    configuration["metadata"] = json!({"name": "flotilla"});
    configuration["webhooks"][0]["clientConfig"]["caBundle"] = Value::Null;
    for deletion in 1..=DELETIONS {
        api.delete(&path).await?.expect(&[200])?;
        api.get(&path).await?.expect(&[404])?;
        if deletion < DELETIONS {
            api.send(Method::POST, CONFIGURATIONS, &JSON, configuration.to_string().into()).await?.expect(&[201])?;
        }
    }
    // The leader restores this, so it has looked at everything since the last deletion.
    on.kubectl(&["patch", "configmap", "flotilla-cluster", "-p", r#"{"data": {"ca.crt": "none"}}"#]).await?;
    with_retries(SOON, "the authority is in the ConfigMap again", async || {
        let map = on.get("/api/v1/namespaces/flotilla/configmaps/flotilla-cluster").await?;
        ensure!(map["data"]["ca.crt"] != "none", "{map}");
        Ok(())
    })
    .await?;
    api.get(&path).await?.expect(&[404])?;
    Ok(())
}
