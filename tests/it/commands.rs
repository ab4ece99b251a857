//! What pages tell their users, and what commands say in situations that a transcript cannot set up.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options, binary, new_secret};
use chaos_tests::image::Image;
use chaos_tests::script::quoted;
use chaos_tests::wait::until_ok;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::fixture::{ROOT, SOON, ZEROS, add, flotilla, on_cluster_with, push_small};

/// The text has all these parts, however they are spaced.
fn says(text: &str, parts: &[&str]) -> Result<()> {
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        ensure!(words.contains(part), "{part:?} is missing from: {text}");
    }
    Ok(())
}

/// Runs a command with the cluster secret. Returns its output if it ends as expected.
async fn run(cluster: &Cluster, line: &str, succeeds: bool) -> Result<String> {
    let secret = cluster.secret_file();
    let connection = ["--url", &cluster.node(0).url, "--secret-file", secret.to_str().context("a path")?];
    let (done, said) = flotilla(&line.split(' ').chain(connection).collect::<Vec<_>>()).await?;
    ensure!(done == succeeds, "{line}: {said}");
    Ok(said)
}

async fn page(client: &Client, path: &str) -> Result<String> {
    Ok(client.get(path).await?.expect(&[200])?.text())
}

#[test]
#[ignore = "needs test tools"]
fn accounts_and_quotas_are_listed_and_logins_leave_no_refusals() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let probe = cluster.client().get("/startupz").await?;
        ensure!(probe.header("flotilla-cluster").is_some(), "{probe:?}");
        let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
        let root = cluster.client().logged_in("root", &password);
        root.apply("kind: access\nrules: [{who: [anonymous], may: pull, repositories: ['team/**']}]").await?;
        says(&page(&cluster.client(), "/").await?, &["to see more"])?;
        accounts_are_listed(cluster, &root).await?;
        quotas_are_shown(cluster, &root).await?;
        the_audit_log_is_brief(cluster).await?;
        the_password_is_asked_for(cluster, &password).await?;

        let with_token = cluster.client().log_in(Some(("root", &password)), "closed/app").await?;
        with_token.push("closed/app", "v1", &Image::mixed(&mut rand::rng()), Way::Put).await?;

        // The secret of another cluster does not get in the way of what everyone may do.
        let other = cluster.folder().join("other.secret");
        fs::write(&other, new_secret(&binary()?)?)?;
        let connection = ["--url", &cluster.node(0).url, "--secret-file", other.to_str().context("a path")?];
        for (repository, wanted) in [("team/app", "first"), ("closed/app", "belongs to another cluster")] {
            says(&flotilla(&[&["tag", "list", repository][..], &connection].concat()).await?.1, &[wanted])?;
        }
        Ok(())
    })
}

async fn accounts_are_listed(cluster: &Cluster, root: &Client) -> Result<()> {
    ensure!(!run(cluster, "robot add ci --group builders", true).await?.contains("auth = off"));
    run(cluster, "robot token ci --expires 1ms", true).await?;
    says(&run(cluster, "robot list", true).await?, &["ci builders expired 20", "never expires"])?;
    says(&page(root, "/ui/accounts?kind=robot").await?, &["Never expires"])?;
    let users: serde_json::Value = serde_json::from_str(&run(cluster, "user list --json", true).await?)?;
    ensure!(users == serde_json::json!({"users": [{"name": "root", "groups": ["admins"]}]}), "{users}");
    Ok(())
}

async fn quotas_are_shown(cluster: &Cluster, root: &Client) -> Result<()> {
    let quotas = "[{repositories: 'team/**', limit: 1MiB}, {repositories: solo, limit: 2MiB}]";
    root.apply(&format!("kind: retention\nquotas: {quotas}")).await?;
    for repository in ["team/app", "team/web"] {
        root.push(repository, "first", &Image::random(&mut rand::rng(), &[128 << 10]), Way::Put).await?;
    }
    let used = "of 1.0 MiB (25%)";
    says(&run(cluster, "repository list", true).await?, &["team/** 25", used, "solo 0 B of 2.0 MiB (0%)"])?;
    says(&page(root, "/ui/repositories/team/app?tab=access").await?, &[used])?;
    says(&page(root, "/ui/rules").await?, &[used])?;
    let public = page(&cluster.client(), "/ui/repositories/team/app?tab=access").await?;
    ensure!(!public.contains(used), "anyone sees the quota");
    root.head(&format!("/v2/team/app/blobs/{ZEROS}")).await?;
    Ok(())
}

