//! Backups of a cache, which only holds the parts of images that were pulled.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::fixture::{on_own_cluster, stored};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, add, command, flotilla, is_error, push_small, succeeds, want};
use crate::old_data::on_old_data;
use crate::signatures::POLICIES;
use crate::stand_in::{Proxy, on_registries_with, status};
use crate::upstreams::{pull, settings};

fn single() -> Options {
    Options { nodes: 1, webhooks: true, ..Options::default() }
}

fn index_of(media_type: &str, children: &[&Bytes]) -> Bytes {
    let children: Vec<_> = children.iter().map(|child| descriptor(media_type, child)).collect();
    json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": children}).to_string().into()
}

fn file_of(archive: &str, content: &[u8]) -> PathBuf {
    Path::new(archive).join("blobs").join(sha256(content).replace(':', "/"))
}

/// A cache with a partly pulled and signed `hub/app:multi`, only the manifest of `hub/app:asked`, and `hub/own:v1`, which was
/// pushed before there was an upstream.
struct Cache<'a> {
    origin: Client,
    proxy: &'a Proxy,
    cluster: &'a Cluster,
    archive: &'a str,
    pulled: Image,
    asked: Image,
    own: Image,
}

fn on_cache(test: impl AsyncFnOnce(&Cache<'_>) -> Result<()>) -> Result<()> {
    on_registries_with(single(), async |origin, proxy, cluster| {
        let origin = origin.client();
        let client = cluster.client();
        let key = Key::new()?;
        let (own, _) = push_small(cluster, "hub/own", "v1").await?;
        client.apply(&format!("{}---\n{}---{POLICIES}", settings(&proxy.url, ""), key.signer("release"))).await?;
        let [pulled, other, asked] = [(); 3].map(|()| Image::random(&mut rand::rng(), &[600_000]));
        for (tag, image) in [("amd64", &pulled), ("arm64", &other), ("asked", &asked)] {
            origin.push("app", tag, image, Way::Put).await?;
        }
        let inner = index_of(OCI_MANIFEST, &[&pulled.manifest, &other.manifest]);
        let outer = index_of(OCI_INDEX, &[&inner]);
        for (tag, index) in [("multi", &inner), ("nested", &outer)] {
            origin.put_manifest("app", tag, OCI_INDEX, index.clone()).await?.expect(&[201])?;
        }
        key.sign(&origin, "app", &sha256(&inner)).await?;
        for tag in ["multi", "nested", "asked"] {
            client.manifest("hub/app", tag).await?.expect(&[200])?;
        }
        pull(&client, "hub/app", &pulled).await?;
        for blob in [&pulled.blobs[0][..], &pulled.blobs[1], b"{}"] {
            has_stored(&client, blob).await?;
        }
        let folder = tempfile::tempdir()?;
        let archive = folder.path().to_str().context("a path")?;
        test(&Cache { origin, proxy, cluster, archive, pulled, asked, own }).await
    })
}

/// A client has a blob before the cache has stored it.
async fn has_stored(client: &Client, blob: &[u8]) -> Result<()> {
    until_ok(SOON, "the blob is stored", async || {
        ensure!(client.get("/api/v1/images").await?.text().contains(&sha256(blob)));
        Ok(())
    })
    .await
}

impl Cache<'_> {
    /// Checks that the image is admitted and pulled while the upstream is away.
    async fn is_served_by(&self, cluster: &Cluster, client: &Client) -> Result<()> {
        self.proxy.now(|_| status(503));
        for tag in ["multi", "nested"] {
            client.manifest("hub/app", tag).await?.expect(&[200])?;
        }
        pull(client, "hub/app", &self.pulled).await?;
        let key = client.get("/api/v1/admission/key").await?.json();
        let mut api_server = cluster.api_server()?;
        if let Some(key) = key["key"].as_str() {
            api_server = api_server.with_key(key);
        }
        let verdict = api_server.admit("signed", "hub.example/app:multi").await?;
        ensure!(verdict.allowed, "{}", verdict.message);
        Ok(())
    }

    /// Checks that a new image evicts the restored one, but not the one that was pushed.
    async fn is_evicted_by(&self, client: &Client) -> Result<()> {
        self.proxy.now(|_| None);
        client.apply("kind: retention\nquotas: [{repositories: hub/**, limit: 1MiB}]").await?;
        let new = Image::random(&mut rand::rng(), &[600_000]);
        self.origin.push("new", "v1", &new, Way::Put).await?;
        until_ok(SOON, "the restored image makes room", async || {
            pull(client, "hub/new", &new).await?;
            ensure!(!client.get("/api/v1/images").await?.text().contains(&self.pulled.digest));
            Ok(())
        })
        .await?;
        pull(client, "hub/own", &self.own).await
    }

    /// Makes the archive look as if release 0.12 had written it.
    fn forget_gaps(&self) -> Result<()> {
        let exports = std::fs::read_dir(Path::new(self.archive).join("exports"))?.flatten().map(|file| file.path());
        for file in exports.chain([Path::new(self.archive).join("index.json")]) {
            let mut index: Value = serde_json::from_slice(&std::fs::read(&file)?)?;
            for name in ["flotilla.lost", "flotilla.checksum"] {
                index["annotations"].as_object_mut().context("annotations")?.remove(name);
            }
            for entry in index["manifests"].as_array_mut().context("manifests")? {
                if let Some(annotations) = entry.get_mut("annotations").and_then(Value::as_object_mut) {
                    annotations.retain(|name, _| !["flotilla.absent", "flotilla.fetched"].contains(&name.as_str()));
                }
            }
            std::fs::write(file, index.to_string())?;
        }
        // The config of the signature.
        Ok(std::fs::remove_file(file_of(self.archive, b"{}"))?)
    }

    async fn verify(&self) -> Result<(bool, String)> {
        flotilla(&["export", "verify", self.archive]).await
    }
}

