//! Imports from another registry that does not provide everything: a Flotilla behind a proxy that fails some requests.

use actix_web::HttpResponse;
use actix_web::web::Bytes;
use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use serde_json::json;

use crate::fixture::{flotilla, push_small, tags_of};
use crate::stand_in::{on_registries, status};

#[test]
#[ignore = "slow"]
fn what_another_registry_cannot_provide_is_named_and_the_rest_is_copied() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        for (repository, tag) in
            [("team/app", "v1"), ("team/app", "damaged"), ("team/app", "v2"), ("team/unlisted", "v1"), ("old", "v1")]
        {
            push_small(origin, repository, tag).await?;
        }
        let (incomplete, _) = push_small(origin, "team/app", "incomplete").await?;
        let layer = format!("/v2/team/app/blobs/{}", sha256(&incomplete.blobs[1]));
        proxy.now(move |request| match request.path() {
            "/v2/_catalog" => Some(HttpResponse::Ok().json(json!({
                "repositories": ["Team/Upper", "old", "team/app", "team/unlisted"],
            }))),
            "/v2/team/app/manifests/damaged" => status(500),
            "/v2/team/unlisted/tags/list" => status(504),
            path if path == layer => status(500),
            _ => None,
        });
        let url = &target.node(0).url;
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url]).await?;
        ensure!(!done && said.contains("Imported 3 manifests; changed 3 tags."), "{said}");
        for missing in ["Team/Upper", "team/app:damaged", "team/unlisted", "team/app:incomplete"] {
            let named = said.lines().filter(|line| line.contains(missing) && line.contains(" was not imported: "));
            ensure!(named.count() == 1, "{missing}: {said}");
        }
        let client = target.client();
        ensure!(tags_of(&client, "team/app").await? == ["v1", "v2"] && tags_of(&client, "old").await? == ["v1"]);

        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "Team/Upper"]).await?;
        ensure!(!done && said.contains("write \"team/upper\""), "{said}");
        proxy.now(|_| None);
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url]).await?;
        ensure!(done && said.contains("Imported 3 manifests; changed 3 tags."), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn each_import_from_a_registry_that_limits_pulls_completes_some_images() -> Result<()> {
    const IMAGES: usize = 20;
    const PULLS: usize = 16;
    on_registries(async |origin, proxy, target| {
        let client = origin.client();
        let tags: Vec<_> = (10..10 + IMAGES).map(|number| format!("v{number}")).collect();
        for tag in &tags {
            let platform = Image::random(&mut rand::rng(), &[1_000]);
            client.push("team/multi", &platform.digest, &platform, Way::Put).await?;
            let index = json!({"schemaVersion": 2, "mediaType": OCI_INDEX,
                "manifests": [descriptor(OCI_MANIFEST, &platform.manifest)]});
            let index = Bytes::from(index.to_string());
            client.put_manifest("team/multi", tag, OCI_INDEX, index).await?.expect(&[201])?;
        }
        let url = &target.node(0).url;
        // Like Docker Hub, it only counts GET requests for manifests, and does not say how long the limit applies.
        let mut pulls = 0;
        proxy.now(move |request| {
            let is_pull = request.method() == "GET" && request.path().contains("/manifests/");
            pulls += usize::from(is_pull);
            if is_pull && pulls > PULLS { status(429) } else { None }
        });
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "team/multi"]).await?;
        ensure!(!done && said.contains("run this again later"), "{said}");
        let some = tags_of(&target.client(), "team/multi").await?.len();
        ensure!((1..tags.len()).contains(&some), "{some} tags: {said}");
        proxy.now(|_| None);
        let (done, said) = flotilla(&["import", &proxy.url, "--url", url, "--repository", "team/multi"]).await?;
        ensure!(done, "{said}");
        ensure!(said.contains(&format!("changed {} tags.", IMAGES - some)), "{said}");
        ensure!(tags_of(&target.client(), "team/multi").await? == tags);
        Ok(())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_import_stops_at_once_at_a_limit_that_lasts() -> Result<()> {
    chaos_tests::scenarios::limited_import(64, 60).await
}
