//! A cache that has reached its quota makes room for new images.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Method, Reply, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::proxy::Behaviour;
use super::{pull, settings, with_upstream};
use crate::fixture::{SOON, has, is_error, want};
use crate::stand_in::{on_registries_with, status};

#[test]
#[ignore = "slow"]
fn images_that_were_pulled_longest_ago_make_room_for_others() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let quota = "---\nkind: retention\nquotas: [{repositories: 'hub/**', limit: 10MB}]\n";
        let fixed = "immutable_tags: [{name: fixed, repositories: hub/app, tags: v0}]\n";
        let client = cluster.client();
        // What somebody pushed before the repository belonged to an upstream is not deleted.
        client.apply("kind: settings\n").await?;
        let own = client.push("hub/own", "v1", &Image::random(&mut rand::rng(), &[100_000]), Way::Put).await?;
        client.apply(&(settings(&proxy.url, fixed) + quota)).await?;
        let images: Vec<_> = (0..8).map(|_| Image::random(&mut rand::rng(), &[2_000, 3_000_000])).collect();
        let has = async |number: usize| {
            let list = client.get("/v2/hub/app/tags/list?stored=true").await?.expect(&[200])?;
            Ok::<_, anyhow::Error>(list.text().contains(&format!("\"v{number}\"")))
        };
        for (number, image) in images.iter().enumerate() {
            origin.push("app", &format!("v{number}"), image, Way::Put).await?;
            client.manifest("hub/app", &format!("v{number}")).await?.expect(&[200])?;
            pull(&client, "hub/app", image).await?;
            until_ok(SOON, "the image is kept", async || {
                let sizes = client.get("/api/v1/repositories").await?.expect(&[200])?.json();
                let bytes = sizes["repositories"][0]["bytes"].as_u64().context("a size")?;
                ensure!(bytes <= 10_000_000, "{bytes} bytes");
                ensure!(bytes >= 3_000_000 * (number as u64 + 1).min(3), "only {bytes} bytes");
                Ok(())
            })
            .await?;
        }
        ensure!(has(7).await? && has(6).await? && has(0).await?, "the newest or the immutable one is gone");
        ensure!(!has(1).await? && !has(4).await?, "nothing made room");
        client.verify(&own).await?;
        // Nothing makes room for an image that only claims to be large.
        let claims = json!({"schemaVersion": 2, "mediaType": OCI_MANIFEST, "config": descriptor("x/y", b"{}"),
            "layers": [{"mediaType": "x/y", "digest": sha256(b"small"), "size": 9_900_000}]});
        origin.push_blob("app", &Bytes::from_static(b"{}"), Way::Put).await?.expect(&[201])?;
        origin.push_blob("app", &Bytes::from_static(b"small"), Way::Put).await?.expect(&[201])?;
        origin.put_manifest("app", "claims", OCI_MANIFEST, claims.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/app", "claims").await?.expect(&[200])?;
        ensure!(has(7).await? && has(6).await?, "an image made room for nothing");
        // What is larger than the quota is passed on, and so are blobs that no image here needs.
        let large = Image::random(&mut rand::rng(), &[4_000_000; 3]);
        origin.push("app", "large", &large, Way::Put).await?;
        client.manifest("hub/app", "large").await?.expect(&[200])?;
        pull(&client, "hub/app", &large).await?;
        for _ in 0..4 {
            let image = Image::random(&mut rand::rng(), &[3_000_000]);
            origin.push("app", "blob", &image, Way::Put).await?;
            let path = format!("/v2/hub/app/blobs/{}", sha256(&image.blobs[1]));
            has_length(&client.head(&path).await?.expect(&[200])?, 3_000_000)?;
            ensure!(client.get(&path).await?.expect(&[200])?.body == image.blobs[1]);
        }
        ensure!(has(7).await? && has(6).await?, "an image made room in vain");
        // Whatever is gone can be pulled again.
        pull(&client, "hub/app", &images[1]).await?;
        // Nothing is left on the disks.
        until_ok(SOON, "the files are deleted", async || {
            for node in cluster.nodes() {
                let file = node.blob_file(&sha256(&images[4].blobs[2]));
                ensure!(!file.exists(), "{}", file.display());
            }
            Ok(())
        })
        .await
    })
}

