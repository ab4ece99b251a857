//! Policies on every node, and the webhooks as the API server of a Kubernetes cluster calls them.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::Method;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait;
use chaos_tests::webhooks::{ApiServer, Files, Hook, pod};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{SOON, block_on, command, each, flotilla, on_cluster, on_cluster_with, push_small, want};

const OURS: &str = "kind: policy\nname: ours\nmode: enforce\nnamespaces: [prod]\ndefault: deny\nrules:\n- name: ours\n  images: ['reg.example/**']\n  verb: approve\n- name: here\n  images: ['reg.example/**']\n  verb: {require: {exists: true}}\n";

/// Runs a test on nodes that serve webhooks.
fn with_webhooks(arguments: &[&str], test: impl AsyncFnOnce(&Cluster, &ApiServer) -> Result<()>) -> Result<()> {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?.block_on(async {
        let extra_args = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        let cluster = Cluster::start(Options { webhooks: true, extra_args, ..Options::default() }).await?;
        let api_server = cluster.api_server()?;
        each(&cluster)[0].apply("kind: settings\nregistry_names: [reg.example]\n").await?;
        let result = test(&cluster, &api_server).await;
        cluster.judged(result)
    })
}

#[test]
#[ignore = "slow"]
fn thousands_of_patterns_take_little_memory() -> Result<()> {
    on_cluster_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |cluster| {
        let rules = ["app", "**", "*/app:v[0-9]*"].map(|end| {
            json!({"images": Vec::from_iter((0..1000).map(|team| format!("q.example/t{team}/{end}"))), "verb": "deny"})
        });
        let policy = json!({"kind": "policy", "name": "p", "mode": "enforce", "default": "approve", "rules": rules});
        let api_server = cluster.api_server()?;
        let before = cluster.node(0).peak_rss_bytes()?;
        cluster.client().apply(&policy.to_string()).await?;
        let review = pod("prod", &["q.example/t999/a/app:v1"]);
        wait::until_ok(SOON, "the image is denied", async || {
            let denied = api_server.call(Hook::Validate, &review).await?.message;
            ensure!(denied.contains("rules[1]") && denied.contains("rules[2]"), "{denied}");
            Ok(())
        })
        .await?;
        // With a regular expression for each pattern, it would be more than 100 MiB.
        let grown = cluster.node(0).peak_rss_bytes()? - before;
        ensure!(grown < 48 << 20, "{} MiB", grown >> 20);
        Ok(())
    })
}

#[test]
fn a_namespace_that_cannot_exist_is_not_explained() -> Result<()> {
    on_cluster(async |cluster| {
        for (namespace, advice) in [("Prod", "write prod"), ("namespace/prod", "write prod"), ("a.b", "lower-case")] {
            let (done, said) = command(cluster, &["policy", "explain", "nginx", "-n", namespace]).await?;
            ensure!(!done && said.contains("no namespace can have") && said.contains(advice), "{said}");
        }
        Ok(())
    })
}

#[test]
fn the_domain_is_a_name_of_the_registry_without_any_settings() -> Result<()> {
    block_on(async {
        let mut cluster = Cluster::stopped(&Options { nodes: 1, webhooks: true, ..Options::default() })?;
        let node = cluster.node_mut(0);
        let [url, peer_address] = [node.url.clone(), node.peer_address.clone()];
        node.set_argument("--domain", "registry.example.com");
        node.set_argument("--advertise-url", &url);
        node.set_argument("--peer-advertise", &peer_address);
        node.restart()?;
        cluster.wait_ready(SOON).await?;
        push_small(&cluster, "team/app", "v1").await?;
        let (is_blocked, said) = command(&cluster, &["block", "team/app:v1", "--reason", "malware", "--yes"]).await?;
        ensure!(is_blocked, "{said}");

        let image = url.replace("http://127.0.0.1", "registry.example.com") + "/team/app:v1";
        let verdict = cluster.api_server()?.admit("prod", &image).await?;
        ensure!(!verdict.allowed && verdict.message.contains("malware"), "{}", verdict.message);
        Ok(())
    })
}

