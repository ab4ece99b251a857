//! Documents that are declared in a source, and rules that are split among teams.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::Image;
use chaos_tests::tools;
use futures::future::try_join_all;
use serde_json::{Value, json};

use crate::fixture::{ROOT, ZEROS, command, flotilla, on_cluster_with, on_own_cluster, succeeds, want};

fn policy(name: &str) -> String {
    format!("{{kind: policy, name: {name}, mode: warn, default: approve}}")
}

fn block(digests: &[&str]) -> String {
    format!("{{kind: block, name: b, image: 'a:b', reason: CVE-1, digests: {digests:?}}}")
}

fn path(path: &Path) -> Result<&str> {
    path.to_str().context("a path")
}

/// Declares these documents in a source: whether that succeeded, and what was said.
async fn sync(cluster: &Cluster, source: &str, documents: &[&str]) -> Result<(bool, String)> {
    let file = cluster.folder().join("declared.yaml");
    fs::write(&file, documents.join("\n---\n"))?;
    command(cluster, &["apply", "-f", path(&file)?, "--prune", "--source", source, "--yes"]).await
}

async fn synced(cluster: &Cluster, source: &str, documents: &[&str]) -> Result<String> {
    let (done, said) = sync(cluster, source, documents).await?;
    ensure!(done, "{said}");
    Ok(said)
}

/// Checks the names of the documents in force, and returns their revisions.
async fn has(client: &Client, wanted: &str) -> Result<Vec<Value>> {
    let listed = client.get("/api/v1/documents").await?.expect(&[200])?.json();
    let versions = listed["versions"].as_array().context("a list")?;
    let names = Vec::from_iter(versions.iter().filter_map(|version| version["document"].as_str())).join(" ");
    ensure!(names == wanted, "the documents are {names:?} instead of {wanted:?}");
    Ok(versions.iter().map(|version| version["revision"].clone()).collect())
}

fn on_one_node(test: impl AsyncFnOnce(&Cluster) -> Result<()>) -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, test)
}

#[test]
fn a_source_only_deletes_its_own_documents() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        let [a, b, c, d] = ["a", "b", "c", "d"].map(policy);
        let settings = "kind: settings\nhistory: 1d";
        synced(cluster, "git", &[&a, &b, &c, settings]).await?;
        synced(cluster, "other", &[&d]).await?;
        client.apply(&c).await?;
        let copy = client.get("/api/v1/documents/policy/b").await?.text().replace("name: b", "name: copy");
        client.apply(&copy).await?;
        let all = "policy/a policy/b policy/c policy/copy policy/d settings/default";
        let before = has(&client, all).await?;

        for mistaken in [&[][..], &["# nothing"], &[&a.replace("warn", "enforce"), "kind: access\nrule: []"]] {
            ensure!(!sync(cluster, "git", mistaken).await?.0, "{mistaken:?}");
        }
        let empty = tempfile::tempdir()?;
        ensure!(!command(cluster, &["apply", "-f", path(empty.path())?, "--prune", "--source", "git"]).await?.0);
        fs::create_dir_all(empty.path().join("teams/b"))?;
        fs::write(empty.path().join("a.yaml"), &a)?;
        fs::write(empty.path().join("teams/b/b.yaml"), &b)?;
        let (done, said) =
            command(cluster, &["apply", "-f", path(empty.path())?, "--prune", "--source", "git"]).await?;
        ensure!(!done && said.contains("teams/b"), "{said}");
        ensure!(has(&client, all).await? == before);

        let said = synced(cluster, "git", &[&a, &policy("e"), settings]).await?;
        let rest = "policy/a policy/c policy/copy policy/d policy/e settings/default";
        let revisions = has(&client, rest).await?;
        ensure!(said.contains(&format!("policy/b deleted (revision {})", revisions[4])), "{said}");
        synced(cluster, "git", &[&a, &policy("e"), settings]).await?;
        ensure!(has(&client, rest).await? == revisions, "a second run has changed something");
        synced(cluster, "git", &["[]"]).await?;
        has(&client, "policy/c policy/copy policy/d").await?;
        let said = synced(cluster, "git", &[&d]).await?;
        ensure!(said.contains("it came from the source other before"), "{said}");
        Ok(())
    })
}

