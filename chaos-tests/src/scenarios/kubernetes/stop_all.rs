//! The upgrade from a release before the previous one, as in `docs/upgrading.md`.

use std::path::Path;

use anyhow::ensure;

use super::installation::{CHART, IMAGE, Installation, PODS, is_healthy};
use super::load::Load;
use super::operations::{ADMISSION, install_release, settled};
use super::{SOON, webhooks};
use crate::machines::is_ready;
use crate::scenarios::say;
use crate::wait::with_retries;

/// The lowest level at which nodes serve clients.
const FLOOR: u32 = 10;

/// A rolling upgrade begins with the last pod.
const FIRST_UPGRADED: &str = "flotilla-2";

/// `older` is a folder with the program and the chart of a release whose level is below [`FLOOR`].
pub(super) async fn stop_all(on: &Installation, older: &Path) -> anyhow::Result<()> {
    install_release(on, older).await?;
    let login = on.first_administrator().await?;
    webhooks::enforce(on, &login).await?;
    on.runs_pushed_image(&login, "old", &[]).await?;
    let old_level = is_healthy(&login.client, 3).await?.level;
    ensure!(old_level < FLOOR, "{} can be upgraded node by node: it has level {old_level}", older.display());

    let load = Load::start(on, &login).await?;
    load.during("try a rolling upgrade", async {
        on.apply(&CHART, ADMISSION).await?;
        says_what_to_do(on).await
    })
    .await?;
    for pod in on.pods("flotilla").await? {
        let name = &pod["metadata"]["name"];
        let is_upgraded = pod["spec"]["containers"][0]["image"] == IMAGE;
        ensure!(is_upgraded == (name == FIRST_UPGRADED), "{name} runs the wrong release");
        ensure!(is_ready(&pod) != is_upgraded, "{name} must only be ready with the older release");
    }

    load.stop_pulls().await?;
    load.during("stop all pods, and upgrade", async {
        on.kubectl(&["scale", "statefulset/flotilla", "--replicas=0"]).await?;
        on.has_no_pods("flotilla").await?;
        on.apply(&CHART, ADMISSION).await?;
        settled(on).await
    })
    .await?;
    let level = is_healthy(&login.client, 3).await?.level;
    ensure!(level >= FLOOR, "the level is {level}");
    println!("the level went from {old_level} to {level}");
    load.end().await?.is_on_every_pod(on, &login).await?;
    webhooks::are_trusted(on).await?;
    say("run an image that the older release has stored", async {
        on.run_pod("default", &on.cluster.all[0], "public/app:old").await?.map_err(anyhow::Error::msg)
    })
    .await
}

/// Waits until the log of the first upgraded pod tells the operator to stop all nodes.
async fn says_what_to_do(on: &Installation) -> anyhow::Result<()> {
    with_retries(SOON, "the first upgraded pod says what to do", async || {
        let pod = on.get(&format!("{PODS}/{FIRST_UPGRADED}")).await?;
        ensure!(pod["spec"]["containers"][0]["image"] == IMAGE, "it still runs the older release");
        let log = on.kubectl(&["logs", FIRST_UPGRADED]).await?;
        ensure!(log.to_lowercase().contains("stop all"), "{log}");
        Ok(())
    })
    .await
}
