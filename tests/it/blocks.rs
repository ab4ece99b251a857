//! `flotilla block`: no node that has confirmed it serves or admits the image, under any name, and it is kept as evidence.

use std::cell::Cell;
use std::thread;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use flotilla_raft::DOCUMENTS_MAX;
use futures::future::try_join_all;

use crate::fixture::{
    SOON, add, block_on, command, each, flotilla, is_deleted, is_error, on_cluster_with, push_index, push_small,
    succeeds,
};
use crate::stand_in::{Proxy, on_registries, on_registries_with, status};
use crate::upstreams::settings;

const NAMES: &str = "registry_names: [reg.example]\n";

async fn block(cluster: &Cluster, image: &str) -> Result<String> {
    succeeds(cluster, &["block", image, "--reason", "CVE-1", "--yes"]).await
}

async fn is_blocked(client: &Client, path: &str) -> Result<()> {
    let reply = client.get(path).await?;
    is_error(&reply, &[403], &["DENIED"])?;
    ensure!(reply.text().contains("CVE-1"), "{}", reply.text());
    Ok(())
}

/// A way to get at an image.
enum Attempt {
    Pull(Method, String, &'static [(&'static str, &'static str)]),
    Pod(String),
}

#[test]
#[ignore = "slow"]
fn no_node_serves_or_admits_a_blocked_image_in_any_form_although_the_leader_is_killed() -> Result<()> {
    on_registries_with(Options { webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let client = cluster.client();
        let api_server = cluster.api_server()?;
        client.apply(&settings(&proxy.url, NAMES).replace("fresh_for: 1s", "fresh_for: 1h")).await?;
        let (earlier, platforms) = push_index(&origin.client(), "tool", "v1", &["amd64", "arm64"]).await?;
        let revision = client
            .manifest("hub/tool", "v1")
            .await?
            .expect(&[200])?
            .header("flotilla-revision")
            .unwrap_or_default()
            .to_owned();
        // Otherwise, a node would find the new version below before the block.
        for client in each(cluster) {
            client.manifest("hub/tool", "v1").await?.expect(&[200])?;
        }
        let platform = client.manifest("hub/tool", &platforms[0]).await?.expect(&[200])?;
        // Somebody has copied one platform, and the upstream has a new version under two tags.
        let layers = [platform.json()["config"].clone(), platform.json()["layers"][0].clone()];
        for digest in layers.iter().filter_map(|layer| layer["digest"].as_str()) {
            client
                .push_blob("team/copy", &origin.client().get(&format!("/v2/tool/blobs/{digest}")).await?.body, Way::Put)
                .await?;
        }
        client
            .put_manifest(
                "team/copy",
                "ours",
                platform.header("content-type").unwrap_or_default(),
                platform.body.clone(),
            )
            .await?;
        let now = Image::random(&mut rand::rng(), &[100]);
        for tag in ["v1", "latest"] {
            origin.client().push("tool", tag, &now, Way::Put).await?;
        }
        let (done, said) = command(cluster, &["block", "hub.example/tool:v1", "--reason", "CVE-1"]).await?;
        ensure!(
            !done && said.contains("4 manifests") && said.contains("team/copy:ours") && said.contains("--yes"),
            "{said}"
        );
        client.manifest("team/copy", "ours").await?.expect(&[200])?;

        let pull = |path: String| Attempt::Pull(Method::GET, format!("/v2/{path}"), &[]);
        let mut attempts = vec![
            pull(format!("hub/tool/manifests/v1?revision={revision}")),
            pull("tool/manifests/v1?ns=hub.example".into()),
            pull(format!("hub/tool/blobs/{earlier}")),
            Attempt::Pull(Method::HEAD, "/v2/hub/tool/manifests/v1".into(), &[]),
            Attempt::Pull(Method::GET, "/v2/hub/tool/manifests/v1".into(), &[("range", "bytes=0-9")]),
            pull("team/copy/manifests/ours".into()),
            Attempt::Pod("reg.example/team/copy:ours".into()),
            Attempt::Pod(format!("quay.io/any/thing:fine@{earlier}")),
        ];
        for reference in [":v1".to_owned(), ":latest".to_owned()]
            .into_iter()
            .chain([&earlier, &now.digest, &platforms[0], &platforms[1]].map(|digest| format!("@{digest}")))
        {
            attempts.push(pull(format!("hub/tool/manifests/{}", &reference[1..])));
            attempts.extend(
                ["hub.example/tool", "reg.example/hub/tool"].map(|name| Attempt::Pod(format!("{name}{reference}"))),
            );
        }
        // Whether it got the image; `None` if the node did not say.
        let attempt = async |number: usize| {
            let node = number % 3;
            match &attempts[number / 3 % attempts.len()] {
                Attempt::Pull(method, path, headers) => {
                    let status = client.only(node).send(method.clone(), path, headers, "".into()).await.ok()?.status;
                    (status < 500).then_some((status != 403, path.clone()))
                }
                Attempt::Pod(image) => {
                    let verdict = api_server.call_at(node, Hook::Validate, &pod("any", &[image])).await.ok()?;
                    Some((!verdict.message.contains("CVE-1"), image.clone()))
                }
            }
        };
        let is_confirmed = Cell::new(false);
        let refused = Cell::new(0);
        let trying = async {
            for number in 0..1_000_000 {
                let counts = is_confirmed.get();
                // Until the block, the new version would be fetched: by the tag `latest`, or by its digest.
                let is_early = !counts && matches!(number / 3 % attempts.len(), 11..14 | 17..20);
                if !is_early && let Some((got, what)) = attempt(number).await.filter(|_| counts) {
                    ensure!(!got, "node {} let {what} through", number % 3);
                    refused.set(refused.get() + 1);
                }
                if refused.get() >= 1000 {
                    return Ok(());
                }
            }
            anyhow::bail!("only {} attempts were answered", refused.get())
        };
        let blocking = async {
            block(cluster, "hub.example/tool:v1").await?;
            is_confirmed.set(true);
            until_ok(SOON, "some attempts are refused", async || {
                (refused.get() > 100).then_some(()).ok_or_else(|| anyhow::anyhow!("few"))
            })
            .await?;
            let leader = cluster.leader().await?;
            leader.kill();
            leader.restart()
        };
        tokio::try_join!(trying, blocking)?;
        cluster.settled(&cluster.nodes().iter().collect::<Vec<_>>(), SOON).await?;
        let stored = client.get("/api/v1/images").await?.expect(&[200])?.json()["manifests"].to_string();
        ensure!(stored.contains(&earlier) && !stored.contains(&now.digest), "it was fetched again: {stored}");

        succeeds(cluster, &["unblock", "hub.example/tool:v1"]).await?;
        for number in 0..3 * attempts.len() {
            let answer = attempt(number).await;
            ensure!(answer.as_ref().is_some_and(|(got, _)| *got), "{answer:?} after the block was lifted");
        }
        Ok(())
    })
}

#[test]
fn a_node_that_missed_a_block_does_not_admit_the_image_while_it_catches_up() -> Result<()> {
    on_registries_with(Options { webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let client = cluster.client();
        let api_server = cluster.api_server()?;
        client.apply(&settings(&proxy.url, NAMES)).await?;
        let image = Image::random(&mut rand::rng(), &[100]);
        for tag in ["v1", "latest"] {
            origin.client().push("tool", tag, &image, Way::Put).await?;
        }
        client.manifest("hub/tool", "v1").await?.expect(&[200])?;
        let node = cluster.node(2);
        node.stop().await?;
        let (_, said) = command(cluster, &["block", "hub.example/tool:v1", "--reason", "CVE-1", "--yes"]).await?;
        is_blocked(&client.only(0), "/v2/hub/tool/manifests/v1").await.context(said)?;

        // Nobody has pulled this tag, so only the upstream knows that it names the blocked image.
        let review = pod("any", &["hub.example/tool:latest"]);
        let first_verdict =
            || until_ok(SOON, "the node decides", async || api_server.call_at(2, Hook::Validate, &review).await);
        node.restart()?;
        for verdict in try_join_all((0..8).map(|_| first_verdict())).await? {
            ensure!(!verdict.allowed, "{verdict:?}");
        }
        Ok(())
    })
}

#[test]
fn a_blocked_image_is_kept_as_evidence_and_is_blocked_after_a_restore() -> Result<()> {
    on_registries(async |restored, _, cluster| {
        let client = cluster.client();
        let folder = tempfile::tempdir()?;
        let (first, _) = push_small(cluster, "team/app", "live").await?;
        let (second, _) = push_small(cluster, "team/app", "live").await?;
        block(cluster, "team/app:live").await?;
        // The tag may move to a fix.
        push_small(cluster, "team/app", "live").await?;
        client.manifest("team/app", "live").await?.expect(&[200])?;
        client.push("team/app", "old", &second, Way::Put).await?;
        let (unblocked, _) = push_small(cluster, "team/app", "other").await?;
        client.apply("kind: settings\ngarbage_grace: 1s\nhistory: 1s\n---\nkind: retention\nrules: [{repositories: '**', keep_tags: [live]}]").await?;
        until_ok(SOON, "what is not blocked is deleted", async || {
            for path in ["/api/v1/retention/run", "/api/v1/gc/run"] {
                client.post(path).await?.expect(&[200])?;
            }
            is_deleted(&client, "team/app", &unblocked.digest).await
        })
        .await?;
        is_error(&client.delete(&format!("/v2/team/app/manifests/{}", first.digest)).await?, &[403], &["DENIED"])?;
        is_error(&client.delete("/api/v1/repositories/team/app").await?, &[403], &["DENIED"])?;

        let archive = folder.path().display().to_string();
        succeeds(cluster, &["export", &archive]).await?;
        succeeds(restored, &["import", &archive]).await?;
        let client = restored.client();
        let references = [&first.digest, &second.digest, "old"];
        let blocked = client.get("/api/v1/documents").await?.json()["versions"][0]["revision"].as_u64();
        let before = client.get(&format!("/api/v1/images?revision={}", blocked.unwrap_or(0))).await?.expect(&[200])?;
        ensure!(
            before.json()["manifests"] == serde_json::json!([]),
            "images came before their block: {}",
            before.text()
        );
        for reference in references {
            is_blocked(&client, &format!("/v2/team/app/manifests/{reference}")).await?;
        }
        succeeds(restored, &["unblock", "team/app:live"]).await?;
        for reference in references {
            let manifest = client.manifest("team/app", reference).await?.expect(&[200])?.json();
            client.pull_blob("team/app", manifest["layers"][0]["digest"].as_str().unwrap_or_default()).await?;
        }
        // A block with the same name, which only knows what the tag has been here.
        block(restored, "team/app:live").await?;
        succeeds(restored, &["import", &archive]).await?;
        is_blocked(&client, &format!("/v2/team/app/manifests/{}", first.digest)).await?;
        Ok(())
    })
}

#[test]
fn a_block_keeps_the_digests_that_others_add_while_it_is_written() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let (image, _) = push_small(cluster, "app", "v1").await?;
        let client = cluster.client();
        let proxy = Proxy::start(&cluster.node(0).url)?;
        let name = format!("app-v1-{}", &sha256(b"app:v1")[7..15]);
        let others = [sha256(b"a"), sha256(b"b")];
        // Just before the write arrives, somebody creates the block.
        let mut texts = [block_text(&name, "app:v1", &others)].into_iter();
        proxy.now(move |request| {
            let text = if request.method().as_str() == "PUT" { texts.next()? } else { return None };
            // This thread belongs to the runtime of the proxy.
            let applied = thread::scope(|scope| scope.spawn(|| block_on(client.apply(&text))).join());
            if matches!(applied, Ok(Ok(_))) { None } else { status(400) }
        });
        let arguments = ["block", "app:v1", "--reason", "CVE-1", "--yes", "--url", &proxy.url];
        let (done, said) = flotilla(&arguments).await?;
        ensure!(done, "{said}");
        let stored = cluster.client().get(&format!("/api/v1/documents/block/{name}")).await?.expect(&[200])?.text();
        ensure!(others.iter().chain([&image.digest]).all(|digest| stored.contains(digest)), "{stored}");
        Ok(())
    })
}

