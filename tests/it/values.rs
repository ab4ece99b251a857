//! What people write is read as it was meant or refused with the reason, and what was in force before keeps working.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::Image;
use chaos_tests::wait::until_ok;
use flotilla_raft::network::Dialer;
use flotilla_raft::{Consensus, DocumentChange, Levels, NodeRecord};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::fixture::{ROOT, SOON, flotilla, on_cluster_with, push_small, want};
use crate::old_data::on_old_data;

const PROTECTED: &str = "kind: settings\nimmutable_tags: [{name: releases, repositories: prod/**, tags: v*}]\n";

/// Only the fixture [`FLAWED_FIXTURE`] has these documents: today, they are refused unless they are already stored.
const FLAWED: &str = include_str!("old_data/flawed.yaml");

const FLAWED_FIXTURE: &str = "9d7da45";

const FLAWED_NAMES: [&str; 4] = ["settings/default", "retention/default", "access/default", "policy/evil"];

fn one_node() -> Options {
    Options { nodes: 1, ..Options::default() }
}

/// Runs a command as an administrator. Returns what it said, as an error if it failed.
async fn run(cluster: &Cluster, command: &str, input: &str) -> Result<String> {
    let file = cluster.folder().join("input");
    fs::write(&file, input)?;
    let mut process = Command::new(binary()?);
    process.args(command.split(' ')).args(["--url", &cluster.node(0).url, "--secret-file"]).arg(cluster.secret_file());
    let output = process.stdin(fs::File::open(file)?).output().await?;
    let said = String::from_utf8([output.stdout, output.stderr].concat())?;
    ensure!(output.status.success(), "{said}");
    Ok(said)
}

async fn refusal(cluster: &Cluster, command: &str, input: &str) -> Result<String> {
    Ok(run(cluster, command, input).await.err().with_context(|| format!("{command} accepts {input}"))?.to_string())
}

fn says(said: &str, parts: &[&str]) -> Result<()> {
    ensure!(parts.iter().all(|part| said.contains(part)), "expected {parts:?} in: {said}");
    Ok(())
}

async fn may_run(client: &Client, image: &str, namespace: &str) -> Result<bool> {
    let reply = client.get(&format!("/api/v1/admission/explain?image={image}&namespace={namespace}")).await?;
    reply.expect(&[200])?.json()["allowed"].as_bool().context("a decision")
}

#[test]
#[ignore = "slow"]
fn flawed_documents_of_an_old_release_work_after_an_upgrade_a_rollback_and_a_restore() -> Result<()> {
    let with_logins = Options { auth: true, ..Options::default() };
    on_old_data(FLAWED_FIXTURE, "stopped", with_logins, async |cluster| {
        flawed_documents_work(cluster).await.context("after the upgrade")?;
        let root = cluster.client().logged_in("root", DECOMPOSED);
        says(&root.get("/api/v1/cluster").await?.text(), &["document_ineffective"])?;
        let revision = root.get("/api/v1/documents").await?.expect(&[200])?.json()["revision"].to_string();
        says(&run(cluster, "apply -f -", FLAWED).await?, &["warning: settings/default", "policy/evil unchanged"])?;
        says(&refusal(cluster, "apply -f -", &FLAWED.replace("works", "other")).await?, &["matches nothing"])?;
        for name in FLAWED_NAMES {
            run(cluster, &format!("delete {name} --yes"), "").await?;
            run(cluster, &format!("rollback {name} --to {revision}"), "").await?;
        }
        flawed_documents_work(cluster).await.context("after the rollback")?;

        let restored = Cluster::start(Options { auth: true, ..one_node() }).await?;
        run(&restored, &format!("import --everything {}", cluster.folder().join("backup").display()), "").await?;
        restored.judged(flawed_documents_work(&restored).await.context("after the restore"))
    })
}

/// A password with a letter and its accent as two characters.
const DECOMPOSED: &str = "gru\u{308}ner Tee";

fn image() -> Image {
    Image::random(&mut rand::rng(), &[2_000])
}

