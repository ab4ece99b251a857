//! Anonymous clients only get what an upstream serves without credentials.

use std::fs;

use anyhow::{Result, ensure};
use chaos_tests::client::{Client, Way};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::image::{Image, sha256};
use chaos_tests::tools;
use chaos_tests::wait::until_ok;
use serde_json::json;

use super::pull;
use crate::fixture::{SOON, add, block_on, command, push_small, succeeds};
use crate::stand_in::{on_registries_with, status};

fn rules(public: &str) -> String {
    json!({"kind": "access", "rules": [{"who": ["anonymous"], "may": "pull", "repositories": [public]}]}).to_string()
}

/// Starts a node with logins. Also returns the token of the administrator `root`.
async fn start(extra_args: Vec<String>) -> Result<(Cluster, String)> {
    let cluster = Cluster::start(Options { nodes: 1, auth: true, extra_args, ..Options::default() }).await?;
    let token = add(&cluster, &["robot", "add", "root", "--group", "admins"]).await?;
    Ok((cluster, token))
}

async fn is_withheld(anonymous: &Client, image: &Image) -> Result<()> {
    let paths = [
        "manifests/v1".to_owned(),
        "tags/list".to_owned(),
        format!("manifests/{}", image.digest),
        format!("referrers/{}", image.digest),
        format!("blobs/{}", sha256(&image.blobs[1])),
    ];
    for path in paths {
        anonymous.get(&format!("/v2/hub/closed/{path}")).await?.expect(&[401])?;
        anonymous.get(&format!("/v2/closed/{path}?ns=hub.example")).await?.expect(&[401])?;
    }
    for list in ["/v2/_catalog", "/api/v1/repositories", "/"] {
        let said = anonymous.get(list).await?.text();
        ensure!(!said.contains("hub/closed"), "{list}: {said}");
    }
    Ok(())
}

#[test]
fn private_images_need_a_login_and_public_ones_outlast_an_outage() -> Result<()> {
    block_on(async {
        let (origin, origin_token) = start(Vec::new()).await?;
        let (cache, token) = start(Vec::new()).await?;
        let result = mirror(&origin, &origin_token, &cache, &token).await;
        origin.judged(cache.judged(result))
    })
}

async fn mirror(origin: &Cluster, origin_token: &str, cache: &Cluster, token: &str) -> Result<()> {
    let publisher = origin.client().logged_in("root", origin_token);
    publisher.apply(&rules("{open,regretted}")).await?;
    let image = Image::random(&mut rand::rng(), &[2_000]);
    for repository in ["open", "closed", "regretted"] {
        publisher.push(repository, "v1", &image, Way::Put).await?;
    }
    let url = &origin.node(0).url;
    let credentials = cache.folder().join("config.json");
    fs::write(&credentials, json!({"auths": {url: {"username": "root", "password": origin_token}}}).to_string())?;
    let root = cache.client().logged_in("root", token);
    let configure = async |share_private: bool| {
        let upstream = json!({
            "images": "hub.example/**", "repositories": "hub/**", "url": url, "fresh_for": "1s",
            "credentials": credentials, "share_private": share_private,
        });
        root.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await
    };
    configure(false).await?;
    root.apply(&rules("hub/**")).await?;

    let anonymous = cache.client();
    is_withheld(&anonymous, &image).await?;
    for (client, repository) in [(&root, "hub/closed"), (&anonymous, "hub/open"), (&anonymous, "hub/regretted")] {
        client.manifest(repository, "v1").await?.expect(&[200])?;
        pull(client, repository, &image).await?;
    }
    is_withheld(&anonymous, &image).await?;

    publisher.apply(&rules("open")).await?;
    until_ok(SOON, "the cache follows", async || {
        Ok(anonymous.manifest("hub/regretted", "v1").await?.expect(&[401])?)
    })
    .await?;

    until_ok(SOON, "the answers are stored", async || {
        let stored = &root.get("/api/v1/cache-notes").await?.json()["notes"]["visibilities"];
        ensure!(stored["hub/regretted"]["is_public"] == false && stored["hub/open"]["is_public"] == true, "{stored}");
        Ok(())
    })
    .await?;
    origin.node(0).kill();
    cache.node(0).stop().await?;
    cache.node(0).restart()?;
    cache.wait_ready(SOON).await?;
    anonymous.manifest("hub/open", "v1").await?.expect(&[200])?;
    pull(&anonymous, "hub/open", &image).await?;
    anonymous.manifest("hub/regretted", "v1").await?.expect(&[401])?;
    is_withheld(&anonymous, &image).await?;

    configure(true).await?;
    pull(&anonymous, "hub/closed", &image).await?;

    // Another registry has a public repository of the same name.
    let (public, public_token) = start(Vec::new()).await?;
    let stranger = public.client().logged_in("root", &public_token);
    stranger.apply(&rules("closed")).await?;
    stranger.push("closed", "v1", &Image::random(&mut rand::rng(), &[2_000]), Way::Put).await?;
    root.apply(&super::settings(&public.node(0).url, "")).await?;
    public.judged(is_withheld(&anonymous, &image).await)?;

    let elsewhere = json!([{"images": "hub.example/**", "repositories": "hub/**", "url": "http://127.0.0.1:1"}]);
    for upstreams in [elsewhere, json!([])] {
        root.apply(&json!({"kind": "settings", "upstreams": upstreams}).to_string()).await?;
        anonymous.get(&format!("/v2/hub/closed/manifests/{}", image.digest)).await?.expect(&[401])?;
        pull(&anonymous, "hub/open", &image).await?;
    }
    stays_private(cache, token, &image).await
}

