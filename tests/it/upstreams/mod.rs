//! Images of other registries: another Flotilla, behind a proxy that counts and misbehaves.

mod eviction;
mod import;
mod logins;
mod mirror;
mod models;
mod networks;
mod private;
mod proxy;
mod reserve;
mod served;
mod sightings;
mod tolerance;
mod withheld;

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::{Hook, pod};
use futures::future::try_join_all;
use serde_json::json;

use crate::fixture::{
    SOON, block_on, each, has, is_error, on_own_cluster, push_index_of, push_small, succeeds, tags_of,
};
use crate::stand_in::on_registries;
use proxy::{Behaviour, Proxy};

/// The settings with an upstream at this URL.
pub(crate) fn settings(url: &str, more: &str) -> String {
    format!(
        "kind: settings\n{more}upstreams:\n- {{images: hub.example/**, repositories: hub/**, url: '{url}', fresh_for: 1s}}\n"
    )
}

/// Runs a test with an upstream that has no other clients, and three nodes that fetch from it.
fn with_upstream(test: impl AsyncFnOnce(&Client, &Proxy, &Cluster) -> Result<()>) -> Result<()> {
    block_on(async {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let cluster = Cluster::start(Options::default()).await?;
        let proxy = Proxy::start(&upstream.node(0).url)?;
        cluster.client().apply(&settings(&proxy.url, "")).await?;
        let result = test(&upstream.client(), &proxy, &cluster).await;
        proxy.handle.stop(false).await;
        upstream.judged(cluster.judged(result))
    })
}

pub(crate) async fn pull(client: &Client, repository: &str, image: &Image) -> Result<()> {
    let manifest = client.manifest(repository, &image.digest).await?.expect(&[200])?;
    ensure!(manifest.body == image.manifest, "another manifest");
    for blob in &image.blobs {
        let path = format!("/v2/{repository}/blobs/{}", sha256(blob));
        let pulled = client.get(&path).await?.expect(&[200])?;
        ensure!(pulled.body == *blob, "another blob");
    }
    Ok(())
}

#[test]
fn an_image_is_fetched_once_and_served_without_its_upstream() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[3_000, 4_000_000]);
        origin.push("library/app", "v1", &image, Way::Put).await?;
        let pulls = (0..30).map(|number| {
            let client = each(cluster)[number % 3].clone();
            async move {
                let path = "/v2/library/app/manifests/v1?ns=hub.example";
                let manifest = client.get(path).await?.expect(&[200])?;
                has(&manifest, "docker-content-digest", &sha256(&manifest.body))?;
                Ok::<_, anyhow::Error>(client)
            }
        });
        let clients = try_join_all(pulls).await?;
        try_join_all(clients.iter().map(|client| pull(client, "hub/library/app", &image))).await?;
        let bytes = image.blobs.iter().map(|blob| blob.len() as u64).sum::<u64>() + image.manifest.len() as u64;
        let sent = proxy.sent.load(Ordering::Relaxed);
        println!("the upstream sent {sent} bytes for an image of {bytes} bytes and 30 clients");
        ensure!(sent == bytes, "it sent {sent} bytes instead of {bytes}");

        proxy.now(Behaviour::Refuses(500));
        for client in each(cluster) {
            until_ok(SOON, "the node has all of it", async || pull(&client, "hub/library/app", &image).await).await?;
        }
        until_ok(SOON, "the tag may be out of date", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("hub.example answers 500"), "{warning}");
            Ok(())
        })
        .await?;

        // What another repository has is not downloaded again, but only if the upstream confirms it.
        proxy.now(Behaviour::Forwards);
        origin.push("library/copy", "v1", &image, Way::Put).await?;
        pull(&cluster.client(), "hub/library/copy", &image).await?;
        for blob in &image.blobs {
            let path = format!("/v2/library/copy/blobs/{}", sha256(blob));
            let asked = ["HEAD", "GET"].map(|method| proxy.asked(&format!("{method} {path}")));
            ensure!(asked == [1, 0], "{path}: {asked:?}");
        }
        let hidden = format!("/v2/hub/library/other/blobs/{}", sha256(&image.blobs[0]));
        cluster.client().get(&hidden).await?.expect(&[404])?;

        // A tag that moves there also moves here.
        let next = Image::random(&mut rand::rng(), &[2_000]);
        origin.push("library/app", "v1", &next, Way::Put).await?;
        until_ok(SOON, "the tag has moved", async || {
            let manifest = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            ensure!(manifest.body == next.manifest, "not yet");
            Ok(())
        })
        .await?;

        // Nobody has pulled its layer. While the upstream is away, clients get the last version that is complete here.
        proxy.now(Behaviour::Refuses(500));
        until_ok(SOON, "the last complete version is served", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            stale.header("warning").context("no warning")?;
            ensure!(stale.body == image.manifest, "not yet");
            pull(&cluster.client(), "hub/library/app", &image).await
        })
        .await?;
        proxy.now(Behaviour::Forwards);

        // A tag that cannot be moved here does not move for some clients only.
        let fixed = "immutable_tags: [{name: fixed, repositories: 'hub/**', tags: '*'}]\n";
        cluster.client().apply(&settings(&proxy.url, fixed)).await?;
        let latest = Image::random(&mut rand::rng(), &[2_000]);
        origin.push("library/app", "v1", &latest, Way::Put).await?;
        until_ok(SOON, "the new version is refused", async || {
            let stale = cluster.client().manifest("hub/library/app", "v1").await?.expect(&[200])?;
            ensure!(stale.body == next.manifest, "another version");
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("immutable"), "{warning}");
            Ok(())
        })
        .await?;

        let refused = cluster.client().push("hub/library/app", "mine", &next, Way::Put).await;
        ensure!(
            refused.is_err_and(|error| error.to_string().contains("push to another repository")),
            "it was accepted"
        );
        Ok(())
    })
}

