//! What comes after a block: the fix is pushed, an earlier release stays available, and somebody examines the evidence.

use anyhow::{Context as _, Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};

use crate::fixture::{
    SOON, ZEROS, add, command, on_cluster_with, push_index, push_index_of, push_small, succeeds, want,
};
use crate::stand_in::{on_registries_with, status};
use crate::upstreams::settings;

const NAMES: &str = "registry_names: [reg.example]\n";

fn single() -> Options {
    Options { nodes: 1, webhooks: true, ..Options::default() }
}

fn on_named(test: impl AsyncFnOnce(&Cluster, Client) -> Result<()>) -> Result<()> {
    on_cluster_with(single(), async |cluster| {
        cluster.client().apply(&format!("kind: settings\n{NAMES}")).await?;
        test(cluster, cluster.client()).await
    })
}

async fn block(cluster: &Cluster, arguments: &str) -> Result<String> {
    let arguments = format!("block {arguments} --reason CVE-1 --yes");
    succeeds(cluster, &Vec::from_iter(arguments.split(' '))).await
}

/// The image of a new pod after both webhooks, or why it is denied.
async fn admit(cluster: &Cluster, image: &str) -> Result<Result<String, String>> {
    let api_server = cluster.api_server()?;
    let patch = api_server.call(Hook::Mutate, &pod("any", &[image])).await?.patch;
    let image = patch.as_ref().and_then(|patch| patch[0]["value"].as_str()).unwrap_or(image);
    let verdict = api_server.call(Hook::Validate, &pod("any", &[image])).await?;
    Ok(if verdict.allowed { Ok(image.to_owned()) } else { Err(verdict.message) })
}

async fn denial(cluster: &Cluster, image: &str) -> Result<String> {
    admit(cluster, image).await?.err().with_context(|| format!("{image} is admitted"))
}

#[test]
fn a_tag_that_has_named_a_blocked_image_is_pinned_or_denied() -> Result<()> {
    on_named(async |cluster, client| {
        let (bad, _) = push_small(cluster, "app", "v1").await?;
        client.push("app", "stable", &bad, Way::Put).await?;
        block(cluster, "app:v1").await?;
        denial(cluster, "reg.example/app:stable").await?;
        // After the node has looked for such tags.
        client.push("app", "later", &bad, Way::Put).await?;
        let fix = Image::random(&mut rand::rng(), &[100]);
        for tag in ["v1", "stable", "later"] {
            let image = format!("reg.example/app:{tag}");
            client.push("app", tag, &fix, Way::Put).await?;
            ensure!(admit(cluster, &image).await? == Ok(format!("{image}@{}", fix.digest)), "{tag}");
            let unpinned = cluster.api_server()?.call(Hook::Validate, &pod("any", &[&image])).await?;
            ensure!(!unpinned.allowed && unpinned.message.contains("add the digest"), "{unpinned:?}");
            client.delete(&format!("/v2/app/manifests/{tag}")).await?.expect(&[202])?;
            ensure!(denial(cluster, &image).await?.contains("use another tag"));
        }
        client.push("app", "v2", &fix, Way::Put).await?;
        ensure!(admit(cluster, "reg.example/app:v2").await? == Ok("reg.example/app:v2".to_owned()));
        Ok(())
    })
}

#[test]
fn an_import_into_another_repository_pins_the_former_tags_there() -> Result<()> {
    on_named(async |cluster, client| {
        let (bad, _) = push_small(cluster, "app", "v1").await?;
        client.push("app", "stable", &bad, Way::Put).await?;
        let (fix, _) = push_small(cluster, "app", "stable").await?;
        block(cluster, "app:v1").await?;
        ensure!(!succeeds(cluster, &["get", "block"]).await?.contains("former_tags"), "0.13 could not read it");
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        succeeds(cluster, &["export", archive]).await?;
        succeeds(cluster, &["import", "--into", "copy", archive]).await?;
        ensure!(
            admit(cluster, "reg.example/copy:stable").await? == Ok(format!("reg.example/copy:stable@{}", fix.digest))
        );
        Ok(())
    })
}

