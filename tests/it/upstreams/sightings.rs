//! `min_age` for images without a date that can be believed.

use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::image::{Image, OCI_INDEX, OCI_LAYER, OCI_MANIFEST, sha256};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use super::{pull, settings, with_upstream};
use crate::fixture::{SOON, each};
use crate::stand_in::{on_registries, status};

fn created(date: &str) -> Image {
    Image::of(json!({"created": date, "rootfs": {"diff_ids": ["one"]}}).to_string().into(), vec!["layer".into()])
}

#[test]
fn they_wait_from_their_first_sighting_unless_they_are_released() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let client = cluster.client();
        let set = async |fields: &str| client.apply(&settings(&proxy.url, "").replace("fresh_for: 1s", fields)).await;
        let is_held = async |image: &Image| {
            origin.push("app", &image.digest, image, Way::Put).await?;
            let said = client.manifest("hub/app", &image.digest).await?.expect(&[403])?.text();
            ensure!(said.contains("was first seen"), "{said}");
            Ok(())
        };
        let cached = created("1980-01-01T00:00:01Z");
        origin.push("app", "cached", &cached, Way::Put).await?;
        pull(&client, "hub/app", &cached).await?;

        set("min_age: 7d").await?;
        client.manifest("hub/app", "cached").await?.expect(&[200])?;
        let images = ["1970-01-01T00:00:00Z", "0001-01-01T00:00:00Z", "2999-01-01T00:00:00Z", ""].map(created);
        for image in &images {
            is_held(image).await?;
        }
        set(&format!("min_age: 7d, age_from: first-seen, released: ['{}']", images[0].digest)).await?;
        is_held(&created("2020-01-01T00:00:00Z")).await?;
        pull(&client, "hub/app", &images[0]).await?;

        let database = Image::of("{}".into(), vec!["database".into()]);
        is_held(&database).await?;
        let manifest = String::from_utf8_lossy(&database.manifest)
            .replace(OCI_LAYER, "application/vnd.aquasec.trivy.db.layer.v1.tar+gzip");
        origin.put_manifest("app", "2", OCI_MANIFEST, manifest.into()).await?.expect(&[201])?;
        client.manifest("hub/app", "2").await?.expect(&[200])?;

        set("min_age: 1s").await?;
        until_ok(SOON, "it is old enough", async || pull(&client, "hub/app", &images[3]).await).await?;
        // These were seen even earlier, whichever node is asked now.
        for (client, image) in each(cluster).iter().zip(&images) {
            pull(client, "hub/app", image).await?;
        }
        Ok(())
    })
}

/// An entry of an index, for a platform with this operating system.
fn entry(image: &Image, os: &str) -> Value {
    let platform = json!({"os": os, "architecture": "amd64"});
    json!({"mediaType": OCI_MANIFEST, "digest": image.digest, "size": image.manifest.len(), "platform": platform})
}

/// A runtime would get a refused platform from the origin, so the index itself must be held back.
#[test]
fn old_platforms_do_not_let_an_index_with_a_new_one_through() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let old = Vec::from_iter((1..=20).map(|day| created(&format!("2020-01-{day:02}T00:00:00Z"))));
        let new = created("");
        for image in old.iter().chain([&new]) {
            origin.push("app", &image.digest, image, Way::Put).await?;
        }
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "").replace("fresh_for", "min_age: 7d, age_from: image, fresh_for")).await?;
        let publish = async |tag: &str, entries: Vec<Value>| {
            let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string();
            origin.put_manifest("app", tag, OCI_INDEX, index.clone().into()).await?.expect(&[201])?;
            anyhow::Ok(sha256(index.as_bytes()))
        };
        let is_held = async |reference: &str| {
            let said = client.manifest("hub/app", reference).await?.expect(&[403])?.text();
            ensure!(said.contains("was first seen"), "{reference}: {said}");
            Ok(())
        };
        let first = entry(&old[0], "linux");

        let mut annotated = entry(&new, "linux");
        annotated["annotations"] =
            json!({"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": old[0].digest});
        publish("annotated", vec![annotated, first.clone()]).await?;
        is_held("annotated").await?;

        publish("long", old.iter().chain([&new]).map(|image| entry(image, "linux")).collect()).await?;
        is_held("long").await?;

        // Go ignores the case of a key, and takes the last value.
        let mut doubled = entry(&new, "unknown");
        doubled["platform"]["oſ"] = json!("linux");
        publish("doubled", vec![doubled, first.clone()]).await?;
        is_held("doubled").await?;

        let hidden = publish("v1", vec![first.clone(), entry(&new, "unknown")]).await?;
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        pull(&client, "hub/app", &old[0]).await?;
        is_held(&new.digest).await?;

        publish("v1", vec![entry(&new, "linux"), first.clone()]).await?;
        until_ok(SOON, "the tag is looked up again", async || {
            let served = client.manifest("hub/app", "v1").await?.expect(&[200])?;
            ensure!(served.header("docker-content-digest") == Some(&hidden), "the hidden platform counts as old");
            ensure!(served.header("warning").is_some_and(|warning| warning.contains("first seen")), "no warning");
            Ok(())
        })
        .await?;

        origin.apply("{kind: settings, missing_content: [{repositories: app, mode: children}]}").await?;
        publish("partial", vec![first, entry(&created("2020-02-01T00:00:00Z"), "linux")]).await?;
        is_held("partial").await
    })
}

#[test]
fn an_old_index_only_waits_while_the_upstream_refuses_a_platform() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let old = created("2020-01-01T00:00:00Z");
        origin.client().push("app", &old.digest, &old, Way::Put).await?;
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [entry(&old, "linux")]});
        origin.client().put_manifest("app", "v1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        let client = cluster.client();
        client.apply(&settings(&proxy.url, "").replace("fresh_for", "min_age: 7d, age_from: image, fresh_for")).await?;

        proxy.now(move |request| if request.path().ends_with(&old.digest) { status(403) } else { None });
        ensure!(client.manifest("hub/app", "v1").await?.expect(&[403])?.text().contains("was first seen"));
        proxy.now(|_| None);
        until_ok(SOON, "the dates are read", async || Ok(client.manifest("hub/app", "v1").await?.expect(&[200])?))
            .await?;
        Ok(())
    })
}