#[test]
fn what_a_former_checkout_has_left_stays_and_is_named() -> Result<()> {
    on_one_node(async |cluster| {
        let [a, b, c] = ["a", "b", "c"].map(policy);
        synced(cluster, "other", &[&c]).await?;
        synced(cluster, "/build-1/registry", &[&a, &b]).await?;
        let said = synced(cluster, "/build-2/registry", &[&a]).await?;
        ensure!(said.contains("a fixed --source") && said.contains("/build-1/registry: policy/b."), "{said}");
        let said = synced(cluster, "git", &[&a]).await?;
        ensure!(said.contains("/build-1/registry: policy/b.") && !said.contains("policy/c"), "{said}");
        let said = synced(cluster, "git", &[&a]).await?;
        ensure!(!said.contains("warning"), "{said}");
        has(&cluster.client(), "policy/a policy/b policy/c").await.map(drop)
    })
}

/// Declares these documents in the source `git`, from a directory of their own.
async fn sync_from(cluster: &Cluster, folder: &str, documents: &[&str], options: &str) -> Result<(bool, String)> {
    let folder = cluster.folder().join(folder);
    fs::create_dir_all(&folder)?;
    fs::write(folder.join("all.yaml"), documents.join("\n---\n"))?;
    let options = Vec::from_iter(options.split(' '));
    command(cluster, &[&["apply", "-f", path(&folder)?, "--prune", "--source", "git"], &options[..]].concat()).await
}

#[test]
fn a_second_pipeline_with_the_same_source_deletes_nothing() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        let [a, b, c] = ["a", "b", "c"].map(policy);
        let [a, b, c] = [a.as_str(), b.as_str(), c.as_str()];
        let settings = "kind: settings\nhistory: 1d";
        let other_settings = "kind: settings\nhistory: 2d";
        let blocked = block(&[ZEROS]);
        ensure!(sync_from(cluster, "build-1/registry", &[a, b, settings], "--yes").await?.0);
        let all = "policy/a policy/b settings/default";
        let before = has(&client, all).await?;
        for (folder, second) in [
            ("shop", vec![c, settings]),
            ("shop", vec![a, settings]),
            ("shop", vec!["[]"]),
            ("shop/registry", vec![c, settings]),
            ("build-2/registry", vec![b, c, settings]),
            ("build-1/registry", vec![c]),
            ("build-1/registry", vec![a]),
            ("build-1/registry", vec![blocked.as_str()]),
        ] {
            let (done, said) = sync_from(cluster, folder, &second, "--yes").await?;
            ensure!(!done && said.contains("a --source of its own"), "{folder} {second:?}: {said}");
        }
        let (done, said) = sync_from(cluster, "other", &[c, settings], "--diff").await?;
        ensure!(!done && said.contains("policy/a: this deletes it") && said.contains("policy/c (new)"), "{said}");
        ensure!(sync_from(cluster, "build-2/registry", &[a, b, settings], "--yes").await?.0);
        ensure!(has(&client, all).await? == before);

        // The first pipeline can delete policies in any build, replace them from the same path, and confirms a move only once.
        for (folder, documents, option) in [
            ("build-3/registry", vec![b, settings], "--yes"),
            ("build-1/registry", vec![a, c, other_settings], "--yes"),
            ("moved", vec![c, other_settings], "--force-prune --yes"),
            ("moved", vec![other_settings], "--yes"),
        ] {
            let (done, said) = sync_from(cluster, folder, &documents, option).await?;
            ensure!(done && !said.contains("earlier release"), "{folder} {documents:?}: {said}");
        }
        has(&client, "settings/default").await?;
        synced(cluster, "helm", &[a, settings]).await?;
        synced(cluster, "helm", &[b]).await?;
        has(&client, "policy/b").await.map(drop)
    })
}

#[test]
fn a_refusal_only_advises_what_the_client_can_do() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        synced(cluster, "git", &[&policy("a")]).await?;
        let route = "/api/v1/documents/sync?source=git";
        let said = want(&client, Method::POST, route, &[], policy("b"), &[400]).await?.text();
        ensure!(said.contains("Each rename needs this option") && !said.contains("once with"), "{said}");
        let (_, listed) = command(cluster, &["policy", "list"]).await?;
        ensure!(listed.contains("mode") && listed.lines().any(|line| line.trim_start().starts_with("a ")), "{listed}");
        Ok(())
    })
}