#[test]
fn pods_are_judged_and_pinned_by_every_node() -> Result<()> {
    with_webhooks(&[], async |cluster, api_server| {
        let (image, _) = push_small(cluster, "team/app", "v1").await?;
        let ours = "reg.example/team/app:v1";
        let absent = "reg.example/team/app:v2";
        for _ in cluster.nodes() {
            let free = api_server.call(Hook::Validate, &pod("prod", &["nginx", absent])).await?;
            ensure!(free.allowed, "no policy yet: {}", free.message);
        }
        // In force on all nodes for what begins after this.
        let revision = each(cluster)[0].apply(OURS).await?;
        for node in 0..3 {
            ensure!(api_server.is_ready(node).await?);
            let denied = api_server.call_at(node, Hook::Validate, &pod("prod", &["nginx", absent, ours])).await?;
            ensure!(!denied.allowed);
            for said in ["ours", "containers[0]", "nginx", "containers[1]", absent, "push it first"] {
                ensure!(denied.message.contains(said), "{said}: {}", denied.message);
            }
            ensure!(!denied.message.contains("containers[2]"), "{}", denied.message);
            ensure!(denied.annotations["policy"] == format!("ours@{revision}"), "{}", denied.annotations);
            ensure!(api_server.call_at(node, Hook::Validate, &pod("dev", &["nginx"])).await?.allowed);

            let pinned = api_server.call_at(node, Hook::Mutate, &pod("prod", &[ours])).await?;
            let text = format!("{ours}@{}", image.digest);
            let wanted = json!([{"op": "replace", "path": "/spec/containers/0/image", "value": text}]);
            ensure!(pinned.patch == Some(wanted), "{:?}", pinned.patch);
            let fine = api_server.call_at(node, Hook::Validate, &pod("prod", &[&text])).await?;
            ensure!(fine.allowed && fine.warnings.is_empty(), "{}", fine.message);
            let again = api_server.call_at(node, Hook::Mutate, &pod("prod", &[&text])).await?;
            ensure!(again.allowed && again.patch.is_none());
        }
        for (number, client) in each(cluster).into_iter().enumerate() {
            let explained = client.get(&format!("/api/v1/admission/explain?image={absent}&namespace=prod")).await?;
            let explained = explained.expect(&[200])?.json();
            ensure!(
                explained["allowed"] == false && explained["policies"][0]["findings"][0]["rule"] == "here",
                "{explained}"
            );
            let metric = cluster.metric(cluster.node(number), "flotilla_admission_requests_total").await?;
            ensure!(metric >= 6.0, "{metric} reviews counted");
        }
        Ok(())
    })
}

/// The same holds for the authority of the callers.
#[test]
#[ignore = "slow"]
fn certificates_that_change_on_disk_serve_new_connections() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let caller = Files::make(&folder.path().join("caller"))?;
    let authority = caller.authority.display().to_string();
    with_webhooks(&["--admission-client-ca", &authority], async |cluster, stranger| {
        let review = pod("prod", &["nginx"]);
        let (files, ports) = cluster.webhooks()?;
        let known = || ApiServer::new(files, ports.to_vec(), Some(&caller));
        let ends = "admission_certificate_ends_timestamp_seconds";
        ensure!(cluster.metric(cluster.node(0), &format!("flotilla_{ends}")).await? > 1.8e9);
        let before = known()?;
        for node in 0..3 {
            ensure!(before.call_at(node, Hook::Validate, &review).await?.allowed);
            ensure!(stranger.call_at(node, Hook::Validate, &review).await.is_err(), "no certificate was asked for");
        }
        files.renew()?;
        for node in 0..3 {
            let renewed = async || known()?.call_at(node, Hook::Validate, &review).await;
            wait::until_ok(Duration::from_secs(60), "the new certificate is shown", renewed).await?;
        }
        // This client only trusts the former certificate, and must have no connection left: one to a dead machine would hang.
        for node in 0..3 {
            ensure!(before.call_at(node, Hook::Validate, &review).await.is_err(), "a connection was kept");
        }
        let former = known()?;
        caller.renew()?;
        for node in 0..3 {
            let renewed = async || known()?.call_at(node, Hook::Validate, &review).await;
            wait::until_ok(Duration::from_secs(60), "the new caller is let in", renewed).await?;
            ensure!(former.call_at(node, Hook::Validate, &review).await.is_err(), "the former caller is let in");
        }
        Ok(())
    })
}