fn has_length(reply: &Reply, bytes: u64) -> Result<()> {
    has(reply, "content-length", &bytes.to_string())
}

/// A narrow quota makes room below itself, and an immutable tag keeps the image of each platform.
#[test]
#[ignore = "slow"]
fn only_images_below_the_quota_that_is_reached_make_room() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let quotas = "---\nkind: retention\nquotas:\n- {repositories: 'hub/**', limit: 10MB}\n- {repositories: 'hub/small/**', limit: 4MB}\n";
        let fixed = "immutable_tags: [{name: fixed, repositories: 'hub/**', tags: 'pin*'}]\n";
        let client = cluster.client();
        client.apply(&(settings(&proxy.url, fixed) + quotas)).await?;
        let pulled = async |repository: &str, tag: &str| {
            let image = Image::random(&mut rand::rng(), &[1_500_000]);
            origin.push(repository, tag, &image, Way::Put).await?;
            let repository = format!("hub/{repository}");
            client.manifest(&repository, tag).await?.expect(&[200])?;
            pull(&client, &repository, &image).await?;
            until_ok(SOON, "the image is kept", async || {
                let tags = client.get(&format!("/v2/{repository}/tags/list?stored=true")).await?.expect(&[200])?;
                ensure!(tags.text().contains(&format!("\"{tag}\"")), "{}", tags.text());
                Ok(())
            })
            .await?;
            Ok::<_, anyhow::Error>(image)
        };
        // A tag that somebody set keeps its image. That is only possible while the settings do not have the upstream.
        let chosen = pulled("small/app", "chosen").await?;
        let change = json!({"changes": [{"repository": "hub/small/app", "tag": "mine", "digest": chosen.digest}]});
        let set = async |status| {
            want(&client, Method::POST, "/api/v1/transactions", &[], change.to_string(), &[status]).await
        };
        is_error(&set(403).await?, &[403], &["DENIED"])?;
        client.apply("kind: settings\n").await?;
        until_ok(SOON, "the settings are in force", async || set(200).await).await?;
        client.apply(&settings(&proxy.url, fixed)).await?;

        let platform = pulled("wide/pinned", "v1").await?;
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
            "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
        origin.put_manifest("wide/pinned", "pin1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        client.manifest("hub/wide/pinned", "pin1").await?.expect(&[200])?;
        for number in 0..3 {
            pulled("wide/app", &format!("v{number}")).await?;
        }
        for number in 0..5 {
            pulled("small/app", &format!("v{number}")).await?;
        }
        let tags = client.get("/v2/hub/wide/app/tags/list?stored=true").await?.expect(&[200])?.json();
        ensure!(tags["tags"].as_array().is_some_and(|tags| tags.len() == 3), "{tags}");
        for number in 3..9 {
            pulled("wide/app", &format!("v{number}")).await?;
        }
        proxy.now(Behaviour::Refuses(500));
        client.manifest("hub/wide/pinned", "pin1").await?.expect(&[200])?;
        client.manifest("hub/small/app", "mine").await?.expect(&[200])?;
        pull(&client, "hub/small/app", &chosen).await?;
        pull(&client, "hub/wide/pinned", &platform).await
    })
}

