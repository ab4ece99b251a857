//! The cache and `flotilla import` with registries that bend the specification. Both tolerate the same.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use actix_web::body::SizedStream;
use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::client::{Reply, Way, plain_http};
use chaos_tests::cluster::Cluster;
use chaos_tests::image::{Image, OCI_INDEX, OCI_MANIFEST, descriptor, sha256};
use chaos_tests::wait::until_ok;
use futures::future::try_join_all;
use futures::{FutureExt as _, stream};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::fixture::{SOON, flotilla, has, push_small, tags_in, tags_of};
use crate::problems::Views;
use crate::stand_in::{Proxy, on_registries, status};
use crate::upstreams::{pull, settings};

/// The login `ci:secret`.
const BASIC: &str = "Basic Y2k6c2VjcmV0";

async fn import(proxy: &Proxy, target: &Cluster, more: &[&str]) -> Result<(bool, String)> {
    flotilla(&[&["import", &proxy.url, "--url", &target.node(0).url], more].concat()).await
}

fn page(body: Value, next: Option<&str>) -> Option<HttpResponse> {
    let mut page = HttpResponse::Ok();
    if let Some(next) = next {
        page.insert_header(("link", format!("</elsewhere?{next}>; rel=\"next\"")));
    }
    Some(page.json(body))
}

fn challenge(server: &str) -> Option<HttpResponse> {
    let challenge = format!("Bearer realm=\"{server}/token\",service=\"s\",scope=\"theirs\"");
    Some(HttpResponse::Unauthorized().insert_header(("www-authenticate", challenge)).finish())
}

fn login(request: &HttpRequest) -> Option<&str> {
    request.headers().get("authorization")?.to_str().ok()
}

/// Writes a file with [`BASIC`] for a registry.
fn credentials(cluster: &Cluster, registry: &str) -> Result<String> {
    let file = cluster.folder().join("config.json");
    std::fs::write(&file, json!({"auths": {registry: {"username": "ci", "password": "secret"}}}).to_string())?;
    Ok(file.display().to_string())
}

fn warns(reply: &Reply, text: &str) -> bool {
    reply.header("warning").is_some_and(|warning| warning.contains(text))
}

#[test]
#[ignore = "slow"]
fn what_the_cache_accepts_is_also_imported() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        let signed = ["old", "headless", "sizeless", "paged", "html", "400", "401", "403", "404", "405", "406"];
        let unsigned = ["gitlab", "untagged"];
        let unknown = ["forbidden", "damaged"];
        let all = [&signed[..], &unsigned, &unknown].concat();
        let image = Image::random(&mut rand::rng(), &[2_000]);
        let mut signature: Value = serde_json::from_slice(&image.manifest)?;
        signature["subject"] = descriptor(OCI_MANIFEST, &image.manifest);
        let signature = Bytes::from(signature.to_string());
        let client = origin.client();
        let digest = sha256(&signature);
        for name in &all {
            client.push(name, "v1", &image, Way::Put).await?;
            client.put_manifest(name, &digest, OCI_MANIFEST, signature.clone()).await?.expect(&[201])?;
        }
        let list =
            json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [descriptor(OCI_MANIFEST, &signature)]});
        let own = image.clone();
        proxy.now(move |request| match request.path().split('/').skip(2).collect::<Vec<_>>()[..] {
            ["headless", ..] if request.method() == "HEAD" => status(405),
            ["sizeless", "blobs", digest] => {
                let blob = own.blobs.iter().find(|blob| sha256(blob) == digest)?.clone();
                Some(HttpResponse::Ok().streaming(stream::iter([std::io::Result::Ok(blob)])))
            }
            ["paged", "referrers", _] if request.query_string().is_empty() => {
                page(json!({"manifests": []}), Some("p=2"))
            }
            ["html", "referrers", _] => Some(HttpResponse::Ok().body("<html>")),
            ["damaged", "referrers", _] => Some(HttpResponse::Ok().body("{\"manifests\": [")),
            ["gitlab" | "untagged" | "forbidden", "referrers", _] => status(404),
            [name, "referrers", _] => status(name.parse().ok()?),
            [name, "manifests", tag] if tag == own.digest.replace(':', "-") => match name {
                "gitlab" => Some(HttpResponse::Ok().body(own.manifest.clone())),
                "forbidden" => status(403),
                "untagged" | "paged" => None,
                _ => page(list.clone(), None),
            },
            _ => None,
        });
        let client = target.client();
        client.apply(&settings(&proxy.url, "")).await?;
        let referrers =
            async |name: &str| client.get(&format!("/v2/{name}/referrers/{}", image.digest)).await?.expect(&[200]);
        // First, so that no other repository has its blobs.
        pull(&client, "hub/sizeless", &image).await?;
        let (done, said) = import(proxy, target, &[]).await?;
        ensure!(!done && said.contains("changed 15 tags") && said.matches("are unknown").count() == 2, "{said}");
        for name in &all {
            let cached = format!("hub/{name}");
            for repository in [name, cached.as_str()] {
                ensure!(client.manifest(repository, "v1").await?.body == image.manifest, "{repository}");
                pull(&client, repository, &image).await?;
                ensure!(referrers(repository).await?.text().contains(&digest) == signed.contains(name), "{repository}");
            }
            ensure!(warns(&referrers(&cached).await?, "unknown") == unknown.contains(name), "{name}");
            ensure!(said.contains(&format!("signatures of {name}:v1")) == unknown.contains(name), "{name}: {said}");
        }
        for name in ["old", "headless"] {
            let (newer, _) = push_small(origin, name, "v1").await?;
            until_ok(SOON, "the tag has moved", async || {
                ensure!(client.manifest(&format!("hub/{name}"), "v1").await?.body == newer.manifest, "{name}");
                Ok(())
            })
            .await?;
        }
        // GHCR has a separate limit for these lists.
        let limited = || HttpResponse::TooManyRequests().insert_header(("retry-after", "3600")).finish();
        proxy.now(move |request| request.path().contains("/referrers/").then(limited));
        let (done, said) = import(proxy, target, &[]).await?;
        ensure!(!done && said.contains("changed 2 tags") && said.matches("are unknown").count() == 15, "{said}");
        Ok(())
    })
}

