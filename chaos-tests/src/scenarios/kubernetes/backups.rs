//! The chart's CronJob writes a backup to a volume, from which an empty installation is restored.

use anyhow::ensure;
use serde_json::json;

use super::SOON;
use super::installation::{CHART, Installation};
use super::load::Load;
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
    let login = on.install(VALUES).await?;
    let acknowledged = Load::start(on, &login).await?.end().await?;
    say("back up", back_up(on)).await?;
    say("verify the backup", run_job(on, "verify", Some(&["export", "verify", "/backup"]))).await?;

    on.uninstall().await?;
    on.kubectl(&["delete", "pvc", "data-flotilla-0", "data-flotilla-1", "data-flotilla-2"]).await?;
    on.kubectl(&["delete", "configmap/flotilla-cluster", "secret/flotilla-secret"]).await?;
    on.apply(&CHART, VALUES).await?;
    say("install an empty registry", on.rolled_out()).await?;
    say("restore", run_job(on, "restore", Some(&["import", "--everything", "/backup"]))).await?;
    // The user and the password come from the backup.
    let login = on.log_in_again(login).await?;
    acknowledged.is_on_every_pod(on, &login).await
}

/// Creates the volume, and runs the CronJob once.
pub(super) async fn back_up(on: &Installation) -> anyhow::Result<()> {
    on.create(CLAIM).await?;
    run_job(on, "backup", None).await
}

/// Runs a job like those of the CronJob, with its own arguments or with these.
async fn run_job(on: &Installation, name: &str, arguments: Option<&[&str]>) -> anyhow::Result<()> {
    let regular = on.get("/apis/batch/v1/namespaces/flotilla/cronjobs/flotilla-backup").await?;
    let mut spec = regular["spec"]["jobTemplate"]["spec"].clone();
    if let Some(arguments) = arguments {
        spec["template"]["spec"]["containers"][0]["args"] = json!(arguments);
    }
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec});
    on.create(&job.to_string()).await?;
    let succeeded = with_retries(SOON, "the job succeeds", async || {
        let status = &on.get(&format!("/apis/batch/v1/namespaces/flotilla/jobs/{name}")).await?["status"];
        ensure!(status["succeeded"] == 1, "{status}");
        Ok(())
    });
    let succeeded = succeeded.await;
    print!("{}", on.kubectl(&["logs", &format!("job/{name}")]).await.unwrap_or_default());
    succeeded
}
