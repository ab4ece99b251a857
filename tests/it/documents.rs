//! Settings and policies are documents: put, read, listed, rolled back and deleted in one way, on every node.

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, each, flotilla, is_error, on_cluster, on_own_cluster, push_small, tags_of, want};

const ALL: &str = "/api/v1/documents";

fn policy(name: &str, mode: &str) -> String {
    format!("kind: policy\nname: {name}\nmode: {mode}\ndefault: approve\n")
}

#[test]
fn documents_are_put_read_and_rolled_back_on_every_node() -> Result<()> {
    on_cluster(async |cluster| {
        let clients = each(cluster);
        let path = "/api/v1/documents/policy/kept";
        let first = policy("kept", "audit");
        let second = policy("kept", "warn");
        let put_one = want(&clients[0], Method::PUT, ALL, &[("if-none-match", "*")], first.clone(), &[200]).await?;
        ensure!(put_one.json()["changes"][0]["result"] == "created", "{}", put_one.text());
        let revision = put_one.json()["changes"][0]["revision"].as_u64().context("a revision")?;
        want(&clients[1], Method::PUT, ALL, &[("if-none-match", "*")], second.clone(), &[412]).await?;
        let etag = format!("\"{revision}\"");
        let put_two = want(&clients[1], Method::PUT, ALL, &[("if-match", &etag)], second.clone(), &[200]).await?;
        ensure!(put_two.json()["changes"][0]["result"] == "changed", "{}", put_two.text());
        for client in &clients {
            let shown = client.get(path).await?.expect(&[200])?;
            ensure!(shown.text() == second && shown.header("flotilla-revision") == put_two.header("flotilla-revision"));
            ensure!(client.get(&format!("{path}?revision={revision}")).await?.text() == first);
            let listed = client.get(ALL).await?.expect(&[200])?.json();
            let is_kept = |one: &Value| one["document"] == "policy/kept" && one["deleted"] == false;
            ensure!(listed["versions"].as_array().context("a list")?.iter().any(is_kept), "{listed}");
            let history = client.get(&format!("{path}/history")).await?.expect(&[200])?.json();
            ensure!(history["versions"].as_array().is_some_and(|versions| versions.len() == 2), "{history}");
        }
        let back = json!({"revision": revision}).to_string();
        let back = want(&clients[2], Method::POST, &format!("{path}/rollback"), &[], back, &[200]).await?;
        ensure!(back.json()["changes"][0]["result"] == "changed", "{}", back.text());
        ensure!(clients[0].get(path).await?.text() == first);
        want(&clients[0], Method::DELETE, path, &[("if-match", &etag)], "", &[412]).await?;
        want(&clients[0], Method::DELETE, path, &[], "", &[200]).await?;
        for client in &clients {
            is_error(&client.get(path).await?, &[404], &[])?;
            want(client, Method::DELETE, path, &[], "", &[404]).await?;
        }
        Ok(())
    })
}

#[test]
fn documents_change_together_or_not_at_all_and_only_where_they_differ() -> Result<()> {
    on_own_cluster(async |cluster| {
        let clients = each(cluster);
        let settings = "kind: settings\nhistory: 1h\n";
        let both = format!("{settings}---\n{}", policy("a", "warn"));
        let done = want(&clients[0], Method::PUT, ALL, &[], both.clone(), &[200]).await?.json();
        let revision = done["changes"][0]["revision"].as_u64().context("a revision")?;
        ensure!(done["changes"][1]["revision"] == revision, "one entry of the log: {done}");
        let again = want(&clients[1], Method::PUT, ALL, &[], both, &[200]).await?.json();
        for change in again["changes"].as_array().context("a list")? {
            ensure!(change["result"] == "unchanged" && change["revision"] == revision, "{again}");
        }
        let mixed = format!("{settings}---\n{}", policy("a", "audit"));
        let mixed = want(&clients[2], Method::PUT, ALL, &[], mixed, &[200]).await?.json();
        ensure!(mixed["changes"][0]["result"] == "unchanged" && mixed["changes"][1]["result"] == "changed", "{mixed}");
        let good = policy("b", "warn");
        let rule = "rules:\n- images: [nginx]\n  verb: deny\n";
        for (headers, document, said) in [
            (&[][..], format!("{good}---\n{}{rule}", policy("c", "warn")), "rules[0].images[0]"),
            (&[], format!("{good}---\n{}rule: []\n", policy("c", "warn")), "at line 10"),
            (&[], format!("{good}---\n{good}"), "two documents named policy/b"),
            (&[], "[]".into(), "line 1"),
            (&[("if-match", "*")], good.clone(), "If-Match"),
            (&[("if-match", "\"0\""), ("if-match", "\"0\"")], good.clone(), "If-Match"),
            (&[("if-match", "\"0\""), ("if-none-match", "*")], good.clone(), "If-Match"),
        ] {
            let refused = want(&clients[0], Method::PUT, ALL, headers, document, &[400]).await?;
            is_error(&refused, &[400], &["UNSUPPORTED"])?;
            ensure!(refused.text().contains(said), "{said}: {}", refused.text());
        }
        let partly_there = format!("{good}---\n{}", policy("a", "warn"));
        want(&clients[0], Method::PUT, ALL, &[("if-none-match", "*")], partly_there, &[412]).await?;
        is_error(&clients[0].get("/api/v1/documents/policy/b").await?, &[404], &[])
    })
}