#[test]
fn a_pushed_tag_does_not_follow_a_new_upstream_until_it_is_deleted() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let client = cluster.client();
        let (ours, _) = push_small(cluster, "hub/app", "v1").await?;
        push_small(cluster, "hub/app", "mine").await?;
        let (theirs, _) = push_small(origin, "app", "v1").await?;
        client.apply(&settings(&proxy.url, "")).await?;
        client.pull_manifest("hub/app", "v1", &ours.digest).await?;
        ensure!(tags_of(&client, "hub/app").await? == ["mine", "v1"]);

        push_small(origin, "app", "v2").await?;
        client.manifest("hub/app", "v2").await?.expect(&[200])?;
        let archive = cluster.folder().join("archive").display().to_string();
        succeeds(cluster, &["export", "--everything", &archive]).await?;
        let restored = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        succeeds(&restored, &["import", "--everything", &archive]).await?;
        restored.client().pull_manifest("hub/app", "v1", &ours.digest).await?;

        client.delete("/v2/hub/app/manifests/v1").await?.expect(&[202])?;
        client.pull_manifest("hub/app", "v1", &theirs.digest).await?;
        Ok(())
    })
}

/// Otherwise, whoever may push here could replace the image of another registry on every machine.
#[test]
fn a_local_repository_never_stands_in_for_an_image_of_another_registry() -> Result<()> {
    on_own_cluster(async |cluster| {
        let (image, _) = push_small(cluster, "x/y", "v1").await?;
        let blob = sha256(&image.blobs[0]);
        let paths = ["manifests/v1", "tags/list", &format!("blobs/{blob}"), &format!("manifests/{}", image.digest)];
        let is_elsewhere = async |registry: &str| {
            for client in each(cluster) {
                for path in paths {
                    let path = format!("/v2/x/y/{path}?ns={registry}");
                    let refused = client.get(&path).await?;
                    is_error(&refused, &[404], &["NAME_UNKNOWN"])?;
                    ensure!(refused.text().contains("no upstream"), "{}", refused.text());
                    client.head(&path).await?.expect(&[404])?;
                }
            }
            Ok::<_, anyhow::Error>(())
        };
        let is_here = async |registry: &str| {
            for client in each(cluster) {
                for path in paths {
                    client.get(&format!("/v2/x/y/{path}?ns={registry}")).await?.expect(&[200])?;
                }
            }
            Ok::<_, anyhow::Error>(())
        };
        // `flotilla node-setup` lets containerd reach this registry under another name than images have.
        let own = ["localhost:5001", "registry.example.com:5000", "flotilla.flotilla.svc:5000", "127.0.0.1:5000", ""];
        for registry in own {
            is_here(registry).await?;
        }
        for registry in ["quay.io", "docker.io", "Quay.io", "https://quay.io"] {
            is_elsewhere(registry).await?;
        }
        let log = cluster.node(0).log();
        ensure!(log.matches("a worker node uses this cluster as a mirror").count() == 2, "{log}");

        let settings = "kind: settings\nregistry_names: [reg.example]\n\
                        aliases: [{images: 'ghcr.io/**', repositories: 'x/**'}]\nupstreams:\n\
                        - {images: 'quay.io/team/**', repositories: 'quay/**', url: 'http://127.0.0.1:1'}\n\
                        - {images: 'old.example:5000/team/**', repositories: 'old/**', url: 'http://127.0.0.1:1'}\n";
        cluster.client().apply(settings).await?;
        for registry in ["reg.example", "reg.example:5000", "localhost:5001", "ghcr.io"] {
            is_here(registry).await?;
        }
        for registry in ["quay.io", "old.example:5000", "registry.example.com:5000"] {
            is_elsewhere(registry).await?;
        }
        Ok(())
    })
}

