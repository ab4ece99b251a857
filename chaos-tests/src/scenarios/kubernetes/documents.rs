//! The nodes keep the documents as the chart's values declare them, whatever the health of the release.

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};

use super::installation::{Installation, Login, is_healthy};
use super::load::Load;
use super::operations::{NEW_DOCUMENT, install_release, new_document};
use super::robots::Robot;
use crate::scenarios::say;
use crate::tools;

/// Upgrades or installs the chart with these documents, and waits as Flux does by default.
async fn release(on: &Installation, documents: &Value) -> anyhow::Result<()> {
    release_within(on, documents, "--timeout=5m").await
}

async fn release_within(on: &Installation, documents: &Value, timeout: &str) -> anyhow::Result<()> {
    on.release("flotilla", &json!({"admission": {"enabled": true}, "documents": documents}), &["--wait", timeout]).await
}

/// Besides the administrator, who was created by hand.
async fn has_exactly(login: &Login, wanted: &[&str]) -> anyhow::Result<()> {
    let listed = login.client.get("/api/v1/documents").await?.expect(&[200])?.json();
    let names = listed["versions"].as_array().context("a list")?.iter().filter_map(|it| it["document"].as_str());
    let mut names = Vec::from_iter(names.filter(|name| *name != "user/alice" && !name.starts_with("revocations")));
    names.sort_unstable();
    ensure!(names == wanted, "the documents are {names:?} instead of {wanted:?}");
    Ok(())
}

async fn has_history(login: &Login, wanted: &str) -> anyhow::Result<()> {
    let settings = login.client.get("/api/v1/documents/settings/default").await?.expect(&[200])?.text();
    ensure!(settings.contains(wanted), "{settings}");
    Ok(())
}

fn settings(history: &str) -> Value {
    json!({"kind": "settings", "history": history})
}

pub(super) async fn documents(on: &Installation) -> anyhow::Result<()> {
    install_release(on, &tools::previous_folder()?).await?;
    let login = on.first_administrator().await?;
    let load = Load::start(on, &login).await?;
    load.during("declare documents during an upgrade", during_an_upgrade(on, &login)).await?;
    load.during("refuse a mistake", mistake(on, &login)).await?;
    load.during("keep a change by hand", change_by_hand(on, &login, "20d")).await?;
    load.during("change documents while a machine is off", machine_is_off(on, &login)).await?;
    load.during("lose the ConfigMap, roll back, and declare nothing", without_documents(on, &login)).await?;
    load.end().await?.is_on_every_pod(on, &login).await?;

    on.uninstall().await?;
    on.kubectl(&["delete", "pvc", "data-flotilla-0", "data-flotilla-1", "data-flotilla-2"]).await?;
    on.kubectl(&["delete", "configmap/flotilla-cluster", "secret/flotilla-secret"]).await?;
    say("install with documents of the newest level", release(on, &json!([new_document()]))).await?;
    has_exactly(&on.first_administrator().await?, &[NEW_DOCUMENT]).await
}

/// A policy that needs the upgrade to be complete replaces another one.
async fn during_an_upgrade(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let old = json!({"kind": "policy", "name": "old", "mode": "audit", "default": "approve"});
    release(on, &json!([settings("30d"), old])).await?;
    has_exactly(login, &["policy/old", "settings/default"]).await?;
    release(on, &json!([settings("20d"), new_document()])).await?;
    has_history(login, "20d").await?;
    login.has_problem("document_waiting", NEW_DOCUMENT).await?;
    login.has_problem("document_waiting", "policy/old").await?;
    change_by_hand(on, login, "20d").await?;
    has_exactly(login, &["policy/old", "settings/default"]).await?;
    on.flotilla(&["cluster", "upgrade"]).await?;
    login.has_no_problem("document_waiting").await?;
    has_exactly(login, &[NEW_DOCUMENT, "settings/default"]).await
}

async fn mistake(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let rule = json!({"who": ["anonymous"], "may": "mange", "repositories": ["a/**"]});
    let released = release(on, &json!([settings("10d"), {"kind": "access", "rules": [rule]}])).await;
    let error = released.err().context("the release has succeeded")?.to_string();
    let words = "access/default, field may";
    ensure!(error.contains(words) && error.contains("manage"), "Helm says: {error}");
    login.has_problem("documents_refused", words).await?;
    on.has_event("DocumentsRefused", words).await?;
    has_exactly(login, &[NEW_DOCUMENT, "settings/default"]).await?;
    has_history(login, "20d").await?;
    release(on, &json!([settings("20d")])).await?;
    login.has_no_problem("documents_refused").await
}

/// It is reported, outlasts an election, and is undone on request.
async fn change_by_hand(on: &Installation, login: &Login, declared: &str) -> anyhow::Result<()> {
    login.client.apply("kind: settings\nhistory: 99d").await?;
    let leader = is_healthy(&login.client, 3).await?.leader.context("no leader")?.name;
    on.kubectl(&["delete", "pod", &leader]).await?;
    on.rolled_out().await?;
    // The restarted node has no memory of what it applied.
    on.flotilla_in(&leader, &["apply", "--config-map", "--if-changed", "--wait=1m"]).await?;
    login.has_problem("document_differs", "settings/default").await?;
    has_history(login, "99d").await?;
    on.flotilla(&["apply", "--config-map"]).await?;
    has_history(login, declared).await?;
    login.has_no_problem("document_differs").await
}

/// The upgrade times out, but one robot is deleted and another is added. Its token outlasts the next attempt.
async fn machine_is_off(on: &Installation, login: &Login) -> anyhow::Result<()> {
    let leaked = Robot::new("leaked").await?;
    let new = Robot::new("new").await?;
    let nothing_runs = json!({"kind": "policy", "name": "nothing", "mode": "enforce", "default": "deny"});
    release(on, &json!([nothing_runs, leaked.document])).await?;
    leaked.is_accepted(login).await?;
    let machine = on.machine_of("flotilla-2").await?;
    machine.power_off().await?;
    on.has_event("PodTakenOut", "flotilla-2").await?;
    let documents = json!([nothing_runs, new.document]);
    ensure!(release_within(on, &documents, "--timeout=10s").await.is_err(), "the release has succeeded");
    leaked.is_refused(login).await?;
    new.is_accepted(login).await?;
    machine.power_on().await?;
    release(on, &documents).await?;
    new.is_accepted(login).await?;
    has_exactly(login, &["policy/nothing", "robot/new"]).await
}

async fn without_documents(on: &Installation, login: &Login) -> anyhow::Result<()> {
    on.kubectl(&["delete", "configmap", "flotilla-documents"]).await?;
    login.has_problem("documents_refused", "does not exist").await?;
    has_exactly(login, &["policy/nothing", "robot/new"]).await?;
    // The release that declared the leaked robot. Its token has since been revoked.
    on.helm(&["rollback", "flotilla", "6"]).await?;
    has_exactly(login, &["policy/nothing"]).await?;
    login.has_problem("document_differs", "robot/leaked").await?;
    release(on, &Value::Null).await?;
    login.has_no_problem("document_differs").await?;
    has_exactly(login, &["policy/nothing"]).await?;
    release(on, &json!([])).await?;
    has_exactly(login, &[]).await
}