async fn flawed_documents_work(cluster: &Cluster) -> Result<()> {
    let root = cluster.client().logged_in("root", DECOMPOSED);
    cluster.client().manifest("prod/app", "v1").await?.expect(&[200])?;
    root.push("prod/app", "r1", &image(), Way::Put).await?;
    for (repository, reason) in [("prod/app", "immutable"), ("tiny/app", "quota")] {
        let refused = root.push(repository, "v1", &image(), Way::Put).await.err().context(reason)?;
        says(&format!("{refused:#}"), &[reason])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs test tools"]
fn apply_says_what_it_removes_and_asks_a_terminal() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let other = "kind: settings\nhistory: 1h\n";
        let settings = async || run(cluster, "get settings/", "").await;
        run(cluster, "apply -f -", PROTECTED).await?;
        says(&refusal(cluster, "apply -f - --diff", other).await?, &["\n-immutable_tags:", "\n+history: 1h", "--yes"])?;
        ensure!(settings().await? == PROTECTED);

        says(&in_terminal(cluster, other, None, "\n").await?, &["releases", "Nothing was changed"])?;
        ensure!(settings().await? == PROTECTED);
        let newer = PROTECTED.replace("v*", "r*");
        says(&in_terminal(cluster, other, Some(&newer), "y\n").await?, &["another revision of settings/default"])?;
        ensure!(settings().await? == newer);
        in_terminal(cluster, other, Some("kind: access"), "y\n").await?;
        ensure!(settings().await? == other);

        run(cluster, "apply -f - --diff --yes", PROTECTED).await?;
        let said = run(cluster, "apply -f - --yes", &format!("{other}---\nkind: retention")).await?;
        says(&said, &["removes or replaces immutable_tags", "settings/default changed", "retention/default created"])
    })
}

