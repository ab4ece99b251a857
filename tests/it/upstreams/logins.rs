//! The logins of clouds: refresh tokens, and helpers whose passwords expire.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use actix_web::{HttpMessage as _, HttpRequest, HttpResponse};
use anyhow::{Context as _, Result, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use chaos_tests::client::Way;
use chaos_tests::cluster::Options;
use chaos_tests::image::{Image, sha256};
use chaos_tests::wait::until_ok;
use futures::future::try_join_all;
use serde_json::json;

use super::served::{challenge, header, is_refused, pull_tag, serve, server, with_server};
use crate::fixture::{SOON, command, succeeds};
use crate::kubeconfig::with_variables;

/// Notes what it is asked about, and prints the file `answer`. It leaves a process behind that has its output open.
const HELPER: &str = "#!/bin/sh\ncd \"${0%/*}\"\necho \"$1 $(cat)\" >> asked\nsleep 10 &\ncat answer\n";

fn upstream(url: &str, credentials: &Path) -> String {
    let entry = json!({"images": "hub.example/**", "repositories": "hub/**", "url": url, "credentials": credentials});
    json!({"kind": "settings", "upstreams": [entry]}).to_string()
}

/// Nodes that find this script as the helper `cloud`.
fn with_helper(folder: &Path, script: &str) -> Result<Options> {
    let helper = folder.join("docker-credential-cloud");
    chaos_tests::script::write(&helper, script)?;
    let program = with_variables(folder, &format!("PATH={}:/usr/bin:/bin", folder.display()))?;
    Ok(Options { binary: Some(program), ..Options::default() })
}

/// Exchanges the refresh token `r&t` for an access token, as Azure does.
fn as_azure(image: &Image, request: &HttpRequest) -> HttpResponse {
    if request.path() != "/oauth2/token" {
        let realm = format!("Bearer realm=\"http://{}/oauth2/token\",service=\"acr\"", header(request, "host"));
        return if header(request, "authorization") == "Bearer a" { serve(image, request) } else { challenge(&realm) };
    }
    let body = request.extensions().get::<Bytes>().cloned().unwrap_or_default();
    let form: HashMap<_, _> = form_urlencoded::parse(&body).collect();
    let wanted = [("grant_type", "refresh_token"), ("refresh_token", "r&t"), ("service", "acr")];
    match wanted.iter().all(|(name, value)| form.get(*name).is_some_and(|it| it == value)) && form.contains_key("scope")
    {
        true => HttpResponse::Ok().json(json!({"access_token": "a"})),
        false if body.is_empty() => HttpResponse::Unauthorized().finish(),
        false => HttpResponse::BadRequest().json(json!({"error": "invalid_grant"})),
    }
}

#[test]
fn an_identity_token_is_exchanged_and_follows_no_redirect() -> Result<()> {
    with_server(Options::default(), async |azure, cluster| {
        let client = cluster.client();
        let file = cluster.folder().join("config.json");
        let write = |token: &str| {
            let entry = json!({"auth": BASE64_STANDARD.encode("00000000-0000:"), "identitytoken": token});
            fs::write(&file, json!({"auths": {&azure.url: entry}}).to_string())
        };
        let image = Image::random(&mut rand::rng(), &[2_000]);
        let served = image.clone();
        azure.now(move |request| Some(as_azure(&served, request)));
        write("r&t")?;
        client.apply(&upstream(&azure.url, &file)).await?;
        pull_tag(&client, "hub/app", &image).await?;
        let import = ["import", &azure.url, "--repository", "app", "--credentials", file.to_str().context("a path")?];
        succeeds(cluster, &import).await?;
        write("expired")?;
        is_refused(&client, "hub/other", 403, "refuses the credentials").await?;

        // An import may go to any address.
        let other = server()?;
        let served = image.clone();
        let moved = format!("{}/oauth2/token", other.url);
        other.now(move |request| Some(as_azure(&served, request)));
        azure.now(move |request| match request.method().as_str() {
            "POST" => Some(HttpResponse::TemporaryRedirect().insert_header(("location", moved.as_str())).finish()),
            _ => Some(as_azure(&image, request)),
        });
        write("r&t")?;
        let (is_done, said) = command(cluster, &import).await?;
        ensure!(!is_done && said.contains("redirects the credentials to another host"), "{said}");
        Ok(())
    })
}

#[test]
fn a_helper_that_hangs_does_not_keep_public_images_from_being_pulled() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let options = with_helper(folder.path(), "#!/bin/sh\nexec sleep 20\n")?;
    with_server(options, async |cloud, cluster| {
        let image = Image::random(&mut rand::rng(), &[2_000]);
        let file = folder.path().join("config.json");
        let served = image.clone();
        cloud.now(move |request| match (request.path(), header(request, "authorization")) {
            ("/token", "") => Some(HttpResponse::Ok().json(json!({"token": "t"}))),
            (_, "") => Some(challenge("Bearer realm=\"/token\"")),
            _ => Some(serve(&served, request)),
        });
        fs::write(&file, json!({"credsStore": "cloud"}).to_string())?;
        cluster.client().apply(&upstream(&cloud.url, &file)).await?;
        pull_tag(&cluster.client(), "hub/app", &image).await?;
        ensure!(cluster.node(0).log().contains("has not answered yet"), "the node has waited for its end");
        Ok(())
    })
}