fn block_text(name: &str, image: &str, digests: &[String]) -> String {
    format!("{{kind: block, name: {name}, image: '{image}', reason: x, digests: {digests:?}}}")
}

#[test]
fn blocks_that_are_widened_at_the_same_time_or_from_a_backup_lose_no_digest() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let put = async |query: &str, image: &str, digest: &String| {
            let text = block_text("one", image, std::slice::from_ref(digest));
            client.send(Method::PUT, &format!("/api/v1/documents?{query}"), &[], text.into()).await?.expect(&[200])
        };
        let digests = Vec::from_iter((0..10).map(|number| sha256(&[number])));
        try_join_all(digests[..8].iter().map(|digest| put("widen=true", "app:v1", digest))).await?;
        put("restore=true&widen=true&unchanged_since=0", "app:v1", &digests[8]).await?;
        ensure!(put("widen=true", "other:v1", &digests[9]).await.is_err(), "the block of app:v1 was replaced");
        for result in ["created", "unchanged"] {
            let change = put("restore=true", "other:v1", &digests[9]).await?.json()["changes"][0].clone();
            let name = change["document"].as_str().unwrap_or_default();
            ensure!(name.starts_with("block/restored-") && change["result"] == result, "{change}");
        }
        let stored = client.get("/api/v1/documents/block/one").await?.expect(&[200])?.text();
        ensure!(digests[..9].iter().all(|digest| stored.contains(digest)) && !stored.contains(&digests[9]), "{stored}");
        Ok(())
    })
}

