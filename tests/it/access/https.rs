//! The certificate of the client port.

use std::fs;

use anyhow::{Context, Result, ensure};
use chaos_tests::client::http;
use chaos_tests::cluster::{Cluster, Options};
use chaos_tests::wait::until_ok;
use chaos_tests::webhooks::Files;

use crate::fixture::{SOON, block_on, flotilla};

#[test]
fn clients_use_https_and_a_replaced_certificate_without_a_restart() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let files = Files::make(folder.path())?;
    let cert = files.cert.display().to_string();
    let key = files.key.display().to_string();
    let with = |arguments: &[&str]| {
        let extra_args = [&["--tls-enabled", "true"], arguments].concat().into_iter().map(str::to_owned).collect();
        Options { nodes: 1, auth: true, extra_args, ..Options::default() }
    };
    block_on(async {
        let cluster = Cluster::launch(&with(&[]))?;
        let result = uses_https(&cluster, None).await;
        cluster.judged(result)?;
        let cluster = Cluster::launch(&with(&["--tls-cert", &cert, "--tls-key", &key]))?;
        let result = async {
            uses_https(&cluster, Some(&files)).await?;
            files.renew()?;
            uses_https(&cluster, Some(&files)).await
        };
        cluster.judged(result.await)
    })
}

/// Waits until a client that trusts only this authority can log in; without one, the authority in the cluster secret.
async fn uses_https(cluster: &Cluster, files: Option<&Files>) -> Result<()> {
    let url = cluster.node(0).url.replace("http://", "https://");
    let secret = cluster.secret_file();
    let secret = secret.to_str().context("a path")?;
    let authority = match files {
        Some(files) => fs::read(&files.authority)?,
        None => flotilla(&["ca", "--secret-file", secret]).await?.1.into_bytes(),
    };
    let trusting = http().tls_certs_only([reqwest::Certificate::from_pem(&authority)?]).build()?;
    until_ok(SOON, "it answers by HTTPS", async || {
        let answer = trusting.get(format!("{url}/v2/")).send().await?;
        let challenge = answer.headers().get("www-authenticate").context("a challenge")?.to_str()?;
        ensure!(challenge.contains(&format!("realm=\"{url}/token\"")), "{challenge}");
        Ok(())
    })
    .await?;
    if files.is_none() {
        let (done, said) = flotilla(&["cluster", "status", "--url", &url, "--secret-file", secret]).await?;
        ensure!(done && said.contains("Healthy"), "{said}");
    }
    Ok(())
}
