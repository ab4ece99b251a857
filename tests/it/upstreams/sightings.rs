//! `min_age` for images without a date that can be believed.

use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::image::{Image, OCI_INDEX, OCI_LAYER, OCI_MANIFEST};
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::{pull, settings, with_upstream};
use crate::fixture::{SOON, each};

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

#[test]
fn an_index_of_old_images_does_not_let_an_entry_without_a_date_through() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let old = created("2020-01-01T00:00:00Z");
        let disguised = created("");
        let mut entries = Vec::new();
        for image in [&disguised, &old] {
            origin.push("app", &image.digest, image, Way::Put).await?;
            let platform = json!({"os": "linux", "architecture": "amd64"});
            let size = image.manifest.len();
            entries
                .push(json!({"mediaType": OCI_MANIFEST, "digest": image.digest, "size": size, "platform": platform}));
        }
        entries[0]["annotations"] =
            json!({"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": old.digest});
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries});
        origin.put_manifest("app", "v1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;

        let client = cluster.client();
        client.apply(&settings(&proxy.url, "").replace("fresh_for: 1s", "min_age: 7d, age_from: image")).await?;
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        pull(&client, "hub/app", &old).await?;
        let said = client.manifest("hub/app", &disguised.digest).await?.expect(&[403])?.text();
        ensure!(said.contains("was first seen"), "{said}");
        Ok(())
    })
}
