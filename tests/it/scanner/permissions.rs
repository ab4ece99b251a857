//! What the scanner, Trivy and the owners of images may do.

use anyhow::{Result, ensure};
use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use chaos_tests::client::Way;
use chaos_tests::scanner::{OPENSSL, Scanner};
use sha2::{Digest as _, Sha256};

use super::{APP, SCANS, push, scans_of};
use crate::access::on_protected_node;
use crate::fixture::{add, succeeds};

/// What somebody who has stolen the key logs in with.
fn token_of(key: &str) -> Result<String> {
    let key = rcgen::KeyPair::from_pem(key)?;
    let secret = Sha256::new_with_prefix("flotilla scanner login").chain_update(key.serialized_der()).finalize();
    Ok(format!(
        "flotilla-robot-{}",
        BASE64_URL_SAFE_NO_PAD.encode([&secret[..], &Sha256::digest(secret)[..4]].concat())
    ))
}

#[test]
#[ignore = "needs test tools"]
fn only_the_scanner_writes_scans_and_it_writes_nothing_else() -> Result<()> {
    on_protected_node(async |cluster, root| {
        let scanner = Scanner::new(&[OPENSSL], &[("TRIVY_IGNORE_STATUS", "fixed")])?;
        scanner.init(cluster).await?;
        let _refused = scanner.launch(cluster, &[])?;
        scanner.logs("Trivy could read the scanner's key").await?;

        let token = add(cluster, &["robot", "add", "owner"]).await?;
        let owner = cluster.client().logged_in("owner", &token);
        root.apply("{kind: access, rules: [{who: ['robot:owner'], may: manage, repositories: ['**']}]}").await?;
        let image = push(&owner, "v1", &["openssl"]).await?;
        root.apply("{kind: retention, quotas: [{repositories: 'team/**', limit: 1KiB}]}").await?;
        let _process = scanner.start(cluster).await?;
        scanner.logs("1 critical").await?;
        let starts = scanner.read("starts");
        ensure!(starts.contains("TRIVY_SKIP_DB_UPDATE") && !starts.contains("FLOTILLA_USER"), "Trivy got a login");
        root.delete("/api/v1/documents/retention/default").await?.expect(&[200])?;

        let scan = format!("/v2/{SCANS}/manifests/{}", scans_of(root, &image).await?[0]);
        owner.get(&scan).await?.expect(&[403])?;
        ensure!(!owner.get("/v2/_catalog").await?.text().contains(SCANS));
        owner.delete(&scan).await?.expect(&[403])?;
        owner.post(&format!("/v2/{SCANS}/blobs/uploads/")).await?.expect(&[403])?;
        root.apply("{kind: access, rules: [{who: ['robot:owner'], may: push, repositories: ['team/**']}]}").await?;
        let user = format!("--user=owner:{token}");
        let shown = succeeds(cluster, &["inspect", "team/app:v1", &user]).await?;
        ensure!(shown.contains("no pull is recorded"), "{shown}");
        succeeds(cluster, &["promote", "team/app:v1", "team/released:v1", &user]).await?;
        let shown = succeeds(cluster, &["inspect", "team/released:v1", &user]).await?;
        ensure!(shown.contains("[verified] 1 critical"), "{shown}");
        crate::search::says(cluster, &format!("search CVE-2099-0001 {user}"), &["2 of 2 images have"]).await?;

        let thief = cluster.client().logged_in("flotilla-scanner", &token_of(&scanner.read("key"))?);
        thief.manifest(APP, "v1").await?.expect(&[200])?;
        for repository in [APP, SCANS] {
            let pushed = thief.push(repository, "v2", &image, Way::Put).await;
            ensure!(pushed.is_err_and(|error| error.status() == Some(403)), "it can push an image to {repository}");
        }
        thief.delete(&scan).await?.expect(&[403])?;
        thief.get("/api/v1/documents").await?.expect(&[403])?;
        succeeds(cluster, &["scanner", "retire-key", "--secret-file", &cluster.secret_file().to_string_lossy()])
            .await?;
        thief.manifest(APP, "v1").await?.expect(&[401])?;
        Ok(())
    })
}