#[test]
fn a_helper_renews_the_password_of_the_host_that_it_is_named_for() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let place = |name: &str| folder.path().join(name);
    with_server(with_helper(folder.path(), HELPER)?, async |cloud, cluster| {
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[2_000]);
        let host = cloud.url.trim_start_matches("http://");
        fs::write(place("config.json"), json!({"credHelpers": {host: "cloud"}}).to_string())?;
        client.apply(&upstream(&cloud.url, &place("config.json"))).await?;
        for (password, runs) in [("first", 1), ("second", 2)] {
            fs::write(place("answer"), json!({"Username": "AWS", "Secret": password}).to_string())?;
            let served = image.clone();
            let valid = BASE64_STANDARD.encode(format!("AWS:{password}"));
            // As ECR, which sends no challenge for an expired password.
            cloud.now(move |request| match header(request, "authorization").strip_prefix("Basic ") {
                Some(sent) if sent == valid => Some(serve(&served, request)),
                Some(_) => Some(HttpResponse::Forbidden().finish()),
                None => Some(challenge("BASIC realm=/")),
            });
            let repositories = Vec::from_iter((0..8).map(|number| format!("hub/{password}{number}")));
            try_join_all(repositories.iter().map(|repository| pull_tag(&client, repository, &image))).await?;
            let asked = fs::read_to_string(place("asked"))?;
            ensure!(asked == format!("get {host}\n").repeat(runs), "{asked}");
        }

        fs::write(place("answer"), json!({"Username": "<token>", "Secret": "r&t"}).to_string())?;
        let served = image.clone();
        cloud.now(move |request| Some(as_azure(&served, request)));
        pull_tag(&client, "hub/azure", &image).await?;
        fs::remove_file(place("answer"))?;
        cloud.now(|_| Some(challenge("Basic realm=\"r\"")));
        is_refused(&client, "hub/broken", 503, "the credential helper has failed").await?;
        ensure!(cluster.node(0).log().contains("cat: answer"), "the log lacks its complaint");

        let other = server()?;
        let asked = fs::read_to_string(place("asked"))?;
        other.now(|_| Some(challenge("Basic realm=\"r\"")));
        client.apply(&upstream(&other.url, &place("config.json"))).await?;
        is_refused(&client, "hub/app", 403, "no entry for this registry").await?;
        // Whoever may change the settings can also push a file that names a helper for every host.
        let blob = Bytes::from(format!("{:65000}", json!({"credsStore": "cloud"}).to_string()));
        client.push_blob("mine", &blob, Way::Put).await?;
        client.apply(&upstream(&other.url, &cluster.node(0).blob_file(&sha256(&blob)))).await?;
        is_refused(&client, "hub/app", 503, "cannot log in").await?;
        ensure!(cluster.node(0).log().contains("outside data_dir") && fs::read_to_string(place("asked"))? == asked);

        fs::write(place("config.json"), json!({"credsStore": "absent"}).to_string())?;
        client.apply(&upstream(&other.url, &place("config.json"))).await?;
        until_ok(SOON, "the status names the helper", async || {
            let (_, said) = command(cluster, &["status"]).await?;
            ensure!(said.contains("docker-credential-absent"), "{said}");
            Ok(())
        })
        .await
    })
}