#[test]
fn policies_of_files_are_put_once() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let write = |text: &str| std::fs::write(folder.path().join("first.yaml"), text);
    write(&format!("{OURS}---\nkind: policy\nname: other\nmode: audit\ndefault: approve\n"))?;
    let place = folder.path().display().to_string();
    with_webhooks(&["--admission-policies", &place], async |cluster, api_server| {
        let denied = async || {
            for node in 0..3 {
                let denied = api_server.call_at(node, Hook::Validate, &pod("prod", &["nginx"])).await?;
                ensure!(!denied.allowed, "before the first policy as after it");
                ensure!(denied.message.contains("ours"), "{}", denied.message);
            }
            Ok(())
        };
        wait::until_ok(SOON, "the policies are in force", denied).await?;
        let clients = each(cluster);
        for name in ["ours", "other"] {
            let history =
                clients[1].get(&format!("/api/v1/documents/policy/{name}/history")).await?.expect(&[200])?.json();
            ensure!(history["versions"].as_array().is_some_and(|versions| versions.len() == 1), "{history}");
        }
        // What people do later stays, whatever the files say.
        want(&clients[0], Method::DELETE, "/api/v1/documents/policy/other", &[], "", &[200]).await?;
        write("kind: policy\nname: third\nmode: audit\ndefault: approve\n")?;
        cluster.node(2).kill();
        cluster.node(2).restart()?;
        cluster.wait_ready(SOON).await?;
        let listed = clients[2].get("/api/v1/documents").await?.expect(&[200])?.json();
        let names: Vec<_> =
            listed["versions"].as_array().context("a list")?.iter().map(|one| &one["document"]).collect();
        ensure!(names == ["policy/ours", "settings/default"], "{names:?}");
        // A file that is wrong is found at the start, with its place.
        write("kind: policy\nname: third\nmode: audit\ndefault: approve\nrules:\n- {images: ['['], verb: deny}\n")?;
        let data = folder.path().join("data").display().to_string();
        let arguments = ["serve", "--data-dir", &data, "--admission-policies", &place];
        let ports = ["--listen", "127.0.0.1:0", "--peer-listen", "127.0.0.1:0", "--peer-advertise", "127.0.0.1:7000"];
        let (done, said) = flotilla(&[&arguments[..], &ports].concat()).await?;
        ensure!(!done && said.contains("first.yaml") && said.contains("rules[0].images[0]"), "{said}");
        Ok(())
    })
}

async fn without_two(cluster: &Cluster, api_server: &ApiServer) -> Result<()> {
    each(cluster)[0].apply(OURS).await?;
    push_small(cluster, "team/app", "v1").await?;
    let review = pod("prod", &["reg.example/team/app:v1"]);
    for node in 0..3 {
        ensure!(api_server.call_at(node, Hook::Validate, &review).await?.allowed);
    }
    for node in &cluster.nodes()[1..] {
        node.kill();
    }
    Ok(())
}

#[test]
fn without_a_quorum_a_node_decides_by_what_it_has_and_says_so() -> Result<()> {
    with_webhooks(&["--admission-max-staleness", "12s"], async |cluster, api_server| {
        without_two(cluster, api_server).await?;
        let fine = pod("prod", &["reg.example/team/app:v1"]);
        let bad = pod("prod", &["nginx"]);
        wait::until_ok(SOON, "the loss is noticed", async || {
            let answer = api_server.call_at(0, Hook::Validate, &fine).await?;
            ensure!(answer.took < Duration::from_secs(4) && answer.allowed, "{}", answer.message);
            ensure!(answer.annotations["stale"] == "true", "{}", answer.annotations);
            ensure!(answer.warnings.iter().any(|text| text.contains("stale data")), "{:?}", answer.warnings);
            Ok(())
        })
        .await?;
        ensure!(!api_server.call_at(0, Hook::Validate, &bad).await?.allowed);
        wait::until_ok(SOON, "the bound of staleness", async || {
            let answer = api_server.call_at(0, Hook::Validate, &fine).await?;
            ensure!(!answer.allowed && answer.message.contains("max_staleness"), "{}", answer.message);
            Ok(())
        })
        .await
    })
}

#[test]
fn the_strict_deny_without_a_quorum() -> Result<()> {
    with_webhooks(&["--admission-without-quorum", "deny"], async |cluster, api_server| {
        without_two(cluster, api_server).await?;
        let fine = pod("prod", &["reg.example/team/app:v1"]);
        let denied = api_server.call_at(0, Hook::Validate, &fine).await?;
        ensure!(!denied.allowed && denied.message.contains("without_quorum"), "{}", denied.message);
        ensure!(denied.annotations["stale"].is_null(), "nothing was decided: {}", denied.annotations);
        // Who takes the validating webhook away to get out is not stopped by the other one.
        let unpinned = api_server.call_at(0, Hook::Mutate, &fine).await?;
        ensure!(unpinned.allowed && unpinned.patch.is_none() && unpinned.warnings.len() == 1, "{unpinned:?}");
        let left_out = async || {
            ensure!(!api_server.is_ready(0).await?, "it is ready");
            Ok(())
        };
        wait::until_ok(SOON, "a Service leaves it out", left_out).await?;
        let explained = each(cluster)[0].get("/api/v1/admission/explain?image=nginx&namespace=dev").await?;
        let explained = explained.expect(&[200])?.json();
        ensure!(explained["allowed"] == false && explained["stale"] == true, "{explained}");
        // What has no image to judge goes on.
        let mut deletion = fine;
        deletion["request"]["operation"] = "DELETE".into();
        deletion["request"]["object"] = Value::Null;
        ensure!(api_server.call_at(0, Hook::Validate, &deletion).await?.allowed);
        // A restart does not turn the denial into a failed call.
        cluster.node(0).kill();
        cluster.node(0).restart()?;
        let review = pod("prod", &["nginx"]);
        let denied =
            wait::until_ok(SOON, "it answers", async || api_server.call_at(0, Hook::Validate, &review).await).await?;
        ensure!(!denied.allowed && denied.message.contains("without_quorum"), "{}", denied.message);
        Ok(())
    })
}

