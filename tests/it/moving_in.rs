//! An import from another registry keeps what is pinned by digest, and the order of builds.

use std::collections::HashMap;

use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Result, ensure};
use chaos_tests::client::{Method, Way};
use chaos_tests::cluster::Options;
use chaos_tests::distribution::Distribution;
use chaos_tests::fixture::{add, push_small};
use chaos_tests::image::{Image, random_bytes, sha256};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::{Value, json};

use crate::fixture::{SOON, command, flotilla, on_cluster_with, succeeds, tags_of, want};
use crate::stand_in::{on_registries, on_registries_with, status};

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
        push("web/hidden", Some("v1")).await?;
        push("web/app", Some("only-upstream")).await?;
        push("hub/library/nginx", Some("v1")).await?;
        let vulnerable =
            json!({"digest": push("web/app", Some("vulnerable")).await?.digest, "tags": [{"name": "vulnerable"}]});
        let old = json!({"digest": push("web/app", Some("old")).await?.digest, "tags": [{"name": "old"}]});
        let mut artifacts = Vec::new();
        for (day, tag) in (1..).zip(COMMITS) {
            let tags = [json!({"name": tag, "push_time": format!("2024-05-0{day}T10:00:00.123Z")})];
            artifacts.push(json!({"digest": push("pay/team/api", Some(tag)).await?.digest, "tags": tags}));
        }
        artifacts.insert(2, json!({"digest": pinned.digest, "tags": null}));
        proxy.now(move |request| match request.uri().path().trim_start_matches("/api/v2.0") {
            "/ping" => Some(HttpResponse::Ok().body("Pong")),
            "/projects" if !request.headers().contains_key("authorization") => page(request, &[]),
            "/projects" => {
                let projects = [("empty", None), ("web", Some(0)), ("hub", Some(3)), ("pay", None)];
                page(request, &projects.map(|(name, upstream)| json!({"name": name, "registry_id": upstream})))
            }
            "/projects/web/repositories/app/artifacts" => page(request, &[vulnerable.clone(), old.clone()]),
            path if path.starts_with("/v2/web/app/manifests/") && !path.ends_with("vulnerable") => Some(
                HttpResponse::Ok().content_type("application/vnd.docker.distribution.manifest.v1+prettyjws").body("{}"),
            ),
            "/projects/empty/repositories" => page(request, &[]),
            "/projects/web/repositories" => page(request, &[json!({"name": "web/app"}), json!({"name": "web/hidden"})]),
            "/projects/pay/repositories" => page(request, &[json!({"name": "pay/team/api"})]),
            "/projects/pay/repositories/team%252Fapi/artifacts" => {
                let response = page(request, &artifacts);
                // A deletion moves the pinned image to the page that has just been read.
                if artifacts.len() > COMMITS.len() {
                    artifacts.remove(0);
                }
                response
            }
            "/projects/web/repositories/hidden/artifacts" | "/v2/_catalog" => status(403),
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
        for words in [
            "web/hidden: the list of its images",
            "hub is left out",
            "schema 1",
            "web/app:vulnerable was not",
            "3 tags, and 1 image",
            &pinned.digest,
        ] {
            ensure!(!done && said.contains(words), "{words}: {said}");
        }
        want(&client, Method::POST, "/api/v1/retention/run", &[], "", &[200]).await?;
        ensure!(tags_of(&client, "pay/team/api").await? == COMMITS[3..]);
        client.verify(&pinned).await?;
        ensure!(!said.contains("only-upstream") && !said.contains("nginx"), "{said}");
        Ok(())
    })
}

#[test]
fn a_migration_and_a_restore_send_each_layer_once_and_a_second_run_sends_none() -> Result<()> {
    const BASE_BYTES: usize = 1 << 20;
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cluster| {
        let base = random_bytes(&mut rand::rng(), BASE_BYTES);
        let mut pushed = Vec::new();
        for number in 0..12 {
            let image = Image::of_layers(vec![base.clone(), random_bytes(&mut rand::rng(), 100)]);
            let repository = format!("team/app-{}", number % 3);
            pushed.push(origin.client().push(&repository, &format!("v{number}"), &image, Way::Put).await?);
        }
        let archive = origin.folder().join("archive").display().to_string();
        succeeds(origin, &["export", "--everything", &archive]).await?;

        for (source, option, said) in [(&proxy.url, "--yes", "12 tags"), (&archive, "--restore", "restore is complete")]
        {
            cluster.node(0).kill();
            cluster.node(0).wipe()?;
            cluster.node(0).restart()?;
            cluster.wait_ready(SOON).await?;
            let token = add(cluster, &["robot", "add", "ci", "--group", "admins"]).await?;
            let login = format!("ci:{token}");
            let output = succeeds(cluster, &["import", source, option, "--user", &login]).await?;
            ensure!(output.contains(said), "{output}");
            succeeds(cluster, &["import", source, "--yes", "--user", &login]).await?;
            let received = cluster.metric(cluster.node(0), "flotilla_http_received_bytes_total").await? as usize;
            ensure!(received / BASE_BYTES == 1, "{source}: the node has received {received} bytes");
            for image in &pushed {
                cluster.client().logged_in("ci", &token).verify(image).await?;
            }
        }
        Ok(())
    })
}