/// Pipes documents into `apply` in a terminal. While it asks, somebody else applies `meanwhile`.
async fn in_terminal(cluster: &Cluster, documents: &str, meanwhile: Option<&str>, answer: &str) -> Result<String> {
    let mut script = Command::new("script");
    script.args(["-qc", r#"printf %s "$TEXT" | "$PROGRAM" apply -f -"#, "/dev/null"]).env("SHELL", "/bin/sh");
    script.env("TEXT", documents).env("PROGRAM", binary()?).env("FLOTILLA_URL", &cluster.node(0).url);
    let mut script =
        script.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().context("script")?;
    let (mut keyboard, mut screen) = script.stdin.take().zip(script.stdout.take()).context("pipes")?;
    let mut shown = Vec::new();
    while !shown.ends_with(b"[y/N] ") {
        let read = tokio::time::timeout(SOON, screen.read_buf(&mut shown)).await??;
        ensure!(read > 0, "it did not ask: {}", String::from_utf8_lossy(&shown));
    }
    if let Some(documents) = meanwhile {
        cluster.client().apply(documents).await?;
    }
    keyboard.write_all(answer.as_bytes()).await?;
    tokio::time::timeout(SOON, screen.read_to_end(&mut shown)).await??;
    Ok(String::from_utf8(shown)?)
}

#[test]
fn references_logins_and_names_are_read_as_they_were_meant() -> Result<()> {
    let options = Options { nodes: 1, auth: true, ..Options::with_args(["--tls-names=own.example"]) };
    on_cluster_with(options, async |cluster| {
        run(cluster, "user add alice --admin --password-stdin", &format!("\u{feff}{DECOMPOSED}\r\n")).await?;
        cluster.client().logged_in("alice", DECOMPOSED).get("/v2/").await?.expect(&[200])?;
        let alice = cluster.client().logged_in("Alice", "grüner Tee");
        let utf16 = "\u{feff}kind: settings\r\nregistry_names: [reg.example]".encode_utf16().flat_map(u16::to_le_bytes);
        want(&alice, Method::PUT, "/api/v1/documents", &[], utf16.collect::<Vec<_>>(), &[200]).await?;
        let form = [("content-type", "application/x-www-form-urlencoded")];
        says(
            &want(&alice, Method::PUT, "/api/v1/documents", &form, "# ourskind: access", &[400]).await?.text(),
            &["--data-binary"],
        )?;

        run(cluster, "robot add ci --group builders", "").await?;
        let rule =
            |who, pattern| format!("kind: access\nrules: [{{who: [{who}], may: pull, repositories: [{pattern}]}}]");
        let said = run(cluster, "apply -f -", &rule("robot:cii, group:nobody, user:corp/eve", "own.example/a")).await?;
        says(
            &said,
            &["did you mean robot:ci?", "nobody is in the group nobody", "no issuer corp", "leave out", "created"],
        )?;
        let said =
            run(cluster, "apply -f - --yes", &rule("robot:ci, group:builders, user:alice, anonymous", "docker.io/a"))
                .await?;
        ensure!(!said.contains("warning"), "{said}");
        says(
            &refusal(cluster, "apply -f - --yes", &rule("anonymous", "reg.example/a/**")).await?,
            &["write \"a/**\""],
        )?;

        let large = want(&alice, Method::PUT, "/api/v1/documents", &[], vec![b'#'; (1 << 20) + 1], &[413]).await?;
        says(&large.text(), &["apply them in several parts"])?;
        let large = vec![b' '; (4 << 20) + 1];
        says(
            &want(&alice, Method::PUT, "/v2/a/manifests/v1", &[], large, &[413]).await?.text(),
            &["`max_manifest_size`"],
        )?;
        let explained = alice.get("/api/v1/admission/explain?image=oci://quay.io/a:v1&namespace=prod").await?;
        ensure!(explained.json()["reference"] == "quay.io/a:v1", "{}", explained.text());

        let rules = "[{name: commit, repositories: prod/**, tags: 12e4567}, {name: other, repositories: b, tags: v*}]";
        alice.apply(&format!("kind: settings\nimmutable_tags: {rules}")).await?;
        alice.push("prod/app", "12e4567", &image(), Way::Put).await?;
        let page = alice.get("/ui/repositories/prod/app?tab=access").await?.text();
        ensure!(page.contains("<code>12e4567</code> (rule commit)") && !page.contains("rule other"), "{page}");

        for (command, said) in [
            ("get settings.yaml", "there is no document"),
            ("tag list reg.example/team/app", "leave it out: write team/app"),
            ("tag list reg.example:5000/team/app", "not among the `registry_names`"),
            ("audit --repository Team/**", "write \"team/**\""),
            ("tag move a:b=sha256:AB", "64 hexadecimal digits in lower case"),
        ] {
            says(&refusal(cluster, command, "").await?, &[said])?;
        }
        Ok(())
    })
}

#[tokio::test]
async fn test_cases_may_come_from_windows_and_lie_in_a_git_repository() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let case = folder.path().join("case");
    let command = ["policy", "test", folder.path().to_str().context("a path")?];
    fs::create_dir(folder.path().join(".git"))?;
    fs::create_dir(&case)?;
    for name in ["policy.yaml", "state.txt", "request.json", "response.json"] {
        let text = fs::read_to_string(Path::new(ROOT).join("tests/admission/update-changed-image").join(name))?;
        fs::write(case.join(name), format!("\u{feff}{}", text.replace('\n', "\r\n")))?;
    }
    says(&flotilla(&command).await?.1, &["test cases: 1, failed: 0"])?;
    fs::write(case.join("policy.yaml"), PROTECTED)?;
    says(&flotilla(&command).await?.1, &["settings belong in state.txt"])
}

#[test]
fn a_requirement_without_a_value_is_refused_unless_it_was_in_force() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let policy = "kind: policy\nname: p\nmode: enforce\ndefault: approve\nrules:\n\
                      - {images: ['**'], verb: {require: {digest: true, signed: }}}\n";
        let flaw = "rules[0].verb.require.signed: has no value";
        let client = cluster.client();
        says(&refusal(cluster, "apply -f - --yes", policy).await?, &[flaw])?;
        client.send(Method::PUT, "/api/v1/documents", &[], policy.into()).await?.expect(&[400])?;

        let restored = client.send(Method::PUT, "/api/v1/documents?restore=true", &[], policy.into()).await?;
        let revision = restored.expect(&[200])?.json()["changes"][0]["revision"].clone();
        says(&run(cluster, "apply -f -", &run(cluster, "get policy", "").await?).await?, &[flaw, "unchanged"])?;
        run(cluster, "delete policy/p --yes", "").await?;
        run(cluster, &format!("rollback policy/p --to {revision}"), "").await?;
        ensure!(may_run(&client, &format!("a@{}", image().digest), "prod").await?);
        ensure!(!may_run(&client, "a:v1", "prod").await?);
        until_ok(SOON, "it is reported", async || {
            says(&run(cluster, "status", "").await.unwrap_or_else(|error| error.to_string()), &[flaw])
        })
        .await
    })
}