#[test]
fn an_index_is_kept_without_the_platforms_that_nobody_asks_for() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let images = [(); 2].map(|()| Image::random(&mut rand::rng(), &[20_000]));
        for image in &images {
            origin.push("multi", "some", image, Way::Put).await?;
        }
        let children: Vec<_> = images.iter().map(|image| descriptor(OCI_MANIFEST, &image.manifest)).collect();
        let index = Bytes::from(json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children}).to_string());
        origin.put_manifest("multi", "all", OCI_INDEX, index.clone()).await?.expect(&[201])?;
        let client = cluster.client();
        let pulled = client.manifest("hub/multi", "all").await?.expect(&[200])?;
        ensure!(pulled.body == index, "another index");
        pull(&client, "hub/multi", &images[0]).await?;
        ensure!(proxy.asked(&format!("GET /v2/multi/manifests/{}", images[1].digest)) == 0, "it fetched both");
        // Signatures come with the image.
        let mut signature: serde_json::Value = serde_json::from_slice(&images[0].manifest)?;
        signature["subject"] = descriptor(OCI_INDEX, &index);
        let signature = Bytes::from(signature.to_string());
        let digest = sha256(&signature);
        origin.put_manifest("multi", &digest, OCI_MANIFEST, signature).await?.expect(&[201])?;
        let referrers = client.get(&format!("/v2/hub/multi/referrers/{}", sha256(&index))).await?.expect(&[200])?;
        ensure!(referrers.text().contains(&digest), "{}", referrers.text());
        // Registries without such a list have a tag instead.
        proxy.now(Behaviour::IsOld);
        let note = Bytes::from(
            json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "artifactType": "example/note",
            "config": descriptor("application/vnd.oci.image.config.v1+json", &images[0].blobs[0]), "layers": [],
            "subject": descriptor(OCI_MANIFEST, &images[0].manifest)})
            .to_string(),
        );
        let digest = sha256(&note);
        let notes = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [descriptor(OCI_MANIFEST, &note)]});
        origin.put_manifest("multi", &digest, OCI_MANIFEST, note).await?.expect(&[201])?;
        let tag = images[0].digest.replace(':', "-");
        origin.put_manifest("multi", &tag, OCI_INDEX, notes.to_string().into()).await?.expect(&[201])?;
        let referrers = client.get(&format!("/v2/hub/multi/referrers/{}", images[0].digest)).await?.expect(&[200])?;
        ensure!(referrers.text().contains(&digest), "{}", referrers.text());
        let mut metrics = String::new();
        for client in each(cluster) {
            metrics += &client.get("/metrics").await?.expect(&[200])?.text();
        }
        ensure!(metrics.contains("flotilla_upstream_requests_total{upstream=\"hub.example\""), "{metrics}");
        let page = client.get("/ui/repositories/hub/multi?image=all&tab=layers").await?.expect(&[200])?;
        ensure!(page.text().contains(&images[1].digest[..19]), "{}", page.text());
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_misbehaving_upstream_leaves_nothing_wrong() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[3_000_000]);
        origin.push("app", "v1", &image, Way::Put).await?;
        let client = cluster.client();
        let blob = format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1]));
        for (status, expected, code, said) in [
            (401, 403, "DENIED", "hub.example"),
            (403, 403, "DENIED", "refuses access"),
            (404, 404, "MANIFEST_UNKNOWN", "no such image"),
            (429, 429, "TOOMANYREQUESTS", "limits requests: the reason of the upstream"),
            (500, 503, "UNAVAILABLE", "answers 500"),
        ] {
            proxy.now(Behaviour::Refuses(status));
            let refused = client.manifest("hub/app", "v1").await?;
            is_error(&refused, &[expected], &[code])?;
            ensure!(refused.text().contains(said), "{}", refused.text());
            if status == 429 {
                has(&refused, "retry-after", "77")?;
            }
        }
        proxy.now(Behaviour::Redirects("http://127.0.0.2/secret".into()));
        let refused = client.manifest("hub/app", "v1").await?;
        is_error(&refused, &[502], &["UNAVAILABLE"])?;
        ensure!(refused.text().contains("add 127.0.0.2 to storage_hosts"), "{}", refused.text());
        proxy.now(Behaviour::Lies);
        is_error(&client.manifest("hub/app", "v1").await?, &[502], &["UNAVAILABLE"])?;
        let before = proxy.sent.load(Ordering::Relaxed);
        for client in each(cluster) {
            let wrong = client.get(&blob).await;
            let is_refused = wrong.as_ref().is_ok_and(|refused| refused.status == 502);
            ensure!(is_refused || wrong.is_err(), "a wrong blob was completed: {wrong:?}");
        }
        let downloads = (proxy.sent.load(Ordering::Relaxed) - before) / 3_000_000;
        ensure!(downloads <= 3, "three clients caused {downloads} downloads");

        for (behaviour, status, said) in [
            (Behaviour::Mislabels, 502, "does not match its digest"),
            (Behaviour::Endless, 502, "cannot be read"),
            (Behaviour::Silent, 503, "no response in time"),
        ] {
            proxy.now(behaviour);
            let patient = client.clone().with_timeout(Duration::from_secs(60));
            let refused = patient.manifest("hub/app", "v1").await?;
            is_error(&refused, &[status], &["UNAVAILABLE"])?;
            ensure!(refused.text().contains(said), "{}", refused.text());
        }

        // A page is no manifest.
        proxy.now(Behaviour::Redirects(format!("{}/metrics", cluster.node(0).url)));
        is_error(&client.manifest("hub/app", "v1").await?, &[502], &["UNAVAILABLE"])?;

        // Each attempt continues where the last one ended.
        proxy.now(Behaviour::Cuts(1_000_000));
        proxy.sent.store(0, Ordering::Relaxed);
        let pulled = client.get(&blob).await?.expect(&[200])?;
        ensure!(pulled.body == image.blobs[1], "another blob");
        let sent = proxy.sent.load(Ordering::Relaxed);
        ensure!(sent == pulled.body.len() as u64, "it sent {sent} bytes");
        proxy.now(Behaviour::Forwards);
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        pull(&client, "hub/app", &image).await?;
        // Whoever has a copy does not wait long.
        proxy.now(Behaviour::Silent);
        until_ok(SOON, "the tag is compared again", async || {
            let stale = client.manifest("hub/app", "v1").await?.expect(&[200])?;
            let warning = stale.header("warning").context("no warning")?;
            ensure!(warning.contains("does not answer in time"), "{warning}");
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_pull_continues_when_the_node_that_fetches_dies() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[80_000_000]);
        origin.push("large", "v1", &image, Way::Put).await?;
        // Otherwise the blob would not be kept for nodes that ask later.
        cluster.client().manifest("hub/large", "v1").await?.expect(&[200])?;
        proxy.now(Behaviour::Slow);
        let path = format!("/v2/hub/large/blobs/{}", sha256(&image.blobs[1]));
        // Only the first node in the order of placement asks the upstream. Clients of the others must not notice its end.
        let mut pulls: Vec<_> = each(cluster)
            .into_iter()
            .map(|client| {
                let path = path.clone();
                tokio::spawn(async move { client.send(Method::GET, &path, &[], Bytes::new()).await })
            })
            .collect();
        until_ok(SOON, "a part has arrived", async || {
            ensure!(proxy.sent.load(Ordering::Relaxed) > 60_000_000, "not yet");
            Ok(())
        })
        .await?;
        let fetches = |log: String| log.contains("fetching a blob from its upstream");
        let first = cluster.nodes().iter().position(|node| fetches(node.log())).context("nobody fetches it")?;
        cluster.node(first).kill();
        drop(pulls.remove(first));
        for pull in pulls {
            let pulled = pull.await??.expect(&[200])?;
            ensure!(pulled.body == image.blobs[1], "another blob");
        }
        let sent = proxy.sent.load(Ordering::Relaxed);
        let size = image.blobs[1].len() as u64;
        println!("the upstream sent {sent} bytes for a blob of {size} bytes, although the first node was killed");
        // What only the first node had is lost. From the beginning, it would be over 140 MB.
        ensure!(sent < size * 3 / 2, "it sent {sent} bytes");
        Ok(())
    })
}

