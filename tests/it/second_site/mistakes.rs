//! Ordinary mistakes with two sites, and what their operator is told.

use anyhow::{Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::{APP, catch_up, on_sites, status_when};
use crate::fixture::{SOON, push_small, succeeds, want};
use crate::reporters;

#[test]
fn a_wrong_site_or_repository_is_named() -> Result<()> {
    on_sites(async |source, follower| {
        let here = follower.client();
        let apply = async |urls: Vec<String>, repositories: &str| {
            let file = follower.folder().join("follow.yaml");
            std::fs::write(
                &file,
                format!("kind: follow\nname: other\nurls: {urls:?}\nrepositories: [{repositories}]"),
            )?;
            succeeds(follower, &["apply", "-f", &file.display().to_string()]).await
        };
        push_small(source, APP, "v1").await?;
        source.client().apply("{kind: cluster, name: v1}").await?;

        let said = apply(follower.urls(), APP).await?;
        ensure!(said.contains("this cluster itself"), "{said}");
        status_when(follower, |status| status["error"].to_string().contains("this cluster itself")).await?;
        here.delete("/api/v1/documents/follow/other").await?.expect(&[200])?;

        // On a busy machine, the check may run out of time.
        until_ok(SOON, "the entry without images is named", async || {
            let said = apply(source.urls(), "team, team/app").await?;
            ensure!(said.contains("no images in team so far"), "{said}");
            Ok(())
        })
        .await?;
        catch_up(follower, &source.client()).await?;

        let said = here.get(reporters::PATH).await?.expect(&[404])?.text();
        ensure!(said.contains("the site that leads"), "{said}");
        here.apply("{kind: cluster, name: v1}").await?;
        let turn = here.get(reporters::PATH).await?.json();
        let report = json!({
            "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid",
            "platforms": [], "unchecked_namespaces": [], "images": [],
        });
        let said = want(&here, Method::PUT, reporters::PATH, &[], report.to_string(), &[200]).await?.text();
        ensure!(said.contains("its retention stays paused"), "{said}");
        here.delete("/api/v1/documents/cluster/v1").await?.expect(&[200])?;

        let said = succeeds(follower, &["follow", "take-over", "--yes"]).await?;
        ensure!(said.contains("Created cluster/v1"), "{said}");
        Ok(())
    })
}
