//! cosign signs at the source. At the end, regctl pulls everything from the follower, and cosign verifies it there.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tokio::process::Command;

use super::position::{SiteTags, TIMEOUT};
use crate::cluster::Cluster;
use crate::tools;

/// How tags begin whose image was signed before it got them, and those whose image is blocked afterwards.
pub(super) const SIGNED: &str = "signed-";
pub(super) const BLOCKED: &str = "blocked-";

/// Without a root of trust, cosign asks the public Sigstore for one.
const EMPTY_ROOT: &str = r#"{"mediaType": "application/vnd.dev.sigstore.trustedroot+json;version=0.1"}"#;
const OFFLINE: &str = "--trusted-root=root.json --allow-http-registry";

/// The two programs, and a folder with a key pair.
pub(super) struct OutsideJudges {
    regctl: PathBuf,
    cosign: PathBuf,
    folder: TempDir,
}

impl OutsideJudges {
    pub(super) async fn find() -> Result<Self> {
        let [regctl, cosign] = tools::find(["regctl", "cosign"])?;
        let judges = Self { regctl, cosign, folder: tempfile::tempdir()? };
        fs::write(judges.folder.path().join("root.json"), EMPTY_ROOT)?;
        judges.run(&judges.cosign, "generate-key-pair").await?;
        Ok(judges)
    }

    pub(super) async fn sign(&self, url: &str, repository: &str, digest: &str) -> Result<()> {
        let options = "--key=cosign.key --tlog-upload=false --use-signing-config=false --yes";
        self.run(&self.cosign, &format!("sign {options} {OFFLINE} {}/{repository}@{digest}", host(url))).await.map(drop)
    }

    /// Checks the tags of the source at the nodes of the follower.
    pub(super) async fn judge(&self, follower: &Cluster, tags: &SiteTags) -> Result<()> {
        let mut signed = 0;
        let mut blocked = 0;
        for (((repository, tag), digest), node) in tags.iter().zip(follower.nodes().iter().cycle()) {
            if tag.starts_with(BLOCKED) {
                follower.client_of(node).manifest(repository, tag).await?.expect(&[403])?;
                blocked += 1;
                continue;
            }
            let host = host(&node.url);
            let image = format!("{host}/{repository}:{tag}");
            let copy = format!("ocidir://{repository}:{tag}");
            let pull = format!("--host reg={host},tls=disabled image copy --referrers {image} {copy}");
            self.run(&self.regctl, &pull).await?;
            let found = self.run(&self.regctl, &format!("image digest {copy}")).await?;
            ensure!(found.trim() == digest, "regctl pulls {image} as {found}, but the source has {digest}");
            if tag.starts_with(SIGNED) {
                let verify = format!("verify --key=cosign.pub --insecure-ignore-tlog {OFFLINE} {image}");
                self.run(&self.cosign, &verify).await?;
                signed += 1;
            }
        }
        println!("regctl pulls {} tags, cosign verifies {signed}, and {blocked} are blocked", tags.len() - blocked);
        ensure!(signed > 0 && blocked > 0, "no image was signed or none was blocked, which proves nothing");
        Ok(())
    }

    async fn run(&self, program: &Path, arguments: &str) -> Result<String> {
        let folder = self.folder.path();
        let mut command = Command::new(program);
        command.args(arguments.split(' ')).current_dir(folder).kill_on_drop(true);
        command.env_clear().env("HOME", folder).env("COSIGN_PASSWORD", "only a test");
        command.env("TUF_MIRROR", format!("file://{}", folder.display()));
        let line = format!("{} {arguments}", program.display());
        let output = tokio::time::timeout(TIMEOUT, command.output()).await.context(line.clone())??;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn host(url: &str) -> &str {
    url.trim_start_matches("http://")
}