#[test]
fn catalogs_may_be_empty_or_endless() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        for name in ["ghcr/app", "ecr/app", "quay/app", "circle/app"] {
            push_small(origin, name, "v1").await?;
        }
        let imports = async |pattern: &str, more: &[&str], is_complete: bool, text: &str| {
            let (done, said) = import(proxy, target, &[&["--repository", pattern], more].concat()).await?;
            ensure!(done == is_complete && said.contains(text), "{pattern}: {said}");
            Ok(())
        };
        proxy.now(|request| match (request.path(), request.query_string()) {
            ("/v2/_catalog", "n=1000&last=ghcr%2F") => {
                page(json!({"repositories": ["ghcr/app", "more/a"]}), Some("more"))
            }
            ("/v2/_catalog", _) => page(json!({"repositories": ["circle/app"]}), Some("more")),
            _ => None,
        });
        imports("ghcr/**", &[], true, "changed 1 tag").await?;
        imports("**", &[], false, "does not end").await?;
        ensure!(tags_of(&target.client(), "circle/app").await? == ["v1"]);

        proxy.now(|request| status(405).filter(|_| request.query_string().contains("last=")));
        imports("ecr/**", &[], true, "changed 1 tag").await?;

        let url = proxy.url.clone();
        proxy.now(move |request| match (request.path(), login(request)) {
            ("/token", _) if request.query_string().contains("scope") => status(400),
            ("/token", Some(BASIC)) => page(json!({"token": "t"}), None),
            (_, Some("Bearer t")) => None,
            ("/v2/_catalog", _) => page(json!({"repositories": []}), None),
            ("/v2/", _) => challenge(&url),
            _ => None,
        });
        imports("quay/**", &[], false, "name one with --repository").await?;
        imports("quay/**", &["--credentials", &credentials(target, &proxy.url)?], true, "changed 1 tag").await
    })
}

#[test]
fn the_credentials_of_a_registry_do_not_go_to_another_host_in_its_url() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        push_small(origin, "app", "v1").await?;
        let logins = Arc::new(AtomicUsize::new(0));
        let realm = proxy.url.clone();
        let counted = logins.clone();
        proxy.now(move |request| {
            counted.fetch_add(usize::from(login(request) == Some(BASIC)), Ordering::Relaxed);
            match request.path() {
                "/token" => page(json!({"token": "any"}), None),
                _ => challenge(&realm).filter(|_| login(request).is_none()),
            }
        });
        let client = target.client();
        let file = credentials(target, "hub.example")?;
        client
            .apply(&settings(&proxy.url, "").replace("fresh_for", &format!("credentials: '{file}', fresh_for")))
            .await?;
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        ensure!(logins.load(Ordering::Relaxed) == 0, "the password was sent");
        Ok(())
    })
}