#[test]
fn a_block_names_who_pulled_the_image_and_the_nodes_that_did_not_confirm() -> Result<()> {
    on_cluster_with(Options { auth: true, ..Options::default() }, async |cluster| {
        let password = add(cluster, &["user", "add", "root", "--admin"]).await?;
        let client = cluster.client().only(0).logged_in("root", &password);
        let user = format!("root:{password}");
        let image = Image::random(&mut rand::rng(), &[100]);
        client.push("app", "v1", &image, Way::Put).await?;
        client.manifest("app", "v1").await?.expect(&[200])?;
        cluster.node(2).kill();
        let arguments = ["block", "app:v1", "--reason", "CVE-1", "--yes", "--user", &user];
        until_ok(SOON, "the pull is in the audit log", async || {
            let (done, said) = command(cluster, &arguments).await?;
            ensure!(!done && said.contains(&format!("not confirmed by {}", cluster.node(2).name)), "{said}");
            ensure!(said.contains("pulled by  user:root, 1 request since"), "{said}");
            Ok(())
        })
        .await?;
        is_blocked(&client, "/v2/app/manifests/v1").await?;
        cluster.node(2).restart()?;
        until_ok(SOON, "all nodes confirm it", async || succeeds(cluster, &arguments).await).await?;
        Ok(())
    })
}