#[test]
fn a_folder_describes_a_whole_registry() -> Result<()> {
    on_own_cluster(async |cluster| {
        let folder = tempfile::tempdir()?;
        let write = |name: &str, text: &str| std::fs::write(folder.path().join(name), text);
        write("settings.yaml", "# ours\nkind: settings\nregistry_names: [reg.example]\n")?;
        write("policies.yaml", &format!("{}---\n{}", policy("one", "audit"), policy("two", "warn")))?;
        let place = folder.path().display().to_string();
        let url = cluster.node(1).url.clone();
        let run = async |arguments: &[&str], is_done: bool| {
            let (done, said) = flotilla(&[arguments, &["--url", &url]].concat()).await?;
            ensure!(done == is_done, "{arguments:?}: {said}");
            Ok::<_, anyhow::Error>(said)
        };
        let checked = run(&["apply", "-f", &place, "--dry-run"], true).await?;
        ensure!(checked.matches("is valid").count() == 3, "{checked}");
        ensure!(run(&["get"], true).await?.contains("there are no documents"), "a dry run changes nothing");
        let said = run(&["apply", "-f", &place], true).await?;
        ensure!(said.matches("created").count() == 3, "{said}");
        let said = run(&["apply", "-f", &place], true).await?;
        ensure!(said.matches("unchanged").count() == 3, "{said}");
        // What is printed describes the registry again.
        let printed = run(&["get"], true).await?;
        ensure!(printed.contains("# ours\nkind: settings\n"), "{printed}");
        write("all.txt", &printed)?;
        let all = folder.path().join("all.txt").display().to_string();
        let said = run(&["apply", "-f", &all], true).await?;
        ensure!(said.matches("unchanged").count() == 3, "{said}");
        ensure!(run(&["get", "policy/two"], true).await? == policy("two", "warn"));
        ensure!(run(&["get", "policy"], true).await?.matches("kind: policy").count() == 2);
        let former = run(&["history", "settings"], true).await?;
        let former = former.split_whitespace().skip_while(|word| *word != "settings/default").nth(1);
        let former = former.context("a revision")?.to_owned();

        write("settings.yaml", "kind: settings\nregistry_names: [other.example]\n")?;
        let said = run(&["apply", "-f", &place], true).await?;
        ensure!(said.contains("settings/default changed") && said.matches("unchanged").count() == 2, "{said}");
        ensure!(run(&["get", "settings", "--revision", &former], true).await?.contains("reg.example"));
        run(&["rollback", "settings", "--to", &former], true).await?;
        ensure!(run(&["get", "settings"], true).await?.contains("reg.example"));
        for name in ["settings", "policy/one"] {
            ensure!(run(&["delete", name], true).await?.contains("deleted"));
        }
        ensure!(run(&["get", "settings"], true).await?.contains("the defaults are active"));
        ensure!(run(&["history"], true).await?.contains("policy/two"));
        write("policies.yaml", &format!("{}rule: []\n", policy("one", "audit")))?;
        let said = run(&["apply", "-f", &place], false).await?;
        ensure!(said.contains("policies.yaml") && said.contains("`rule`") && said.contains("line 5"), "{said}");
        Ok(())
    })
}

#[test]
fn patterns_that_protect_nothing_are_refused_with_a_correction() -> Result<()> {
    on_cluster(async |cluster| {
        let client = &each(cluster)[0];
        let immutable = |rule: &str| {
            format!("kind: settings\nregistry_names: [reg.example]\nimmutable_tags: [{{name: a, {rule}}}]\n")
        };
        let denied = |image: &str| {
            policy("evil", "enforce") + format!("rules: [{{images: ['{image}'], verb: deny}}]\n").as_str()
        };
        for (document, correction) in [
            ("kind: retention\nrules: [{repositories: '**', keep_tags: ['v*, latest']}]\n".into(), "{v*,latest}"),
            (immutable("repositories: 'Prod/**', tags: 'v*'"), "prod/**"),
            (immutable("repositories: 'reg.example/prod/**', tags: 'v*'"), "prod/**"),
            (immutable("repositories: 'prod/**', tags: 'app:r*'"), "r*"),
            (denied("quay.io/evil/"), "quay.io/evil/**"),
            (denied("quay.io/evil/app:v1 "), "v1"),
        ] {
            let refused = want(client, Method::PUT, ALL, &[], document.clone(), &[400]).await?;
            let message = refused.json()["errors"][0]["message"].as_str().context("a message")?.to_owned();
            ensure!(message.ends_with(&format!("write {correction:?}")), "{document}: {message}");
        }
        Ok(())
    })
}