#[test]
fn policies_are_explained_and_tested_on_the_command_line() -> Result<()> {
    on_cluster(async |cluster| {
        let policy = "kind: policy\nname: cli\nmode: warn\nnamespaces: [cli]\ndefault: deny\n";
        each(cluster)[0].apply(policy).await?;
        let url = &cluster.node(1).url;
        let (done, said) = flotilla(&["policy", "explain", "nginx", "--namespace", "cli", "--url", url]).await?;
        ensure!(
            done && said.contains("docker.io/library/nginx:latest") && said.contains("warn: no rule approves it"),
            "{said}"
        );
        let cases = concat!(env!("CARGO_MANIFEST_DIR"), "/admission");
        let (done, said) = flotilla(&["policy", "test", cases]).await?;
        ensure!(done && said.contains("failed: 0"), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_node_that_restarts_without_a_quorum_judges_pods_once_it_serves_pulls() -> Result<()> {
    with_webhooks(&[], async |cluster, api_server| {
        without_two(cluster, api_server).await?;
        cluster.node(0).kill();
        cluster.node(0).restart()?;
        let client = &each(cluster)[0];
        let review = pod("prod", &["nginx"]);
        wait::until_ok(SOON, "the call fails with the reason", async || {
            let failed =
                api_server.call_at(0, Hook::Validate, &review).await.err().context("it was decided")?.to_string();
            ensure!(failed.contains("answered 503") && failed.contains("has not caught up"), "{failed}");
            Ok(())
        })
        .await?;
        ensure!(api_server.call_at(0, Hook::Validate, &pod("prod", &[])).await?.allowed);
        client.get("/healthz").await?.expect(&[200])?;
        wait::until_ok(3 * SOON, "it serves pulls", async || Ok(client.get("/readyz").await?.expect(&[200])?)).await?;
        let denied = api_server.call_at(0, Hook::Validate, &review).await?;
        ensure!(denied.warnings.iter().any(|warning| warning.contains("no quorum")), "{denied:?}");
        ensure!(!denied.allowed && denied.message.contains("ours"), "{}", denied.message);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn no_call_fails_during_a_rolling_update() -> Result<()> {
    with_webhooks(&[], async |cluster, _| {
        each(cluster)[0].apply(OURS).await?;
        push_small(cluster, "team/app", "v1").await?;
        let (files, ports) = cluster.webhooks()?;
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let api_server = ApiServer::new(files, vec![listener.local_addr()?.port()], None)?;
        let endpoint = Cell::new(0);
        let calls = Cell::new(0);
        // As with a Service, connections stay with their node. All of them are at the one that is stopped next.
        let service = async {
            while let Ok((mut caller, _)) = listener.accept().await {
                let mut node = TcpStream::connect(("127.0.0.1", ports[endpoint.get()])).await?;
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut node).await });
            }
            anyhow::bail!("the Service has failed")
        };
        let load = try_join_all((0..8).map(async |_| -> Result<()> {
            loop {
                let verdict = api_server.call(Hook::Validate, &pod("prod", &["reg.example/team/app:v1"])).await?;
                ensure!(verdict.allowed, "{}", verdict.message);
                calls.set(calls.get() + 1);
            }
        }));
        let update = async {
            for (number, node) in cluster.nodes().iter().enumerate() {
                let before = calls.get();
                let is_loaded = async || (calls.get() > before + 100).then_some(()).context("too few");
                wait::until_ok(SOON, "reviews are answered", is_loaded).await?;
                endpoint.set((number + 1) % ports.len());
                node.stop().await?;
                node.restart()?;
                cluster.wait_ready(SOON).await?;
            }
            Ok(())
        };
        tokio::select! {
            failed = service => failed,
            failed = load => failed.map(drop),
            updated = update => updated,
        }
    })
}