#[test]
fn only_a_client_that_pushes_is_told_that_a_blocked_tag_does_not_exist() -> Result<()> {
    on_named(async |cluster, client| {
        let (bad, _) = push_small(cluster, "app", "v1").await?;
        block(cluster, "app:v1").await?;
        let pushing = format!("{OCI_MANIFEST}, */*");
        let pulling = format!("{OCI_MANIFEST}, {OCI_INDEX}, */*");
        for (method, accept, status) in [
            (Method::HEAD, &*pushing, 404),
            (Method::GET, &pushing, 403),
            (Method::HEAD, &pulling, 403),
            (Method::HEAD, "*/*", 403),
        ] {
            want(&client, method, "/v2/app/manifests/v1", &[("accept", accept)], "", &[status]).await?;
        }
        let pushed = client.put_manifest("app", "again", OCI_MANIFEST, bad.manifest).await?.expect(&[201])?;
        ensure!(pushed.header("warning").is_some_and(|warning| warning.contains("CVE-1")));
        Ok(())
    })
}

#[test]
fn a_fix_that_shares_a_platform_is_told_to_narrow_the_block() -> Result<()> {
    on_named(async |cluster, client| {
        let (inner, platforms) = push_index(&client, "app", "inner", &["amd64", "arm64"]).await?;
        let bad = push_index_of(&client, "app", "v1", &[(&inner, "")]).await?;
        let (rebuilt, _) = push_small(cluster, "app", "rebuilt").await?;
        let fix = push_index_of(&client, "app", "fix", &[(&rebuilt.digest, "amd64"), (&platforms[1], "arm64")]).await?;
        let said = block(cluster, "app:v1").await?;
        ensure!(said.contains("app (linux/arm64)"), "{said}");
        let refused = client.manifest("app", &platforms[1]).await?.expect(&[403])?.text();
        for message in [denial(cluster, "reg.example/app:fix").await?, refused] {
            ensure!(message.contains("narrow the block"), "{message}");
        }

        block(cluster, &format!("app@{bad} --platform linux/amd64")).await?;
        succeeds(cluster, &["unblock", "app:v1"]).await?;
        client.manifest("app", &platforms[0]).await?.expect(&[403])?;
        client.manifest("app", &platforms[1]).await?.expect(&[200])?;
        denial(cluster, "reg.example/app:v1").await?;
        let page = client.get("/ui/repositories/app?image=inner").await?.expect(&[200])?.text();
        ensure!(page.contains("One of its platforms is blocked") && !page.contains("docker pull"), "{page}");
        ensure!(admit(cluster, &format!("reg.example/app@{fix}")).await?.is_ok());
        let (done, said) =
            command(cluster, &["block", "app:fix", "--reason", "x", "--yes", "--platform", "linux/s390x"]).await?;
        ensure!(
            !done && said.contains("no such image for this platform") && !said.contains("block is active"),
            "{said}"
        );
        Ok(())
    })
}

#[test]
fn the_release_to_go_back_to_stays_available() -> Result<()> {
    on_named(async |cluster, client| {
        let (good, shared) = push_index(&client, "app", "latest", &["amd64", "arm64"]).await?;
        let plan =
            async || anyhow::Ok(client.get("/api/v1/blocks/plan?image=app:latest").await?.expect(&[200])?.json());
        let released = plan().await?["versions"][0]["since"].clone();
        // Times have milliseconds.
        let (first, since) = until_ok(SOON, "a later version", async || {
            let digest = push_small(cluster, "app", "latest").await?.0.digest;
            let since = plan().await?["versions"][0]["since"].clone();
            ensure!(since != released);
            Ok((digest, since.as_str().context("a time")?.to_owned()))
        })
        .await?;
        let (rebuilt, _) = push_small(cluster, "app", "rebuilt").await?;
        let second =
            push_index_of(&client, "app", "latest", &[(&rebuilt.digest, "amd64"), (&shared[1], "arm64")]).await?;
        let statuses = async || {
            let mut statuses = Vec::new();
            for digest in [&good, &shared[1], &first, &second, &rebuilt.digest] {
                statuses.push(client.manifest("app", digest).await?.status);
            }
            anyhow::Ok(statuses)
        };
        let said = block(cluster, "app:latest --current").await?;
        ensure!(said.contains(" UTC, current") && said.contains(" UTC, stays available"), "{said}");
        ensure!(statuses().await? == [200, 200, 200, 403, 403]);
        // The tag has gone back, which does not make the good release a new one.
        push_index_of(&client, "app", "latest", &[(&shared[0], "amd64"), (&shared[1], "arm64")]).await?;
        block(cluster, &format!("app:latest --since {since}")).await?;
        ensure!(statuses().await? == [200, 200, 403, 403, 403]);
        ensure!(admit(cluster, "reg.example/app:latest").await? == Ok(format!("reg.example/app:latest@{good}")));
        // What the block already stops is not promised to stay.
        let said = block(cluster, "app:latest --current").await?;
        ensure!(!said.contains("stays available"), "{said}");
        Ok(())
    })
}

