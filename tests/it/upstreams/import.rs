//! `flotilla import` copies the images of a running registry.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::distribution::{Distribution, HTPASSWD};
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::{script, tools};
use futures::future::try_join_all;
use serde_json::json;

use super::proxy::Behaviour;
use super::{pull, settings, with_upstream};
use crate::fixture::{SOON, block_on, each, flotilla, is_error, want};

#[test]
#[ignore = "slow"]
fn a_running_registry_is_imported() -> Result<()> {
    with_upstream(async |origin, proxy, cluster| {
        let mut images = Vec::new();
        for (repository, tag) in [("team/app", "v1"), ("team/app", "v2"), ("team/web", "v1"), ("other", "v1")] {
            let image = Image::random(&mut rand::rng(), &[3_000, 100_000]);
            images.push(origin.push(repository, tag, &image, Way::Put).await?);
        }
        let sign = async |repository: &str, subject: &Bytes| {
            let mut signature: serde_json::Value = serde_json::from_slice(subject)?;
            signature["subject"] = descriptor(OCI_MANIFEST, subject);
            let signature = Bytes::from(signature.to_string());
            origin
                .put_manifest(repository, &sha256(&signature), OCI_MANIFEST, signature.clone())
                .await?
                .expect(&[201])?;
            Ok::<_, anyhow::Error>(signature)
        };
        // The image of a platform and a signature can be signed as well.
        let platform = Image::random(&mut rand::rng(), &[3_000]);
        origin.push("team/multi", &platform.digest, &platform, Way::Put).await?;
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
            "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
        origin.put_manifest("team/multi", "v1", OCI_INDEX, index.to_string().into()).await?.expect(&[201])?;
        let signature = sign("team/multi", &platform.manifest).await?;
        let signatures = [
            (platform.manifest.clone(), signature.clone()),
            (signature.clone(), sign("team/multi", &signature).await?),
        ];

        let urls = cluster.urls().join(",");
        let import = async |more: &[&str]| flotilla(&[&["import", &*proxy.url, "--url", &urls], more].concat()).await;
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 7 manifests; changed 4 tags."), "{said}");
        let client = cluster.client();
        for pushed in &images[..3] {
            client.verify(pushed).await?;
        }
        client.manifest("other", "v1").await?.expect(&[404])?;
        for (subject, signature) in &signatures {
            let referrers =
                client.get(&format!("/v2/team/multi/referrers/{}", sha256(subject))).await?.expect(&[200])?;
            ensure!(referrers.text().contains(&sha256(signature)), "{}", referrers.text());
        }
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 0 manifests; changed 0 tags."), "{said}");

        // A tag that moved there also moves here, unless it was moved here.
        let newer = Image::random(&mut rand::rng(), &[2_000]);
        let newer = origin.push("team/app", "v2", &newer, Way::Put).await?;
        let (done, said) = import(&["--repository", "team/**"]).await?;
        ensure!(done && said.contains("Imported 1 manifest; changed 1 tag."), "{said}");
        client.verify(&newer).await?;
        let back = json!({"changes": [{"repository": "team/app", "tag": "v2", "digest": images[1].digest}]});
        want(&client, Method::POST, "/api/v1/transactions", &[], back.to_string(), &[200]).await?;
        let (done, said) = import(&["--repository", "team/app"]).await?;
        ensure!(!done && said.contains("team/app:v2 would return to an earlier image"), "{said}");
        let local = Image::random(&mut rand::rng(), &[2_000]);
        client.push("team/web", "v1", &local, Way::Put).await?;
        let (done, said) = import(&["--repository", "team/web"]).await?;
        ensure!(!done && said.contains("team/web:v1 points at") && said.contains("--overwrite"), "{said}");
        proxy.now(Behaviour::Refuses(429));
        let (done, said) = import(&["--repository", "team/web"]).await?;
        ensure!(!done && said.contains("run this again later"), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_docker_registry_with_a_login_is_an_upstream_and_is_imported() -> Result<()> {
    let [program] = tools::find(["docker-registry"])?;
    block_on(async {
        let folder = tempfile::tempdir()?;
        let place = |name: &str| folder.path().join(name);
        let mut origin = Distribution::new(&program, &place("images"))?;
        fs::write(place("htpasswd"), HTPASSWD)?;
        origin.require_login(&place("htpasswd"))?;
        origin.start().await?;
        let image = Image::random(&mut rand::rng(), &[50_000; 12]);
        let pushed = origin.client().logged_in("ci", "secret").push("library/app", "v1", &image, Way::Put).await?;

        let credentials = json!({"auths": {&origin.url: {"username": "ci", "password": "secret"}}}).to_string();
        let wrapper = place("flotilla");
        script::write_wrapper(&wrapper, &format!("env HUB={}", script::quoted(&credentials)))?;
        let cluster = Cluster::start(Options { binary: Some(wrapper), ..Options::default() }).await?;
        let result = async {
            let client = cluster.client();
            let login = |credentials: &str| {
                let settings = settings(&origin.url, "");
                settings.replace("fresh_for", &format!("credentials: '{credentials}', fresh_for"))
            };
            client.apply(&login("env:ABSENT")).await?;
            let refused = client.manifest("hub/library/app", "v1").await?;
            is_error(&refused, &[503], &["UNAVAILABLE"])?;
            ensure!(refused.text().contains("cannot log in"), "{}", refused.text());
            client.apply(&login("env:HUB")).await?;
            // One node has no credentials, so the others fetch everything.
            let node = cluster.node(0);
            node.set_program(&binary()?);
            node.stop().await?;
            node.restart()?;
            cluster.wait_ready(SOON).await?;
            let clients = each(&cluster);
            try_join_all(clients.iter().map(|client| pull(client, "hub/library/app", &image))).await?;
            let tags = clients[0].get("/v2/hub/library/app/tags/list").await?.expect(&[200])?;
            ensure!(tags.json()["tags"] == json!(["v1"]) && tags.header("warning").is_none(), "{tags:?}");
            let referrers = clients[0].get(&format!("/v2/hub/library/app/referrers/{}", image.digest)).await?;
            ensure!(referrers.status == 200 && referrers.header("warning").is_none(), "{referrers:?}");
            let file = place("config.json");
            let url = cluster.urls().join(",");
            fs::write(&file, credentials.replace("hub.example", origin.url.trim_start_matches("http://")))?;
            let file = file.to_str().context("a path")?;
            let (done, said) = flotilla(&["import", &origin.url, "--url", &url, "--credentials", file]).await?;
            ensure!(done && said.contains("Imported 1 manifest; changed 1 tag."), "{said}");
            client.verify(&pushed).await.map_err(Into::into)
        };
        let result = result.await;
        cluster.judged(result)
    })
}