/// Release 0.11 accepted such documents, and backups have them.
#[test]
fn a_stored_document_stays_in_force_and_deletes_nothing_that_it_names() -> Result<()> {
    on_own_cluster(async |cluster| {
        let stored = "kind: retention\nrules: [{repositories: '**', keep_newest: 1, keep_tags: ['v*, latest']}]\n";
        let denial = policy("evil", "enforce") + "rules: [{images: ['quay.io/evil/'], verb: deny}]\n";
        let both = format!("{stored}---\n{denial}");
        let client = cluster.client();
        want(&client, Method::PUT, &format!("{ALL}?restore=true"), &[], both, &[200]).await?;
        for tag in ["v1", "latest", "old", "v2", "new"] {
            push_small(cluster, "shop/app", tag).await?;
        }
        let url = cluster.node(0).url.clone();
        let (done, said) = flotilla(&["retention", "run", "--url", &url]).await?;
        ensure!(done, "{said}");
        ensure!(tags_of(&client, "shop/app").await? == ["latest", "new", "v1", "v2"]);
        until_ok(SOON, "the log names the documents", async || {
            for name in ["retention/default", "policy/evil"] {
                let log = cluster.node(0).log();
                ensure!(log.lines().any(|line| line.contains("matches nothing") && line.contains(name)), "{log}");
            }
            Ok(())
        })
        .await?;
        // Restarts and rollbacks do not depend on what this release would accept.
        let revision = client.get(&format!("{ALL}/retention/default/history")).await?.expect(&[200])?.json();
        let revision = json!({"revision": revision["versions"][0]["revision"]}).to_string();
        client.delete(&format!("{ALL}/retention/default")).await?.expect(&[200])?;
        want(&client, Method::POST, &format!("{ALL}/retention/default/rollback"), &[], revision, &[200]).await?;
        cluster.node(0).stop().await?;
        cluster.node(0).restart()?;
        cluster.wait_ready(SOON).await?;
        ensure!(each(cluster)[0].get(&format!("{ALL}/retention/default")).await?.expect(&[200])?.text() == stored);
        Ok(())
    })
}

#[test]
fn a_pattern_that_does_less_than_it_seems_gets_a_warning() -> Result<()> {
    crate::fixture::on_cluster_with(chaos_tests::cluster::Options { nodes: 1, ..Default::default() }, async |cluster| {
        crate::fixture::push_small(cluster, "shop/cart", "v1").await?;
        let folder =
            "kind: retention\nrules: [{repositories: shop, keep_newest: 1}, {repositories: shop/cart, keep_newest: 1}]";
        let said = want(&cluster.client(), Method::PUT, "/api/v1/documents", &[], folder, &[200]).await?.json();
        let warning = "rules[0].repositories: shop does not match shop/cart; for all below it, write shop/**";
        ensure!(said["changes"][0]["warnings"] == json!([warning]), "{said}");
        let policy = "kind: policy\nname: a\nmode: warn\ndefault: deny\n\
                      rules: [{images: ['**'], verb: approve, except: [{images: ['**/shop/cart:v1']}]}]";
        let said = want(&cluster.client(), Method::PUT, "/api/v1/documents", &[], policy, &[200]).await?.json();
        ensure!(said["changes"][0]["warnings"].to_string().contains("except its digest"), "{said}");
        Ok(())
    })
}

#[test]
fn a_deleted_robot_leaves_the_rules_of_its_team() -> Result<()> {
    let options = chaos_tests::cluster::Options { nodes: 1, ..Default::default() };
    crate::fixture::on_cluster_with(options, async |cluster| {
        let client = cluster.client();
        let rules = "{who: ['robot:pay.ci', 'user:ann'], may: push, repositories: ['pay/**']}";
        client.apply("{kind: access, delegations: [{name: pay, path: pay, owners: ['user:lead']}]}").await?;
        client.apply("{kind: robot, name: pay.ci, team: pay, tokens: []}").await?;
        client.apply(&format!("# Ask Ann.\n{{kind: access, name: pay, rules: [{rules}]}}")).await?;
        crate::fixture::succeeds(cluster, &["delete", "robot/pay.ci", "--yes"]).await?;
        let text = client.get("/api/v1/documents/access/pay").await?.expect(&[200])?.text();
        ensure!(text.contains("user:ann") && !text.contains("pay.ci"), "{text}");
        client.get("/api/v1/documents/robot/pay.ci").await?.expect(&[404])?;
        Ok(())
    })
}