#[test]
fn a_cache_is_restored_as_it_was_but_only_by_an_administrator() -> Result<()> {
    on_cache(async |cache| {
        succeeds(cache.cluster, &["export", "--everything", cache.archive]).await?;
        let (done, said) = cache.verify().await?;
        ensure!(done && !said.contains("warning"), "{said}");
        on_own_cluster(Options { auth: true, ..single() }, async |target| {
            let root = add(target, &["user", "add", "root", "--admin"]).await?;
            let writer = add(target, &["user", "add", "writer"]).await?;
            let client = target.client().logged_in("root", &root);
            client.apply("kind: access\nrules: [{who: ['user:writer'], may: push, repositories: ['**']}]").await?;
            let root_login = format!("root:{root}");
            let writer_login = format!("writer:{writer}");
            let writer = target.client().logged_in("writer", &writer);
            let partial = index_of(OCI_MANIFEST, &[&cache.asked.manifest]);
            let path = "/v2/app/manifests/v1?restore=true&partial=true";
            let refusal = want(&writer, Method::PUT, path, &[("content-type", OCI_INDEX)], partial, &[400]).await?;
            is_error(&refusal, &[400], &["MANIFEST_BLOB_UNKNOWN"])?;

            let import = ["import", "--everything", cache.archive, "--user", &root_login];
            let before = stored(&cache.cluster.client()).await?;
            // The second time, the repositories belong to the upstream.
            for _ in 0..2 {
                succeeds(target, &import).await?;
                let after = stored(&client).await?;
                ensure!(before == after, "{before:#?}\n{after:#?}");
                let said = succeeds(target, &import).await?;
                ensure!(said.contains("Imported 0 manifests; changed 0 tags"), "{said}");
                client.delete("/api/v1/repositories/hub/app").await?.expect(&[200])?;
            }
            let (done, said) = command(target, &["import", cache.archive, "--user", &writer_login]).await?;
            ensure!(!done && said.contains("holds images of hub.example"), "{said}");
            let change = json!({"changes": [{"repository": "hub/own", "tag": "v2", "digest": cache.own.digest}]});
            want(&writer, Method::POST, "/api/v1/transactions?restore=true", &[], change.to_string(), &[403]).await?;

            succeeds(target, &import).await?;
            cache.is_served_by(target, &client).await?;
            cache.is_evicted_by(&client).await
        })
        .await
    })
}

#[test]
fn a_backup_that_does_not_record_what_the_cache_held_is_restored() -> Result<()> {
    on_cache(async |cache| {
        succeeds(cache.cluster, &["export", "--everything", cache.archive]).await?;
        cache.forget_gaps()?;
        let (done, said) = cache.verify().await?;
        ensure!(done && said.contains("lack blobs of 1 image") && said.contains(&cache.asked.digest), "{said}");
        on_own_cluster(single(), async |target| {
            for _ in 0..2 {
                succeeds(target, &["import", "--everything", cache.archive]).await?;
            }
            cache.is_served_by(target, &target.client()).await?;
            // Its signature has no config.
            let folder = tempfile::tempdir()?;
            let next = folder.path().to_str().context("a path")?;
            succeeds(target, &["export", next]).await?;
            let (done, said) = flotilla(&["export", "verify", next]).await?;
            ensure!(done, "{said}");
            cache.is_evicted_by(&target.client()).await
        })
        .await
    })
}

