//! `flotilla promote`. The test of an image's life combines it with the other features.

use anyhow::{Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::reports::{SCAN, Subject, scan};
use chaos_tests::signing::Key;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use super::{push_both, push_for, refuses, says};
use crate::access::on_protected_node;
use crate::fixture::{SOON, add, has_file, on_cluster_with, tags_of};
use crate::signatures::POLICIES;
use crate::stand_in::{on_registries, status};
use crate::upstreams::settings;

#[test]
fn the_tags_of_several_images_move_at_one_revision_or_not_at_all() -> Result<()> {
    on_cluster_with(Options::default(), async |cluster| {
        let client = cluster.client();
        let key = Key::new()?;
        let settings = "kind: settings\nregistry_names: [reg.example]\nreplicas: [{repositories: 'staging/**', replicas: 1}]\n\
                        immutable_tags: [{name: fixed, repositories: 'prod/**', tags: 'v*'}]\n\
                        missing_content: [{repositories: staging/api, mode: children}]";
        let quota = "{kind: retention, quotas: [{repositories: 'tiny/**', limit: 1KB}]}";
        client.apply(&format!("{settings}\n---\n{quota}\n---\n{}---{POLICIES}", key.signer("release"))).await?;
        let [index, _, arm] = push_both(&client, "staging/api", "v1").await?;
        let web = push_for(&client, "staging/web", "v1", "amd64").await?;
        key.sign(&client, "staging/api", &index).await?;
        Subject { client: &client, repository: "staging/api", digest: &arm }
            .attest(&key, SCAN, &scan(&[], "", 0))
            .await?;

        let both = "promote staging/api:v1 prod/api staging/web:v1 reg.example/prod/web:v1";
        let unsigned = "prod/web:v1 may not run in namespace signed. Policy signed denies it: not signed";
        refuses(cluster, &format!("{both} --admitted-in signed"), unsigned).await?;
        refuses(cluster, "promote staging/api:v1 prod/api staging/web:v1 tiny/web", "quota").await?;
        refuses(cluster, "promote staging/api:v1 prod/api staging/web:v2 prod/web", "staging/web has no image v2")
            .await?;
        refuses(cluster, "promote staging/api:v1 other.example/api", "only be promoted within").await?;
        client.get("/v2/prod/api/tags/list").await?.expect(&[404])?;

        key.sign(&client, "staging/web", &web.digest).await?;
        says(
            cluster,
            &format!("{both} --admitted-in signed --admitted-in typo"),
            &["2 attachments", "no policy applies"],
        )
        .await?;
        let api = client.manifest("prod/api", "v1").await?;
        let other = client.manifest("prod/web", "v1").await?;
        ensure!(api.header("flotilla-revision").is_some_and(|it| Some(it) == other.header("flotilla-revision")));
        says(cluster, "inspect prod/api:v1", &["[verified] by release", "no findings for linux/arm64"]).await?;
        let layer = sha256(&web.blobs[1]);
        let copies = cluster.nodes().iter().filter(|node| node.blob_file(&layer).exists()).count();
        ensure!(copies >= 2, "the promotion was acknowledged with {copies} copies");
        has_file(cluster.node(2), &layer).await?;
        says(cluster, both, &["prod/web:v1 now points at"]).await?;

        refuses(cluster, &format!("promote staging/api@{arm:.19} prod/api:v1"), "immutable").await?;
        says(cluster, "block staging/web:v1 --reason leak --yes", &[]).await?;
        refuses(cluster, "promote staging/web:v1 prod/web:v2", "leak").await?;
        client.delete(&format!("/v2/staging/api/manifests/{arm}")).await?.expect(&[202])?;
        refuses(cluster, "promote staging/api:v1 prod/other", "is incomplete").await
    })
}

#[test]
fn missing_platforms_of_a_cached_image_are_fetched_or_refused() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let client = cluster.client();
        let key = Key::new()?;
        client.apply(&settings(&proxy.url, "")).await?;
        let [index, amd, arm] = push_both(&origin.client(), "tool", "v1").await?;
        key.sign(&origin.client(), "tool", &index).await?;
        client.manifest("hub/tool", "v1").await?.expect(&[200])?;
        client.manifest("hub/tool", &amd).await?.expect(&[200])?;
        proxy.now(move |request| if request.path().ends_with(&arm) { status(404) } else { None });
        refuses(cluster, "promote hub.example/tool:v1 base/tool", "No tag was changed").await?;
        let [index, _, arm] = push_both(&origin.client(), "tool", "v2").await?;
        says(cluster, "promote hub.example/tool:v2 base/tool", &["with 0 attachments"]).await?;
        key.sign(&origin.client(), "tool", &index).await?;
        says(cluster, "promote hub.example/tool:v2 base/tool", &["with 1 attachment"]).await?;
        proxy.now(|_| status(503));
        client.manifest("base/tool", &arm).await?.expect(&[200])?;
        ensure!(tags_of(&client, "base/tool").await? == ["v2"]);
        refuses(cluster, "promote base/tool:v2 hub/tool:v3", "holds images of hub.example").await
    })
}