#[test]
fn a_tag_whose_upstream_is_away_is_denied_by_name_and_the_command_says_so() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        cluster.client().apply(&settings(&proxy.url, NAMES)).await?;
        push_small(origin, "tool", "v1").await?;
        proxy.now(|_| status(503));
        let (done, said) = command(cluster, &["block", "hub.example/tool:v1", "--reason", "CVE-1", "--yes"]).await?;
        ensure!(!done && said.contains("Run this again later"), "{said}");
        proxy.now(|_| None);
        is_blocked(&cluster.client(), "/v2/hub/tool/manifests/v1").await?;
        for image in ["hub.example/tool:v1", "reg.example/hub/tool:v1"] {
            let (_, said) = command(cluster, &["policy", "explain", image, "-n", "any"]).await?;
            ensure!(said.contains("may not run in any namespace") && said.contains("CVE-1"), "{said}");
        }
        let (done, said) = command(cluster, &["block", "typo.example/tool:v1", "--reason", "CVE-1", "--yes"]).await?;
        ensure!(!done && said.contains("no pull is stopped"), "{said}");
        Ok(())
    })
}

/// Applies as many users as there may be documents.
async fn use_up_documents(client: &Client) -> Result<()> {
    let hash = "$argon2id$v=19$m=19456,t=2,p=1$c29tZXNhbHRzb21l$fLwZbvh2cp8bzSnTI8rTvdnS5Xe3FOTDwtXrfMoMzMk";
    let user = |number| format!("{{kind: user, name: u{number}, password: '{hash}'}}\n");
    // Without optimization, this one request takes seconds of CPU time, which other tests compete for.
    let client = client.clone().with_timeout(3 * SOON);
    client.apply(&Vec::from_iter((0..DOCUMENTS_MAX).map(user)).join("---\n")).await?;
    Ok(())
}

