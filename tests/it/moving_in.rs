//! An import from another registry keeps what is pinned by digest, and the order of builds.

use std::collections::HashMap;

use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::distribution::Distribution;
use chaos_tests::image::Image;
use chaos_tests::tools;
use serde_json::{Value, json};

use crate::fixture::{flotilla, on_cluster_with, tags_of, want};
use crate::stand_in::{on_registries, status};

/// From the oldest to the newest.
const COMMITS: [&str; 5] = ["f3c9", "b7e1", "e002", "0a4d", "c155"];

const RULES: &str = "{kind: retention, rules: [{repositories: '**', keep_newest: 2}]}";

/// A page as Harbor's `swagger.yaml` describes it, though with at most two items.
fn page(request: &HttpRequest, all: &[Value]) -> Option<HttpResponse> {
    let query: HashMap<_, _> = form_urlencoded::parse(request.query_string().as_bytes()).collect();
    if query["page_size"].parse::<usize>().ok()? > 100 {
        return status(422);
    }
    let items = all.chunks(2).nth(query["page"].parse::<usize>().ok()? - 1).unwrap_or_default();
    Some(HttpResponse::Ok().insert_header(("x-total-count", all.len())).json(items))
}

#[test]
fn harbor_is_listed_by_its_own_api() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let push = async |repository: &str, tag: Option<&str>| {
            let image = Image::random(&mut rand::rng(), &[100]);
            origin.client().push(repository, tag.unwrap_or(&image.digest), &image, Way::Put).await
        };
        let pinned = push("pay/team/api", None).await?;
        let unlisted = push("web/app", Some("v1")).await?;
        push("web/app", Some("vulnerable")).await?;
        let mut artifacts = Vec::new();
        for (day, tag) in (1..).zip(COMMITS) {
            let tags = [json!({"name": tag, "push_time": format!("2024-05-0{day}T10:00:00.123Z")})];
            artifacts.push(json!({"digest": push("pay/team/api", Some(tag)).await?.digest, "tags": tags}));
        }
        artifacts.insert(2, json!({"digest": pinned.digest, "tags": null}));
        proxy.now(move |request| match request.uri().path().trim_start_matches("/api/v2.0") {
            "/ping" => Some(HttpResponse::Ok().body("Pong")),
            "/projects" if !request.headers().contains_key("authorization") => page(request, &[]),
            "/projects" => page(request, &["empty", "web", "pay"].map(|name| json!({"name": name}))),
            "/projects/empty/repositories" => page(request, &[]),
            "/projects/web/repositories" => page(request, &[json!({"name": "web/app"})]),
            "/projects/pay/repositories" => page(request, &[json!({"name": "pay/team/api"})]),
            "/projects/pay/repositories/team%252Fapi/artifacts" => {
                let response = page(request, &artifacts);
                // A deletion moves the pinned image to the page that has just been read.
                if artifacts.len() > COMMITS.len() {
                    artifacts.remove(0);
                }
                response
            }
            "/projects/web/repositories/app/artifacts" | "/v2/_catalog" => status(403),
            "/v2/web/app/manifests/vulnerable" => status(412),
            _ => None,
        });

        let client = cluster.client();
        client.apply(RULES).await?;
        let file = cluster.folder().join("credentials.json");
        std::fs::write(&file, json!({"auths": {&proxy.url: {"username": "admin", "password": "secret"}}}).to_string())?;
        let (done, said) =
            flotilla(&["import", &proxy.url, "--credentials", &file.to_string_lossy(), "--url", &cluster.node(0).url])
                .await?;
        for words in
            ["web/app: the list of its images", "web/app:vulnerable was not", "3 tags, and 1 image", &pinned.digest]
        {
            ensure!(!done && said.contains(words), "{words}: {said}");
        }
        want(&client, Method::POST, "/api/v1/retention/run", &[], "", &[200]).await?;
        ensure!(tags_of(&client, "pay/team/api").await? == COMMITS[3..]);
        client.verify(&pinned).await?;
        client.verify(&unlisted).await?;
        Ok(())
    })
}

#[test]
fn an_import_fails_if_it_cannot_tell_whether_its_source_is_harbor() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        origin.client().push("web/app", "v1", &Image::random(&mut rand::rng(), &[100]), Way::Put).await?;
        proxy.now(|request| if request.path() == "/api/v2.0/ping" { status(503) } else { None });
        let (done, said) = flotilla(&["import", &proxy.url, "--url", &cluster.node(0).url]).await?;
        ensure!(!done && said.contains("Harbor"), "{said}");
        ensure!(tags_of(&cluster.client(), "web/app").await? == ["v1"]);
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn from_distribution_running_digests_are_copied_and_dates_order_the_tags() -> Result<()> {
    let [program] = tools::find(["docker-registry"])?;
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        let mut origin = Distribution::new(&program, &cluster.folder().join("origin"))?;
        origin.start().await?;
        let push = async |tag: &str, day: usize| {
            let config = json!({"created": format!("2024-05-0{day}T10:00:00.5+02:00")}).to_string();
            origin.client().push("pay/api", tag, &Image::of(config.into(), vec![tag.to_owned().into()]), Way::Put).await
        };
        let running = push(COMMITS[0], 1).await?;
        let client = cluster.client();
        client.apply("{kind: cluster, name: edge}").await?;
        let turn = client.get("/api/v1/clusters/edge/report").await?.json();
        let image = json!({"image": "old.example/pay/api:f3c9", "namespace": "pay", "digest": running.digest});
        let report = json!({
            "revision": turn["revision"], "time_ms": turn["time_ms"], "identity": "uid", "platforms": [],
            "unchecked_namespaces": [], "images": [image],
        });
        want(&client, Method::PUT, "/api/v1/clusters/edge/report", &[], report.to_string(), &[200]).await?;

        for builds in [0..3, 3..5] {
            for number in builds {
                push(COMMITS[number], number + 2).await?;
            }
            let (done, said) = flotilla(&["import", &origin.url, "--url", &cluster.node(0).url]).await?;
            ensure!(done && said.contains("cannot list untagged images"), "{said}");
        }
        client.manifest("pay/api", &running.digest).await?.expect(&[200])?;
        client.delete("/api/v1/documents/cluster/edge").await?.expect(&[200])?;
        // Ages count from the import.
        for (keeps, kept) in [("keep_for: 1d", 5), ("keep_newest: 3", 3)] {
            client.apply(&RULES.replace("keep_newest: 2", keeps)).await?;
            want(&client, Method::POST, "/api/v1/retention/run", &[], "", &[200]).await?;
            ensure!(tags_of(&client, "pay/api").await?.len() == kept);
        }
        ensure!(tags_of(&client, "pay/api").await? == ["0a4d", "c155", "e002"]);
        Ok(())
    })
}
