//! The examples of `docs/https.md`, with the real proxies and skopeo.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use chaos_tests::client::Way;
use chaos_tests::fixture::{SOON, add, on_own_cluster};
use chaos_tests::image::{Image, sha256};
use chaos_tests::proxy::{Product, Proxy};
use chaos_tests::wait::until_ok;
use tokio::process::Command;

/// More than the proxies accept or keep in memory by default.
const LAYER_BYTES: usize = 6 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs test tools"]
async fn a_client_logs_in_pushes_and_pulls_through_each_proxy_of_the_manual_also_while_a_node_is_down() -> Result<()> {
    chaos_tests::tools::require(&["skopeo"])?;
    on_own_cluster(Proxy::cluster_options(), async |cluster| {
        let password = add(cluster, &["user", "add", "alice", "--admin"]).await?;
        let login = format!("alice:{password}");
        let mut proxies = Vec::new();
        for product in [Product::HaProxy, Product::Nginx, Product::Caddy] {
            proxies.push((product, Proxy::start(product, cluster).await?));
        }
        for (product, proxy) in &proxies {
            // The nodes can only know this URL from the headers of the proxy.
            let refused = proxy.client()?.get("/v2/").await?.expect(&[401])?;
            let challenge = refused.header("www-authenticate").unwrap_or_default();
            ensure!(challenge.contains(&format!("realm=\"{}/token\"", proxy.url())), "{product:?}: {challenge}");
            round_trip(proxy, &login).await.map_err(|error| error.context(format!("{product:?}")))?;
        }
        let dead = cluster.urls()[0].replace("http://", "");
        cluster.node(0).kill();
        // It may have been the leader.
        let survivor = cluster.client_of(cluster.node(1)).logged_in("alice", &password);
        let image = Image::random(&mut rand::rng(), &[2_000]);
        until_ok(SOON, "the others accept pushes", async || {
            Ok(survivor.push("direct", "v1", &image, Way::Put).await?)
        })
        .await?;
        for (product, proxy) in &proxies {
            // As the manual says, Caddy fails the uploads that it sends to a dead node. The others must not.
            if *product == Product::Caddy {
                wait_for_failed_health_check(proxy, &dead).await?;
            }
            round_trip(proxy, &login).await.map_err(|error| error.context(format!("{product:?}, a node is down")))?;
        }
        Ok(())
    })
    .await
}

/// Waits until Caddy's health check cannot connect to the node at this address.
async fn wait_for_failed_health_check(caddy: &Proxy, address: &str) -> Result<()> {
    let refusal = format!("{address}: connect: connection refused");
    until_ok(SOON, "Caddy's health check finds the dead node", async || {
        let log = fs::read_to_string(&caddy.log)?;
        let found = log.lines().any(|line| line.contains("health_checker.active") && line.contains(&refusal));
        ensure!(found, "{log}");
        Ok(())
    })
    .await
}

/// Pushes a new image, and pulls it again.
async fn round_trip(proxy: &Proxy, login: &str) -> Result<()> {
    let home = tempfile::tempdir()?;
    let home = home.path();
    let image = Image::random(&mut rand::rng(), &[LAYER_BYTES]);
    let file = |folder: &str, blob: &[u8]| home.join(folder).join(sha256(blob).replace("sha256:", ""));
    for folder in ["certs", "pushed"] {
        fs::create_dir(home.join(folder))?;
    }
    fs::copy(&proxy.authority, home.join("certs/ca.crt"))?;
    fs::write(home.join("pushed/manifest.json"), &image.manifest)?;
    image.blobs.iter().try_for_each(|blob| fs::write(file("pushed", blob), blob))?;

    let name = format!("docker://{}/proxied/app:v1", proxy.host);
    copy(home, &["--dest-cert-dir", "certs", "--dest-creds", login, "dir:pushed", &name]).await?;
    copy(home, &["--src-cert-dir", "certs", "--src-creds", login, &name, "dir:pulled"]).await?;
    for blob in &image.blobs {
        ensure!(fs::read(file("pulled", blob))? == *blob, "another blob came back");
    }
    Ok(())
}

async fn copy(home: &Path, arguments: &[&str]) -> Result<()> {
    let mut command = Command::new("skopeo");
    command.args(["--insecure-policy", "--command-timeout", "2m", "copy", "--preserve-digests"]).args(arguments);
    let output = command.current_dir(home).env("HOME", home).env("XDG_RUNTIME_DIR", home).output().await?;
    ensure!(output.status.success(), "skopeo: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
