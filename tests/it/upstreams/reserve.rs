//! A cache without a quota makes room before pushes would fail.

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::{pull, settings};
use crate::fixture::{SOON, has_file, push_index_of, tags_in, want};
use crate::stand_in::{on_registries, on_registries_with, status};

/// Four images of this size fill 80 % of the limit.
const IMAGE_BYTES: usize = 1_000_000;

async fn cached_tags(client: &Client) -> Result<Vec<String>> {
    tags_in(&client.get("/v2/hub/app/tags/list?stored=true").await?.expect(&[200])?)
}

async fn fill(origin: &Cluster, cluster: &Cluster) -> Result<Vec<Image>> {
    let mut images = Vec::new();
    for tag in ["v0", "v1", "v2", "v3"] {
        let image = Image::random(&mut rand::rng(), &[IMAGE_BYTES]);
        origin.client().push("app", tag, &image, Way::Put).await?;
        cluster.client().manifest("hub/app", tag).await?.expect(&[200])?;
        pull(&cluster.client(), "hub/app", &image).await?;
        has_file(cluster.node(0), &sha256(&image.blobs[1])).await?;
        images.push(image);
    }
    Ok(images)
}

#[test]
fn pushes_displace_what_the_upstream_still_has_unless_it_is_down() -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--storage-limit", "5MB"]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        let images = fill(origin, cluster).await?;
        origin.client().delete(&format!("/v2/app/manifests/{}", images[0].digest)).await?.expect(&[202])?;

        proxy.now(|_| status(503));
        let own = Image::random(&mut rand::rng(), &[2 * IMAGE_BYTES]);
        ensure!(client.push("own", "v1", &own, Way::Put).await.is_err(), "there was no room");
        ensure!(cached_tags(&client).await? == ["v0", "v1", "v2", "v3"], "images were evicted during the outage");

        proxy.now(|_| None);
        let pushed =
            until_ok(SOON, "there is room", async || Ok(client.push("own", "v1", &own, Way::Put).await?)).await?;
        client.verify(&pushed).await?;
        let left = cached_tags(&client).await?;
        ensure!(left.contains(&"v0".to_owned()) && !left.contains(&"v1".to_owned()), "{left:?}");
        pull(&client, "hub/app", &images[0]).await
    })
}

#[test]
fn nothing_is_evicted_while_a_restore_keeps_the_files_from_being_deleted() -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--storage-limit", "5MB"]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        fill(origin, cluster).await?;
        let backup = json!({"branch": "x", "revision": 1});
        let start =
            json!({"backup": backup, "made_ms": 1, "key": sha256(b"key"), "is_forced": true, "is_rehearsal": false});
        want(&client, Method::POST, "/api/v1/restore", &[], start.to_string(), &[200]).await?;

        let own = Image::random(&mut rand::rng(), &[2 * IMAGE_BYTES]);
        ensure!(client.push("own", "v1", &own, Way::Put).await.is_err(), "there was no room");
        ensure!(cached_tags(&client).await? == ["v0", "v1", "v2", "v3"], "images were evicted in vain");

        client.delete("/api/v1/restore").await?.expect(&[204])?;
        until_ok(SOON, "there is room", async || Ok(client.push("own", "v1", &own, Way::Put).await?)).await.map(drop)
    })
}

#[test]
fn the_platform_of_an_index_that_the_upstream_lacks_is_spared() -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--storage-limit", "5MB"]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        let images = fill(origin, cluster).await?;
        let index = push_index_of(&origin.client(), "app", "all", &[(&images[0].digest, "amd64")]).await?;
        client.manifest("hub/app", "all").await?.expect(&[200])?;
        origin.client().delete(&format!("/v2/app/manifests/{index}")).await?.expect(&[202])?;
        client.push("own", "v1", &Image::random(&mut rand::rng(), &[7 * IMAGE_BYTES / 2]), Way::Put).await?;
        ensure!(cached_tags(&client).await? == ["all", "v0"]);
        Ok(())
    })
}

#[test]
fn a_push_displaces_cached_images_from_a_quota_that_they_share() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let client = cluster.client();
        let quota = "---\nkind: retention\nquotas: [{path: hub, limit: 5MB}]\n";
        client.apply(&(settings(&proxy.url, "") + quota)).await?;
        fill(origin, cluster).await?;
        for (number, tag) in ["a", "b"].into_iter().enumerate() {
            client.push("hub", tag, &Image::random(&mut rand::rng(), &[2 * IMAGE_BYTES]), Way::number(number)).await?;
        }
        let too_much = client.push("hub", "c", &Image::random(&mut rand::rng(), &[2 * IMAGE_BYTES]), Way::Put).await;
        ensure!(too_much.is_err_and(|error| error.status() == Some(403)));
        Ok(())
    })
}

#[test]
fn no_push_fails_while_pulls_keep_filling_the_cache() -> Result<()> {
    let options = Options { nodes: 1, ..Options::with_args(["--storage-limit", "5MB"]) };
    on_registries_with(options, async |origin, proxy, cluster| {
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "")).await?;
        for number in 0..10 {
            let image = Image::random(&mut rand::rng(), &[IMAGE_BYTES]);
            let tag = format!("v{number}");
            origin.client().push("app", &tag, &image, Way::Put).await?;
            client.manifest("hub/app", &tag).await?.expect(&[200])?;
            pull(&client, "hub/app", &image).await?;
            let own = Image::random(&mut rand::rng(), &[IMAGE_BYTES / 4]);
            client.push("own", &tag, &own, Way::number(number)).await?;
        }
        Ok(())
    })
}