#[test]
fn a_blob_is_kept_although_the_node_that_fetches_it_is_stopped() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[20_000_000]);
        origin.push("app", "v1", &image, Way::Put).await?;
        cluster.client().manifest("hub/app", "v1").await?.expect(&[200])?;
        proxy.now(Behaviour::Slow);
        let path = format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1]));
        let clients = each(cluster);
        let pulls = try_join_all(clients.iter().map(|client| client.get(&path)));
        let stopped = async {
            until_ok(SOON, "a part has arrived", async || {
                ensure!(proxy.sent.load(Ordering::Relaxed) > 5_000_000, "not yet");
                Ok(())
            })
            .await?;
            let fetches = |log: String| log.contains("fetching a blob from its upstream");
            let first = cluster.nodes().iter().position(|node| fetches(node.log())).context("nobody fetches it")?;
            cluster.node(first).stop().await?;
            Ok::<_, anyhow::Error>(first)
        };
        let (pulls, first) = futures::join!(pulls, stopped);
        for pulled in pulls? {
            ensure!(pulled.expect(&[200])?.body == image.blobs[1], "another blob");
        }
        proxy.now(Behaviour::Refuses(500));
        let other = &clients[(first? + 1) % clients.len()];
        until_ok(SOON, "the blob is stored", async || {
            other.get(&path).await?.expect(&[200])?;
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_layer_that_several_images_share_is_fetched_once() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let image = Image::random(&mut rand::rng(), &[20_000_000]);
        let names = ["one", "two", "three"];
        let digest = sha256(&image.blobs[1]);
        for name in names {
            origin.push(name, "v1", &image, Way::Put).await?;
            cluster.client().manifest(&format!("hub/{name}"), "v1").await?.expect(&[200])?;
        }
        proxy.now(Behaviour::Slow);
        let pull = async |client: &Client, name: &str| {
            let pulled = client.get(&format!("/v2/hub/{name}/blobs/{digest}")).await?.expect(&[200])?;
            ensure!(pulled.body == image.blobs[1], "another blob");
            Ok(())
        };
        let clients = each(cluster);
        let others = async {
            until_ok(SOON, "a part has arrived", async || {
                ensure!(proxy.sent.load(Ordering::Relaxed) > 1_000_000, "not yet");
                Ok(())
            })
            .await?;
            futures::try_join!(pull(&clients[1], names[1]), pull(&clients[2], names[2])).map(drop)
        };
        futures::try_join!(pull(&clients[0], names[0]), others)?;
        let asked = names.map(|name| proxy.asked(&format!("GET /v2/{name}/blobs/{digest}")));
        ensure!(asked == [1, 0, 0], "the upstream was asked {asked:?} times");
        Ok(())
    })
}