#[test]
fn the_login_in_a_source_is_neither_stored_nor_compared() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        let [a, b] = ["a", "b"].map(policy);
        for name in ["a", "b"] {
            let comment = format!("# flotilla: the source of policy/{name} is https://job:hunter1@git.example/a");
            client.apply(&format!("{}\n{comment}\n", policy(name))).await?;
        }
        let said = synced(cluster, "https://job:hunter2@git.example/a", &[&a]).await?;
        let stored = client.get("/api/v1/documents/policy/a").await?.text();
        ensure!(said.contains("policy/b deleted") && !said.contains("hunter"), "{said}");
        ensure!(stored.contains("is https://git.example/a") && !stored.contains("hunter"), "{stored}");
        let (done, said) = sync(cluster, "https://job:hunter3@git.example/a", &[&b]).await?;
        ensure!(!done && said.contains("the source https://git.example/a has had"), "{said}");
        Ok(())
    })
}

#[test]
fn a_rollback_skips_versions_that_only_have_another_source() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        client.apply("kind: settings\nhistory: 1d\n").await?;
        let first = has(&client, "settings/default").await?;
        for source in ["git", "other"] {
            synced(cluster, source, &["kind: settings\nhistory: 2d"]).await?;
        }
        let said = succeeds(cluster, &["rollback", "settings"]).await?;
        ensure!(said.contains(&format!("is that of revision {}", first[0])), "{said}");
        let stored = client.get("/api/v1/documents/settings/default").await?.text();
        ensure!(stored.contains("history: 1d"), "{stored}");
        Ok(())
    })
}

#[test]
fn the_git_repository_tells_pipelines_apart_wherever_it_is_checked_out() -> Result<()> {
    on_one_node(async |cluster| {
        let [a, b, shared] = ["a", "b", "shared"].map(policy);
        for (checkout, repository, own, is_applied) in
            [("x", "platform", &a, true), ("x", "shop", &b, false), ("y", "platform", &b, true)]
        {
            let git = cluster.folder().join(checkout).join(".git");
            fs::create_dir_all(&git)?;
            let config = format!("[remote \"origin\"]\nurl = https://job:hunter2@git.example/acme/{repository}.git\n");
            fs::write(git.join("config"), config)?;
            let documents = [own.as_str(), shared.as_str()];
            let (done, said) = sync_from(cluster, &format!("{checkout}/registry"), &documents, "--yes").await?;
            ensure!(done == is_applied, "{checkout} {repository}: {said}");
        }
        let stored = cluster.client().get("/api/v1/documents/policy/b").await?.text();
        ensure!(stored.contains("acme/platform") && !stored.contains("hunter2"), "{stored}");
        has(&cluster.client(), "policy/b policy/shared").await.map(drop)
    })
}

#[test]
fn copies_from_another_site_are_no_earlier_run() -> Result<()> {
    on_one_node(async |cluster| {
        let [copied, own] = ["copied", "own"].map(policy);
        let copy = format!("{copied}\n# flotilla: the source of policy/copied is git at another site\n");
        cluster.client().apply(&copy).await?;
        synced(cluster, "git", &[&own]).await?;
        let (done, said) = sync(cluster, "git", &[&copied]).await?;
        ensure!(!done && said.contains("has had other documents so far"), "{said}");
        has(&cluster.client(), "policy/copied policy/own").await.map(drop)
    })
}

#[test]
fn the_directory_of_a_config_map_is_one_source_and_is_read_once() -> Result<()> {
    on_one_node(async |cluster| {
        let folder = tempfile::tempdir()?;
        let data = folder.path().join("..data");
        let file = folder.path().join("a.yaml");
        symlink("..data/a.yaml", &file)?;
        for name in ["a", "b"] {
            let version = folder.path().join(format!("..2027_{name}"));
            fs::create_dir(&version)?;
            // Without a document that stays, the second run would have to be confirmed.
            fs::write(version.join("a.yaml"), [policy(name), policy("kept")].join("\n---\n"))?;
            let _ = fs::remove_file(&data);
            symlink(&version, &data)?;
            succeeds(cluster, &["apply", "-f", path(folder.path())?, "--prune", "--yes"]).await?;
            has(&cluster.client(), &format!("policy/{name} policy/kept")).await?;
        }
        Ok(())
    })
}

