//! The chart's CronJob writes a backup to a volume. The namespace is lost, and one `helm install` brings the registry back.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;

use super::SOON;
use super::installation::{Installation, Login, is_healthy};
use super::load::Load;
use crate::client::{Pushed, Way};
use crate::fixture::robot_token;
use crate::image::{Image, sha256};
use crate::scenarios::say;
use crate::wait::with_retries;

const CLAIM: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backup}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

/// The values that turn backups on.
pub(super) const VALUES: &str = "backup.enabled=true,backup.claim=backup";

pub(super) async fn backups(on: &Installation) -> anyhow::Result<()> {
    // Git declares this token, and it is revoked by hand.
    let leaked = &robot_token();
    let hash = sha256(leaked.as_bytes()).replace("sha256:", "");
    let values = json!({
        "backup": {"enabled": true, "claim": "backup", "restore": true, "verifySchedule": "0 12 1 7 *"},
        "secret": {"existing": "flotilla-secret"},
        "admission": {"enabled": true},
        "documents": [{"kind": "robot", "name": "ci", "tokens": [{"sha256": hash}]}],
    });
    let install = async || on.release("flotilla", &values, &["--wait", "--wait-for-jobs"]).await;
    on.create_secret().await?;
    on.create(CLAIM).await?;
    say("install with an empty archive", install()).await?;
    let login = on.first_administrator().await?;
    login.has_problem("restore_incomplete", "may be mistyped").await?;
    login.client.logged_in("ci", leaked).get("/v2/").await?.expect(&[200])?;
    let said = on.flotilla(&["robot", "token", "ci", "--revoke"]).await?;
    let successor = said.split_whitespace().find(|word| word.starts_with("flotilla-robot-")).context("a token")?;
    login.client.push("prod/app", "v1", &Image::random(&mut rand::rng(), &[100_000]), Way::Put).await?;
    let acknowledged = Load::start(on, &login).await?.end().await?;
    say("back up", run_job(on, "backup")).await?;

    let mut pushed = Vec::new();
    tokio::select! {
        result = say("delete the namespace", lose_namespace(on)) => result?,
        result = keep_trying(on, &login, leaked, &mut pushed) => result?,
    }
    pushed.clear();
    tokio::select! {
        result = say("install, and restore", install()) => result?,
        result = keep_trying(on, &login, leaked, &mut pushed) => result?,
    }

    // The user and the password come from the backup.
    let login = on.log_in_again(login).await?;
    acknowledged.is_on_every_pod(on, &login).await?;
    for image in &pushed {
        login.client.verify(image).await?;
    }
    login.client.logged_in("ci", successor).get("/v2/").await?.expect(&[200])?;
    login.client.logged_in("ci", leaked).get("/v2/").await?.expect(&[401, 429])?;
    super::webhooks::enforce(on, &login).await?;
    is_healthy(&login.client, 3).await?;
    for task in ["backup", "verify"] {
        say(&format!("run the job {task}"), run_job(on, task)).await?;
    }
    say("bring back one repository", bring_back(on, &login)).await
}

/// The job that `docs/backup.md` shows.
async fn bring_back(on: &Installation, login: &Login) -> anyhow::Result<()> {
    on.flotilla(&["repository", "delete", "prod/app", "--erase", "--yes"]).await?;
    let template = on
        .kubectl(&["create", "job", "bring-back", "--from=cronjob/flotilla-restore", "--dry-run=client", "-o=json"])
        .await?;
    let mut job: serde_json::Value = serde_json::from_str(&template)?;
    job["spec"]["template"]["spec"]["containers"][0]["args"] =
        json!(["import", "--repository", "prod/app", "--yes", "/backup"]);
    on.create(&job.to_string()).await?;
    wait_for_job(on, "bring-back").await?;
    login.client.manifest("prod/app", "v1").await?.expect(&[200])?;
    Ok(())
}

/// Deletes the namespace with its claims, and brings back only the cluster secret and the volume with the archive.
async fn lose_namespace(on: &Installation) -> anyhow::Result<()> {
    let secret = on.get("/api/v1/namespaces/flotilla/secrets/flotilla-secret").await?;
    let volume = on.kubectl(&["get", "pvc/backup", "-o=jsonpath={.spec.volumeName}"]).await?;
    let patch = async |spec: &str| {
        on.kubectl(&["patch", "pv", &volume, "--type=merge", "-p", &format!(r#"{{"spec": {spec}}}"#)]).await
    };
    patch(r#"{"persistentVolumeReclaimPolicy": "Retain"}"#).await?;
    let deleted = on.cluster.kubernetes.kubectl_with(&["delete", "namespace", "flotilla", "--wait=false"], "").await?;
    ensure!(deleted.done, "{}", deleted.err);
    with_retries(3 * SOON, "the namespace is gone", async || on.kubectl(&["create", "namespace", "flotilla"]).await)
        .await?;
    patch(r#"{"claimRef": {"uid": null, "resourceVersion": null}}"#).await?;
    on.create(CLAIM).await?;
    let secret =
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "flotilla-secret"}, "data": secret["data"]});
    on.create(&secret.to_string()).await
}

/// Pushes, pulls and tries the revoked token at every pod. Only returns if an answer is wrong.
async fn keep_trying(on: &Installation, login: &Login, leaked: &str, pushed: &mut Vec<Pushed>) -> anyhow::Result<()> {
    loop {
        for pod in on.pods("flotilla").await? {
            let Ok(client) = login.at(&pod["status"]["podIP"]) else { continue };
            let client = client.with_timeout(Duration::from_secs(2));
            let attempt = client.logged_in("ci", leaked).get("/v2/").await;
            ensure!(!attempt.is_ok_and(|reply| reply.status == 200), "the revoked token works");
            let pull = client.manifest("prod/app", "v1").await;
            ensure!(!pull.is_ok_and(|reply| reply.status == 404), "an image of the backup is reported as missing");
            let image = Image::random(&mut rand::rng(), &[1000]);
            pushed.extend(client.push("prod/app", &image.digest[7..19], &image, Way::Put).await);
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Creates the volume, and runs the CronJob once.
pub(super) async fn back_up(on: &Installation) -> anyhow::Result<()> {
    on.create(CLAIM).await?;
    run_job(on, "backup").await
}

/// Starts a job from one of the chart's CronJobs, and waits for its success.
async fn run_job(on: &Installation, name: &str) -> anyhow::Result<()> {
    on.kubectl(&["create", "job", name, &format!("--from=cronjob/flotilla-{name}")]).await?;
    wait_for_job(on, name).await
}

async fn wait_for_job(on: &Installation, name: &str) -> anyhow::Result<()> {
    let succeeded = with_retries(SOON, "the job succeeds", async || {
        let status = &on.get(&format!("/apis/batch/v1/namespaces/flotilla/jobs/{name}")).await?["status"];
        ensure!(status["succeeded"] == 1, "{status}");
        Ok(())
    });
    let succeeded = succeeded.await;
    print!("{}", on.kubectl(&["logs", &format!("job/{name}")]).await.unwrap_or_default());
    succeeded
}
