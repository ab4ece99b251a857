//! What was released lasts. The golden files of each commit in `releases.toml` are still those of today. That they can
//! still be read is tested beside the code that reads them (`raft/src/wire_tests.rs`). Configurations and documents that
//! the previous release accepted mean the same today.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::Files;
use flotilla_raft::{Levels, network};
use flotilla_storage::DATA_FORMAT;
use futures::future::try_join_all;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::fixture::{ROOT, SOON, ZEROS, add, block_on, each, on_own_cluster, want};
use crate::old_data::includes;

const GOLDEN: [&str; 2] = ["raft/testdata/golden", "storage/testdata"];

/// What nodes send each other may change with the number of the peer protocol; what they store never does.
const SENT: [&str; 2] = ["raft/testdata/golden/call-", "raft/testdata/golden/reply-"];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Releases {
    release: Vec<Release>,
    fixture: Vec<Fixture>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fixture {
    commit: String,
    level: u32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Release {
    version: String,
    commit: String,
    level: u32,
    data_format: u32,
    peer_protocol: u32,
}

fn root() -> &'static Path {
    Path::new(ROOT)
}

fn releases() -> Result<Releases> {
    Ok(toml::from_str(&fs::read_to_string(root().join("releases.toml"))?)?)
}

fn git(arguments: &[&str]) -> Result<Vec<u8>> {
    let output = Command::new("git").arg("-C").arg(root()).args(arguments).output().context("git")?;
    ensure!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(output.stdout)
}

#[test]
#[ignore = "needs the history"]
fn released_golden_files_never_change() -> Result<()> {
    let releases = releases()?;
    for release in &releases.release {
        let skipped = if release.peer_protocol == network::PROTOCOL { &[] } else { &SENT[..] };
        has_golden_files(&release.commit, skipped).with_context(|| format!("release {}", release.version))?;
    }
    releases.fixture.iter().try_for_each(|fixture| has_golden_files(&fixture.commit, &SENT))
}

/// Compares today's golden files with those of a commit, except the paths that begin with one of `skipped`.
fn has_golden_files(commit: &str, skipped: &[&str]) -> Result<()> {
    git(&["cat-file", "-e", commit]).with_context(|| format!("the commit {commit} needs a full clone"))?;
    let listed = git(&[&["ls-tree", "-r", "--name-only", commit, "--"], &GOLDEN[..]].concat())?;
    for path in std::str::from_utf8(&listed)?.lines() {
        if skipped.iter().any(|prefix| path.starts_with(prefix)) {
            continue;
        }
        let today = fs::read(root().join(path)).with_context(|| format!("{path}, released in {commit}"))?;
        let released = git(&["show", &format!("{commit}:{path}")])?;
        ensure!(today == released, "{path} was released in {commit}: add a new form instead of changing this one");
    }
    Ok(())
}

#[test]
fn every_fixture_is_tested_and_every_release_has_one() -> Result<()> {
    let releases = releases()?;
    let tests = fs::read_to_string(root().join("tests/it/old_data.rs"))?;
    for fixture in &releases.fixture {
        for state in ["stopped", "killed"] {
            let call = format!("opens_whole(\"{}\", \"{state}\")", &fixture.commit[..7]);
            ensure!(tests.contains(&call), "no test in tests/it/old_data.rs calls {call}");
        }
    }
    for release in &releases.release {
        let has_fixture = releases.fixture.iter().any(|fixture| fixture.level == release.level);
        ensure!(has_fixture, "add a fixture of {}, as tests/it/old_data/README.md says", release.version);
    }
    Ok(())
}

#[test]
fn the_last_release_is_not_newer_than_the_code() -> Result<()> {
    let releases = releases()?;
    let last = releases.release.last().context("a release")?;
    let code = (Levels::SUPPORTED.highest, DATA_FORMAT, network::PROTOCOL);
    let listed = (last.level, last.data_format, last.peer_protocol);
    ensure!(
        listed.0 <= code.0 && listed.1 <= code.1 && listed.2 <= code.2,
        "{listed:?} are listed, the code has {code:?}"
    );
    Ok(())
}

#[test]
fn a_node_whose_data_another_release_wrote_is_alive_and_not_ready_and_says_why() -> Result<()> {
    on_own_cluster(async |cluster| {
        let node = cluster.node(2);
        let clients = each(cluster);
        let client = &clients[2];
        let format = node.data_dir.join("format");
        node.stop().await?;
        let own = fs::read(&format)?;
        fs::write(&format, "flotilla 9\nrelease 9.8.7\n")?;
        node.restart()?;
        until_ok(SOON, "it is alive", async || Ok(client.get("/healthz").await?.expect(&[200])?)).await?;
        client.get("/startupz").await?.expect(&[200])?;
        let reason = client.get("/readyz").await?.expect(&[503])?.text();
        ensure!(reason.contains("Flotilla 9.8.7 wrote") && reason.contains("format 9"), "{reason}");
        client.get("/v2/").await?.expect(&[503])?;
        node.stop().await?;
        fs::write(&format, own)?;
        node.restart()?;
        cluster.wait_ready(SOON).await
    })
}

/// Requests that change nothing. Their responses show what the documents mean.
const ASKED: [&str; 4] = [
    "/api/v1/retention/plan",
    "/api/v1/documents",
    "/v2/docker/library/nginx/manifests/latest",
    "/v2/ghcr/team/app/manifests/v1",
];

/// Each configuration and set of documents in `tests/surface/accepted`, first with the previous release, then with today's.
#[test]
#[ignore = "needs an earlier release"]
fn what_the_last_release_accepted_means_the_same_today() -> Result<()> {
    let former = &tools::previous_release()?;
    let cases: Vec<PathBuf> = fs::read_dir(root().join("tests/surface/accepted"))?
        .map(|entry| Ok(entry?.path()))
        .filter(|path| path.as_ref().is_ok_and(|path: &PathBuf| path.extension().is_some_and(|it| it == "toml")))
        .collect::<Result<_>>()?;
    ensure!(cases.len() >= 10, "{cases:?}");
    let compared = cases.iter().map(async |case| {
        let name = case.file_stem().unwrap_or_default().to_string_lossy();
        means_the_same(case, former).await.with_context(|| format!("tests/surface/accepted/{name}"))
    });
    block_on(try_join_all(compared)).map(drop)
}

async fn means_the_same(case: &Path, former: &Path) -> Result<()> {
    let folder = tempfile::tempdir()?;
    Files::make(folder.path())?;
    fs::create_dir(folder.path().join("policies"))?;
    fs::write(folder.path().join("policies/a.yaml"), "kind: policy\nname: initial\nmode: warn\ndefault: approve\n")?;
    let config = folder.path().join("flotilla.toml");
    let text = fs::read_to_string(case)?.replace("/etc/flotilla", &folder.path().to_string_lossy());
    fs::write(&config, &text)?;
    let config = config.to_str().context("a path")?;
    let [before, now] = [settings(former, config)?, settings(&binary()?, config)?];
    for (key, value) in before {
        ensure!(now.get(&key) == Some(&value), "{key} was {value}, and is {:?}", now.get(&key));
    }

    let extra_args = vec!["--config".to_owned(), config.to_owned()];
    let binary = Some(former.to_owned());
    let cluster = Cluster::start(Options { nodes: 1, auth: true, extra_args, binary, ..Options::default() }).await?;
    let result = documents_mean_the_same(&cluster, &fs::read_to_string(case.with_extension("yaml"))?).await;
    cluster.judged(result)
}

/// The settings that `check-config` prints, by name.
fn settings(program: &Path, config: &str) -> Result<BTreeMap<String, String>> {
    let output = Command::new(program).args(["check-config", "--config", config]).env_clear().output()?;
    ensure!(output.status.success(), "{}: {}", program.display(), String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout)?;
    let mut section = "";
    let mut settings = BTreeMap::new();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        match line.split_once(" = ") {
            // What follows is the source of the value.
            Some((name, value)) => {
                let value = value.rsplit_once(" # ").map_or(value, |(value, _)| value);
                settings.insert(format!("{section}{name}"), value.to_owned());
            }
            None => section = line,
        }
    }
    Ok(settings)
}