#[test]
fn a_source_undoes_nothing_that_was_done_in_an_emergency() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        let other = ZEROS.replace('0', "1");
        let (done, printed) = flotilla(&["robot", "add", "ci", "--print", "--json"]).await?;
        let printed: Value = serde_json::from_str(&printed)?;
        let robot = printed["document"].as_str().context("a document")?;
        ensure!(done && !robot.contains(printed["token"].as_str().context("a token")?));
        synced(cluster, "git", &[robot, &block(&[ZEROS])]).await?;
        client.apply(&block(&[ZEROS, &other])).await?;
        client.delete("/api/v1/documents/robot/ci").await?.expect(&[200])?;

        let said = synced(cluster, "git", &[robot, &block(&[ZEROS])]).await?;
        ensure!(said.contains("a revoked token is not restored") && said.contains("stops more"), "{said}");
        ensure!(said.contains("robot/ci skipped"), "{said}");
        let file = cluster.folder().join("declared.yaml");
        let said =
            succeeds(cluster, &["apply", "-f", path(&file)?, "--prune", "--source", "git", "--diff", "--dry-run"])
                .await?;
        ensure!(!said.contains("@@") && !said.contains("this removes"), "{said}");
        synced(cluster, "git", &["[]"]).await?;
        has(&client, "block/b").await?;
        ensure!(client.get("/api/v1/documents/block/b").await?.text().contains(&other));
        let (done, said) = sync(cluster, "git", &[&block(&[&ZEROS.replace('0', "2")])]).await?;
        ensure!(!done && said.contains("lacks a part of the active block"), "{said}");
        Ok(())
    })
}

#[test]
fn former_tokens_and_passwords_do_not_return_after_a_restore() -> Result<()> {
    let robot = |digit: &str| format!("{{kind: robot, name: ci, tokens: [{{sha256: '{}'}}]}}", digit.repeat(64));
    let user = |letter: &str| {
        format!("{{kind: user, name: ann, password: '$2y$05${}.{}.'}}", letter.repeat(21), letter.repeat(30))
    };
    on_one_node(async |cluster| {
        let declared = [robot("a"), user("a")].join("\n---\n");
        let backup = cluster.folder().join("backup");
        synced(cluster, "git", &[&declared]).await?;
        cluster.client().apply(&[robot("b"), user("b")].join("\n---\n")).await?;
        succeeds(cluster, &["export", "--everything", path(&backup)?]).await?;

        let restored = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        succeeds(&restored, &["import", "--everything", "--yes", path(&backup)?]).await?;
        let said = synced(&restored, "git", &[&declared]).await?;
        for account in ["robot/ci", "user/ann"] {
            let text = restored.client().get(&format!("/api/v1/documents/{account}")).await?.text();
            ensure!(text.contains("bbbbbbbb") && said.contains(&format!("warning: {account}")), "{text}{said}");
        }
        Ok(())
    })
}

#[test]
fn a_preview_changes_no_source_and_commands_keep_it() -> Result<()> {
    on_one_node(async |cluster| {
        let client = cluster.client();
        let folder = cluster.folder().join("git");
        let robot = format!("kind: robot\nname: ci\ntokens: [{{sha256: '{}'}}]\n", "a".repeat(64));
        fs::create_dir(&folder)?;
        fs::write(folder.join("a.yaml"), &robot)?;
        let apply =
            async |options: &[&str]| succeeds(cluster, &[&["apply", "-f", path(&folder)?], options].concat()).await;
        for (first, preview) in
            [(&[][..], &["--prune", "--diff", "--dry-run"][..]), (&["--prune"], &["--diff", "--dry-run"])]
        {
            apply(first).await?;
            let before = client.get("/api/v1/documents/robot/ci").await?.text();
            ensure!(apply(preview).await?.contains("robot/ci: its source becomes"));
            ensure!(client.get("/api/v1/documents/robot/ci").await?.text() == before);
        }
        let backup = cluster.folder().join("backup");
        succeeds(cluster, &["export", "--everything", path(&backup)?]).await?;
        succeeds(cluster, &["robot", "token", "ci"]).await?;
        fs::write(folder.join("a.yaml"), "[]")?;
        ensure!(apply(&["--prune", "--yes"]).await?.contains("robot/ci deleted"));
        let said = succeeds(cluster, &["import", "--everything", "--yes", path(&backup)?]).await?;
        ensure!(said.contains("robot/ci: a revoked token is not restored"), "{said}");
        let said = succeeds(cluster, &["import", "--everything", "--revive-secrets", "--yes", path(&backup)?]).await?;
        ensure!(said.contains("robot/ci: a token that had been revoked works again"), "{said}");
        Ok(())
    })
}

