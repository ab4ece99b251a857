//! Registries that break the rules in ways that clients overlook. A repository's name says how it behaves.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use actix_web::body::{BodyStream, SizedStream, to_bytes};
use actix_web::http::header::{CONTENT_TYPE, HeaderValue};
use actix_web::{HttpRequest, HttpResponse};
use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, OCI_MANIFEST, sha256};
use chaos_tests::wait::until_ok;
use futures::stream;
use serde_json::{Value, json};

use super::served::{challenge, header, pull_tag, serve, with_server};
use super::settings;
use crate::fixture::{SOON, on_cluster_with, succeeds};
use crate::stand_in::status;

fn case_of(request: &HttpRequest) -> &str {
    request.path().split('/').nth(2).unwrap_or_default()
}

fn small() -> Image {
    Image::random(&mut rand::rng(), &[2_000])
}

#[test]
fn a_refused_head_is_checked_with_get_until_head_has_worked() -> Result<()> {
    with_server(Options::default(), async |server, cluster| {
        let client = cluster.client();
        let cases = ["400", "401", "403", "404", "405", "501"];
        client.apply(&settings(&server.url, "")).await?;
        for image in [small(), small()] {
            let served = image.clone();
            server.now(move |request| match request.method().as_str() {
                "HEAD" => status(case_of(request).parse().ok()?),
                _ => Some(serve(&served, request)),
            });
            for case in cases {
                until_ok(SOON, case, async || pull_tag(&client, &format!("hub/{case}"), &image).await).await?;
                succeeds(cluster, &["import", &server.url, "--repository", case, "--overwrite"]).await?;
            }
        }

        let image = small();
        let pulls = Arc::new(AtomicUsize::new(0));
        let served = image.clone();
        let counted = pulls.clone();
        server.now(move |request| Some(serve(&served, request)));
        until_ok(SOON, "the tag has moved", async || pull_tag(&client, "hub/404", &image).await).await?;
        server.now(move |request| {
            counted.fetch_add(usize::from(request.method() == "GET"), Ordering::Relaxed);
            status(404)
        });
        until_ok(SOON, "the tag is gone there", async || {
            client.manifest("hub/404", "v1").await?.header("warning").map(drop).context("no warning")
        })
        .await?;
        ensure!(pulls.load(Ordering::Relaxed) == 0, "a GET counts as a pull");
        Ok(())
    })
}

/// The `Content-Type` of manifests.
const TYPES: [(&str, &str); 4] = [
    ("ollama", "text/plain; charset=utf-8"),
    ("bucket", "binary/octet-stream"),
    ("artifactory", "application/octet-stream"),
    ("mistyped", "application/vnd.docker.distribution.manifest.v2+json"),
];

/// The challenge, in which `@` is the URL of the login, and the response of that.
const LOGINS: [(&str, &str, &str); 6] = [
    ("unquoted", "Bearer realm=@,service=hub.example:5000,scope=\"\"", r#"{"token": "t"}"#),
    ("capitals", "BEARER REALM=\"@\"", r#"{"Token": "t", "issued_at": ""}"#),
    ("relative", "Bearer realm=\"/v2/relative/token\"", r#"{"token": "t", "expires_in": 299.5}"#),
    ("empty", "Bearer realm=\"@\",service=\"\"", r#"{"token": "", "access_token": "t", "expires_in": null}"#),
    ("text", "Bearer realm=\"@\"", r#"{"access_token": "t", "expires_in": "300"}"#),
    ("negative", "Basic realm=/, Bearer realm=\"@\"", "{\"token\": \"t\", \"expires_in\": -1}\n\n"),
];

const OTHERS: [&str; 5] = ["reformatted", "headless", "lengthless", "compressing", "picky"];

fn oddly(image: &Image, request: &HttpRequest) -> HttpResponse {
    let case = case_of(request);
    let mut response = serve(image, request);
    if let Some((_, demand, token)) = LOGINS.iter().find(|(name, ..)| *name == case) {
        if request.path().ends_with("/token") {
            return HttpResponse::Ok().body(*token);
        }
        if header(request, "authorization") != "Bearer t" {
            return challenge(&demand.replace('@', &format!("http://{}/v2/{case}/token", header(request, "host"))));
        }
    }
    if let Some((_, kind)) = TYPES.iter().find(|(name, _)| *name == case) {
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        if case != "mistyped" {
            response.headers_mut().remove("docker-content-digest");
        }
    }
    match (case, request.method().as_str()) {
        ("reformatted", _) if request.path().ends_with("/v1") => {
            response.set_body([&image.manifest[..], b"\n"].concat()).map_into_boxed_body()
        }
        ("headless", "HEAD") => {
            let nothing = stream::empty::<std::io::Result<Bytes>>();
            response.set_body(SizedStream::new(0, nothing)).map_into_boxed_body()
        }
        ("lengthless", _) => {
            response.map_body(|_, body| BodyStream::new(stream::once(to_bytes(body)))).map_into_boxed_body()
        }
        ("picky", _) if request.path().ends_with("/list") && header(request, "accept").contains("manifest") => {
            HttpResponse::NotAcceptable().finish()
        }
        ("compressing", _) if header(request, "accept-encoding") != "identity" => {
            HttpResponse::Ok().insert_header(("content-encoding", "gzip")).body(&b"\x1f\x8b\x08"[..])
        }
        _ => response,
    }
}

#[test]
fn odd_headers_and_logins_are_tolerated_by_the_cache_and_by_imports() -> Result<()> {
    with_server(Options::default(), async |server, cluster| {
        let client = cluster.client();
        client.apply(&settings(&server.url, "")).await?;
        for case in TYPES.map(|(name, _)| name).into_iter().chain(LOGINS.map(|(name, ..)| name)).chain(OTHERS) {
            let image = small();
            let served = image.clone();
            server.now(move |request| Some(oddly(&served, request)));
            pull_tag(&client, &format!("hub/{case}"), &image).await.context(case)?;
            succeeds(cluster, &["import", &server.url, "--repository", case]).await?;
            pull_tag(&client, case, &image).await.context(case)?;
        }
        Ok(())
    })
}

#[test]
fn a_manifest_that_cannot_be_pushed_is_cached_imported_and_restored() -> Result<()> {
    let layer = Bytes::from(vec![7; 3_000]);
    let unset = json!({"mediaType": "", "digest": "", "size": 0});
    let manifest: Value =
        json!({"config": unset, "subject": unset, "layers": [{"digest": sha256(&layer), "urls": [null]}]});
    let manifest = Bytes::from(manifest.to_string());
    let image = Image { blobs: vec![layer], digest: sha256(&manifest), manifest };
    let folder = tempfile::tempdir()?;
    let backup = folder.path().to_str().context("a path")?;
    with_server(Options::default(), async |server, cluster| {
        let client = cluster.client();
        let served = image.clone();
        client.apply(&settings(&server.url, "")).await?;
        server.now(move |request| Some(serve(&served, request)));
        pull_tag(&client, "hub/model", &image).await?;
        succeeds(cluster, &["import", &server.url, "--repository", "model"]).await?;
        succeeds(cluster, &["promote", "hub/model:v1", "prod/model"]).await?;
        client.put_manifest("model", "v2", OCI_MANIFEST, image.manifest.clone()).await?.expect(&[400])?;
        succeeds(cluster, &["export", backup]).await.map(drop)
    })?;
    on_cluster_with(Options { nodes: 1, ..Options::default() }, async |cluster| {
        succeeds(cluster, &["import", backup]).await?;
        pull_tag(&cluster.client(), "model", &image).await?;
        pull_tag(&cluster.client(), "prod/model", &image).await
    })
}