#[test]
#[ignore = "slow"]
fn a_cache_that_an_old_release_has_filled_can_be_evicted_after_its_restore() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let archive = folder.path().to_str().context("a path")?;
    on_old_data("d6a7ecc", "stopped", Options::default(), async |cluster| {
        succeeds(cluster, &["export", "--everything", archive]).await.map(drop)
    })?;
    on_registries_with(single(), async |origin, proxy, target| {
        let client = target.client();
        succeeds(target, &["import", "--everything", archive]).await?;
        let has_old_image = async || {
            let images = stored(&client).await?;
            anyhow::Ok(images.iter().any(|row| row.contains("hub/app") && row.contains(OCI_MANIFEST)))
        };
        ensure!(has_old_image().await?, "the cache was not restored");
        client.apply(&settings(&proxy.url, "")).await?;
        client.apply("kind: retention\nquotas: [{repositories: hub/**, limit: 1MiB}]").await?;
        let new = Image::random(&mut rand::rng(), &[600_000]);
        origin.client().push("new", "v1", &new, Way::Put).await?;
        until_ok(SOON, "the restored image makes room", async || {
            pull(&client, "hub/new", &new).await?;
            ensure!(!has_old_image().await?);
            Ok(())
        })
        .await
    })
}

#[test]
fn what_a_backup_of_a_cache_has_lost_is_reported() -> Result<()> {
    on_cache(async |cache| {
        succeeds(cache.cluster, &["export", cache.archive]).await?;
        let layer = &cache.pulled.blobs[1];
        std::fs::remove_file(file_of(cache.archive, layer))?;
        let (done, said) = cache.verify().await?;
        ensure!(!done && said.contains("1 missing") && said.contains(&sha256(layer)), "{said}");
        on_own_cluster(single(), async |target| {
            let (done, said) = command(target, &["import", cache.archive]).await?;
            ensure!(!done && said.contains(&sha256(layer)), "{said}");
            target.client().manifest("hub/app", "multi").await?.expect(&[404])?;
            target.client().delete("/api/v1/repositories/hub/app").await?.expect(&[200])?;
            // A cache accepts any manifest.
            target.client().apply(&settings(&cache.proxy.url, "")).await?;
            let (done, said) = command(target, &["import", cache.archive]).await?;
            ensure!(!done && said.contains("is incomplete") && said.contains(&sha256(layer)), "{said}");
            Ok(())
        })
        .await
    })
}

#[test]
fn a_site_gets_the_layers_that_the_cache_has_fetched_since() -> Result<()> {
    on_cache(async |cache| {
        let client = cache.cluster.client();
        succeeds(cache.cluster, &["export", cache.archive]).await?;
        let revision = client.get("/api/v1/images").await?.json()["revision"].to_string();
        pull(&client, "hub/app", &cache.asked).await?;
        for blob in &cache.asked.blobs {
            has_stored(&client, blob).await?;
        }
        let folder = tempfile::tempdir()?;
        let later = folder.path().to_str().context("a path")?;
        succeeds(cache.cluster, &["export", "--after", &revision, later]).await?;
        on_own_cluster(single(), async |site| {
            for archive in [cache.archive, later] {
                succeeds(site, &["import", archive]).await?;
            }
            pull(&site.client(), "hub/app", &cache.asked).await
        })
        .await
    })
}

#[test]
fn an_import_leaves_a_tag_that_has_followed_its_upstream() -> Result<()> {
    on_cache(async |cache| {
        succeeds(cache.cluster, &["export", cache.archive]).await?;
        let client = cache.cluster.client();
        let next = Image::random(&mut rand::rng(), &[2_000]);
        cache.origin.push("app", "asked", &next, Way::Put).await?;
        let has_moved = async || {
            ensure!(client.manifest("hub/app", "asked").await?.body == next.manifest);
            Ok(())
        };
        until_ok(SOON, "the tag moves", has_moved).await?;
        cache.proxy.now(|_| status(503));
        succeeds(cache.cluster, &["import", cache.archive]).await?;
        has_moved().await?;

        // Without an upstream, only an import can move it.
        let folder = tempfile::tempdir()?;
        let later = folder.path().to_str().context("a path")?;
        succeeds(cache.cluster, &["export", later]).await?;
        on_own_cluster(single(), async |site| {
            succeeds(site, &["import", cache.archive]).await?;
            let (done, said) = command(site, &["import", later]).await?;
            ensure!(!done && said.contains("hub/app:asked points at") && said.contains("--overwrite"), "{said}");
            Ok(())
        })
        .await
    })
}