#[test]
fn credentials_reach_a_named_login_server_and_never_follow_a_redirect() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        let client = target.client();
        let other = Proxy::start(&origin.node(0).url)?;
        let (image, _) = push_small(origin, "app", "v1").await?;
        let logins = Arc::new(AtomicUsize::new(0));
        let counted = logins.clone();
        other.now(move |request| {
            counted.fetch_add(1, Ordering::Relaxed);
            if login(request) == Some(BASIC) { page(json!({"token": "private"}), None) } else { status(401) }
        });
        let server = other.url.replace("127.0.0.1", "localhost");
        let realm = server.clone();
        let moved = other.url.clone();
        proxy.now(move |request| {
            let to = |url: String| Some(HttpResponse::TemporaryRedirect().insert_header(("location", url)).finish());
            match request.path().strip_prefix("/v2/moved/") {
                Some(rest) => to(format!("{moved}/v2/{rest}")),
                None if request.path().starts_with("/v2/astray/") => to(format!("{realm}/page")),
                None => challenge(&realm).filter(|_| login(request) != Some("Bearer private")),
            }
        });
        let file = credentials(target, &proxy.url)?;
        let with = |more: &str| {
            settings(&proxy.url, "").replace("fresh_for", &format!("credentials: '{file}', {more} fresh_for"))
        };
        client.apply(&with("")).await?;
        let refused = client.manifest("hub/app", "v1").await?.text();
        ensure!(refused.contains("login_url") && logins.load(Ordering::Relaxed) == 0, "{refused}");
        client.apply(&with(&format!("login_url: '{server}',"))).await?;
        pull(&client, "hub/app", &image).await?;
        let refused = client.manifest("hub/astray", "v1").await?.text();
        ensure!(refused.contains("private address") && logins.load(Ordering::Relaxed) == 1, "{refused}");

        let (image, _) = push_small(origin, "public", "v1").await?;
        let url = other.url.clone();
        let counted = logins.clone();
        other.now(move |request| {
            counted.fetch_add(
                usize::from(login(request).is_some_and(|login| login != "Bearer anonymous")),
                Ordering::Relaxed,
            );
            match request.path() {
                "/token" if request.query_string().ends_with("scope=theirs") => {
                    page(json!({"token": "anonymous"}), None)
                }
                path if path.starts_with("/v2/public/") && login(request).is_some() => None,
                _ => challenge(&url),
            }
        });
        // Only upstreams may have private addresses.
        let second = format!("- {{images: other.example/**, repositories: other/**, url: '{}'}}\n", other.url);
        client.apply(&(with("") + second.as_str())).await?;
        pull(&client, "hub/moved/public", &image).await?;
        let refused = client.manifest("hub/moved/app", "v1").await?.expect(&[403])?.text();
        ensure!(refused.contains("which wants a login"), "{refused}");
        let file = credentials(target, &proxy.url)?;
        let (done, said) = import(proxy, target, &["--repository", "moved/public", "--credentials", &file]).await?;
        ensure!(done && said.contains("changed 1 tag"), "{said}");
        ensure!(logins.load(Ordering::Relaxed) == 1, "credentials were sent to the other registry");
        Ok(())
    })
}