async fn documents_mean_the_same(cluster: &Cluster, documents: &str) -> Result<()> {
    let node = cluster.node(0);
    let root = cluster.client().logged_in("root", &add(cluster, &["user", "add", "root", "--admin"]).await?);
    for (repository, tag) in
        [("team/app", "v1"), ("team/app", "v2"), ("ci/web", "main"), ("ci/web", "v1"), ("ci/web", "v2")]
    {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        root.push(repository, tag, &image, Way::Put).await?;
    }
    let without = meaning(&root).await?;
    // Some of these values are only accepted from a backup, or if they are already stored.
    want(&root, Method::PUT, "/api/v1/documents?restore=true", &[], documents.to_owned(), &[200]).await?;
    let before = meaning(&root).await?;
    ensure!(before != without, "no response depends on these documents");
    node.stop().await?;
    node.set_program(&binary()?);
    node.restart()?;
    cluster.wait_ready(SOON).await?;
    root.apply(documents).await.context("today's release refuses the documents")?;
    let now = meaning(&root).await?;
    for (request, response) in before {
        let today = now.get(&request).context("the same requests")?;
        ensure!(includes(&parsed(today), &parsed(&response)), "{request} was {response}, and is {today}");
    }
    Ok(())
}

/// The status of a response, and its body as JSON or text.
fn parsed(response: &str) -> serde_json::Value {
    let (status, body) = response.split_once(' ').unwrap_or((response, ""));
    serde_json::json!([status, serde_json::from_str(body).unwrap_or_else(|_| serde_json::Value::from(body))])
}