/// The upstream has been removed. Its images return from a deletion, from a backup, and at another site.
async fn stays_private(cache: &Cluster, token: &str, image: &Image) -> Result<()> {
    let command = async |cluster: &Cluster, token: &str, arguments: &[&str]| {
        succeeds(cluster, &[arguments, &["--user", &format!("root:{token}")]].concat()).await
    };
    let check = async |cluster: &Cluster, token: &str| {
        pull(&cluster.client().logged_in("root", token), "hub/closed", image).await?;
        cluster.client().manifest("hub/closed", &image.digest).await?.expect(&[401])?;
        pull(&cluster.client(), "hub/open", image).await
    };
    command(cache, token, &["repository", "delete", "hub/closed", "--yes"]).await?;
    command(cache, token, &["repository", "restore", "hub/closed"]).await?;
    check(cache, token).await?;

    let archive = cache.folder().join("archive").display().to_string();
    command(cache, token, &["export", &archive]).await?;
    // The previous release would not keep the image private. It refuses an archive with this entry.
    let index = fs::read_to_string(format!("{archive}/index.json"))?;
    ensure!(index.contains("application/vnd.flotilla.private-cache-notes+json"), "{index}");
    let secrets = cache.folder().join("secrets");
    fs::create_dir_all(secrets.join("follow"))?;
    fs::write(secrets.join("follow/login"), format!("root:{token}"))?;
    let (other, other_token) = start(vec![format!("--secrets-dir={}", secrets.display())]).await?;
    let admin = other.client().logged_in("root", &other_token);
    admin.apply(&rules("hub/**")).await?;
    command(&other, &other_token, &["import", &archive]).await?;
    check(&other, &other_token).await?;

    let erase_all = async || {
        for repository in ["hub/closed", "hub/open", "hub/regretted"] {
            command(&other, &other_token, &["repository", "delete", repository, "--erase", "--yes"]).await?;
        }
        anyhow::Ok(())
    };
    erase_all().await?;
    let left = admin.get("/api/v1/cache-notes").await?.json();
    ensure!(left["notes"]["visibilities"] == json!({}), "{left}");
    let credentials = other.folder().join("config.json");
    fs::write(
        &credentials,
        json!({"auths": {&cache.node(0).url: {"username": "root", "password": token}}}).to_string(),
    )?;
    let credentials = credentials.display().to_string();
    command(&other, &other_token, &["import", &cache.node(0).url, "--credentials", &credentials, "--yes"]).await?;
    check(&other, &other_token).await?;
    erase_all().await?;

    let single = cache.folder().join("single").display().to_string();
    command(cache, token, &["export", &single, "--repository", "hub/closed"]).await?;
    command(&other, &other_token, &["import", &single, "--into", "hub/moved"]).await?;
    other.client().manifest("hub/moved", &image.digest).await?.expect(&[401])?;
    command(&other, &other_token, &["repository", "delete", "hub/moved", "--erase", "--yes"]).await?;

    // A replica of the previous release would not keep the image private.
    let primary = cache.client().logged_in("root", token);
    let replica = "repositories=hub/**&accounts=false&level=10&follower=00000000-0000-4000-8000-000000000001";
    for (repository, expected) in [("hub/open", 200), ("hub/closed", 503)] {
        let path = format!("/api/v1/source/manifest?{replica}&repository={repository}&digest={}", image.digest);
        primary.get(&path).await?.expect(&[expected])?;
    }

    let follow = json!({"kind": "follow", "name": "main", "urls": cache.urls(), "credentials_file": "login"});
    admin.apply(&follow.to_string()).await?;
    command(&other, &other_token, &["follow", "wait", "--wait", "60s"]).await?;
    other.judged(check(&other, &other_token).await)
}