#[test]
fn a_list_of_tags_is_that_of_the_upstream_or_says_that_it_is_partial() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        let client = target.client();
        let url = &target.node(0).url;
        client.apply(&settings(&proxy.url, "")).await?;
        for (name, tag) in [("app", "v1"), ("app", "v2"), ("web", "v1")] {
            let (image, _) = push_small(origin, name, tag).await?;
            client.manifest(&format!("hub/{name}"), tag).await?.expect(&[200])?;
            pull(&client, &format!("hub/{name}"), &image).await?;
        }
        proxy.now(|request| match (request.path(), request.query_string()) {
            ("/v2/app/tags/list", "cursor") => page(json!({"tags": ["v1"]}), None),
            ("/v2/app/tags/list", _) => page(json!({"tags": ["v3-unpulled", "v2"]}), Some("cursor")),
            _ => None,
        });
        let first = client.get("/v2/app/tags/list?n=2&ns=hub.example").await?;
        ensure!(tags_in(&first)? == ["v1", "v2"] && first.header("warning").is_none(), "{first:?}");
        has(&first, "oci-namespace", "hub.example")?;
        has(&first, "link", "</v2/hub/app/tags/list?n=2&last=v2>; rel=\"next\"")?;
        ensure!(tags_in(&client.get("/v2/hub/app/tags/list?n=2&last=v2").await?)? == ["v3-unpulled"]);
        client.get("/v2/hub/absent/tags/list").await?.expect(&[404])?;

        // Operators see what is stored.
        let stored = client.get("/v2/hub/app/tags/list?n=1&stored=true").await?;
        has(&stored, "link", "</v2/hub/app/tags/list?stored=true&n=1&last=v1>; rel=\"next\"")?;
        ensure!(flotilla(&["tag", "list", "hub/app", "--url", url]).await? == (true, "v1\nv2\n".to_owned()));
        let archive = target.folder().join("archive");
        let (done, said) = flotilla(&["export", "--url", url, archive.to_str().context("a path")?]).await?;
        ensure!(done, "{said}");
        for text in
            [std::fs::read_to_string(archive.join("index.json"))?, client.get("/ui/repositories/hub/app").await?.text()]
        {
            ensure!(text.contains("v2") && !text.contains("unpulled"), "{text}");
        }
        let (done, said) = flotilla(&["import", url, "--url", &origin.node(0).url]).await?;
        ensure!(done && said.contains("changed 3 tags"), "{said}");

        proxy.now(|_| status(500));
        for (name, tags) in [("app", &["v1", "v2", "v3-unpulled"][..]), ("web", &["v1"])] {
            until_ok(SOON, "the list is partial", async || {
                let list = client.get(&format!("/v2/hub/{name}/tags/list")).await?;
                ensure!(tags_in(&list)? == tags && warns(&list, "partial"), "{list:?}");
                Ok(())
            })
            .await?;
        }
        client.get("/v2/hub/never/tags/list").await?.expect(&[503])?;
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn a_response_begins_before_containerd_gives_up_although_all_download_slots_are_taken() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        let (image, _) = push_small(origin, "app", "v1").await?;
        target.client().apply(&settings(&proxy.url, "")).await?;
        let go = CancellationToken::new();
        let held = go.clone();
        proxy.now(move |request| {
            let byte = held.clone().cancelled_owned().map(|()| std::io::Result::Ok(Bytes::from_static(b"x")));
            request
                .path()
                .starts_with("/v2/slow/")
                .then(|| HttpResponse::Ok().body(SizedStream::new(1, byte.into_stream())))
        });
        let http = plain_http(3 * SOON);
        let get = |name: &str, blob: &[u8]| {
            http.get(format!("{}/v2/hub/{name}/blobs/{}", target.node(0).url, sha256(blob))).send()
        };
        let _slow = try_join_all((0..60).map(|number| get("slow", &[number]))).await?;
        let begun = tokio::time::timeout(Duration::from_secs(29), get("app", &image.blobs[1])).await??;
        ensure!(begun.status() == 200 && begun.content_length().is_none(), "it did not have to wait: {begun:?}");
        go.cancel();
        ensure!(begun.bytes().await? == image.blobs[1]);
        Ok(())
    })
}

#[test]
#[ignore = "slow"]
fn an_upstream_is_a_problem_until_it_answers_or_is_removed() -> Result<()> {
    on_registries(async |origin, proxy, target| {
        let client = target.client();
        let views = Views::of(target);
        push_small(origin, "app", "v1").await?;
        client.apply(&settings(&proxy.url, "")).await?;
        let causes = async |code: u16, name: &str| {
            proxy.now(move |_| status(code));
            let refused = client.manifest("hub/app", "absent").await?.expect(&[code])?.json();
            views.show(target, name, refused["errors"][0]["message"].as_str().context("a message")?).await
        };
        causes(503, "upstream_failing").await?;
        proxy.now(|_| None);
        // Without another pull, which might go to another node.
        views.lose(target, "upstream_failing").await?;
        client.manifest("hub/app", "v1").await?.expect(&[200])?;
        client.manifest("hub/app", "absent").await?.expect(&[404])?;
        views.lose(target, "upstream_failing").await?;
        causes(429, "upstream_limiting").await?;
        client.apply("kind: settings\n").await?;
        views.lose(target, "upstream_limiting").await?;
        let field = format!("credentials: '{}', fresh_for", target.folder().join("config.json").display());
        client.apply(&settings(&proxy.url, "").replace("fresh_for", &field)).await?;
        views.show(target, "upstream_failing", "the credentials for hub.example are unusable").await?;
        credentials(target, "hub.example")?;
        views.lose(target, "upstream_failing").await
    })
}
