//! docker 29 also pulls the attestation of an image. `tests/tools/containerd/docker29` does the same with the same library.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::Way;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, random_bytes, sha256};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::fixture::{SOON, flotilla, tags_of};
use crate::stand_in::{on_registries, status};
use crate::upstreams::{pull, settings};

/// An undated manifest with one layer of this type.
fn statement(media_type: &str, subject: Option<&Image>) -> Result<Image> {
    let image = Image::random(&mut rand::rng(), &[20_000]);
    let mut manifest: Value = serde_json::from_slice(&image.manifest)?;
    manifest["layers"][0]["mediaType"] = media_type.into();
    if let Some(subject) = subject {
        manifest["subject"] = descriptor(OCI_MANIFEST, &subject.manifest);
    }
    let manifest = Bytes::from(manifest.to_string());
    Ok(Image { digest: sha256(&manifest), manifest, ..image })
}

/// An index as BuildKit writes it.
fn index(image: &Image, attestation: &Image) -> Bytes {
    let mut entries = [image, attestation].map(|image| descriptor(OCI_MANIFEST, &image.manifest));
    entries[0]["platform"] = json!({"os": "linux", "architecture": "amd64"});
    entries[1]["platform"] = json!({"os": "unknown", "architecture": "unknown"});
    entries[1]["annotations"] =
        json!({"vnd.docker.reference.type": "attestation-manifest", "vnd.docker.reference.digest": image.digest});
    json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": entries}).to_string().into()
}

#[test]
#[ignore = "slow"]
fn docker_pushes_pulls_and_gets_what_only_the_kubelet_pulled_while_the_upstream_is_down() -> Result<()> {
    let [program] = tools::find(["docker29"])?;
    on_registries(async |origin, proxy, target| {
        let config = json!({"created": "2020-01-02T03:04:05Z", "rootfs": {"diff_ids": [sha256(b"")]}});
        let image = Image::of(config.to_string().into(), vec![random_bytes(&mut rand::rng(), 20_000)]);
        let attestation = statement("application/vnd.in-toto+json", None)?;
        let signature = statement("application/vnd.dev.sigstore.bundle.v0.3+json", Some(&attestation))?;
        let disguised = Image::random(&mut rand::rng(), &[2_000]);
        for part in [&image, &attestation, &signature, &disguised] {
            origin.client().push("app", &part.digest, part, Way::Put).await?;
        }
        for (tag, listed) in [("v1", &attestation), ("disguised", &disguised)] {
            origin.client().put_manifest("app", tag, OCI_INDEX, index(&image, listed)).await?.expect(&[201])?;
        }
        let client = target.client();
        let url = &target.node(0).url;
        let [here, there] = [url, &origin.node(0).url].map(|url| url.trim_start_matches("http://"));
        let settings = settings(&proxy.url, "").replace("fresh_for", "min_age: 3d, age_from: image, fresh_for");
        client.apply(&settings.replace("hub.example", there)).await?;
        let root = target.folder().join("machine");
        let docker = async |images: &[&str]| {
            let store = tempfile::tempdir()?;
            let hosts = root.join("etc/containerd/certs.d");
            let output = Command::new(&program).arg(store.path()).arg(hosts).args(images).output().await?;
            ensure!(output.status.success(), "{images:?}: {}", String::from_utf8_lossy(&output.stderr));
            let has = |part: &Image| store.path().join("blobs").join(sha256(&part.blobs[1]).replace(':', "/")).exists();
            Ok([&image, &attestation, &signature].map(has))
        };

        // `min_age` only lets an attestation pass with its image.
        client.manifest("hub/app", &attestation.digest).await?.expect(&[403])?;
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        pull(&client, "hub/app", &image).await?;
        until_ok(SOON, "all three are stored", async || {
            let sizes = client.get("/api/v1/repositories").await?.json();
            let bytes = [&image, &attestation, &signature]
                .into_iter()
                .flat_map(|part| part.blobs.iter().chain([&part.manifest]));
            let bytes = bytes.map(Bytes::len).sum::<usize>() + index(&image, &attestation).len();
            ensure!(sizes["repositories"][0]["bytes"] == bytes, "{sizes}");
            Ok(())
        })
        .await?;
        client.manifest("hub/app", "disguised").await?.expect(&[200])?;
        client.manifest("hub/app", &disguised.digest).await?.expect(&[403])?;

        proxy.now(|_| status(503));
        let own = format!("{here}/own:v1");
        ensure!(docker(&[&format!("{here}/hub/app:v1"), &own]).await? == [true; 3]);
        ensure!(docker(&[&own]).await? == [true, true, false]);

        // As a mirror, it serves pulls, and pushes go to the registry itself.
        let machine = root.to_str().context("a path")?;
        let (done, said) =
            flotilla(&["node-setup", "--root", machine, "--registry", here, "--registry", there, "--mirror", url])
                .await?;
        ensure!(done, "{said}");
        origin.client().delete("/v2/app/manifests/v1").await?.expect(&[202])?;
        docker(&[&format!("{there}/app:v1"), &format!("{there}/pushed:v1")]).await?;
        ensure!(tags_of(&origin.client(), "pushed").await? == ["v1"]);
        Ok(())
    })
}