#[test]
fn images_are_held_back_until_their_upstream_has_had_them_for_long_enough() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let document = settings(&proxy.url, "").replace("fresh_for: 1s", "fresh_for: 1s, min_age: 3d");
        let client = cluster.client();
        client.apply(&document).await?;
        let images = [(); 3].map(|()| Image::random(&mut rand::rng(), &[20_000]));
        let day = Duration::from_secs(24 * 60 * 60);
        let aged = |days: u32| Behaviour::Dates(SystemTime::now() - day * days);
        origin.push("app", "v1", &images[0], Way::Put).await?;
        proxy.now(aged(4));
        ensure!(client.manifest("hub/app", "v1").await?.expect(&[200])?.body == images[0].manifest);
        pull(&client, "hub/app", &images[0]).await?;

        // A tag that has moved to a new image stays where it was.
        proxy.now(aged(2));
        origin.push("app", "v1", &images[1], Way::Put).await?;
        until_ok(SOON, "the new image is known", async || {
            let held = client.manifest("hub/app", "v1").await?.expect(&[200])?;
            ensure!(held.body == images[0].manifest, "it is served");
            let warning = held.header("warning").context("no warning")?;
            ensure!(
                warning.contains("has only been at hub.example for 2d") && warning.contains("min_age is 3d"),
                "{warning}"
            );
            Ok(())
        })
        .await?;
        let refused = client.manifest("hub/app", &images[1].digest).await?;
        is_error(&refused, &[403], &["DENIED"])?;
        origin.push("app", "v2", &images[1], Way::Put).await?;
        is_error(&client.manifest("hub/app", "v2").await?, &[403], &["DENIED"])?;

        // Without a date from the registry, its first sighting counts.
        proxy.now(Behaviour::Forwards);
        is_error(&client.manifest("hub/app", &images[1].digest).await?, &[403], &["DENIED"])?;
        origin.push("app", "v3", &images[2], Way::Put).await?;
        let unknown = client.manifest("hub/app", "v3").await?;
        is_error(&unknown, &[403], &["DENIED"])?;
        ensure!(unknown.text().contains("was first seen"), "{}", unknown.text());
        let config = Bytes::from(
            json!({"created": "2020-01-02T03:04:05.678+02:00", "rootfs": {"diff_ids": ["one"]}}).to_string(),
        );
        let dated = Image::of(config, vec![images[2].blobs[1].clone()]);
        origin.push("app", "v4", &dated, Way::Put).await?;
        client.manifest("hub/app", "v4").await?.expect(&[403])?;
        client.apply(&document.replace("min_age", "age_from: image, min_age")).await?;
        client.manifest("hub/app", "v4").await?.expect(&[200])?;
        // An index also lists how an image was built, which has no date.
        let mut index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [
            descriptor(OCI_MANIFEST, &images[2].manifest), descriptor(OCI_MANIFEST, &dated.manifest)]});
        index["manifests"][0]["platform"] = json!({"os": "unknown", "architecture": "unknown"});
        origin.put_manifest("app", "v5", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/app", "v5").await?.expect(&[200])?;
        // An image that lies too deep to be found has no date either.
        let mut index = push_index_of(origin, "app", "shallow", &[(&dated.digest, "")]).await?;
        for _ in 0..21 {
            index = push_index_of(origin, "app", "deep", &[(&index, "")]).await?;
        }
        is_error(&client.manifest("hub/app", "deep").await?, &[403], &["DENIED"])?;
        Ok(())
    })
}