async fn the_audit_log_is_brief(cluster: &Cluster) -> Result<()> {
    let records = until_ok(SOON, "the last request is recorded", async || {
        let records = run(cluster, "audit", true).await?;
        says(&records, &["operator", "blob team/app@sha256:000000000000…: it was not found"]).map(|()| records)
    });
    let records = records.await?;
    let mut refused = records.lines().filter(|line| line.contains(" 401 "));
    ensure!(!refused.any(|line| line.contains("document") || line.contains("repositories")), "{records}");
    Ok(())
}

async fn the_password_is_asked_for(cluster: &Cluster, password: &str) -> Result<()> {
    // `script` gives the command a terminal.
    let line = format!("{} user list --user root --url {}", quoted(binary()?), cluster.node(0).url);
    let mut command = Command::new("script");
    command.args(["-qec", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn()?;
    let mut screen = BufReader::new(child.stdout.take().context("a pipe")?);
    let mut shown = Vec::new();
    timeout(SOON, screen.read_until(b':', &mut shown)).await??;
    child.stdin.as_mut().context("a pipe")?.write_all(format!("{password}\n").as_bytes()).await?;
    timeout(SOON, screen.read_to_end(&mut shown)).await??;
    let shown = String::from_utf8(shown)?;
    ensure!(child.wait().await?.success() && !shown.contains(password), "{shown}");
    says(&shown, &["Password:", "root admins"])
}

#[test]
fn the_advice_of_pages_fits_the_situation() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let empty = page(&client, "/").await?;
        ensure!(empty.contains("skopeo copy") && !empty.contains("skopeo login"), "{empty}");

        push_small(cluster, "app", "c").await?;
        let host = cluster.node(0).url.trim_start_matches("http://");
        client.apply(&format!("kind: settings\nregistry_names: [reg.example, '{host}']")).await?;
        says(&page(&client, "/ui/repositories/app").await?, &[&format!("{host}/app:c")])?;

        let upstream = "{images: 'other.example/**', repositories: 'cache/**', url: 'http://127.0.0.1:1'}";
        push_small(cluster, "cache/app", "v1").await?;
        client.apply(&format!("kind: settings\nregistry_names: [reg.example]\nupstreams: [{upstream}]")).await?;
        says(&page(&client, "/ui/repositories/cache/app").await?, &["Nobody may push"])?;

        let rules = "[{name: no-latest, images: ['**:latest'], verb: deny}]";
        client.apply(&format!("kind: policy\nname: p\nmode: warn\ndefault: deny\nrules: {rules}")).await?;
        says(&page(&client, "/ui/rules?image=nginx").await?, &["notice warning", "may run, but only because"])
    })
}

#[tokio::test]
async fn policy_test_writes_responses_and_prints_only_what_differs() -> Result<()> {
    let case = tempfile::tempdir()?;
    let example = Path::new(ROOT).join("tests/admission/alias-pinned");
    for name in ["policy.yaml", "state.txt", "request.json"] {
        fs::copy(example.join(name), case.path().join(name))?;
    }
    let folder = case.path().to_str().context("a path")?;
    let response = case.path().join("response.json");
    let test = async |options: &[&str], succeeds: bool, parts: &[&str]| {
        let (done, said) = flotilla(&[&["policy", "test", folder], options].concat()).await?;
        ensure!(done == succeeds && !said.contains("apiVersion"), "{said}");
        says(&said, parts)
    };
    test(&[], false, &["--update writes it"]).await?;
    test(&["--update"], true, &["written"]).await?;
    fs::write(&response, fs::read_to_string(&response)?.replace("false", "true").replace("\"op\"", "\"po\""))?;
    test(&[], false, &[".validate.response.allowed expected: true got: false", "patch[0].op expected: nothing"])
        .await?;
    test(&["--update"], true, &["written"]).await?;
    test(&[], true, &["failed: 0"]).await
}

#[tokio::test]
async fn bash_completes_commands() -> Result<()> {
    let script = r#"source <("$0" completions bash); COMP_WORDS=(flotilla tag del); COMP_CWORD=2
        _flotilla flotilla del tag; echo "${COMPREPLY[@]}""#;
    let output = Command::new("bash").args(["-c", script]).arg(binary()?).output().await?;
    ensure!(output.stdout == b"delete\n", "{output:?}");
    Ok(())
}
