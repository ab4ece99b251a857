//! Company networks: an upstream below a path of another registry, private storage, and an outgoing proxy.

use std::fs::{self, File};
use std::process::Command;

use actix_web::HttpResponse;
use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::distribution::Distribution;
use chaos_tests::image::{Image, sha256};
use chaos_tests::process::Process;
use chaos_tests::wait::until_ok;
use chaos_tests::{ports, tools};
use serde_json::{Value, json};

use super::served::{challenge, header, pull_tag, serve, server, with_server};
use crate::fixture::{SOON, succeeds, tags_of};
use crate::kubeconfig::with_variables;
use crate::stand_in::Proxy;

fn upstreams(entries: Value) -> String {
    json!({"kind": "settings", "upstreams": entries}).to_string()
}

/// The registry wants a token, and redirects blobs to storage at `host` that refuses one, as S3 does.
async fn reaches_storage(registry: &Proxy, cluster: &Cluster, host: &str) -> Result<()> {
    let client = cluster.client();
    let storage = server()?;
    let image = Image::random(&mut rand::rng(), &[2_000]);
    let address = storage.url.replace("http://127.0.0.1", host);
    let served = image.clone();
    let stored = image.clone();
    let location = format!("http://{address}");
    storage.now(move |request| header(request, "authorization").is_empty().then(|| serve(&stored, request)));
    registry.now(move |request| {
        Some(match request.path() {
            "/token" => HttpResponse::Ok().json(json!({"token": "t"})),
            _ if header(request, "authorization").is_empty() => challenge("Bearer realm=\"/token\""),
            path if path.contains("/blobs/") => {
                HttpResponse::TemporaryRedirect().insert_header(("location", format!("{location}{path}"))).finish()
            }
            _ => serve(&served, request),
        })
    });
    let entry = |name: &str, hosts: &[&str]| {
        let images = format!("{name}.example/**");
        json!({"images": images, "repositories": format!("{name}/**"), "url": registry.url, "storage_hosts": hosts})
    };
    let is_refused = async |repository: &str| {
        let refusal =
            client.get(&format!("/v2/{repository}/blobs/{}", sha256(&image.blobs[1]))).await?.expect(&[502])?;
        ensure!(refusal.text().contains(&format!("add {address} to storage_hosts")), "{}", refusal.text());
        Ok(())
    };
    client.apply(&upstreams(json!([entry("acr", &[])]))).await?;
    is_refused("acr/first").await?;
    client.apply(&upstreams(json!([entry("acr", &[&address]), entry("other", &[])]))).await?;
    is_refused("other/app").await?;
    pull_tag(&client, &format!("acr/{host}"), &image).await
}

#[test]
fn private_storage_is_reached_once_its_upstream_names_it() -> Result<()> {
    with_server(Options::default(), async |registry, cluster| {
        reaches_storage(registry, cluster, "localhost").await?;
        reaches_storage(registry, cluster, "127.0.0.1").await
    })
}

#[test]
#[ignore = "needs test tools"]
fn nested_upstreams_and_their_storage_are_reached_through_a_proxy_with_a_login() -> Result<()> {
    let [tinyproxy, distribution] = tools::find(["tinyproxy", "docker-registry"])?;
    let folder = tempfile::tempdir()?;
    let port = ports::free(1)?[0];
    let place = |name: &str| folder.path().join(name);
    fs::write(place("proxy.conf"), format!("Port {port}\nListen 127.0.0.1\nBasicAuth me secret\nLogLevel Connect\n"))?;
    let mut proxy = Command::new(tinyproxy);
    proxy.arg("-d").arg("-c").arg(place("proxy.conf")).stdout(File::create(place("proxy.log"))?);
    let _proxy = Process::start(proxy)?;
    let variables = format!("-u NO_PROXY -u no_proxy -u http_proxy HTTP_PROXY=http://me:secret@127.0.0.1:{port}");
    let binary = Some(with_variables(folder.path(), &variables)?);
    with_server(Options { binary, ..Options::default() }, async |nexus, cluster| {
        until_ok(SOON, "the proxy listens", async || Ok(std::net::TcpStream::connect(("127.0.0.1", port))?)).await?;
        let mut hub = Distribution::new(&distribution, &place("hub"))?;
        hub.start().await?;
        let client = cluster.client();
        let image = Image::random(&mut rand::rng(), &[2_000, 300_000]);
        hub.client().push("mirror/library/app", "v1", &image, Way::Put).await?;
        let company = Cluster::start(Options { nodes: 1, ..Options::default() }).await?;
        let entry = |images: &str, repositories: &str, url: String| json!({"images": images, "repositories": repositories, "url": url});
        let of_hub = entry("docker.io/**", "proxy/hub/**", format!("{}/mirror", hub.url));
        company.client().apply(&upstreams(json!([of_hub]))).await?;
        let served = image.clone();
        nexus.now(move |request| {
            let is_known = request.path().starts_with("/repository/Quay/v2/app/");
            Some(if is_known { serve(&served, request) } else { HttpResponse::NotFound().finish() })
        });
        let entries = [
            entry("docker.io/**", "docker/**", format!("{}/v2/proxy/hub/", company.node(0).url)),
            entry("ghcr.io/**", "ghcr/**", format!("{}/mirror/library", hub.url)),
            entry("quay.io/**", "quay/**", format!("{}/repository/Quay/v2", nexus.url)),
        ];
        client.apply(&upstreams(json!(entries))).await?;
        let pulled = async {
            client.get("/v2/library/app/manifests/v1?ns=docker.io").await?.expect(&[200])?;
            for repository in ["docker/app", "ghcr/app", "quay/app"] {
                ensure!(tags_of(&client, repository).await? == ["v1"]);
                pull_tag(&client, repository, &image).await?;
            }
            succeeds(cluster, &["import", &format!("{}/repository/Quay/v2", nexus.url), "--repository", "app"]).await?;
            reaches_storage(nexus, cluster, "127.0.0.1").await
        };
        company.judged(pulled.await)?;
        let log = fs::read_to_string(place("proxy.log"))?;
        ensure!(log.contains("/v2/proxy/hub/library/app/blobs/") && log.contains("/token"), "{log}");
        Ok(())
    })
}