#[test]
fn a_later_run_mounts_the_layers_that_other_repositories_have() -> Result<()> {
    const SMALL_BYTES: usize = 500_000;
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cluster| {
        let base = random_bytes(&mut rand::rng(), SMALL_BYTES);
        origin.client().push("first", "v1", &Image::of_layers(vec![base.clone()]), Way::Put).await?;
        let image = Image::of_layers(vec![base, random_bytes(&mut rand::rng(), 100)]);
        let second = origin.client().push("second", "v1", &image, Way::Put).await?;
        let token = add(cluster, &["robot", "add", "ci", "--group", "admins"]).await?;
        let login = format!("ci:{token}");
        let client = cluster.client().logged_in("ci", &token);
        succeeds(cluster, &["import", &proxy.url, "--repository", "first", "--user", &login]).await?;

        let received = async || cluster.metric(cluster.node(0), "flotilla_http_received_bytes_total").await;
        let before = received().await?;
        succeeds(cluster, &["import", &proxy.url, "--user", &login]).await?;
        let sent = received().await? - before;
        ensure!(sent < SMALL_BYTES as f64, "the node has received {sent} bytes");
        client.verify(&second).await?;
        Ok(())
    })
}

#[test]
fn a_source_that_only_claims_to_have_a_layer_does_not_get_that_of_the_registry() -> Result<()> {
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cluster| {
        let layer = random_bytes(&mut rand::rng(), 1000);
        let token = add(cluster, &["robot", "add", "ci", "--group", "admins"]).await?;
        let client = cluster.client().logged_in("ci", &token);
        client.push("secret", "v1", &Image::of_layers(vec![layer.clone()]), Way::Put).await?;
        for repository in ["secret", "vendor"] {
            let image = Image::of_layers(vec![layer.clone(), repository.as_bytes().to_vec().into()]);
            origin.client().push(repository, "v2", &image, Way::Put).await?;
        }
        let archive = origin.folder().join("archive");
        succeeds(origin, &["export", &archive.to_string_lossy()]).await?;
        let digest = sha256(&layer);
        std::fs::write(archive.join("blobs").join(digest.replace(':', "/")), [0; 1000])?;
        let path = format!("/v2/vendor/blobs/{digest}");
        proxy.now(move |request| request.path().ends_with(&digest).then(|| HttpResponse::Ok().body(vec![0; 1000])));

        for source in [proxy.url.as_str(), &archive.to_string_lossy()] {
            let (done, said) = command(cluster, &["import", source, "--user", &format!("ci:{token}")]).await?;
            ensure!(!done && said.contains("vendor:v2"), "{said}");
            client.get(&path).await?.expect(&[404])?;
        }
        Ok(())
    })
}

#[test]
fn a_repository_gets_its_tags_while_a_later_one_waits_for_a_rate_limit() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        let (_, early) = push_small(origin, "early", "v1").await?;
        let (_, late) = push_small(origin, "late", "v1").await?;
        let limited = || HttpResponse::TooManyRequests().insert_header(("retry-after", "1")).finish();
        proxy.now(move |request| request.path().starts_with("/v2/late/blobs/").then(limited));
        let client = cluster.client();
        let lifted = async {
            let has_tag = async || Ok(client.manifest("early", "v1").await?.expect(&[200])?);
            let tagged = until_ok(SOON, "the first repository has its tag", has_tag).await;
            proxy.now(|_| None);
            tagged
        };
        let arguments = ["import", &proxy.url];
        let (imported, tagged) = tokio::join!(succeeds(cluster, &arguments), lifted);
        imported?;
        tagged?;
        client.verify(&early).await?;
        Ok(client.verify(&late).await?)
    })
}

#[test]
fn a_migration_begins_with_the_repositories_that_are_named_first() -> Result<()> {
    on_registries(async |origin, proxy, cluster| {
        for number in 0..10 {
            push_small(origin, "dev", &format!("v{number}")).await?;
        }
        push_small(origin, "prod", "v1").await?;
        let (sender, paths) = std::sync::mpsc::channel();
        proxy.now(move |request| {
            sender.send(request.path().to_owned()).ok();
            None
        });
        let said = succeeds(cluster, &["import", &proxy.url, "--first", "prod", "--first", "typo"]).await?;
        ensure!(said.contains("--first typo matches no repository") && !said.contains("--first prod"), "{said}");
        let tags = Vec::from_iter(paths.try_iter().filter(|path| path.contains("/manifests/v")));
        // Eight images begin together.
        ensure!(tags[..8].contains(&"/v2/prod/manifests/v1".to_owned()), "{tags:?}");
        Ok(())
    })
}

#[test]
fn a_manifest_does_not_get_a_layer_that_only_another_repository_of_the_source_has() -> Result<()> {
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cluster| {
        let layer = random_bytes(&mut rand::rng(), 1000);
        for repository in ["private", "public"] {
            origin.client().push(repository, "v1", &Image::of_layers(vec![layer.clone()]), Way::Put).await?;
        }
        let path = format!("/v2/public/blobs/{}", sha256(&layer));
        let withheld = path.clone();
        proxy.now(move |request| if request.path() == withheld { status(404) } else { None });
        let token = add(cluster, &["robot", "add", "ci", "--group", "admins"]).await?;
        let (done, said) = command(cluster, &["import", &proxy.url, "--user", &format!("ci:{token}")]).await?;
        ensure!(!done && said.contains("public:v1"), "{said}");
        cluster.client().logged_in("ci", &token).get(&path).await?.expect(&[404])?;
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