#[test]
fn a_cached_tag_stays_stopped_until_its_upstream_has_said_what_it_names() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, NAMES)).await?;
        let (cached, _) = push_small(origin, "tool", "v1").await?;
        client.manifest("hub/tool", "v1").await?.expect(&[200])?;
        let (unseen, _) = push_small(origin, "tool", "v1").await?;
        proxy.now(|_| status(503));
        ensure!(block(cluster, "hub.example/tool:v1 --current").await.is_err());
        let document = async || succeeds(cluster, &["get", "block"]).await;
        ensure!(document().await?.contains("unresolved: true") && document().await?.contains(&cached.digest));
        proxy.now(|_| None);
        client.manifest("hub/tool", "v1").await?.expect(&[403])?;
        denial(cluster, "hub.example/tool:v1").await?;

        until_ok(SOON, "the upstream is asked again", async || block(cluster, "hub.example/tool:v1").await).await?;
        ensure!(document().await?.contains(&unseen.digest) && !document().await?.contains("unresolved"));
        push_small(origin, "tool", "v1").await?;
        until_ok(SOON, "the fix is fetched", async || Ok(client.manifest("hub/tool", "v1").await?.expect(&[200])?))
            .await?;
        ensure!(block(cluster, "hub.example/tol:v1").await.is_err(), "nobody knows this name");
        Ok(())
    })
}

#[test]
fn without_its_upstream_a_fixed_tag_does_not_fall_back_to_the_blocked_version() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, NAMES)).await?;
        let (_, mut cached) = push_small(origin, "tool", "v1").await?;
        cached.repository = "hub/tool".into();
        until_ok(SOON, "the image is cached", async || {
            client.verify(&cached).await?;
            proxy.now(|_| status(503));
            let pulled = client.verify(&cached).await;
            proxy.now(|_| None);
            Ok(pulled?)
        })
        .await?;
        until_ok(SOON, "the upstream is asked again", async || block(cluster, "hub.example/tool:v1").await).await?;
        let (fix, _) = push_small(origin, "tool", "v1").await?;
        until_ok(SOON, "the fix is fetched", async || Ok(client.manifest("hub/tool", "v1").await?.expect(&[200])?))
            .await?;
        proxy.now(|_| status(503));
        let stale = until_ok(SOON, "the tag cannot be compared", async || {
            let reply = client.manifest("hub/tool", "v1").await?;
            ensure!(reply.status != 200 || reply.header("warning").is_some(), "it is still fresh");
            Ok(reply)
        });
        ensure!(stale.await?.expect(&[200])?.header("docker-content-digest") == Some(fix.digest.as_str()));
        Ok(())
    })
}

#[test]
fn only_auditors_get_the_evidence_and_the_audit_log_shows_who_tried() -> Result<()> {
    on_cluster_with(Options { nodes: 1, auth: true, ..Options::default() }, async |cluster| {
        let root = cluster.client().logged_in("root", &add(cluster, &["user", "add", "root", "--admin"]).await?);
        let reader = cluster.client().logged_in("reader", &add(cluster, &["user", "add", "reader"]).await?);
        root.apply("kind: access\nrules: [{who: ['user:reader'], may: pull, repositories: [app]}]").await?;
        let bad = Image::random(&mut rand::rng(), &[100]);
        root.push("app", "v1", &bad, Way::Put).await?;
        let layer =
            root.manifest("app", "v1").await?.json()["layers"][0]["digest"].as_str().context("a layer")?.to_owned();
        root.apply(&format!("{{kind: block, name: b, image: 'app:v1', reason: CVE-1, digests: ['{}']}}", bad.digest))
            .await?;
        for path in ["/api/v1/images", "/ui/repositories/app?image=v1&tab=layers"] {
            ensure!(root.get(path).await?.expect(&[200])?.text().contains(&layer), "{path}");
            let text = reader.get(path).await?.expect(&[200])?.text();
            ensure!(
                !text.contains(&layer[7..19]) && !text.contains("docker pull") && text.contains(&bad.digest),
                "{path}: {text}"
            );
        }
        reader.manifest("app", "v1").await?.expect(&[403])?;
        until_ok(SOON, "the refusal and the export are found", async || {
            let found = root.get(&format!("/api/v1/audit?digest={}", bad.digest)).await?.json();
            let has = |who: &str, path: &str| {
                found["records"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|record| record["who"] == who && record["path"] == path)
            };
            ensure!(has("user:reader", "/v2/app/manifests/v1") && has("user:root", "/api/v1/images"), "{found}");
            ensure!(!has("user:reader", "/api/v1/images"), "{found}");
            Ok(())
        })
        .await
    })
}