#[test]
fn policies_know_images_that_nobody_has_pulled() -> Result<()> {
    block_on(async {
        let upstream = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let cluster = Cluster::start(Options { webhooks: true, ..Options::default() }).await?;
        let test = async {
            let policy = "---\nkind: policy\nname: known\nmode: enforce\ndefault: approve\nrules:\n\
                          - {name: known, images: ['hub.example/**'], verb: {require: {exists: true}}}\n";
            cluster.client().apply(&(settings(&upstream.node(0).url, "") + policy)).await?;
            let image = Image::random(&mut rand::rng(), &[20_000]);
            upstream.client().push("app", "v1", &image, Way::Put).await?;
            let api_server = cluster.api_server()?;
            let text = "hub.example/app:v1";
            let pinned = api_server.call(Hook::Mutate, &pod("prod", &[text])).await?;
            let value = json!(format!("{text}@{}", image.digest));
            ensure!(pinned.patch.as_ref().is_some_and(|patch| patch[0]["value"] == value), "{:?}", pinned.patch);
            let allowed = api_server.call(Hook::Validate, &pod("prod", &[text])).await?;
            ensure!(allowed.allowed, "{}", allowed.message);
            let denied = api_server.call(Hook::Validate, &pod("prod", &["hub.example/app:none"])).await?;
            ensure!(!denied.allowed, "an image that the upstream does not have");
            Ok(())
        };
        let result = test.await;
        upstream.judged(cluster.judged(result))
    })
}