#[test]
fn an_unreadable_document_loosens_nothing_and_leaves_the_others_in_force() -> Result<()> {
    on_cluster_with(one_node(), async |cluster| {
        let client = cluster.client();
        let policy =
            "kind: policy\nname: known\nmode: enforce\ndefault: approve\nrules: [{images: ['**:bad'], verb: deny}]";
        client.apply(&format!("{PROTECTED}---\n{policy}")).await?;
        push_small(cluster, "prod/app", "v1").await?;
        let later = [
            (
                "policy/later",
                "kind: policy\nname: later\nmode: enforce\ndefault: approve\nnamespaces: [prod]\nsigned: true",
            ),
            ("retention", "kind: retention\nrules: [{repositories: '**', keep_tags: [x], keep_signed: true}]"),
        ];
        store_unchecked(cluster, &later).await?;
        for (image, namespace, wanted) in [("a:good", "prod", false), ("a:good", "dev", true), ("a:bad", "dev", false)]
        {
            ensure!(may_run(&client, image, namespace).await? == wanted, "{image} in {namespace}");
        }
        says(&refusal(cluster, "retention run", "").await?, &["retention/default", "keep_signed"])?;

        store_unchecked(cluster, &[("settings", "kind: settings\nupstreams: [{repositories: hub/**, later: 1}]")])
            .await?;
        ensure!(!may_run(&client, "a:good", "dev").await?);
        ensure!(push_small(cluster, "prod/app", "v1").await.is_err(), "the tag is still immutable");
        ensure!(client.post("/v2/hub/app/blobs/uploads/").await?.status >= 400, "it still belongs to an upstream");
        push_small(cluster, "prod/app", "v2").await?;
        run(cluster, "apply -f -", PROTECTED).await?;
        ensure!(may_run(&client, "a:good", "dev").await?);
        Ok(())
    })
}

/// Writes documents into the log of the only node, as another release might have done.
async fn store_unchecked(cluster: &Cluster, documents: &[(&str, &str)]) -> Result<()> {
    let changes =
        documents.iter().map(|(name, text)| Ok(DocumentChange { name: name.parse()?, text: Some((*text).to_owned()) }));
    let command = flotilla_raft::Command::ChangeDocuments {
        changes: changes.collect::<Result<_>>()?,
        condition: None,
        rules: None,
    };
    propose_unchecked(cluster, command).await
}

/// Stops the only node, writes a command into its log, and starts it again.
async fn propose_unchecked(cluster: &Cluster, command: flotilla_raft::Command) -> Result<()> {
    let node = cluster.node(0);
    node.stop().await?;
    let options = flotilla_raft::Options {
        data_dir: node.data_dir.clone(),
        min_free_bytes: 0,
        node_id: u64::from_str_radix(fs::read_to_string(node.data_dir.join("node.id"))?.trim(), 16)?,
        record: NodeRecord { name: node.name.clone(), peer_address: node.peer_address.clone(), url: node.url.clone() },
        peers: Vec::new(),
        cluster_id: None,
        former_cluster: None,
        awaits_restore: false,
        snapshot_every: 1000,
        keep: 1000,
        heartbeat: Duration::from_millis(50),
        election_min: Duration::from_millis(150),
        election_max: Duration::from_millis(300),
        voters_max: 1,
        replicas: 1,
        min_copies: 1,
        replace_lost_nodes: false,
        upgrade_after: None,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        levels: Levels::SUPPORTED,
    };
    // The only node calls nobody, so this needs no secret.
    let dialer = Dialer::new(|| reqwest::Client::builder().tls_certs_only([]));
    // With a runtime of its own, no task outlives this and keeps the files locked.
    let write = move || {
        tokio::runtime::Runtime::new()?.block_on(async {
            let consensus = Consensus::start(options, &dialer).await?;
            until_ok(SOON, "it leads", async || Ok(consensus.read_barrier().await?)).await?;
            consensus.propose(uuid::Uuid::new_v4(), command).await?.result?;
            consensus.shutdown().await;
            anyhow::Ok(())
        })
    };
    tokio::task::spawn_blocking(write).await??;
    node.restart()?;
    cluster.wait_ready(SOON).await
}
