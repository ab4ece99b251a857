//! OpenSSL's strict mode, which Python uses since 3.13, accepts the certificates that nodes issue.

use std::fs;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use chaos_tests::cluster::{Cluster, Options, binary};
use chaos_tests::wait::until_ok;
use tokio::process::Command;

use crate::fixture::{SOON, block_on};
use crate::old_data;

#[test]
#[ignore = "needs test tools"]
fn a_client_gets_the_key_exchange_that_it_prefers() -> Result<()> {
    block_on(async {
        let cluster = Cluster::launch(&Options { nodes: 1, ..Options::with_args(["--tls-enabled=true"]) })?;
        let address = cluster.node(0).url.trim_start_matches("http://");
        for (groups, chosen) in [("X25519:P-384", "X25519"), ("P-521:P-384", "ECDH, secp384r1")] {
            let said = until_ok(SOON, "OpenSSL connects", async || {
                let mut openssl = Command::new("openssl");
                openssl.args(["s_client", "-connect", address, "-groups", groups]).stdin(Stdio::null());
                let output = openssl.output().await?;
                ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
                Ok(String::from_utf8_lossy(&output.stdout).into_owned())
            })
            .await?;
            ensure!(said.contains(&format!("Temp Key: {chosen}")), "{groups}: {said}");
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs test tools"]
fn a_strict_client_trusts_two_new_authorities_and_an_old_one_at_once() -> Result<()> {
    block_on(async {
        let options = Options { nodes: 1, ..Options::with_args(["--tls-enabled=true"]) };
        let old = Cluster::stopped(&options)?;
        old_data::unpack("d6a7ecc", old.folder())?;
        old.node(0).restart()?;
        let clusters = [Cluster::launch(&options)?, Cluster::launch(&options)?, old];

        let mut certificates = Vec::new();
        for cluster in &clusters {
            certificates.extend(authority_of(cluster).await?);
        }
        let authorities = tempfile::NamedTempFile::new()?;
        fs::write(&authorities, certificates)?;
        for cluster in &clusters {
            until_ok(SOON, "OpenSSL trusts the node", async || connect(cluster, authorities.path()).await).await?;
        }
        Ok(())
    })
}

async fn authority_of(cluster: &Cluster) -> Result<Vec<u8>> {
    let output = Command::new(binary()?).args(["ca", "--secret-file"]).arg(cluster.secret_file()).output().await?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(output.stdout)
}

async fn connect(cluster: &Cluster, authorities: &Path) -> Result<()> {
    let address = cluster.node(0).url.trim_start_matches("http://");
    let mut openssl = Command::new("openssl");
    openssl.args(["s_client", "-connect", address, "-verify_hostname", "localhost"]);
    openssl.args(["-x509_strict", "-verify_return_error", "-CAfile"]).arg(authorities);
    let output = openssl.stdin(Stdio::null()).output().await.context("openssl")?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