#[test]
fn the_upstream_is_asked_although_no_rule_covers_anonymous_clients() -> Result<()> {
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cache| {
        let root = cache.client().logged_in("root", &add(cache, &["robot", "add", "root", "--group", "admins"]).await?);
        let credentials = cache.folder().join("config.json");
        fs::write(&credentials, json!({"auths": {&proxy.url: {"username": "a", "password": "b"}}}).to_string())?;
        let upstream =
            json!({"images": "hub.example/**", "repositories": "hub/**", "url": proxy.url, "credentials": credentials});
        root.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await?;
        push_small(origin, "open", "v1").await?;
        root.manifest("hub/open", "v1").await?.expect(&[200])?;
        until_ok(SOON, "the answer is stored", async || {
            let stored = &root.get("/api/v1/cache-notes").await?.json()["notes"]["visibilities"];
            ensure!(stored["hub/open"]["is_public"] == true, "{stored}");
            Ok(())
        })
        .await
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn an_upgrade_asks_about_private_images_right_after_an_election() -> Result<()> {
    let former = Options { nodes: 1, auth: true, binary: Some(tools::previous_release()?), ..Options::default() };
    on_registries_with(former, async |origin, proxy, cache| {
        let password = add(cache, &["user", "add", "root", "--group", "admins"]).await?;
        let credentials = cache.folder().join("config.json");
        fs::write(&credentials, json!({"auths": {&proxy.url: {"username": "a", "password": "b"}}}).to_string())?;
        let upstream =
            json!({"images": "hub.example/**", "repositories": "hub/**", "url": proxy.url, "credentials": credentials});
        let root = cache.client().logged_in("root", &password);
        root.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await?;
        root.apply(&rules("hub/**")).await?;
        push_small(origin, "closed", "v1").await?;
        cache.client().manifest("hub/closed", "v1").await?.expect(&[200])?;
        until_ok(SOON, "the image is cached", async || {
            ensure!(root.get("/v2/_catalog").await?.text().contains("hub/closed"));
            Ok(())
        })
        .await?;

        // The new leader's first question gets no answer.
        origin.node(0).pause()?;
        cache.node(0).stop().await?;
        cache.node(0).set_program(&binary()?);
        cache.node(0).restart()?;
        cache.wait_ready(SOON).await?;
        let secret = cache.secret_file().display().to_string();
        let (is_done, said) = command(cache, &["cluster", "upgrade", "--secret-file", &secret]).await?;
        origin.node(0).resume()?;
        ensure!(!is_done && said.contains("anonymous clients get nothing"), "{said}");
        Ok(())
    })
}

#[test]
#[ignore = "needs an earlier release"]
fn an_export_by_the_previous_release_publishes_no_private_images() -> Result<()> {
    block_on(async {
        let (origin, origin_token) = start(Vec::new()).await?;
        let (cache, token) = start(Vec::new()).await?;
        let image = Image::random(&mut rand::rng(), &[2_000]);
        origin.client().logged_in("root", &origin_token).push("closed", "v1", &image, Way::Put).await?;
        let url = &origin.node(0).url;
        let credentials = cache.folder().join("config.json");
        fs::write(&credentials, json!({"auths": {url: {"username": "root", "password": origin_token}}}).to_string())?;
        let upstream =
            json!({"images": "hub.example/**", "repositories": "hub/**", "url": url, "credentials": credentials});
        let root = cache.client().logged_in("root", &token);
        root.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await?;
        root.manifest("hub/closed", "v1").await?.expect(&[200])?;
        until_ok(SOON, "the answer is stored", async || {
            let stored = &root.get("/api/v1/cache-notes").await?.json()["notes"]["visibilities"];
            ensure!(stored["hub/closed"]["is_public"] == false, "{stored}");
            Ok(())
        })
        .await?;

        let archive = cache.folder().join("archive").display().to_string();
        let mut cli = tokio::process::Command::new(tools::previous_release()?);
        cli.args(["export", &archive, "--url", &cache.node(0).url, "--user", &format!("root:{token}")]);
        let output = cli.output().await?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

        let (other, other_token) = start(Vec::new()).await?;
        let admin = other.client().logged_in("root", &other_token);
        admin.apply(&rules("hub/**")).await?;
        let said = succeeds(&other, &["import", &archive, "--user", &format!("root:{other_token}")]).await?;
        ensure!(said.contains("cached images count as private"), "{said}");
        admin.manifest("hub/closed", &image.digest).await?.expect(&[200])?;
        other.client().manifest("hub/closed", &image.digest).await?.expect(&[401])?;
        Ok(())
    })
}

#[test]
fn the_way_in_which_an_image_was_fetched_outlasts_a_change_of_the_credentials() -> Result<()> {
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cache| {
        let root = cache.client().logged_in("root", &add(cache, &["robot", "add", "root", "--group", "admins"]).await?);
        let credentials = cache.folder().join("config.json");
        fs::write(&credentials, json!({"auths": {&proxy.url: {"username": "a", "password": "b"}}}).to_string())?;
        let configure = async |has_credentials: bool| {
            let mut upstream = json!({"images": "hub.example/**", "repositories": "hub/**", "url": proxy.url});
            if has_credentials {
                upstream["credentials"] = json!(credentials);
            }
            root.apply(&json!({"kind": "settings", "upstreams": [upstream]}).to_string()).await
        };
        // Pulls work, but the upstream does not say which repositories are public.
        proxy.now(|request| if request.method() == actix_web::http::Method::HEAD { status(503) } else { None });
        for (repository, has_credentials) in [("open", false), ("closed", true)] {
            let configured_at = configure(has_credentials).await?;
            push_small(origin, repository, "v1").await?;
            root.manifest(&format!("hub/{repository}"), "v1").await?.expect(&[200])?;
            until_ok(SOON, "the manifest and the answer are stored", async || {
                let revision = root.get("/api/v1/images").await?.expect(&[200])?.json()["revision"].as_u64();
                ensure!(revision >= Some(configured_at + 2), "{revision:?}");
                Ok(())
            })
            .await?;
        }
        proxy.now(|_| status(503));
        root.apply(&rules("hub/**")).await?;
        for has_credentials in [true, false] {
            configure(has_credentials).await?;
            cache.client().manifest("hub/open", "v1").await?.expect(&[200])?;
            cache.client().manifest("hub/closed", "v1").await?.expect(&[401])?;
        }

        // Another registry has a public repository of the same name.
        let private_digest = sha256(&origin.client().manifest("closed", "v1").await?.body);
        let public = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let other = Image::random(&mut rand::rng(), &[2_000]);
        public.client().push("closed", "v1", &other, Way::Put).await?;
        root.apply(&super::settings(&public.node(0).url, "")).await?;
        let outcome = until_ok(SOON, "the other registry has answered", async || {
            let reply = root.manifest("hub/closed", "v1").await?.expect(&[200])?;
            ensure!(sha256(&reply.body) == other.digest, "the tag has not moved");
            Ok(())
        });
        public.judged(outcome.await)?;
        cache.client().manifest("hub/closed", &private_digest).await?.expect(&[401, 404])?;
        Ok(())
    })
}

#[test]
fn the_layers_of_a_blocked_image_are_not_fetched_unless_another_image_has_them() -> Result<()> {
    on_registries_with(Options { nodes: 1, auth: true, ..Options::default() }, async |origin, proxy, cache| {
        let root = cache.client().logged_in("root", &add(cache, &["robot", "add", "root", "--group", "admins"]).await?);
        root.apply(&format!("{}---\n{}", super::settings(&proxy.url, ""), rules("hub/**"))).await?;
        let bad = Image::random(&mut rand::rng(), &[2_000, 2_000]);
        let fixed = Image::of("{}".into(), vec![bad.blobs[1].clone()]);
        for (tag, image) in [("bad", &bad), ("fixed", &fixed)] {
            origin.client().push("app", tag, image, Way::Put).await?;
        }
        let block = json!({"kind": "block", "name": "b", "image": "hub.example/app:bad", "reason": "x", "digests": [bad.digest]});
        root.apply(&block.to_string()).await?;
        pull(&cache.client(), "hub/app", &fixed).await?;
        let layer = format!("/v2/hub/app/blobs/{}", sha256(&bad.blobs[2]));
        proxy.now(|request| if request.path().contains("/manifests/") { status(503) } else { None });
        cache.client().get(&layer).await?.expect(&[503])?;
        proxy.now(|_| None);
        until_ok(SOON, "the upstream is back", async || Ok(cache.client().get(&layer).await?.expect(&[404])?)).await?;
        Ok(())
    })
}