#[test]
fn other_documents_leave_room_for_blocks() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        push_small(cluster, "app", "v1").await?;
        use_up_documents(&cluster.client()).await?;
        block(cluster, "app:v1").await?;
        is_blocked(&cluster.client(), "/v2/app/manifests/v1").await?;
        let (done, said) = command(cluster, &["user", "add", "another"]).await?;
        ensure!(!done && said.contains("delete some first") && !said.contains("upgrade"), "{said}");
        Ok(())
    })
}

#[test]
fn a_digest_alone_is_blocked_wherever_it_is() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let (index, platforms) = push_index(&client, "team/app", "v1", &["amd64"]).await?;
        let config = client.manifest("team/app", &platforms[0]).await?.json()["config"]["digest"].clone();
        for written in [&index, &format!("@{index}"), index.trim_start_matches("sha256:")] {
            block(cluster, written).await?;
            for reference in ["v1", &platforms[0]] {
                is_blocked(&client, &format!("/v2/team/app/manifests/{reference}")).await?;
            }
            let said = succeeds(cluster, &["policy", "explain", &format!("quay.io/any@{index}"), "-n", "a"]).await?;
            ensure!(said.contains("may not run in any namespace"), "{said}");
            let said = succeeds(cluster, &["policy", "explain", written, "-n", "a"]).await?;
            ensure!(said.contains("is not a valid image"), "{said}");
            succeeds(cluster, &["unblock", written]).await?;
            client.manifest("team/app", "v1").await?.expect(&[200])?;
        }
        let said = block(cluster, &sha256(b"elsewhere")).await?;
        ensure!(said.contains("not stored here"), "{said}");
        for (written, reason) in
            [(config.as_str().context("a digest")?, "ID of an image"), (&index[..19], "whole digest")]
        {
            let (done, said) = command(cluster, &["block", written, "--reason", "CVE-1", "--yes"]).await?;
            ensure!(!done && said.contains(reason), "{said}");
        }
        Ok(())
    })
}

#[test]
fn the_digest_of_a_blob_is_refused_unless_the_blob_is_a_manifest() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[20_000]);
        client.push("app", "v1", &image, Way::Put).await?;
        for blob in image.blobs.iter().map(|blob| sha256(blob)) {
            for name in [format!("app@{blob}"), blob] {
                let (done, said) = command(cluster, &["block", &name, "--reason", "CVE-1", "--yes"]).await?;
                ensure!(!done && said.contains("is a blob") && !said.contains("block is active"), "{said}");
            }
        }
        ensure!(!client.get("/api/v1/documents").await?.text().contains("CVE-1"));
        let elsewhere = image.variant("only stored as a blob");
        client.push_blob("app", &elsewhere.manifest, Way::Put).await?;
        block(cluster, &format!("app@{}", elsewhere.digest)).await.map(drop)
    })
}

#[test]
fn the_export_of_a_repository_has_a_blocked_image_that_was_deleted_before() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let [bad, harmless] = [(); 2].map(|()| Image::random(&mut rand::rng(), &[100]));
        for (tag, image) in [("bad", &bad), ("harmless", &harmless)] {
            client.push("app", tag, image, Way::Put).await?;
            client.delete(&format!("/v2/app/manifests/{}", image.digest)).await?.expect(&[202])?;
        }
        push_small(cluster, "app", "v1").await?;
        block(cluster, "app:bad").await?;
        for (repositories, has_evidence) in [("app", true), ("**", false)] {
            let folder = tempfile::tempdir()?;
            succeeds(cluster, &["export", "--repository", repositories, &folder.path().display().to_string()]).await?;
            let has = |bytes: &[u8]| folder.path().join("blobs").join(sha256(bytes).replace(':', "/")).exists();
            ensure!(has(&bad.manifest) == has_evidence && has(&bad.blobs[1]) == has_evidence, "{repositories}");
            ensure!(!has(&harmless.manifest), "{repositories}");
        }
        Ok(())
    })
}