#[test]
fn a_promotion_needs_pull_at_the_source_and_push_at_the_target() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let writer = cluster.client().logged_in("writer", &add(cluster, &["user", "add", "writer"]).await?);
        for repository in ["team/app", "secret/app"] {
            push_for(root, repository, "v1", "amd64").await?;
        }
        for (source, target, status) in [
            ("secret/app:v1", "team/copy", 403),
            ("team/app:v1", "secret/copy", 403),
            ("team/app:v1", "team/copy", 200),
        ] {
            let body = json!({"images": [{"source": source, "target": target}]}).to_string();
            writer.send(Method::POST, "/api/v1/promotions", &[], body.into()).await?.expect(&[status])?;
        }
        let page = writer.get("/ui/repositories/team/app?image=v1").await?.text();
        super::contains(&page, &["flotilla promote team/app:v1", "!flotilla tag delete", "!>Runs<"])?;
        root.apply("kind: access\nrules: [{who: [anonymous], may: pull, repositories: [team/copy]}]").await?;
        for (image, status) in [("team/copy:v1", 200), ("team/app:v1", 401)] {
            cluster
                .client_of(cluster.node(0))
                .get(&format!("/api/v1/inspection?image={image}"))
                .await?
                .expect(&[status])?;
        }
        let search = format!("audit --digest team/app:v1 --secret-file {}", cluster.secret_file().display());
        until_ok(SOON, "the promotion is recorded", async || {
            says(cluster, &search, &["user:writer promoted team/app:v1 to team/copy:v1."]).await.map(drop)
        })
        .await
    })
}

#[test]
fn a_promotion_carries_no_second_image_and_merges_no_blocked_one() -> Result<()> {
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        let release = push_for(&client, "staging/api", "v1", "amd64").await?;
        let attach = async |image: Image| {
            for blob in &image.blobs {
                client.push_blob("staging/api", blob, Way::Put).await?;
            }
            let mut manifest: Value = serde_json::from_slice(&image.manifest)?;
            manifest["subject"] = descriptor(OCI_MANIFEST, &release.manifest);
            let digest = sha256(manifest.to_string().as_bytes());
            client
                .put_manifest("staging/api", &digest, OCI_MANIFEST, manifest.to_string().into())
                .await?
                .expect(&[201])?;
            anyhow::Ok(digest)
        };
        let runnable = attach(Image::of_layers(vec!["a file system".into()])).await?;
        // ORAS attaches a file as a layer, but with an empty configuration.
        let file = attach(Image::of("{}".into(), vec!["notes".into()])).await?;
        let signatures = format!("{}.sig", release.digest.replace(':', "-"));
        client.push("staging/api", &signatures, &Image::of("{}".into(), vec!["signature".into()]), Way::Put).await?;
        let blocked = Image::random(&mut rand::rng(), &[100]);
        client.push("prod/api", &signatures, &blocked, Way::Put).await?;
        says(cluster, &format!("block {} --reason leak --yes", blocked.digest), &[]).await?;

        says(cluster, "promote staging/api:v1 prod/api", &["images that can be run", &runnable, "is blocked"]).await?;
        client.manifest("prod/api", &runnable).await?.expect(&[404])?;
        client.manifest("prod/api", &file).await?.expect(&[200])?;
        client.manifest("prod/api", &signatures).await?.expect(&[403])?;
        Ok(())
    })
}