#[test]
fn the_chart_knows_every_field_that_takes_no_text() -> Result<()> {
    fn collect<'a>(name: &'a str, schema: &'a Value, found: &mut BTreeSet<&'a str>) {
        if ["integer", "number", "boolean"]
            .iter()
            .any(|kind| schema["type"].to_string().contains(kind) && !schema["type"].is_object())
        {
            found.insert(name);
        }
        schema.as_object().into_iter().flatten().for_each(|(name, inner)| collect(name, inner, found));
        schema.as_array().into_iter().flatten().for_each(|inner| collect(name, inner, found));
    }
    let schema = serde_json::from_str(include_str!("../../docs/schemas/document.json"))?;
    let mut found = BTreeSet::new();
    collect("", &schema, &mut found);
    let list = format!("list {} -}}}}", Vec::from_iter(found.iter().map(|name| format!("{name:?}"))).join(" "));
    ensure!(include_str!("../../deploy/chart/templates/documents.yaml").contains(&list), "the template needs: {list}");
    Ok(())
}

#[test]
#[ignore = "slow"]
fn teams_change_their_retention_rules_at_once_and_only_within_their_paths() -> Result<()> {
    on_own_cluster(async |cluster| {
        let client = cluster.client();
        let teams = ["a", "b", "c", "d", "e", "f"];
        for repository in teams.iter().chain(&["other"]).map(|team| format!("{team}/app")) {
            for tag in ["v1", "v2", "v2"] {
                client.push(&repository, tag, &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
            }
        }
        let delegations = teams.map(|team| json!({"name": team, "path": team}));
        client.apply(&json!({"kind": "retention", "delegations": delegations}).to_string()).await?;
        let rules = |team: &str| {
            let rules = [&format!("{team}/**"), "**"].map(|pattern| json!({"repositories": pattern, "keep_newest": 1}));
            json!({"kind": "retention", "name": team, "rules": rules}).to_string()
        };
        let documents = teams.map(rules);
        try_join_all(documents.iter().map(|document| client.apply(document))).await?;
        // Nodes find the tags by the documents, and the images without a tag by the rules that apply has.
        let covered = async |wanted: &[&str]| {
            let plan = client.get("/api/v1/retention/plan").await?.expect(&[200])?.json();
            for list in ["tags", "untagged"] {
                let found = plan[list].as_array().context(list)?.iter();
                let found = Vec::from_iter(found.filter_map(|one| one["repository"].as_str()?.strip_suffix("/app")));
                ensure!(found == wanted, "{list}: {found:?}");
            }
            Ok(())
        };
        covered(&teams).await?;
        client.delete("/api/v1/documents/retention/a").await?.expect(&[200])?;
        covered(&teams[1..]).await?;
        let said = synced(cluster, "git", &[&documents[0], &rules("other")]).await?;
        ensure!(said.contains("does not begin with a/") && said.contains("lists it in `delegations`"), "{said}");
        covered(&teams).await?;
        client.delete("/api/v1/documents/retention/default").await?.expect(&[200])?;
        covered(&[]).await
    })
}

#[test]
#[ignore = "needs test tools"]
fn the_example_of_the_chart_applies_without_a_warning() -> Result<()> {
    let [helm] = tools::find(["helm"])?;
    let arguments = "template flotilla deploy/chart -f deploy/chart/ci/production.yaml -s templates/documents.yaml";
    let output = Command::new(helm).args(arguments.split(' ')).current_dir(ROOT).output()?;
    let rendered = String::from_utf8(output.stdout)?;
    let text = rendered.lines().find_map(|line| line.strip_prefix("  documents.yaml: "));
    let text: String =
        serde_json::from_str(text.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?)?;
    let secrets = chaos_tests::issuer::secrets_dir("secret")?;
    let options = Options { nodes: 1, ..Options::with_args(["--secrets-dir", path(secrets.path())?]) };
    on_cluster_with(options, async |cluster| {
        let said = synced(cluster, "helm", &[&text]).await?;
        ensure!(!said.contains("warning"), "{said}");
        let asked = "/api/v1/documents/access/payments";
        ensure!(cluster.client().get(asked).await?.text().contains("group:payments"));
        Ok(())
    })
}
