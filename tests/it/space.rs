//! Sizes of repositories, quotas, and the deletion of what takes space.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Client, Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, random_bytes, sha256};
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{
    SOON, each, flotilla, is_error, on_cluster, on_cluster_with, on_own_cluster, push_small, tags_of, want,
};

const MIB: usize = 1 << 20;

/// The entry of a repository in the list of repositories.
async fn listed(client: &Client, repository: &str) -> Result<Option<Value>> {
    let all = client.get("/api/v1/repositories?sort=size").await?.expect(&[200])?.json();
    ensure!(all["is_complete"] == true, "{all}");
    let repositories = all["repositories"].as_array().context("a list")?;
    Ok(repositories.iter().find(|one| one["repository"] == repository).cloned())
}

#[test]
fn a_repository_has_a_size_and_is_deleted_with_everything_in_it() -> Result<()> {
    on_cluster(async |cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[MIB]);
        for tag in ["one", "two"] {
            client.push("sized/first", tag, &image, Way::Put).await?;
        }
        client.push("sized/second", "one", &image, Way::Put).await?;
        push_small(cluster, "sized/second", "own").await?;
        for client in each(cluster) {
            let first = listed(&client, "sized/first").await?.context("listed")?;
            let bytes = first["bytes"].as_u64().context("a size")?;
            ensure!((MIB as u64..MIB as u64 + 5000).contains(&bytes), "{first}");
            ensure!(first["shared_bytes"] == bytes && first["growth_bytes"] == bytes, "{first}");
            let second = listed(&client, "sized/second").await?.context("listed")?;
            ensure!(second["shared_bytes"] == bytes && second["bytes"].as_u64() > Some(bytes), "{second}");
        }
        let url = cluster.node(1).url.clone();
        let (done, said) = flotilla(&["repository", "list", "--sort", "size", "--url", &url]).await?;
        ensure!(done && said.contains("sized/first") && said.contains("1.0 MiB"), "{said}");

        let (done, said) = flotilla(&["repository", "delete", "sized/first", "--url", &url]).await?;
        ensure!(!done && said.contains("--yes"), "{said}");
        let (done, said) = flotilla(&["repository", "delete", "sized/first", "--yes", "--url", &url]).await?;
        ensure!(done && said.contains("Deleted sized/first"), "{said}");
        for client in each(cluster) {
            client.get("/v2/sized/first/tags/list").await?.expect(&[404])?;
            client.manifest("sized/first", &image.digest).await?.expect(&[404])?;
            ensure!(listed(&client, "sized/first").await?.is_none());
            let second = listed(&client, "sized/second").await?.context("listed")?;
            ensure!(second["shared_bytes"] == 0, "{second}");
            ensure!(tags_of(&client, "sized/second").await? == ["one", "own"]);
        }
        let (done, said) = flotilla(&["repository", "delete", "sized/first", "--yes", "--url", &url]).await?;
        ensure!(!done && said.contains("not found"), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn many_clients_that_race_for_the_last_space_never_exceed_a_quota() -> Result<()> {
    on_own_cluster(async |cluster| {
        let client = cluster.client();
        let first = Image::random(&mut rand::rng(), &[MIB]);
        client.push("team/old", "v1", &first, Way::Put).await?;
        client.apply("kind: retention\nquotas:\n- {repositories: 'team/**', limit: 4MiB}\n").await?;
        let pushes = (0..32).map(|number| {
            let clients = each(cluster);
            tokio::spawn(async move {
                let blob = random_bytes(&mut rand::rng(), MIB / 4);
                let way = if number % 2 == 0 { Way::Put } else { Way::Patch };
                clients[number % clients.len()].push_blob(&format!("team/r{}", number % 5), &blob, way).await
            })
        });
        let mut accepted = 0;
        let mut refused = None;
        for push in pushes.collect::<Vec<_>>() {
            match push.await? {
                Ok(_) => accepted += 1,
                Err(problem) if problem.status() == Some(403) => refused = Some(problem.to_string()),
                Err(problem) => return Err(problem.into()),
            }
        }
        // 1 MiB and a little are in use, and a quarter of a MiB each fits eleven times.
        ensure!(accepted == 11, "{accepted} accepted");
        let refused = refused.context("some are refused")?;
        ensure!(["DENIED", "team/**", "4.0 MiB", "256.0 KiB"].iter().all(|said| refused.contains(said)), "{refused}");

        // What is there already needs no space. Other repositories have no quota.
        client.push("team/old", "v2", &first, Way::Put).await?;
        client.push("team/same", "v1", &first, Way::Put).await?;
        client.delete("/api/v1/repositories/team/same").await?.expect(&[200])?;
        let other = Image::random(&mut rand::rng(), &[MIB]);
        client.push("other/app", "v1", &other, Way::Put).await?;
        let layer = &other.blobs[1];
        let mount = format!("/v2/team/new/blobs/uploads/?mount={}&from=other/app", sha256(layer));
        is_error(&want(&client, Method::POST, &mount, &[], Bytes::new(), &[403]).await?, &[403], &["DENIED"])?;
        client.delete("/api/v1/repositories/team/old").await?.expect(&[200])?;
        want(&client, Method::POST, &mount, &[], Bytes::new(), &[201]).await?;
        Ok(())
    })
}

#[test]
fn an_image_for_several_platforms_stays_whole_and_can_be_restored_after_its_deletion() -> Result<()> {
    on_own_cluster(async |cluster| {
        let client = cluster.client();
        client.apply("kind: settings\ncollect_untagged:\n- {repositories: '**', after: 1s}\n").await?;
        let mut children = Vec::new();
        for _ in 0..2 {
            let image = Image::random(&mut rand::rng(), &[MIB / 4]);
            for blob in &image.blobs {
                client.push_blob("multi/app", blob, Way::Put).await?.expect(&[201])?;
            }
            client
                .put_manifest("multi/app", &image.digest, OCI_MANIFEST, image.manifest.clone())
                .await?
                .expect(&[201])?;
            children.push(image);
        }
        let described = children.iter().map(|child| descriptor(OCI_MANIFEST, &child.manifest));
        let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": described.collect::<Vec<_>>()});
        let index = Bytes::from(index.to_string());
        let put = client.put_manifest("multi/app", "latest", OCI_INDEX, index.clone()).await?.expect(&[201])?;
        let revision = put.header("flotilla-revision").context("a revision")?.to_owned();

        let child = format!("/v2/multi/app/manifests/{}", children[0].digest);
        let refused = client.delete(&child).await?;
        is_error(&refused, &[405], &["DENIED"])?;
        ensure!(refused.text().contains("delete the index first"), "{}", refused.text());

        client.delete(&format!("/v2/multi/app/manifests/{}", sha256(&index))).await?.expect(&[202])?;
        // Nothing names the children any more, so they are collected.
        until_ok(SOON, "the children are deleted", async || {
            client.post("/api/v1/gc/run").await?.expect(&[200])?;
            client.manifest("multi/app", &children[1].digest).await?.expect(&[404])?;
            Ok(())
        })
        .await?;
        let url = cluster.node(2).url.clone();
        let (done, said) = flotilla(&["tag", "rollback", "multi/app:latest", "--to", &revision, "--url", &url]).await?;
        ensure!(done, "{said}");
        for client in each(cluster) {
            ensure!(client.manifest("multi/app", "latest").await?.expect(&[200])?.body == index);
            for child in &children {
                client.manifest("multi/app", &child.digest).await?.expect(&[200])?;
                for blob in &child.blobs {
                    client.pull_blob("multi/app", &sha256(blob)).await?;
                }
            }
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_refused_push_only_takes_from_a_quota_for_an_hour() -> Result<()> {
    on_cluster_with(Options { nodes: 1, clocks: true, ..Options::default() }, async |cluster| {
        let client = cluster.client();
        client.apply("kind: retention\nquotas:\n- {repositories: 'team/**', limit: 1MiB}\n").await?;
        let (_, kept) = push_small(cluster, "team/large", "kept").await?;
        let large = Image::random(&mut rand::rng(), &[900_000; 2]);
        let small = Image::random(&mut rand::rng(), &[500_000]);
        for (repository, image) in [("team/large", &large), ("team/small", &small)] {
            let refused = client.push(repository, "v1", image, Way::Put).await.err().context("it was accepted")?;
            ensure!(refused.status() == Some(403), "{refused}");
        }
        client.push_blob("other", &large.blobs[1], Way::Put).await?;
        cluster.node(0).set_clock(3700)?;
        until_ok(SOON, "there is room", async || Ok(client.push("team/small", "v1", &small, Way::Put).await?)).await?;
        client.get(&format!("/v2/team/large/blobs/{}", sha256(&large.blobs[1]))).await?.expect(&[404])?;
        client.post("/api/v1/gc/run").await?.expect(&[200])?;
        client.pull_blob("other", &sha256(&large.blobs[1])).await?;
        Ok(client.verify(&kept).await?)
    })
}
