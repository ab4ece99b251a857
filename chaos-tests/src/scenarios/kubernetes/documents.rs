//! The chart's job keeps the documents as its values declare them.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::installation::{CHART, Installation};
use super::operations::install_release;
use crate::scenarios::say;

/// Upgrades or installs the chart with these documents.
async fn release(on: &Installation, chart: &str, documents: &Value) -> anyhow::Result<()> {
    let values = json!({
        "image": {"repository": "localhost/flotilla"}, "admission": {"enabled": true}, "documents": documents,
    });
    let file = on.cluster.path("values.json");
    std::fs::write(&file, values.to_string())?;
    let values = format!("--values={}", file.display());
    on.helm(&[
        "upgrade",
        "--install",
        "--create-namespace",
        "--force-conflicts",
        "--timeout=10m",
        "flotilla",
        chart,
        &values,
    ])
    .await
}

async fn has_exactly(on: &Installation, wanted: &[&str]) -> anyhow::Result<()> {
    on.rolled_out().await?;
    let listed: Value = serde_json::from_str(&on.flotilla(&["history", "--json"]).await?)?;
    let names = listed["versions"].as_array().context("a list")?.iter().filter_map(|it| it["document"].as_str());
    let mut names = Vec::from_iter(names);
    names.sort_unstable();
    ensure!(names == wanted, "the documents are {names:?} instead of {wanted:?}");
    Ok(())
}

async fn fails_with(on: &Installation, documents: &Value, words: &str) -> anyhow::Result<()> {
    ensure!(release(on, &CHART, documents).await.is_err(), "the release has succeeded");
    let log = on.kubectl(&["logs", "job/flotilla-documents"]).await?;
    ensure!(log.contains(words), "{log}");
    Ok(())
}

pub(super) async fn documents(on: &Installation) -> anyhow::Result<()> {
    let nothing_runs = json!({"kind": "policy", "name": "nothing", "mode": "enforce", "default": "deny"});
    let settings = json!({"kind": "settings", "history": "30d"});
    let (first, second) = (json!([nothing_runs, settings]), json!([nothing_runs, {"kind": "access", "rules": []}]));
    let (of_first, of_second) = (["policy/nothing", "settings/default"], ["access/default", "policy/nothing"]);

    install_release(on, "0.13.0").await?;
    say("upgrade from a release without hooks", release(on, &CHART, &first)).await?;
    has_exactly(on, &of_first).await?;
    let early = json!([{"kind": "hook", "name": "a", "url_file": "a"}]);
    say("refuse what needs the upgrade to be complete", fails_with(on, &early, "flotilla cluster upgrade")).await?;
    let mistaken = json!([settings, {"kind": "access", "rule": []}]);
    say("refuse a mistake", fails_with(on, &mistaken, "unknown field `rule`")).await?;
    has_exactly(on, &of_first).await?;
    say("change the documents while a policy denies every pod", release(on, &CHART, &second)).await?;
    has_exactly(on, &of_second).await?;
    say("roll back", on.helm(&["rollback", "flotilla", "2"])).await?;
    has_exactly(on, &of_first).await?;
    say("leave the value out", release(on, &CHART, &Value::Null)).await?;
    has_exactly(on, &of_first).await?;
    say("declare none", release(on, &CHART, &json!([]))).await?;
    has_exactly(on, &[]).await?;

    on.uninstall().await?;
    on.kubectl(&["delete", "pvc", "data-flotilla-0", "data-flotilla-1", "data-flotilla-2"]).await?;
    on.kubectl(&["delete", "configmap/flotilla-cluster", "secret/flotilla-secret"]).await?;
    say("install with documents of the newest level", release(on, &CHART, &early)).await?;
    has_exactly(on, &["hook/a"]).await
}