#[test]
fn the_webhooks_only_answer_the_callers_that_are_named() -> Result<()> {
    for (callers, answers) in [("192.0.2.0/24,::1", false), ("127.0.0.0/8", true)] {
        on_cluster_with(
            Options { nodes: 1, webhooks: true, ..Options::with_args(["--admission-callers", callers]) },
            async |cluster| {
                let api_server = cluster.api_server()?;
                until_ok(SOON, "the probe needs no permission", async || {
                    api_server.is_ready(0).await?.then_some(()).context("not ready")
                })
                .await?;
                for hook in [Hook::Mutate, Hook::Validate] {
                    let answer = api_server.call_at(0, hook, &pod("any", &["reg.example/app:v1"])).await;
                    ensure!(answer.is_ok() == answers, "{callers}: {answer:?}");
                }
                until_ok(SOON, "a refused API server is a problem", async || {
                    let (_, said) = command(cluster, &["status"]).await?;
                    ensure!(said.contains("admission.callers") != answers, "{said}");
                    Ok(())
                })
                .await
            },
        )?;
    }
    Ok(())
}

#[test]
fn a_review_warns_if_it_could_not_read_an_index_that_may_have_a_blocked_platform() -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        cluster.client().apply(&settings(&proxy.url, NAMES)).await?;
        let there = origin.client();
        let (image, _) = push_small(origin, "app", "image").await?;
        let mut inner = Vec::new();
        for number in 0..17 {
            inner.push(push_index_of(&there, "app", "inner", &[(&image.digest, &format!("arch{number}"))]).await?);
        }
        let entries: Vec<_> = inner.iter().map(|digest| (digest.as_str(), "")).collect();
        push_index_of(&there, "app", "most", &entries[..16]).await?;
        push_index_of(&there, "app", "too-many", &entries).await?;
        push_index_of(&there, "app", "failing", &entries[16..]).await?;
        let failing = inner[16].clone();
        proxy.now(move |request| {
            if request.path().ends_with(&failing) || request.path().ends_with("/away") { status(500) } else { None }
        });
        let api_server = cluster.api_server()?;
        let review =
            async |tag: &str| api_server.call(Hook::Validate, &pod("any", &[&format!("hub.example/app:{tag}")])).await;
        ensure!(review("failing").await?.warnings.is_empty(), "nothing is blocked");

        block(cluster, ZEROS).await?;
        until_ok(SOON, "all indexes are read in time", async || {
            let verdict = review("most").await?;
            ensure!(verdict.allowed && verdict.warnings.is_empty(), "{verdict:?}");
            Ok(())
        })
        .await?;
        for (tag, reason) in [("too-many", "more than 16 nested indexes"), ("failing", "500"), ("away", "500")] {
            until_ok(SOON, "the review says why", async || {
                let verdict = review(tag).await?;
                ensure!(verdict.allowed && verdict.warnings.concat().contains("not fully checked"), "{verdict:?}");
                ensure!(verdict.annotations.to_string().contains(reason), "{verdict:?}");
                Ok(())
            })
            .await?;
        }
        let said = succeeds(cluster, &["policy", "explain", "hub.example/app:too-many", "--namespace", "any"]).await?;
        ensure!(said.contains("it may be blocked"), "{said}");
        Ok(())
    })
}