#[test]
fn a_signed_image_is_admitted_right_after_its_eviction() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let there = origin.client();
        let client = cluster.client();
        let key = Key::new()?;
        let [signed, other] = [(); 2].map(|()| Image::random(&mut rand::rng(), &[600_000]));
        there.push("app", "signed", &signed, Way::Put).await?;
        there.push("app", "other", &other, Way::Put).await?;
        key.sign(&there, "app", &signed.digest).await?;
        client.apply(&settings(&proxy.url, "").replace("fresh_for: 1s", "fresh_for: 1h")).await?;
        client.apply("{kind: retention, quotas: [{repositories: 'hub/**', limit: 1MB}]}").await?;
        client.apply(&key.signer("a")).await?;
        let rules = "rules: [{images: ['**'], verb: {require: {signed: [a]}}}]";
        client.apply(&format!("{{kind: policy, name: p, mode: enforce, default: approve, {rules}}}")).await?;
        let api_server = cluster.api_server()?;
        let review = async || api_server.admit("any", "hub.example/app:signed").await;

        let verdict = review().await?;
        ensure!(verdict.allowed, "{}", verdict.message);
        pull(&client, "hub/app", &signed).await?;
        until_ok(SOON, "the signed image is evicted", async || {
            client.manifest("hub/app", "other").await?.expect(&[200])?;
            pull(&client, "hub/app", &other).await?;
            let stored = client.get("/v2/hub/app/tags/list?stored=true").await?.expect(&[200])?.text();
            ensure!(!stored.contains("signed"), "{stored}");
            Ok(())
        })
        .await?;
        let verdict = review().await?;
        ensure!(verdict.allowed, "{}", verdict.message);
        Ok(())
    })
}

#[test]
fn a_signature_in_the_cached_repository_of_a_signer_comes_with_its_image_and_stays_with_it() -> Result<()> {
    on_registries_with(Options { nodes: 1, webhooks: true, ..Options::default() }, async |origin, proxy, cluster| {
        let there = origin.client();
        let client = cluster.client();
        let key = Key::new()?;
        let signed = Image::random(&mut rand::rng(), &[20_000]);
        there.push("web", "v1", &signed, Way::Put).await?;
        key.sign(&there, "sigs", &signed.digest).await?;
        // This tag keeps the image, but not its signature.
        let immutable = "immutable_tags: [{name: fixed, repositories: hub/web, tags: 'v*'}]\n";
        client.apply(&settings(&proxy.url, immutable).replace("fresh_for: 1s", "fresh_for: 1h")).await?;
        client.apply("{kind: retention, quotas: [{repositories: 'hub/**', limit: 1MB}]}").await?;
        client.apply(&format!("{}repository: hub/sigs\n", key.signer("a"))).await?;
        let rules = "rules: [{images: ['**'], verb: {require: {signed: [a]}}}]";
        client.apply(&format!("{{kind: policy, name: p, mode: enforce, default: approve, {rules}}}")).await?;

        client.manifest("hub/web", "v1").await?.expect(&[200])?;
        pull(&client, "hub/web", &signed).await?;
        until_ok(SOON, "the pull has fetched the signature", async || {
            let catalog = client.get("/v2/_catalog").await?.text();
            ensure!(catalog.contains("hub/sigs"), "{catalog}");
            Ok(())
        })
        .await?;
        let api_server = cluster.api_server()?;
        let review = async || api_server.admit("any", "hub.example/web:v1").await;
        ensure!(review().await?.allowed);

        for tag in ["first", "second"] {
            let large = Image::random(&mut rand::rng(), &[600_000]);
            there.push("large", tag, &large, Way::Put).await?;
            until_ok(SOON, "it is the only large image", async || {
                client.manifest("hub/large", tag).await?.expect(&[200])?;
                pull(&client, "hub/large", &large).await?;
                let stored = client.get("/v2/hub/large/tags/list?stored=true").await?.expect(&[200])?.json();
                ensure!(stored["tags"] == json!([tag]), "{stored}");
                Ok(())
            })
            .await?;
        }
        proxy.now(|_| status(503));
        let verdict = review().await?;
        ensure!(verdict.allowed, "{}", verdict.message);
        Ok(())
    })
}