/// What clients may do, which images may run, which tags are kept, and what may be pushed.
async fn meaning(client: &Client) -> Result<BTreeMap<String, String>> {
    let mut paths: Vec<String> = ASKED.map(str::to_owned).to_vec();
    for who in ["anonymous", "user:alice", "robot:ci", "serviceaccount:ci/builder", "user:gitlab/infra"] {
        for (may, repository) in [("pull", "public/base"), ("push", "team/app"), ("manage", "ci/web"), ("audit", "")] {
            paths.push(format!("/api/v1/access/explain?who={who}&may={may}&repository={repository}"));
        }
    }
    for image in
        ["registry.example.com/team/app:v1", "nginx:latest", "docker.io/library/nginx:1.27", "10.0.0.7:5000/ci/web:v2"]
    {
        for namespace in ["prod-a", "dev"] {
            paths.push(format!("/api/v1/admission/explain?image={image}&namespace={namespace}"));
        }
    }
    let mut found = BTreeMap::new();
    for path in paths {
        let reply = client.get(&path).await?;
        let body = if reply.status == 200 { steady(reply.json()) } else { json!(reply.codes()) };
        found.insert(path, format!("{} {body}", reply.status));
    }
    // Refused in any case: if not because the tag is immutable, then because it does not have this digest.
    for (repository, tag) in [("team/app", "v1"), ("ci/web", "main")] {
        let change = json!({"changes": [{"repository": repository, "tag": tag, "if_match": format!("\"{ZEROS}\"")}]});
        let reply = client.send(Method::POST, "/api/v1/transactions", &[], change.to_string().into()).await?;
        found.insert(format!("delete {repository}:{tag}"), format!("{} {:?}", reply.status, reply.codes()));
    }
    for repository in ["mirror/children/app", "mirror/all", "ci/web"] {
        let missing = json!({"mediaType": OCI_MANIFEST, "digest": ZEROS, "size": 1});
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [missing]}).to_string();
        let reply = client.put_manifest(repository, "incomplete", OCI_INDEX, index.into()).await?;
        found.insert(format!("push to {repository}"), format!("{} {:?}", reply.status, reply.codes()));
    }
    Ok(found)
}

/// A response without what differs from one moment to the next, or depends on the time.
fn steady(mut value: Value) -> Value {
    // Which rules object is a promise, but not their words.
    if let Some(refusal) = value.get_mut("refusal") {
        *refusal = json!(!refusal.is_null());
    }
    for policy in value.get_mut("policies").and_then(Value::as_array_mut).into_iter().flatten() {
        let findings = policy["findings"].as_array().into_iter().flatten();
        let rules = findings.map(|finding| (finding["rule"].to_string(), finding["effect"].to_string()));
        policy["findings"] = json!(BTreeMap::from_iter(rules));
    }
    if let Some(object) = value.as_object_mut() {
        object.retain(|name, _| !["revision", "time", "deletes_from"].contains(&name.as_str()));
        object.values_mut().for_each(|inner| *inner = steady(inner.take()));
    } else if let Some(list) = value.as_array_mut() {
        list.iter_mut().for_each(|inner| *inner = steady(inner.take()));
    }
    value
}
